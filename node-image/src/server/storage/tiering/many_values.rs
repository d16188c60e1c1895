//! Memory checks for commands that load large or many cold values, which may be far more than fits.

use kv_data::resp::{Budget, Shortfall};

use super::fetching::needed;
use super::{Node, Tiering};
use crate::command::{Args, CommandSpec};
use crate::keyspace::At;
use crate::memory;

/// Cold values that need up to this much memory in total fit in the node's reserve.
pub(super) const NEGLIGIBLE: usize = 256 << 10;

impl Tiering {
    /// Spills other values until a command's cold values fit in the memory budget. Fails if that is impossible.
    pub(super) fn make_room_for_values(
        &mut self,
        node: &mut Node<'_>,
        db: usize,
        (spec, args): (&'static CommandSpec, Args<'_>),
        budget: Budget,
    ) -> Result<(), Shortfall> {
        let mut before = usize::MAX;
        loop {
            // Measure in each round, because the command's own values may have been spilled too.
            let bytes = memory_for_values(node, db, spec, args);
            let Err(shortfall) = (if bytes > NEGLIGIBLE { budget(bytes, 0) } else { Ok(()) }) else {
                return Ok(());
            };
            let data = node.keyspace.used_memory();
            // Do not spill for a command that would not fit even with every value spilled.
            if data >= std::mem::replace(&mut before, data) || bytes > shortfall.available + data {
                return Err(shortfall);
            }
            self.free_memory(node, bytes as u64);
        }
    }

    /// Spills values until a refused request fits, or until nothing more can be spilled. Returns false, without
    /// spilling, if the request cannot fit.
    pub(in crate::server) fn spill_for_retry(&mut self, node: &mut Node<'_>, refused: Shortfall) -> bool {
        if !self.is_on || refused.needed > refused.available.saturating_add(node.keyspace.used_memory()) {
            return false;
        }
        self.spill_until_available(node, refused.needed);
        true
    }

    /// Spills values until `bytes` fit in the memory budget, or until nothing more can be spilled.
    pub(in crate::server) fn spill_until_available(&mut self, node: &mut Node<'_>, bytes: usize) {
        while self.is_on
            && let Err(Shortfall { needed, available }) = memory::budget::check(bytes, 0)
        {
            let before = node.keyspace.used_memory();
            self.free_memory(node, needed.saturating_sub(available) as u64);
            if node.keyspace.used_memory() >= before {
                break;
            }
        }
    }

    /// Spills about `bytes` of values, and returns their memory to the kernel.
    pub(super) fn free_memory(&mut self, node: &mut Node<'_>, bytes: u64) {
        let Some(limit) = node.limit else { return };
        // Spilling only ignores its time slice while usage is well above the limit.
        let slack = (limit + limit / 8).saturating_sub(node.used_memory());
        self.spill_for(node, bytes + slack, true);
        // A write error is reported by the periodic check of the volume.
        let _ = self.store.wait(0);
        memory::give_back();
    }
}

/// The estimated peak memory for loading a command's cold values one after the other.
pub(super) fn memory_for_values(
    node: &Node<'_>,
    db: usize,
    spec: &'static CommandSpec,
    args: Args<'_>,
) -> usize {
    let at = At { db, now: node.clock.unix_ms };
    let stubs = needed(spec, args).filter_map(|index| node.keyspace.peek_entry(at, args.at(index))?.stub());
    let (values, record) = stubs.fold((0, 0), |(values, record), stub| {
        (values + stub.value_bytes(), stub.locator.size().max(record))
    });
    values + record
}
