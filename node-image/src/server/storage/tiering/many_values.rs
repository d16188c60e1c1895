//! Commands such as `MGET`, whose values must all be in memory at once, and can be far more than fit there.

use super::fetching::needed;
use super::{Node, Tiering};
use crate::command::{Args, CommandError, CommandResult, CommandSpec, Flags, Group};
use crate::keyspace::At;
use crate::memory;

/// Values of up to this part of the memory fit into its headroom.
const HARMLESS_PART: u64 = 16;

/// A reply is copied whenever it has doubled, and its earlier blocks may stay resident until the command has ended.
const REPLY_COPIES: usize = 3;

impl Tiering {
    /// Spills other values before a client's command loads many. Refuses a command that would take more than the container has left then.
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
            // No value leaves for a command that could not run without any.
            if data >= std::mem::replace(&mut before, data) || lacks(bytes.saturating_sub(data as u64)) {
                return Err(CommandError::text(format!(
                    "OOM The values of this command need {bytes} bytes at once, more than the memory limit leaves: name fewer keys"
                )));
            }
            self.spill_for(node, bytes + limit / HARMLESS_PART, false);
            memory::give_back();
            // Its own values may have gone, too.
            bytes = memory_for_values(node, db, spec, args);
        }
        Ok(())
    }
}

/// The bytes of a command's cold values, and of the strings that its reply may have.
fn memory_for_values(node: &Node<'_>, db: usize, spec: &'static CommandSpec, args: Args<'_>) -> u64 {
    let (at, replies) = (
        At { db, now: node.clock.unix_ms },
        if spec.flags.contains(Flags::READONLY) && spec.group == Group::String { REPLY_COPIES } else { 0 },
    );
    let entries = needed(spec, args).filter_map(|index| node.keyspace.peek(at, args.at(index)));
    let sizes = entries.map(|entry| match entry.stub() {
        Some(stub) => (1 + replies) * stub.locator.size(),
        None => replies * entry.value.string().map_or(0, <[u8]>::len),
    });
    sizes.sum::<usize>() as u64
}
