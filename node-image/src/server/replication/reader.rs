//! Serves the readers of the stream: `kv-backup`, and the link of a standby site. A reader has no feed, so it counts for nothing that
//! replicas count for. It gets only what a failover keeps, and a limited share of the backlog.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kv_core::backup::stream::{ABSENT_MS, Head, Mark, confirmed};
use kv_core::control::NodeState;
use kv_core::quorum::Acknowledge;
use kv_core::shard::{ClusterMap, ShardConfig};
use kv_core::sites::PIECE;

use crate::command::CommandError;
use crate::keyspace::Keyspace;
use crate::replication::History;
use crate::server::{Refusal, Server};

/// The most bytes of the stream that are kept for the reader, unless the data is large.
const MOST_KEPT: u64 = 64 * 1024 * 1024;

/// With much data, this fraction of its size may be kept of the stream.
const PART_KEPT: u64 = 16;

/// Who reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Backup,
    Site,
}

impl Purpose {
    /// For how long the stream is kept for a reader that does not ask. The network between sites fails for longer than a pod does.
    const fn patience(self) -> Duration {
        Duration::from_secs(if matches!(self, Self::Backup) { 300 } else { 3600 })
    }
}

impl std::fmt::Display for Purpose {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if *self == Self::Backup { "a backup" } else { "the standby site" })
    }
}

/// What a master knows of the readers.
#[derive(Debug, Default)]
pub(super) struct Reader {
    for_backup: Option<Wanted>,
    for_site: Option<Wanted>,
    /// The last request of each other active-active site.
    pub(super) peers: BTreeMap<String, Wanted>,
    /// The offset up to which replicas were asked to acknowledge the stream.
    asked: u64,
    /// Since when the reader has found this master without replicas.
    alone_since: Option<Instant>,
    /// The id of the last mark, and the offset after the last change of data before it.
    mark: Option<(u64, u64)>,
}

/// The last request for the stream.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wanted {
    /// From here on the reader would ask again after a restart.
    pub(super) kept: u64,
    offset: u64,
    at: Instant,
}

impl Reader {
    /// Whether a reader has asked for the stream lately.
    pub(super) fn is_known(&self) -> bool {
        self.for_backup.is_some() || self.for_site.is_some()
    }

    const fn wanted(&mut self, purpose: Purpose) -> &mut Option<Wanted> {
        match purpose {
            Purpose::Backup => &mut self.for_backup,
            Purpose::Site => &mut self.for_site,
        }
    }

    /// Confirmed bytes from an offset of a history on. The stream is kept from `kept` on.
    fn read(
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

    /// Notes that the last read for a site was that of this peer. The stream is kept for the slowest that has reached `first`.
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

    /// Keeps the stream from `offset` on, and what the reader has asked for before while that is within the limit.
    fn keep(&mut self, purpose: Purpose, offset: u64, at: Instant) {
        let wanted = self.wanted(purpose);
        *wanted = Some(Wanted { kept: wanted.map_or(offset, |wanted| wanted.kept), offset, at });
    }

    pub(super) fn forget(&mut self, purpose: Purpose) {
        *self.wanted(purpose) = None;
    }

    /// The earliest offset, from `first` on, at which a reader would go on.
    fn needed(&mut self, purpose: Purpose, first: u64, now: Instant) -> Option<u64> {
        let wanted = self.wanted(purpose);
        wanted.take_if(|wanted| now.saturating_duration_since(wanted.at) > purpose.patience());
        let Wanted { kept, offset, .. } = (*wanted)?;
        [kept, offset].into_iter().find(|from| *from >= first)
    }
}

/// The earliest offset that may be kept for readers of a stream with this end.
fn first_to_keep(end: u64, keyspace: &Keyspace) -> u64 {
    end.saturating_sub(MOST_KEPT.max(keyspace.used_memory() as u64 / PART_KEPT))
}

impl Server {
    /// The config of this node, if it is a master that nobody can have replaced, and has data of its own.
    fn config_for_reader(&mut self) -> Result<&ShardConfig, Refusal> {
        self.watch_lease();
        let leads = self.routing.state() == NodeState::Master && self.lapsed_ms().is_none();
        self.routing.config().filter(|config| leads && config.source.is_none()).ok_or(Refusal::NotMaster)
    }

    /// The map of the cluster, with the config that this master has accepted.
    pub(crate) fn map_for_reader(&mut self) -> Result<ClusterMap, Refusal> {
        let leads = self.routing.state() == NodeState::Master && self.lapsed_ms().is_none();
        let map = self.routing.map().filter(|_| leads).ok_or(Refusal::NotMaster)?;
        Ok(ClusterMap { shards: self.routing.shards().cloned().collect(), ..map.clone() })
    }

    /// The state of the stream, and confirmed bytes from `offset` on. There are none if the reader cannot go on here.
    pub(crate) fn read_stream(
        &mut self,
        replid: &str,
        offset: u64,
        kept: u64,
    ) -> Result<(Head, Vec<u8>), Refusal> {
        let head = self.stream_head()?;
        let bytes = self.read_confirmed(Purpose::Backup, &head, (replid, offset), kept);
        Ok((head, bytes))
    }

    /// The state of the stream. Replicas are asked to confirm the rest of it.
    pub(super) fn stream_head(&mut self) -> Result<Head, Refusal> {
        let config = self.config_for_reader()?;
        let (epoch, members, acknowledge) = (config.epoch, config.members.len(), config.acknowledge);
        self.log.record();
        let confirmed = self.confirmed_offset(members, acknowledge);
        if confirmed < self.log.offset()
            && self.replication.reader.asked != self.log.offset()
            && self.may_signal()
        {
            self.append_beat(&[b"REPLCONF", b"GETACK", b"*"]);
            self.replication.reader.asked = self.log.offset();
        }
        let history = self.log.history();
        let (previous, start, end) = (history.previous.clone(), history.backlog.start(), history.offset());
        Ok(Head { epoch, replid: history.replid.clone(), previous, start, end, confirmed })
    }

    pub(super) fn read_confirmed(
        &mut self,
        purpose: Purpose,
        head: &Head,
        from: (&str, u64),
        kept: u64,
    ) -> Vec<u8> {
        self.replication.reader.read(purpose, (self.log.history(), head), from, kept, self.clock.instant)
    }

    /// Like [`Reader::read`], for one of several active-active sites.
    pub(super) fn read_for_peer(&mut self, peer: &str, head: &Head, from: (&str, u64), kept: u64) -> Vec<u8> {
        let bytes = self.read_confirmed(Purpose::Site, head, from, kept);
        let first = first_to_keep(head.end, &self.keyspace).max(head.start);
        self.replication.reader.note_peer(peer, first, self.clock.instant);
        bytes
    }

    pub(super) fn keep_stream_for(&mut self, purpose: Purpose, offset: u64) {
        self.replication.reader.keep(purpose, offset, self.clock.instant);
    }

    /// The offset up to which a failover keeps the stream. Nothing counts before the barrier of this epoch does.
    fn confirmed_offset(&mut self, members: usize, acknowledge: Acknowledge) -> u64 {
        if let (Acknowledge::Quorum { .. }, Some(durability)) = (acknowledge, self.durability_report()) {
            return durability.durable;
        }
        let feeds =
            self.clients.feeds().map(|(_, feed)| feed).filter(|feed| feed.online() && feed.node.is_some());
        let acked: Vec<_> = feeds
            .filter(|feed| self.millis_since(feed.acked_at) < ABSENT_MS)
            .map(|feed| feed.acked)
            .collect();
        let alone_since = &mut self.replication.reader.alone_since;
        *alone_since = acked.is_empty().then(|| alone_since.unwrap_or(self.clock.instant));
        let alone_ms = self.replication.reader.alone_since.map_or(0, |since| self.millis_since(since));
        let offset = confirmed(members, self.log.offset(), acked, alone_ms);
        if offset < self.gate.durability().barrier() { 0 } else { offset }
    }

    /// Whether as many replicas acknowledge the stream as make a majority with this master, or all that it is to feed.
    pub(super) fn has_replicas(&self, config: &ShardConfig) -> bool {
        let to_feed = config.members.iter().filter(|member| member.parent == Some(config.master)).count();
        let feeds = self.clients.feeds().filter(|(_, feed)| feed.online() && feed.node.is_some());
        feeds.filter(|(_, feed)| self.millis_since(feed.acked_at) < ABSENT_MS).count()
            >= to_feed.min(config.members.len() / 2)
    }

    /// The first position of the stream that is kept for the readers.
    #[inline]
    pub(super) fn needed_by_reader(&mut self) -> u64 {
        if !self.replication.reader.is_known() {
            return u64::MAX;
        }
        let needed = self.needed_for(Purpose::Backup).min(self.needed_for(Purpose::Site));
        if self.replication.link.is_some() || !self.replication.reader.is_known() {
            self.replication.reader = Reader::default();
            return u64::MAX;
        }
        needed
    }

    fn needed_for(&mut self, purpose: Purpose) -> u64 {
        let end = self.log.offset();
        let needed =
            self.replication.reader.needed(purpose, first_to_keep(end, &self.keyspace), self.clock.instant);
        let is_extra = |from: &u64| end.saturating_sub(*from) > self.tunables.backlog as u64;
        let is_extra = needed.as_ref().is_some_and(is_extra);
        needed.filter(|_| !is_extra || !self.is_short_of_memory()).unwrap_or(u64::MAX)
    }

    /// The present state of the shard. Writes are held for so long, or until [`Server::release_mark`], so that all shards are in their
    /// marked states at one instant.
    pub(crate) fn mark_stream(&mut self, id: u64, hold: Duration) -> Result<Mark, CommandError> {
        let slots = self.config_for_reader()?.slots.clone();
        self.check_groups_agreed()?;
        self.replicate_expired(None);
        if !hold.is_zero() {
            self.replication.reader.mark = Some((id, self.log.data_offset()));
            self.set_marking(Some(Instant::now() + hold));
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

    /// Lets writes go on after a mark. Returns whether the shard's data is still as it was then.
    pub(crate) fn release_mark(&mut self, id: u64) -> bool {
        let Some((_, data_offset)) = self.replication.reader.mark.take_if(|(last, _)| *last == id) else {
            return false;
        };
        let is_unchanged = self.log.data_offset() == data_offset && self.config_for_reader().is_ok();
        self.set_marking(None);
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
