//! The data thread's part of replication: following a parent or a source, and feeding replicas. `shard/` decides whom
//! to follow. The parts that need no server, such as backlog and handshake, are in [`crate::replication`].

mod active;
mod adoption;
mod crowding;
pub mod failover;
mod feeding;
mod following;
mod heartbeat;
mod peers;
mod reader;
mod reader_snapshot;
mod requests;
mod sites;
mod staleness;
mod uses;

use std::time::Instant;

use super::Clock;
use crate::replication::{ParentLink, Stage, SyncJob};

/// The link to the parent, and the work for replicas.
pub(crate) struct Replication {
    /// The link to the parent, if this node is a replica.
    link: Option<ParentLink>,
    /// The number of the last attempt to connect to a parent.
    link_generation: u64,
    /// How much of the stream this node has discarded to follow its present master.
    discarded: Option<kv_core::control::Discarded>,
    /// The source that this master follows (`spec.source`).
    adoption: Option<adoption::Adoption>,
    /// The `FAILOVER` that is running.
    failover: Option<failover::Failover>,
    /// The old data was freed to make room for the parent's data, which has not arrived yet.
    is_away: bool,
    /// How recent the data of this replica is.
    freshness: staleness::Freshness,
    /// The snapshot that is being made for replicas.
    sync_job: Option<SyncJob>,
    /// When the last heartbeat was added to the stream.
    last_ping: Instant,
    /// When replicas that wait for a snapshot last got a sign of life.
    last_line: Instant,
    /// Since when there has been no replica.
    unread_since: Option<Instant>,
    uses: uses::Uses,
    /// What is known of the program that reads the stream.
    reader: reader::Reader,
    /// The snapshot that is being made for that program.
    reader_snapshot: Option<Box<reader_snapshot::ReaderSnapshot>>,
    /// The shard's role among the sites.
    site: sites::Site,
    pub(super) sites: active::Sites,
}

impl Replication {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            link: None,
            link_generation: 0,
            discarded: None,
            adoption: None,
            failover: None,
            is_away: false,
            freshness: staleness::Freshness::default(),
            sync_job: None,
            last_ping: clock.instant,
            last_line: clock.instant,
            unread_since: None,
            uses: uses::Uses::default(),
            reader: reader::Reader::default(),
            reader_snapshot: None,
            site: sites::Site::default(),
            sites: active::Sites::default(),
        }
    }

    #[inline]
    pub(crate) fn link(&self) -> Option<&ParentLink> {
        self.link.as_ref()
    }

    #[inline]
    pub(super) fn discarded(&self) -> Option<kv_core::control::Discarded> {
        self.discarded
    }

    #[inline]
    pub(super) fn adoption(&self) -> Option<&adoption::Adoption> {
        self.adoption.as_ref()
    }

    #[inline]
    pub(crate) fn failover(&self) -> Option<&failover::Failover> {
        self.failover.as_ref()
    }

    #[inline]
    pub(crate) fn is_away(&self) -> bool {
        self.is_away
    }

    #[inline]
    pub(super) fn freshness(&self) -> &staleness::Freshness {
        &self.freshness
    }

    #[inline]
    pub(super) fn sync_job(&self) -> Option<&SyncJob> {
        self.sync_job.as_ref()
    }

    /// Whether a snapshot is being made for the reader of the stream.
    #[inline]
    pub(super) fn walks_for_reader(&self) -> bool {
        self.reader_snapshot.as_ref().is_some_and(|snapshot| snapshot.is_walking())
    }

    /// Whether the parent's snapshot is being loaded while clients can read the old data.
    pub(crate) fn loads_beside(&self) -> bool {
        !self.is_away && self.link.as_ref().is_some_and(|link| matches!(link.stage, Stage::Syncing(_)))
    }

    /// Records that bytes of the stream have arrived. Returns whether this node has a parent.
    #[inline]
    pub(super) fn hear_parent(&mut self, now: Instant) -> bool {
        let Some(link) = &mut self.link else { return false };
        link.heard = now;
        link.streamed = Some(now);
        true
    }

    /// Stops reporting the discarded part of the stream, because this node leads now.
    pub(super) fn forget_discarded(&mut self) {
        self.discarded = None;
    }
}
