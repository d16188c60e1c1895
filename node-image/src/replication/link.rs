//! The data thread's state for a replica's link to its upstream (`parent` in identifiers).

use std::time::{Duration, Instant};

use kv_protocol::control::LinkState;
use kv_types::id::NodeId;

use super::Attach;
use crate::server::ClientKey;

/// Maximum backoff between attempts when this node cannot load the upstream's data.
const LONGEST_BACK_OFF: Duration = Duration::from_secs(60);

/// A replica's link to its upstream.
#[derive(Debug)]
pub struct ParentLink {
    /// The configured host and port. A managed node instead looks up its upstream's address on each attempt.
    pub address: (String, u16),
    /// The upstream's node ID, in a managed shard.
    pub parent: Option<NodeId>,
    /// Run IDs of all known ancestors: the upstream, its upstream, and so on.
    pub lineage: Vec<String>,
    /// Sequence number of the current attempt. Results of earlier attempts are discarded.
    pub generation: u64,
    /// The connection state.
    pub stage: Stage,
    /// When anything was last received from the upstream.
    pub heard: Instant,
    /// When replication stream data was last received, if ever.
    pub streamed: Option<Instant>,
    /// When the link went down. `None` while it is up.
    pub down_since: Option<Instant>,
    /// Number of consecutive backoffs; see [`ParentLink::hold_back`].
    refusals: u32,
    /// No attempt is made before this time.
    pub held_back: Instant,
}

/// Connection state of a replication link.
#[derive(Debug)]
pub enum Stage {
    /// There is no connection. The next attempt begins at `retry_at`.
    Idle {
        /// When the next attempt begins.
        retry_at: Instant,
    },
    /// Connecting, or in the handshake.
    Attaching(Attach),
    /// A full resync is in progress.
    Syncing(Attach),
    /// The stream is being received on this client connection.
    Streaming(ClientKey),
}

impl ParentLink {
    /// Creates a link whose first attempt is due immediately.
    #[must_use]
    pub fn new(address: (String, u16), parent: Option<NodeId>, generation: u64, now: Instant) -> Self {
        Self {
            address,
            parent,
            lineage: Vec::new(),
            generation,
            stage: Stage::Idle { retry_at: now },
            heard: now,
            streamed: None,
            down_since: Some(now),
            refusals: 0,
            held_back: now,
        }
    }

    /// Called when a full resync has failed, or is needed because the upstream's data could not be applied.
    /// Returns the delay before the next attempt. The delay grows because each attempt costs the upstream a
    /// snapshot and usually fails again. If `chance` is set, the failure may be transient, so the first retry
    /// is immediate.
    pub fn hold_back(&mut self, now: Instant, chance: bool) -> Duration {
        let long_ago = now.saturating_duration_since(self.held_back) > LONGEST_BACK_OFF;
        let before = if long_ago { 0 } else { self.refusals };
        self.refusals = before + 1;
        let wait = match before {
            0 if chance => Duration::ZERO,
            _ => Duration::from_secs(1 << before.min(6)).min(LONGEST_BACK_OFF),
        };
        self.held_back = now + wait;
        wait
    }

    /// The link state shown in node reports.
    #[must_use]
    pub fn state(&self) -> LinkState {
        match self.stage {
            Stage::Idle { .. } | Stage::Attaching(_) => LinkState::Connecting,
            Stage::Syncing(_) => LinkState::Syncing,
            Stage::Streaming(_) => LinkState::Streaming,
        }
    }

    /// The client connection that carries the stream.
    #[must_use]
    pub fn client(&self) -> Option<ClientKey> {
        match self.stage {
            Stage::Streaming(key) => Some(key),
            _ => None,
        }
    }
}
