//! CLUSTER SLOT-STATS: the key count, command rate and resource usage of each of this node's slots.
//!
//! Modeled on the same command in Valkey 8. `commands-per-minute`, `memory-bytes` and `pinned-bytes` are
//! extensions.

use std::cmp::Reverse;

use kv_types::slot::{SLOT_COUNT, Slot};

use super::{Args, CommandError, CommandResult};
use crate::keyspace::SlotSizes;
use crate::server::{ClientKey, Server};

/// The requested slots and their order.
#[derive(Debug)]
enum Filter {
    Range(Slot, Slot),
    Order { by: Measure, max: usize, ascending: bool },
}

/// Computes a metric for a slot.
type Measure = fn(&Server, &SlotSizes<'_>, Slot) -> u64;

/// A metric's name, the function that computes it, and whether it requires `cluster-slot-stats-enabled`.
type Metric = (&'static str, Measure, bool);

const METRICS: &[Metric] = &[
    ("key-count", |_, sizes, slot| sizes.keys(slot) as u64, false),
    (
        "cpu-usec",
        |server, _, slot| server.counters.slot_costs().get(usize::from(slot)).map_or(0, |it| it.nanos / 1000),
        true,
    ),
    (
        "network-bytes-in",
        |server, _, slot| server.counters.slot_costs().get(usize::from(slot)).map_or(0, |it| it.bytes_in),
        true,
    ),
    (
        "network-bytes-out",
        |server, _, slot| server.counters.slot_costs().get(usize::from(slot)).map_or(0, |it| it.bytes_out),
        true,
    ),
    ("commands-per-minute", |server, _, slot| server.counters.commands_per_minute(slot), false),
];

/// Each is included only when the reply is ordered by it, because Valkey clients do not expect extra fields.
const SIZES: &[Metric] = &[
    ("memory-bytes", |_, sizes, slot| sizes.memory(slot) as u64, false),
    ("pinned-bytes", |_, sizes, slot| sizes.pinned(slot), false),
];

fn parse(args: Args<'_>, metrics: &[&Metric]) -> Result<Filter, CommandError> {
    if args.is(2, "SLOTSRANGE") && args.len() == 5 {
        let (first, last) = (args.slot(3)?, args.slot(4)?);
        if first > last {
            return Err(CommandError::text(format!(
                "ERR Start slot number {first} is greater than end slot number {last}"
            )));
        }
        return Ok(Filter::Range(first, last));
    }
    if !args.is(2, "ORDERBY") {
        return Err(CommandError::Syntax);
    }
    let by = metrics.iter().find(|(name, ..)| args.is(3, name)).map(|(_, measure, _)| *measure);
    let by = by.ok_or(CommandError::text("ERR Unrecognized sort metric for ORDERBY."))?;
    let (mut limit, mut ascending, mut index) = (None, None, 4);
    while index < args.len() {
        if args.is(index, "LIMIT") && index + 1 < args.len() && limit.is_none() {
            index += 1;
            let max = args.integer(index).ok().and_then(|max| usize::try_from(max).ok());
            let max = max.filter(|max| (1..=usize::from(SLOT_COUNT)).contains(max));
            limit = Some(max.ok_or(CommandError::text(
                "ERR Limit has to lie in between 1 and 16384 (maximum number of slots).",
            ))?);
        } else if (args.is(index, "ASC") || args.is(index, "DESC")) && ascending.is_none() {
            ascending = Some(args.is(index, "ASC"));
        } else {
            return Err(CommandError::Syntax);
        }
        index += 1;
    }
    let max = limit.unwrap_or(usize::from(SLOT_COUNT));
    Ok(Filter::Order { by, max, ascending: ascending.unwrap_or(false) })
}

/// Replies to CLUSTER SLOT-STATS.
pub(super) fn reply(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    let shown = |(_, _, is_cost): &&Metric| !is_cost || !server.counters.slot_costs().is_empty();
    let metrics: Vec<&Metric> =
        METRICS.iter().filter(shown).chain(SIZES.iter().filter(|(name, ..)| args.is(3, name))).collect();
    let mut slots: Vec<Slot> = server.routing.shard_slots().iter().collect();
    let sizes = server.keyspace.slot_sizes();
    match parse(args, &metrics)? {
        Filter::Range(first, last) => slots.retain(|slot| (first..=last).contains(slot)),
        Filter::Order { by, max, ascending } => {
            if ascending {
                slots.sort_by_cached_key(|slot| by(server, &sizes, *slot));
            } else {
                slots.sort_by_cached_key(|slot| Reverse(by(server, &sizes, *slot)));
            }
            slots.truncate(max);
        }
    }
    let numbers = |slot: &Slot| metrics.iter().map(|(_, of, _)| of(server, &sizes, *slot)).collect();
    let rows: Vec<Vec<u64>> = slots.iter().map(numbers).collect();
    let mut reply = server.reply(key);
    reply.array(slots.len());
    for (slot, numbers) in slots.into_iter().zip(rows) {
        reply.array(2);
        reply.integer(i64::from(slot));
        reply.map(metrics.len());
        for ((name, ..), number) in metrics.iter().zip(numbers) {
            reply.field(name).unsigned(number);
        }
    }
    Ok(())
}
