//! The slots that no shard has.

use crate::plan::view::View;
use crate::plan::voters;
use crate::slot::SlotSet;

/// The slots that no shard has, by the newest configs in sight.
pub(super) struct Free {
    /// Which slots.
    pub slots: SlotSet,
    /// Names of the nodes that must answer before this is certain: the configs of their shards may be old.
    pub unheard: Vec<String>,
}

impl Free {
    /// The free slots of a cluster, which has the shards `all`.
    pub fn of(all: &[View<'_>]) -> Self {
        let configs = all.iter().filter_map(|view| view.config);
        let slots = configs.fold(SlotSet::all(), |left, config| {
            let given = config.given.iter().map(|given| &given.slots);
            given.fold(left.without(&config.slots), |left, slots| left.without(slots))
        });
        // Only founding and removing a shard depend on it.
        let changes = all.iter().any(|view| view.config.is_none() || view.index >= view.spec.shards);
        let unheard = all.iter().filter(|_| changes).flat_map(voters::unheard).collect();
        Self { slots, unheard }
    }
}
