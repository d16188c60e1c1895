//! Serves the stream readers: `kv-backup` and a standby site's replicator. A reader is not registered as a
//! replica, so it never counts as one. It receives only confirmed data, which would survive a failover, and
//! only a limited amount of backlog is retained for it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use kv_crdt::protocol::Omission;
use kv_protocol::backup::orders::{is_restore, is_shard_restore};
use kv_protocol::backup::stream::{ABSENT_MS, Head, Mark, confirmed};
use kv_protocol::control::{DataState, NodeState};
use kv_protocol::shard::ShardConfig;
use kv_protocol::sites::PIECE;
use kv_types::policy::Acknowledge;

use super::omission::omit;
use crate::command::{CommandError, CommandResult};
use crate::config::Tunables;
use crate::keyspace::Keyspace;
use crate::replication::{Backlog, History};
use crate::server::storage::shortage::Shortage;
use crate::server::write_log::Log;
use crate::server::{Clients, Clock, PauseReason, PauseScope, Refusal, Routing, Server};

/// Maximum backlog retained for a reader, unless the dataset is large.
const MAX_KEPT: u64 = 64 * 1024 * 1024;

/// Divisor of the dataset size that gives the maximum retained backlog for large datasets.
const PART_KEPT: u64 = 16;

/// The kind of reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Backup,
    Site,
}

impl Purpose {
    /// How long the backlog is retained for an idle reader. Network outages between sites last longer than
    /// pod outages.
    const fn patience(self) -> Duration {
        Duration::from_secs(if matches!(self, Self::Backup) { 300 } else { 3600 })
    }
}

impl std::fmt::Display for Purpose {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if *self == Self::Backup { "a backup" } else { "the standby site" })
    }
}

/// A master's state for its stream readers.
#[derive(Debug, Default)]
pub(crate) struct Reader {
    for_backup: Option<Wanted>,
    for_site: Option<Wanted>,
    /// The last request from each active-active peer site.
    pub(super) peers: BTreeMap<String, Wanted>,
    /// For each peer site, the offset of the last command in the previous piece, to avoid parsing from further back.
    boundaries: BTreeMap<String, u64>,
    /// The offset up to which replicas were asked to acknowledge the stream.
    requested: u64,
    /// When a read first found this master without replicas.
    alone_since: Option<Instant>,
    /// ID of the last backup mark (this shard's part of a recovery point), and the offset just after the last data
    /// change that preceded it.
    mark: Option<(u64, u64)>,
    /// The end of the stream when the backlog was last trimmed.
    last_end: Option<u64>,
    /// The latest large write, which a reader had no chance to fetch while it was appended.
    burst: Range<u64>,
}

/// A reader's most recent request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wanted {
    /// The offset from which the reader would resume after a restart.
    pub(super) kept: u64,
    offset: u64,
    at: Instant,
}

impl Reader {
    /// Whether any reader has requested the stream recently.
    pub(super) fn is_known(&self) -> bool {
        self.for_backup.is_some() || self.for_site.is_some()
    }

    const fn wanted(&mut self, purpose: Purpose) -> &mut Option<Wanted> {
        match purpose {
            Purpose::Backup => &mut self.for_backup,
            Purpose::Site => &mut self.for_site,
        }
    }

    /// Returns confirmed bytes starting at the given replication ID and offset, and retains the backlog from
    /// `kept` onwards.
    pub(crate) fn read(
        &mut self,
        purpose: Purpose,
        (history, head): (&History, &Head),
        (replid, offset): (&str, u64),
        kept: u64,
        now: Instant,
    ) -> Vec<u8> {
        let &Head { end, confirmed, .. } = head;
        let goes_on = head.continues(replid, offset);
        let length =
            usize::try_from(confirmed.saturating_sub(offset)).map_or(PIECE, |length| length.min(PIECE));
        let mut bytes = Vec::with_capacity(if goes_on { length } else { 0 });
        while goes_on && bytes.len() < length {
            let more = history.backlog.read(offset + bytes.len() as u64).filter(|more| !more.is_empty());
            let Some(more) = more else { break };
            bytes.extend_from_slice(more.get(..length - bytes.len()).unwrap_or(more));
        }
        let (kept, offset) = if goes_on { (kept, offset) } else { (end, end) };
        *self.wanted(purpose) = Some(Wanted { kept, offset, at: now });
        bytes
    }

    /// Attributes the latest site read to `peer`. The backlog is retained for the slowest peer that has
    /// reached `first`.
    fn note_peer(&mut self, peer: &str, first: u64, now: Instant) {
        self.peers.retain(|_, one| {
            one.offset >= first && now.saturating_duration_since(one.at) <= Purpose::Site.patience()
        });
        let Some(all) = &mut self.for_site else { return };
        self.peers.insert(peer.to_owned(), *all);
        for one in self.peers.values() {
            (all.kept, all.offset) = (all.kept.min(one.kept), all.offset.min(one.offset));
        }
    }

    /// Retains the backlog from `offset` onwards. Any earlier position that the reader asked to keep is also
    /// retained while it is within the limit.
    pub(super) fn keep(&mut self, purpose: Purpose, offset: u64, at: Instant) {
        let wanted = self.wanted(purpose);
        *wanted = Some(Wanted { kept: wanted.map_or(offset, |wanted| wanted.kept), offset, at });
    }

    pub(super) fn forget(&mut self, purpose: Purpose) {
        *self.wanted(purpose) = None;
    }

    /// The earliest offset at or after `first` from which a reader could resume.
    fn needed(&mut self, purpose: Purpose, first: u64, now: Instant) -> Option<u64> {
        let wanted = self.wanted(purpose);
        wanted.take_if(|wanted| now.saturating_duration_since(wanted.at) > purpose.patience());
        let Wanted { kept, offset, .. } = (*wanted)?;
        [kept, offset].into_iter().find(|from| *from >= first)
    }

    /// Like [`Reader::read`], for one of several active-active sites.
    pub(super) fn read_for_peer(
        &mut self,
        keyspace: &Keyspace,
        peer: &str,
        (history, head): (&History, &Head),
        from: (&str, u64),
        kept: u64,
        now: Instant,
    ) -> Vec<u8> {
        let bytes = self.read(Purpose::Site, (history, head), from, kept, now);
        let first = first_to_keep(head.end, keyspace).max(head.start);
        self.note_peer(peer, first, now);
        bytes
    }

    /// Omits the writes that `peer` does not want from a piece of the stream that starts at `offset`.
    pub(super) fn omit(
        &mut self,
        backlog: &Backlog,
        peer: &str,
        (offset, piece): (u64, &mut [u8]),
        omission: &Omission,
    ) -> CommandResult {
        self.boundaries.retain(|peer, _| self.peers.contains_key(peer));
        let known = self.boundaries.get(peer).filter(|known| (omission.boundary..=offset).contains(known));
        let boundary = known.copied().or((omission.boundary <= offset).then_some(omission.boundary));
        let next = boundary.and_then(|boundary| omit(backlog, boundary, (offset, piece), &omission.origins));
        let next = next.ok_or(CommandError::text("STALE the backlog has no command at that offset"))?;
        self.boundaries.insert(peer.to_owned(), next);
        Ok(())
    }

    /// The offset up to which the stream would survive a failover. No data counts as confirmed until the current
    /// epoch's barrier has been confirmed.
    fn confirmed_offset(
        &mut self,
        clients: &Clients,
        (durable, barrier): (Option<u64>, u64),
        log: &Log,
        routing: &Routing,
        clock: Clock,
    ) -> u64 {
        let Some(config) = routing.config() else { return 0 };
        if let (Acknowledge::Quorum { .. }, Some(durable)) = (config.acknowledge, durable) {
            return durable;
        }
        let feeds = clients.feeds().map(|(_, feed)| feed).filter(|feed| feed.online() && feed.node.is_some());
        let acked: Vec<_> = feeds
            .filter(|feed| clock.millis_since(feed.acked_at) < ABSENT_MS)
            .map(|feed| feed.acked)
            .collect();
        let alone_since = &mut self.alone_since;
        *alone_since = acked.is_empty().then(|| alone_since.unwrap_or(clock.instant));
        let alone_ms = self.alone_since.map_or(0, |since| clock.millis_since(since));
        let offset = confirmed(config.members.len(), log.offset(), acked, alone_ms);
        if offset < barrier { 0 } else { offset }
    }

    /// The extra backlog for a connected reader that is fetching a single large write.
    fn burst_allowance(&mut self, purpose: Purpose, end: u64, now: Instant) -> u64 {
        const CONNECTED: Duration = Duration::from_secs(10);
        if let Some(start) = self.last_end.replace(end).filter(|start| start + MAX_KEPT / 2 < end) {
            self.burst = start..end;
        }
        let burst = self.burst.clone();
        let needs_it = |wanted: Wanted| wanted.kept < burst.end && now < wanted.at + CONNECTED;
        if self.wanted(purpose).is_some_and(needs_it) { burst.end - burst.start } else { 0 }
    }

    fn needed_for(
        &mut self,
        shortage: &mut Shortage,
        keyspace: &Keyspace,
        log: &Log,
        tunables: &Tunables,
        purpose: Purpose,
        clock: Clock,
    ) -> u64 {
        let end = log.offset();
        let first =
            first_to_keep(end, keyspace).saturating_sub(self.burst_allowance(purpose, end, clock.instant));
        let needed = self.needed(purpose, first, clock.instant);
        let is_extra = |from: &u64| end.saturating_sub(*from) > tunables.backlog as u64;
        let is_extra = needed.as_ref().is_some_and(is_extra);
        needed.filter(|_| !is_extra || !shortage.is_low(log, clock)).unwrap_or(u64::MAX)
    }
}

/// The earliest offset that may be retained for readers when the stream ends at `end`.
fn first_to_keep(end: u64, keyspace: &Keyspace) -> u64 {
    end.saturating_sub(MAX_KEPT.max(keyspace.used_memory() as u64 / PART_KEPT))
}

impl Clients {
    /// Whether the replicas that are sending acknowledgements either form a majority together with this
    /// master, or include all of its configured direct replicas.
    pub(super) fn has_replicas(&self, config: &ShardConfig, clock: Clock) -> bool {
        let to_feed = config.members.iter().filter(|member| member.parent == Some(config.master)).count();
        let feeds = self.feeds().filter(|(_, feed)| feed.online() && feed.node.is_some());
        feeds.filter(|(_, feed)| clock.millis_since(feed.acked_at) < ABSENT_MS).count()
            >= to_feed.min(config.members.len() / 2)
    }
}

impl Server {
    /// Returns the shard configuration if this node is a master with a valid lease and is not replicating
    /// from an external source. A cluster that has loaded a restore can be backed up before its cutover, so that it
    /// never acknowledges writes without an archive.
    fn config_for_reader(&mut self, purpose: Purpose) -> Result<&ShardConfig, Refusal> {
        self.watch_lease();
        let leads = self.routing.state() == NodeState::Master && !self.shard.consensus.lease.is_lapsed();
        let is_loaded = purpose == Purpose::Backup && self.routing.data() == DataState::Live;
        let has_data = |config: &&ShardConfig| {
            config
                .source
                .as_ref()
                .is_none_or(|source| is_loaded && is_restore(source) && !is_shard_restore(source))
        };
        self.routing.config().filter(|_| leads).filter(has_data).ok_or(Refusal::NotMaster)
    }

    /// Returns the stream's state, and asks replicas to acknowledge any unconfirmed part.
    pub(crate) fn stream_head(&mut self, purpose: Purpose) -> Result<Head, Refusal> {
        let epoch = self.config_for_reader(purpose)?.epoch;
        self.log.record();
        let durability = &self.gate.durability;
        let confirmed = self.replication.reader.confirmed_offset(
            &self.clients,
            (durability.report(&self.routing).map(|report| report.durable), durability.progress.barrier()),
            &self.log,
            &self.routing,
            self.clock,
        );
        if confirmed < self.log.offset()
            && self.replication.reader.requested != self.log.offset()
            && self.may_signal()
        {
            self.log.append_signal(&self.routing, &[b"REPLCONF", b"GETACK", b"*"]);
            self.replication.reader.requested = self.log.offset();
        }
        let history = self.log.history();
        let (previous, start, end) = (history.previous.clone(), history.backlog.start(), history.offset());
        Ok(Head { epoch, replid: history.replid.clone(), previous, start, end, confirmed })
    }

    /// The oldest stream position retained for readers.
    #[inline]
    pub(super) fn needed_by_reader(&mut self) -> u64 {
        if !self.replication.reader.is_known() {
            return u64::MAX;
        }
        let needed = self
            .replication
            .reader
            .needed_for(
                &mut self.storage.shortage,
                &self.keyspace,
                &self.log,
                &self.tunables,
                Purpose::Backup,
                self.clock,
            )
            .min(self.replication.reader.needed_for(
                &mut self.storage.shortage,
                &self.keyspace,
                &self.log,
                &self.tunables,
                Purpose::Site,
                self.clock,
            ));
        if self.replication.link.is_some() || !self.replication.reader.is_known() {
            self.replication.reader = Reader::default();
            return u64::MAX;
        }
        needed
    }

    /// Takes a mark: a record of the shard's current state. Writes are paused for `hold` or until
    /// [`Server::release_mark`], so that there is an instant at which all shards are in their marked states.
    pub(crate) fn mark_stream(&mut self, id: u64, hold: Duration) -> Result<Mark, CommandError> {
        let slots = self.config_for_reader(Purpose::Backup)?.slots.clone();
        self.routing.check_groups_agreed(&self.keyspace)?;
        self.replicate_expired(None);
        if !hold.is_zero() {
            self.replication.reader.mark = Some((id, self.log.data_offset()));
            self.pauses.begin(
                PauseReason::BackupMark,
                PauseScope::Writes,
                Some(Instant::now() + hold),
                self.clock.instant,
            );
        }
        Ok(Mark {
            replid: self.log.history().replid.clone(),
            offset: self.log.offset(),
            data_offset: self.log.data_offset(),
            slots,
            keys: self.keyspace.total() as u64,
            has_expiring_fields: self.keyspace.has_expiring_fields(),
            groups: self.routing.groups().groups.clone(),
            users_digest: self.accounts.digest().to_owned(),
        })
    }

    /// Resumes writes after a backup mark. Returns whether the shard's data is unchanged since the mark.
    pub(crate) fn release_mark(&mut self, id: u64) -> bool {
        let Some((_, data_offset)) = self.replication.reader.mark.take_if(|(last, _)| *last == id) else {
            return false;
        };
        let is_unchanged =
            self.log.data_offset() == data_offset && self.config_for_reader(Purpose::Backup).is_ok();
        if self.pauses.has(PauseReason::BackupMark) {
            self.resume(PauseReason::BackupMark);
        }
        is_unchanged
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stream_is_kept_for_the_slowest_peer_that_is_neither_too_far_behind_nor_gone() {
        let (mut reader, start) = (Reader::default(), Instant::now());
        let mut read = |peer, offset, first, minutes: u64| {
            let at = start + Duration::from_secs(60 * minutes);
            reader.for_site = Some(Wanted { kept: offset - 5, offset, at });
            reader.note_peer(peer, first, at);
            reader.needed(Purpose::Site, first, at)
        };
        assert_eq!(read("slow", 100, 0, 0), Some(95));
        assert_eq!(read("fast", 200, 0, 0), Some(95));
        assert_eq!(read("fast", 300, 100, 0), Some(100));
        assert_eq!(read("fast", 400, 101, 0), Some(395));
        assert_eq!(read("other", 500, 101, 60), Some(395));
        assert_eq!(read("other", 600, 101, 61), Some(595));
    }
}
