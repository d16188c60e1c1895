//! The released entry point for elections.

use std::collections::BTreeMap;
use std::io;

use kv_protocol::election::Election;
use kv_protocol::shard::ShardConfig;
use kv_types::id::NodeId;

use crate::outside::Address;
use crate::propose::{Proposed, spawn};

/// The inputs to an election.
#[derive(Clone, Debug)]
pub struct Proposal {
    /// The current shard configuration.
    pub config: ShardConfig,
    /// Addresses of the voters, including this node.
    pub addresses: BTreeMap<NodeId, Address>,
    /// How long each voter has been unresponsive, in milliseconds. Applies if it still does not reply.
    pub silent_ms: BTreeMap<NodeId, u64>,
    /// Milliseconds since the master was last known to be serving.
    pub unserved_ms: u64,
    /// Name of this node.
    pub by: String,
}

/// Runs an election on a separate thread. `notify` is called with the outcome, and with the election record if
/// a new master was proposed.
///
/// # Errors
/// Fails if the thread cannot be spawned.
pub fn start(
    proposal: Proposal,
    notify: impl FnOnce(Proposed, Option<Box<Election>>) + Send + 'static,
) -> io::Result<()> {
    let Proposal { config, addresses, silent_ms, unserved_ms, by } = proposal;
    let voters = addresses.keys().copied().collect();
    spawn(kv_consensus::Proposal::new(config, voters, silent_ms, unserved_ms), addresses, by, notify)
}
