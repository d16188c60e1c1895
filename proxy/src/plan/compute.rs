//! Runs a read such as `SINTER` on values from several shards, using the node's own command code on a
//! temporary keyspace.

use std::sync::Arc;

use kv_data::command::{Args, CommandError, CommandResult, Ctx, Effects, Settings, row};
use kv_data::keyspace::Keyspace;
use kv_data::rdb::Extent;
use kv_data::resp::{Protocol, Reply};

use crate::budget::Budget;
use crate::wire::{self, Value};

/// Maximum total size of the values for one command. The computation blocks the worker's other clients.
const MAX_BYTES: usize = 16 << 20;

/// Maximum size of a string, and of the table that `LCS` builds.
const MAX_BULK: usize = 4 * MAX_BYTES;

/// The budget for each member's index entries, in its own collection and in the result.
const MEMBER_OVERHEAD: usize = 96;

/// The memory to reserve for the decoded values, the result and the reply.
fn memory_needed(words: &[Vec<u8>], extents: &[Extent]) -> usize {
    let values: usize = extents.iter().map(|value| 3 * value.bytes + MEMBER_OVERHEAD * value.members).sum();
    match extents {
        [a, b] if words.first().is_some_and(|name| name.eq_ignore_ascii_case(b"lcs")) => {
            values + (a.bytes * size_of::<u32>()).saturating_mul(b.bytes).min(MAX_BULK)
        }
        _ => values,
    }
}

/// Computes the reply to `words`. `dumps` holds the `DUMP` reply for each of `keys`.
pub(super) fn run(
    words: &[Vec<u8>],
    keys: &[Vec<u8>],
    dumps: &[Vec<u8>],
    protocol: Protocol,
    budget: &Arc<Budget>,
) -> Vec<u8> {
    if dumps.iter().map(Vec::len).sum::<usize>() > MAX_BYTES {
        return wire::error(format!(
            "CROSSSLOT these keys span several slots and exceed the proxy's {} MB limit for cross-slot \
             commands: give them the same hash tag",
            MAX_BYTES >> 20
        ));
    }
    let values = keys.iter().zip(dumps).filter_map(|(key, dump)| match Value::parse(dump) {
        Value::Text(payload) => Some((key, payload, Extent::of(payload))),
        _ => None,
    });
    let values: Vec<_> = values.collect();
    let needed = memory_needed(words, &values.iter().filter_map(|(.., extent)| *extent).collect::<Vec<_>>());
    let Some(_reservation) = budget.reserve(needed) else {
        return wire::error(budget.refuse("cross-shard computation", needed).to_string());
    };
    let mut keyspace = Keyspace::new(1);
    for (key, payload, extent) in values {
        let create: &[&[u8]] = match extent {
            Some(_) => &[b"restore", key, b"0", payload],
            // Any other type only causes a WRONGTYPE error, which a short list causes too.
            None => &[b"rpush", key, b""],
        };
        if let Err(error) = execute(&mut keyspace, create, &mut Vec::new(), protocol) {
            return wire::error(format!(
                "ERR the proxy cannot read the value of '{}': {error}",
                wire::shown(key)
            ));
        }
    }
    let (words, mut reply): (Vec<&[u8]>, _) = (words.iter().map(Vec::as_slice).collect(), Vec::new());
    match execute(&mut keyspace, &words, &mut reply, protocol) {
        Ok(()) => reply,
        Err(error) => wire::error(error.to_string()),
    }
}

/// The error that a node would return for a malformed request, regardless of its data.
pub fn syntax_error(args: Args<'_>) -> Option<String> {
    execute(&mut Keyspace::new(1), args.all(), &mut Vec::new(), Protocol::Resp2)
        .err()
        .map(|error| error.to_string())
}

fn execute(keyspace: &mut Keyspace, words: &[&[u8]], out: &mut Vec<u8>, protocol: Protocol) -> CommandResult {
    let args = Args::new(words);
    let command = &row::find(args.at(0)).ok_or(CommandError::Syntax)?.spec;
    command.check(args)?;
    let mut ctx = Ctx {
        keyspace,
        db: 0,
        // These keys have no TTL, and the nodes have already omitted expired data.
        now: 1,
        reply: Reply::new(out, protocol),
        effects: &mut Effects::default(),
        random: &mut fastrand::Rng::new(),
        settings: &Settings {
            max_bulk: MAX_BULK,
            cluster_enabled: false,
            databases: 1,
            obeys: false,
            is_part: false,
        },
    };
    (command.handler)(&mut ctx, args)
}
