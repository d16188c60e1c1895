//! The steps of slot moves that an operator takes elsewhere. `roster/offers.rs` has the rules, and `server/shard/moves/`
//! copies the keys.

mod imports;
mod source;
mod target;

use kv_core::slot::SlotSet;

use crate::server::Server;
pub(super) use source::Orders;

/// How many moves a master is the source of at a time, and how many it is the target of.
const MOST_RUNNING: usize = 8;

impl Server {
    /// Does what is due for the moves from and to this node.
    pub(crate) fn step_unmanaged_moves(&mut self) {
        self.step_source();
        self.step_target();
        self.watch_imports();
    }

    /// Whether a move without an operator may have left keys in these slots that are still to be deleted.
    fn has_strays(&self, slots: &SlotSet) -> bool {
        let strays = self.routing.strays().intersection(slots);
        let sizes = self.keyspace.slot_sizes();
        self.storage.loading().is_some() || strays.iter().any(|slot| sizes.keys(slot) > 0)
    }
}
