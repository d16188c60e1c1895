//! The gate decides whether a command may run now (`admission.rs`) and whether a reply may be sent
//! (`durability.rs`). Every rule that rejects, redirects or holds a request belongs here.

pub(super) mod accounts;
mod admission;
mod durability;
mod fault;
pub(super) mod pauses;
mod publishers;
mod resume;
pub(super) mod rights;
pub(super) mod verdict;

use std::time::Instant;

/// The conditions other than pauses that currently hold back requests and replies.
#[derive(Default)]
pub(crate) struct Gate {
    /// A game day partitions this node from its shard until this time.
    cut_off_until: Option<Instant>,
    /// Replies waiting for replication.
    durability: durability::Durability,
    /// Replies waiting for a published message to reach the other masters.
    publishers: publishers::Publishers,
}

impl Gate {
    #[inline]
    pub(crate) fn durability(&self) -> &durability::Durability {
        &self.durability
    }

    /// Whether this node is partitioned from the operator and the other nodes.
    #[inline]
    pub(super) fn is_cut_off(&self) -> bool {
        self.cut_off_until.is_some()
    }
}
