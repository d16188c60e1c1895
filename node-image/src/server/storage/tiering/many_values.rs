//! Memory checks for commands such as `MGET`, which need all of their values in memory at the same time and
//! may request far more than fits.

use super::fetching::needed;
use super::{Node, Tiering};
use crate::command::{Args, CommandError, CommandResult, CommandSpec, Flags, Group};
use crate::keyspace::At;
use crate::memory;

/// Values totalling up to `1 / HARMLESS_PART` of the memory limit fit in the normal headroom.
const HARMLESS_PART: u64 = 16;

/// A reply buffer is copied each time it doubles, and its old allocations may stay resident until the command
/// finishes.
const REPLY_COPIES: usize = 3;

impl Tiering {
    /// Spills other values to free memory before a command loads many cold values. Rejects the command if its values
    /// still would not fit in the container.
    pub(super) fn make_room_for_values(
        &mut self,
        node: &mut Node<'_>,
        db: usize,
        spec: &'static CommandSpec,
        args: Args<'_>,
    ) -> CommandResult {
        let has_several = args.len() > 2 && spec.keys.indices(args).nth(1).is_some();
        let Some(limit) = node.limit.filter(|_| has_several) else { return Ok(()) };
        let mut bytes = memory_for_values(node, db, spec, args);
        if bytes <= limit / HARMLESS_PART {
            return Ok(());
        }
        let lacks =
            |bytes| memory::free_in_container().is_some_and(|free| free < bytes + limit / HARMLESS_PART);
        let mut before = usize::MAX;
        while lacks(bytes) {
            let data = node.keyspace.used_memory();
            // Do not spill for a command that would not fit even with every value spilled.
            if data >= std::mem::replace(&mut before, data) || lacks(bytes.saturating_sub(data as u64)) {
                return Err(CommandError::text(format!(
                    "OOM The values for this command need {bytes} bytes in total, more than is available \
                     under the memory limit: request fewer keys"
                )));
            }
            self.spill_for(node, bytes + limit / HARMLESS_PART, false);
            memory::give_back();
            // The command's own values may have been spilled too.
            bytes = memory_for_values(node, db, spec, args);
        }
        Ok(())
    }
}

/// The total size of a command's cold values, plus the strings that its reply may contain.
fn memory_for_values(node: &Node<'_>, db: usize, spec: &'static CommandSpec, args: Args<'_>) -> u64 {
    let (at, replies) = (
        At { db, now: node.clock.unix_ms },
        if spec.flags.contains(Flags::READONLY) && spec.group == Group::String { REPLY_COPIES } else { 0 },
    );
    let entries = needed(spec, args).filter_map(|index| node.keyspace.peek_entry(at, args.at(index)));
    let sizes = entries.map(|entry| match entry.stub() {
        Some(stub) => (1 + replies) * stub.locator.size(),
        None => replies * entry.value.resident_string().map_or(0, <[u8]>::len),
    });
    sizes.sum::<usize>() as u64
}
