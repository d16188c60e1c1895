//! The place of this node in its shard and cluster: promises, config, map, role, lease, and the slots and keys that
//! move. Code that reacts to a new config or map belongs here.

pub(super) mod groups;
mod herald;
mod lease;
pub(super) mod migrate;
pub(super) mod moves;
mod opinion;
mod role;
pub(super) mod routing;
mod terms;

use kv_core::terms::TermHistory;

use crate::persist::terms::TermLog;

/// The lease of this node, and its dealings with other shards.
#[derive(Default)]
pub(crate) struct Shard {
    /// The lease, and the reports of the other nodes in the shard.
    lease: lease::Lease,
    /// This master has had no lease for too long.
    isolated: bool,
    herald: herald::Herald,
    terms: TermLog,
    /// The counts of keys that are in the way of other key groups.
    counts: groups::Counts,
    /// Slots that are moving from or to another shard.
    moves: moves::Moves,
    /// Keys that are being sent to other servers.
    migrations: migrate::Migrations,
}

impl Shard {
    pub(super) fn new() -> Self {
        Self { lease: lease::Lease::new(), ..Self::default() }
    }

    pub(crate) fn terms(&self) -> &TermHistory {
        self.terms.history()
    }

    #[inline]
    pub(crate) fn isolated(&self) -> bool {
        self.isolated
    }

    #[inline]
    pub(crate) fn migrations(&self) -> &migrate::Migrations {
        &self.migrations
    }
}
