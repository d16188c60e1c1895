//! Replication: the stream and its backlog, connected replicas (feeds), and the link to the upstream
//! (parent).
//!
//! Source: "Redis replication", section "How Redis replication works"; PSYNC2 as of Redis 4.

mod absent;
mod backlog;
mod capacity;
mod feed;
mod handshake;
mod history;
mod link;
mod room;
mod sync;

pub use absent::Absent;
pub use backlog::Backlog;
pub(crate) use capacity::{Capacity, NO_SPACE};
pub use feed::{Feed, FeedState};
pub use handshake::{Attach, LINEAGE, Outcome, Peer, Target};
pub(crate) use handshake::{PsyncRejection, SourceCheck};
pub use history::{History, Mark, random_hex};
pub use kv_consensus::ResyncVerdict;
pub use link::{ParentLink, Stage};
pub use room::Taker;
pub(crate) use sync::keyless_snapshot;
pub use sync::{Progress, SentFile, SyncJob};

#[allow(deprecated)]
pub use crate::compat::replication::*;
