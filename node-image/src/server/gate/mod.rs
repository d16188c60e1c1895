//! The gate decides whether a command may run now (`admission.rs`) and whether a reply may be sent
//! (`durability.rs`). Every rule that rejects, redirects or holds a request belongs here.

pub(super) mod accounts;
pub(super) mod admission;
mod durability;
mod fault;
pub(super) mod pauses;
mod publishers;
pub(super) mod rights;

use std::time::Instant;

use pauses::{ClientPause, Pause};

/// The conditions that currently hold back requests and replies.
#[derive(Default)]
pub(crate) struct Gate {
    /// The active write pause for a switchover.
    pause: Option<Pause>,
    /// `CLIENT PAUSE`.
    client_pause: Option<ClientPause>,
    /// Writes are paused until replicas have drained more of the data buffered for them.
    is_congested: bool,
    /// Writes are paused for a backup mark until this time.
    marking_until: Option<Instant>,
    /// A game day partitions this node from its shard until this time.
    cut_off_until: Option<Instant>,
    /// Replies waiting for replication.
    durability: durability::Durability,
    /// Replies waiting for a published message to reach the other masters.
    publishers: publishers::Publishers,
}

impl Gate {
    #[inline]
    pub(super) fn pause(&self) -> Option<Pause> {
        self.pause
    }

    #[inline]
    pub(crate) fn client_pause(&self) -> Option<ClientPause> {
        self.client_pause
    }

    #[inline]
    pub(crate) fn durability(&self) -> &durability::Durability {
        &self.durability
    }

    #[inline]
    pub(super) fn marking_until(&self) -> Option<Instant> {
        self.marking_until
    }

    /// Whether this node is partitioned from the operator and the other nodes.
    #[inline]
    pub(super) fn is_cut_off(&self) -> bool {
        self.cut_off_until.is_some()
    }

    /// Whether any write pause is in effect.
    #[inline]
    fn pauses_writes(&self) -> bool {
        self.pause.is_some() || self.client_pause.is_some() || self.is_congested
    }
}
