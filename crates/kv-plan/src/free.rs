//! Finds unassigned slots.

use kv_types::slot::SlotSet;

use crate::view::View;
use crate::voters;

/// The slots that no shard owns, according to the newest observed configurations.
pub(super) struct Free {
    /// The unassigned slots.
    pub slots: SlotSet,
    /// Names of the nodes that must respond to confirm `slots`, because their shards' observed configurations
    /// may be stale.
    pub unheard: Vec<String>,
}

impl Free {
    /// Computes the unassigned slots from all shards of a cluster.
    pub fn of(all: &[View<'_>]) -> Self {
        let configs = all.iter().filter_map(|view| view.config);
        let slots = configs.fold(SlotSet::all(), |left, config| {
            let given = config.given.iter().map(|given| &given.slots);
            given.fold(left.without(&config.slots), |left, slots| left.without(slots))
        });
        // Only needed when a shard is bootstrapped or removed.
        let changes = all.iter().any(|view| view.config.is_none() || view.index >= view.spec.shards);
        let unheard = all.iter().filter(|_| changes).flat_map(voters::unheard).collect();
        Self { slots, unheard }
    }
}
