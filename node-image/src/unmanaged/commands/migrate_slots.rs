//! `CLUSTER MIGRATESLOTS`, modelled on the Valkey 9 command.

use kv_types::id::NodeId;
use kv_types::slot::{Slot, SlotSet};

use crate::command::{Args, CommandError, CommandResult};
use crate::server::Server;
use crate::unmanaged::roster::{Open, Roster};

fn refused<T>(text: impl std::fmt::Display) -> Result<T, CommandError> {
    Err(CommandError::text(format!("ERR {text}")))
}

/// `CLUSTER MIGRATESLOTS SLOTSRANGE first last ... NODE id [SLOTSRANGE ...]`: starts either all of the
/// migrations or none.
pub(super) fn migrate(server: &mut Server, args: Args<'_>) -> CommandResult {
    let roster = super::roster(server)?;
    if roster.own().master.is_some() {
        return refused("Slot migration can only be used on primary nodes.");
    }
    match roster.all_open().next() {
        Some((_, Open::Importing(_))) => return refused("Slots are being manually imported"),
        Some((_, Open::Migrating(_))) => return refused("Slots are being manually migrated"),
        None => {}
    }
    let ordered = server.unmanaged.orders.ordered_slots(&server.routing);
    let (mut moves, mut named, mut index) = (Vec::new(), SlotSet::default(), 2);
    while index < args.len() {
        // valkey-cli 9.1 sends this keyword with a trailing NUL byte.
        if !args.is(index, "slotsrange") && !args.is(index, "slotsrange\0") {
            return Err(CommandError::Syntax);
        }
        let (slots, end) = own_ranges(roster, args, index + 1)?;
        if let Some(slot) = slots.clone().intersection(&ordered).iter().next() {
            return refused(format_args!("I am already migrating slot {slot}."));
        }
        if !named.is_disjoint(&slots) {
            return refused("Slot ranges in migrations overlap");
        }
        if end + 1 >= args.len() || !args.is(end, "node") {
            return Err(CommandError::Syntax);
        }
        named = named.union(&slots);
        moves.push((slots, target(server, args, end + 1)?));
        index = end + 2;
    }
    server.order_moves(moves)
}

/// Parses slot ranges starting at `index`, all of which this node must own. Returns the slots and the index
/// of the next argument.
fn own_ranges(roster: &Roster, args: Args<'_>, mut index: usize) -> Result<(SlotSet, usize), CommandError> {
    let (mut slots, mut ranges, mut owner) = (SlotSet::default(), Vec::<(Slot, Slot)>::new(), None);
    while index < args.len() && args.integer(index).is_ok() {
        let first = args.slot(index)?;
        if index + 1 == args.len() {
            return refused("No end slot for final slot range");
        }
        let last = args.slot(index + 1)?;
        if first > last {
            return refused(format_args!(
                "Start slot number {first} is greater than end slot number {last}."
            ));
        }
        for slot in first..=last {
            let Some(this) = roster.owner(slot) else {
                return refused(format_args!("Slot {slot} has no node served."));
            };
            if *owner.get_or_insert(this) != this {
                return refused("Requested slots span multiple shards");
            }
            if slots.contains(slot)
                && let Some((from, to)) = ranges.iter().find(|(from, to)| (*from..=*to).contains(&slot))
            {
                return refused(format_args!(
                    "Slot range {first}-{last} overlaps with previous range {from}-{to}."
                ));
            }
            slots.insert(slot);
        }
        ranges.push((first, last));
        index += 2;
    }
    match owner {
        None => refused("No slot ranges specified"),
        Some(owner) if owner != roster.me() => refused("Slots are not served by this node."),
        Some(_) => Ok((slots, index)),
    }
}

/// Parses the argument at `index` as the ID of another master.
fn target(server: &Server, args: Args<'_>, index: usize) -> Result<NodeId, CommandError> {
    let (roster, name) = (super::roster(server)?, args.at(index));
    let shown = String::from_utf8_lossy(name.get(..64).unwrap_or(name));
    match super::node(server, args, index) {
        None if name.len() != 40 => refused(format_args!("Invalid node name: {shown}")),
        None => refused(format_args!("Unknown node name: {shown}")),
        Some(id) if id == roster.me() => refused("Target node can not be this node."),
        Some(id) if !roster.leads(id) => refused("Target node is not a master"),
        Some(id) => Ok(id),
    }
}
