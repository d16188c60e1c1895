//! Node settings that must be applied to a keyspace before a snapshot is loaded into it.

use kv_data::keyspace::tier::Tier;
use kv_data::keyspace::{Keyspace, Tracking};
use kv_types::key_groups::KeyGroups;

#[derive(Debug, Default)]
pub struct Blank {
    pub groups: KeyGroups,
    pub tier: Option<Tier>,
}

impl Blank {
    pub fn keyspace(&self, databases: usize, tracking: Tracking) -> Keyspace {
        let mut keyspace = Keyspace::new(databases).tracking_as(tracking).grouped_by(&self.groups);
        self.tier.iter().for_each(|tier| keyspace.set_tier(tier.clone()));
        keyspace
    }
}
