//! The link of a replica to its parent, on the data thread.

use std::time::{Duration, Instant};

use kv_core::control::LinkState;
use kv_core::id::NodeId;

use super::Attach;
use crate::server::ClientKey;

/// The longest pause between attempts if the parent's data does not fit on this node.
const LONGEST_BACK_OFF: Duration = Duration::from_secs(60);

/// A replica's link to its parent.
#[derive(Debug)]
pub struct ParentLink {
    /// Host and port from the configuration. A managed node looks up the address of its parent at each attempt instead.
    pub address: (String, u16),
    /// The parent's node id, in a managed shard.
    pub parent: Option<NodeId>,
    /// The run ids of all nodes above this one: of its parent, of the parent's parent, and so on, as far as they are
    /// known.
    pub lineage: Vec<String>,
    /// The number of the present attempt. Results of earlier attempts are dropped.
    pub generation: u64,
    /// How far the link has come.
    pub stage: Stage,
    /// When the parent last sent anything.
    pub heard: Instant,
    /// When the parent's stream last sent anything. `None` if it never did.
    pub streamed: Option<Instant>,
    /// When the link went down. `None` while it is up.
    pub down_since: Option<Instant>,
    /// How many attempts in a row were held back, see [`ParentLink::hold_back`].
    refusals: u32,
    /// No attempt is made before this time.
    pub held_back: Instant,
}

/// How far a link has come.
#[derive(Debug)]
pub enum Stage {
    /// There is no connection. The next attempt begins at `retry_at`.
    Idle {
        /// When the next attempt begins.
        retry_at: Instant,
    },
    /// Connecting, or in the handshake.
    Attaching(Attach),
    /// A full synchronisation is running.
    Syncing(Attach),
    /// This client receives the stream.
    Streaming(ClientKey),
}

impl ParentLink {
    /// A link whose first attempt begins at once.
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

    /// Called when a full synchronisation failed, or is needed because the parent's data did not fit. Returns the pause
    /// before the next attempt. The pause grows, because each attempt costs the parent a snapshot, and usually fails
    /// again. With `chance` the failure may have been a coincidence, so the first new attempt begins at once.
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

    /// The name of the state in reports.
    #[must_use]
    pub fn state(&self) -> LinkState {
        match self.stage {
            Stage::Idle { .. } | Stage::Attaching(_) => LinkState::Connecting,
            Stage::Syncing(_) => LinkState::Syncing,
            Stage::Streaming(_) => LinkState::Streaming,
        }
    }

    /// The client that receives the stream.
    #[must_use]
    pub fn client(&self) -> Option<ClientKey> {
        match self.stage {
            Stage::Streaming(key) => Some(key),
            _ => None,
        }
    }
}
