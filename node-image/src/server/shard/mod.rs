//! This node's membership in its shard and cluster: promises, shard configuration, cluster map, role, lease,
//! and slot and key migrations. Code that reacts to a new configuration or map belongs here.

pub(crate) mod combined;
mod group_count;
pub(crate) mod groups;
mod health;
mod herald;
pub(crate) mod lease;
pub(super) mod migrate;
pub(crate) mod moves;
mod role;
mod terms;

use kv_consensus::Consensus;
use kv_protocol::terms::TermHistory;

use crate::peers::{Peers, clock_ms};
use crate::persist::terms::TermLog;

/// This node's lease and its interactions with other shards.
#[derive(Default)]
pub(crate) struct Shard {
    /// The lease, the reports of the other nodes in the shard, and the election timers.
    pub(crate) consensus: Consensus,
    pollers: Peers,
    elections: lease::Elections,
    pub(super) herald: herald::Herald,
    terms: TermLog,
    /// Counts of the keys that conflict with proposed key groups.
    counts: groups::Counts,
    /// The keys of different slots that clients have used together.
    pub(crate) combined: combined::Combined,
    /// Slot migrations to or from other shards.
    pub(crate) moves: moves::Moves,
    /// Keys that are being sent to other servers.
    pub(crate) migrations: migrate::Migrations,
}

impl Shard {
    pub(super) fn new() -> Self {
        Self { consensus: Consensus::new(clock_ms()), ..Self::default() }
    }

    pub(crate) fn terms(&self) -> &TermHistory {
        self.terms.history()
    }

    /// Whether this master has been without a lease for too long.
    #[inline]
    pub(crate) fn isolated(&self) -> bool {
        self.consensus.lease.is_isolated()
    }
}
