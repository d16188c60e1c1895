//! The gate answers two questions: may this command run now (`admission.rs`), and may this reply leave
//! (`durability.rs`)? Every rule that refuses, redirects or holds a request belongs here.

pub(super) mod accounts;
pub(super) mod admission;
mod durability;
mod fault;
pub(super) mod pauses;
mod publishers;
pub(super) mod rights;

use std::time::Instant;

use pauses::{ClientPause, Pause};

/// The reasons for which requests and replies are held.
#[derive(Default)]
pub(crate) struct Gate {
    /// The present pause of writes for a switchover.
    pause: Option<Pause>,
    /// `CLIENT PAUSE`.
    client_pause: Option<ClientPause>,
    /// Writes are held until replicas have received more of the data that is buffered for them.
    is_congested: bool,
    /// Writes are held for a mark until this time.
    marking_until: Option<Instant>,
    /// A game day cuts this node off from its shard until this time.
    cut_off_until: Option<Instant>,
    /// Replies that wait for other nodes.
    durability: durability::Durability,
    /// Replies that wait until other masters have a message.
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

    /// Whether this node is cut off from the operator and the other nodes.
    #[inline]
    pub(super) fn is_cut_off(&self) -> bool {
        self.cut_off_until.is_some()
    }

    /// Whether any pause holds writes.
    #[inline]
    fn pauses_writes(&self) -> bool {
        self.pause.is_some() || self.client_pause.is_some() || self.is_congested
    }
}
