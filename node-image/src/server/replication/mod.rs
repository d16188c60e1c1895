//! The data thread's side of replication: replicating from an upstream or an external source, and serving
//! replicas. `shard/` chooses the upstream. Components that do not depend on the server, such as the backlog
//! and the handshake, are in [`crate::replication`].

mod active;
mod adoption;
mod conversion;
mod crowding;
pub mod failover;
mod feeding;
mod following;
mod heartbeat;
mod merges;
mod omission;
pub(crate) mod peers;
mod progress;
pub(crate) mod reader;
mod reader_snapshot;
mod requests;
pub(crate) mod site_batches;
pub(super) mod sites;
mod staleness;
pub(super) mod unsupported;
mod uses;
pub(crate) mod writer_id;

use std::time::Instant;

use super::Clock;
use super::slowdown::Slowdown;
use crate::replication::{ParentLink, Stage, SyncJob};

/// Replication state: the link to the upstream and the work in progress for replicas.
pub(crate) struct Replication {
    /// The link to the upstream, if this node is a replica.
    link: Option<ParentLink>,
    /// The link was removed without a promotion, so the replication ID still belongs to the last upstream.
    has_forgotten_upstream: bool,
    /// Sequence number of the latest attempt to connect to an upstream.
    link_generation: u64,
    /// How much of the stream this node discarded when it attached to its current master.
    discarded: Option<kv_protocol::control::Discarded>,
    /// The external source that this master replicates from (`spec.source`).
    adoption: Option<adoption::Adoption>,
    /// The IDs of the source when this master last attached to it. They outlast a change of the source's address.
    origin: kv_protocol::continuity::CopyOrigin,
    /// The `FAILOVER` in progress.
    failover: Option<failover::Failover>,
    /// The old data was freed for a full resync that has not completed yet.
    is_away: bool,
    /// Tracks how stale this replica's data is.
    freshness: kv_consensus::Freshness,
    /// The snapshot in progress for replicas.
    sync_job: Option<SyncJob>,
    /// Throttles writes while a full resync approaches the replica output limit.
    pub(super) slowdown: Slowdown,
    /// When the last heartbeat was added to the stream.
    last_ping: Instant,
    /// When a keepalive was last sent to replicas waiting for a snapshot.
    last_line: Instant,
    /// When the last replica disconnected.
    unread_since: Option<Instant>,
    uses: uses::Uses,
    /// State of the stream readers (`kv-backup` and cross-site replicators).
    pub(crate) reader: reader::Reader,
    /// The snapshot in progress for a stream reader.
    pub(crate) reader_snapshots: reader_snapshot::ReaderSnapshots,
    /// The shard's role in cross-site replication.
    pub(crate) site: sites::Site,
    pub(crate) active: active::ActiveActive,
}

impl Replication {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            link: None,
            has_forgotten_upstream: false,
            link_generation: 0,
            discarded: None,
            adoption: None,
            origin: kv_protocol::continuity::CopyOrigin::default(),
            failover: None,
            is_away: false,
            freshness: Default::default(),
            sync_job: None,
            slowdown: Slowdown::default(),
            last_ping: clock.instant,
            last_line: clock.instant,
            unread_since: None,
            uses: uses::Uses::default(),
            reader: reader::Reader::default(),
            reader_snapshots: reader_snapshot::ReaderSnapshots::default(),
            site: sites::Site::default(),
            active: active::ActiveActive::default(),
        }
    }

    #[inline]
    pub(crate) fn link(&self) -> Option<&ParentLink> {
        self.link.as_ref()
    }

    #[inline]
    pub(super) fn discarded(&self) -> Option<kv_protocol::control::Discarded> {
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
    pub(super) fn sync_job(&self) -> Option<&SyncJob> {
        self.sync_job.as_ref()
    }

    /// Whether a snapshot is in progress for a stream reader.
    #[inline]
    pub(super) fn walks_for_reader(&self) -> bool {
        self.reader_snapshots.is_walking()
    }

    /// Whether the upstream's snapshot is being loaded while clients can still read the old data.
    pub(crate) fn loads_beside(&self) -> bool {
        !self.is_away && self.link.as_ref().is_some_and(|link| matches!(link.stage, Stage::Syncing(_)))
    }

    /// Records that stream data has arrived. Returns whether this node has an upstream.
    #[inline]
    pub(super) fn hear_parent(&mut self, now: Instant) -> bool {
        let Some(link) = &mut self.link else { return false };
        link.heard = now;
        link.streamed = Some(now);
        true
    }

    /// Stops reporting discarded stream bytes, because this node is now the master.
    pub(super) fn forget_discarded(&mut self) {
        self.discarded = None;
    }
}
