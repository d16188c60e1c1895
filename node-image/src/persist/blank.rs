//! Node settings that must be applied to a keyspace before a snapshot is loaded into it.

use kv_core::key_groups::KeyGroups;

use crate::keyspace::tier::Tier;
use crate::keyspace::{Keyspace, Tracking};

#[derive(Debug, Default)]
pub(crate) struct Blank {
    pub(crate) groups: KeyGroups,
    pub(crate) tier: Option<Tier>,
}

impl Blank {
    pub(crate) fn keyspace(&self, databases: usize, tracking: Tracking) -> Keyspace {
        let mut keyspace = Keyspace::new(databases).tracking_as(tracking).grouped_by(&self.groups);
        self.tier.iter().for_each(|tier| keyspace.set_tier(tier.clone()));
        keyspace
    }
}
