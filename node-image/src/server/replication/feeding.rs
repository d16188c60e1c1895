//! Serves replicas: answers PSYNC and sends snapshots and the replication stream.

use std::io::{ErrorKind, IoSlice, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_consensus::{PsyncReply, Source};
use kv_types::directive::OutputLimit;
use smallvec::SmallVec;

use super::Replication;
use crate::config::{Config, Tunables};
use crate::keyspace::{Keyspace, Urgency};
use crate::replication::{Feed, FeedState, Progress, ResyncVerdict, SentFile, SyncJob, keyless_snapshot};
use crate::server::write_log::Log;
use crate::server::{ClientKey, Clients, Clock, Kind, PauseReason, Routing, Server};
use crate::{notice, warning};

/// Number of snapshot bytes that may be buffered for a replica without counting towards its output limit.
const SNAPSHOT_AHEAD: usize = 4 * 1024 * 1024;

/// How long writes stay paused for a stalled replica when memory is low.
const STUCK: Duration = Duration::from_secs(10);

/// Upper bound on the bytes in flight to a replica, in the socket buffers at both ends.
const ON_ITS_WAY: u64 = 16 * 1024 * 1024;

/// Maximum backlog retained for a disconnected replica if `client-output-buffer-limit` sets no limit.
const MAX_KEPT: u64 = 256 * 1024 * 1024;

/// Divisor of the dataset size that gives the maximum retained backlog for large datasets.
const PART_KEPT: u64 = 16;

/// Maximum number of backlog blocks per system call. Each call ends with a partly filled packet.
const BLOCKS_PER_WRITE: usize = 16;

fn is_node_without_snapshot((_, feed): (&crate::server::Client, &Feed)) -> bool {
    feed.node.is_some() && matches!(feed.state, FeedState::WaitingForSnapshot { .. })
}

fn is_node_in_resync(feed: &Feed) -> bool {
    feed.node.is_some() && feed.is_filled() && feed.needs_backlog()
}

/// The write rate, in bytes per second, that postpones the abort of a full resync at the output limit. The rate is
/// unlimited up to half of the limit, and then falls with the square of the remaining space. `least` is the lag that is
/// allowed regardless of the output limit.
fn resync_write_rate(log: &Log, tunables: &Tunables, least: u64, feed: &Feed) -> Option<u64> {
    /// How long the second half of the limit would last at the initial rate.
    const SECONDS: f64 = 10.0;
    let hard = tunables.replica_output.hard;
    let limit = hard.max(least);
    let left = limit.saturating_sub(log.offset().saturating_sub(feed.position));
    (hard > 0 && left < limit / 2).then(|| ((left as f64).powi(2) / (limit / 2) as f64 / SECONDS) as u64)
}

impl Clients {
    /// Backlog memory that the statistics attribute to replica output buffers: the excess over the configured
    /// size, if any replica is connected.
    pub(crate) fn backlog_for_replicas(&self, log: &Log) -> usize {
        self.feeds().next().map_or(0, |_| log.history().backlog.surplus())
    }

    /// Whether a receiver is keeping up with the snapshot. Buffering is left to the socket: data buffered
    /// here would be copied again and fall out of the CPU caches.
    fn has_room(&self, key: ClientKey) -> bool {
        self.get(key).is_none_or(|client| client.pending() == 0)
    }
}

impl Replication {
    /// Whether this node's data is recent enough for a replica that has been waiting since `since`. A former
    /// master may discard acknowledged writes in favour of the snapshot, so a relay must have all the data
    /// that its master had at that time.
    fn may_copy_to(&self, log: &Log, routing: &Routing, feed: &Feed, since: Instant, clock: Clock) -> bool {
        feed.node.is_none()
            || self.data_age_ms(log, routing, clock).is_none_or(|age| age <= clock.millis_since(since))
    }

    /// Whether the snapshot can make progress now, rather than waiting for its receivers or the disk.
    pub(in crate::server) fn sync_job_can_step(&self, clients: &Clients) -> bool {
        self.sync_job
            .as_ref()
            .is_some_and(|job| job.can_step() && job.sinks.iter().all(|&key| clients.has_room(key)))
            || self.reader_snapshots.can_step()
    }
}

/// How long to wait for more replicas. Unless a replica count is configured, the wait is capped at the
/// estimated duration of another snapshot.
fn gathering_time(config: &Config, keyspace: &Keyspace) -> Duration {
    /// Estimated snapshot speed, in bytes of memory per millisecond.
    const PACE: u64 = 200_000;
    let settings = &config.settings;
    let max = Duration::from_secs(settings.number("repl-diskless-sync-delay"));
    if settings.number("repl-diskless-sync-max-replicas") > 0 {
        return max;
    }
    max.min(Duration::from_millis(keyspace.used_memory() as u64 / PACE))
}

/// Whether this replica alone accounts for a lot of memory, or soon will: while it stalls a snapshot,
/// writes copy the pages that they modify.
fn lacks_much(log: &Log, tunables: &Tunables, client: &crate::server::Client, feed: &Feed) -> bool {
    let backlog = &log.history().backlog;
    let stream = if feed.needs_backlog() { backlog.end().saturating_sub(feed.position) } else { 0 };
    let holds_snapshot = feed.state == FeedState::Snapshot && feed.file.is_none() && client.wants_write;
    holds_snapshot
        || client.pending() >= SNAPSHOT_AHEAD
        || stream > tunables.backlog.max(SNAPSHOT_AHEAD) as u64
}

/// Sends snapshots and keepalives to replicas, and disconnects those that do not keep up.
pub(crate) struct Feeder<'a> {
    pub(super) clients: &'a mut Clients,
    pub(super) keyspace: &'a mut Keyspace,
    pub(super) log: &'a mut Log,
    pub(super) replication: &'a mut Replication,
    pub(super) tunables: &'a Tunables,
    pub(super) clock: Clock,
}

impl Feeder<'_> {
    /// Trims the backlog while no replica is connected. `kept` is the oldest position that disconnected nodes
    /// need. A master that has had no replicas for `repl-backlog-ttl` frees the whole backlog. A replica
    /// keeps its backlog, because it may be promoted.
    fn trim_unread_backlog(&mut self, kept: u64) {
        let since = *self.replication.unread_since.get_or_insert(self.clock.instant);
        let idle = self.clock.instant.saturating_duration_since(since);
        let is_spent = self.tunables.backlog_ttl.is_some_and(|ttl| idle >= ttl);
        if self.replication.link.is_none() && is_spent && !self.replication.reader.is_known() {
            return self.log.forget_past();
        }
        self.log.trim(kept);
    }

    /// Sends a replica the replication ID and offset of its snapshot. `head` is the header line that precedes
    /// the snapshot.
    fn announce_snapshot(&mut self, key: ClientKey, state: FeedState, head: &str) {
        let now = self.clock.instant;
        let Some(client) = self.clients.get_mut(key) else { return };
        let Kind::Replica(feed) = &mut client.kind else { return };
        feed.state = state;
        feed.position = self.log.offset();
        feed.acked_at = now;
        if !feed.silent {
            let resync = format!("+FULLRESYNC {} {}\r\n", self.log.history().replid, self.log.offset());
            client.output.extend_from_slice(resync.as_bytes());
        }
        client.output.extend_from_slice(head.as_bytes());
        self.clients.queue_write(key);
    }

    /// Disconnects replicas that have been stalled for too long, so that writes can resume.
    fn drop_stuck_replicas(&mut self) {
        let now = self.clock.instant;
        let is_stuck = |key: &ClientKey| {
            let client = self.clients.get(*key);
            client.and_then(|client| Some((client, client.feed()?))).is_some_and(|(client, feed)| {
                let silence = now.saturating_duration_since(feed.acked_at);
                // A SYNC replica sends no acknowledgements, so its progress is only visible during the
                // snapshot.
                let is_heard = !feed.silent || feed.state == FeedState::Snapshot;
                let pauses_writes = lacks_much(self.log, self.tunables, client, feed)
                    || (is_node_in_resync(feed)
                        && resync_write_rate(self.log, self.tunables, 0, feed).is_some());
                is_heard && silence > STUCK && pauses_writes
            })
        };
        let stuck: Vec<_> = self.clients.replicas().iter().copied().filter(is_stuck).collect();
        for key in stuck {
            if let Some(client) = self.clients.get(key) {
                warning!(
                    "Writes are paused and replica {} is not reading: closing its connection.",
                    client.peer
                );
            }
            self.clients.doom(key);
        }
    }

    /// Advances the snapshot for replicas if they are keeping up.
    fn step_sync_job(&mut self) {
        let Some(mut job) = self.replication.sync_job.take() else { return };
        job.sinks.retain(|&key| {
            self.clients
                .get(key)
                .and_then(|client| client.feed().filter(|_| !client.doomed))
                .is_some_and(|feed| matches!(feed.state, FeedState::Snapshot | FeedState::Saving))
        });
        if job.sinks.is_empty() {
            return job.abort(self.keyspace);
        }
        let room = job.sinks.iter().all(|&key| self.clients.has_room(key));
        match job.step(self.keyspace, room) {
            Ok(Progress::Bytes(bytes)) => {
                job.sinks.iter().for_each(|&key| self.send_snapshot(key, &bytes));
                self.replication.sync_job = Some(job);
            }
            Ok(Progress::End(bytes)) => {
                notice!("Snapshot for {} replica(s) completed", job.sinks.len());
                for &key in &job.sinks {
                    self.send_snapshot(key, &bytes);
                    self.snapshot_sent(key, FeedState::Loading);
                }
            }
            Ok(Progress::File(file, len)) => {
                notice!("Snapshot for {} replica(s) completed: {len} bytes", job.sinks.len());
                let file = Arc::new(file);
                job.sinks.iter().for_each(|&key| self.send_file(key, &file, len));
            }
            Err(error) => {
                warning!("The snapshot for replicas was aborted: {error}. The replicas will retry.");
                let sinks = std::mem::take(&mut job.sinks);
                job.abort(self.keyspace);
                sinks.into_iter().for_each(|key| self.clients.doom(key));
            }
        }
    }

    fn send_snapshot(&mut self, key: ClientKey, bytes: &[u8]) {
        if let Some(client) = self.clients.get_mut(key).filter(|_| !bytes.is_empty()) {
            client.output.extend_from_slice(bytes);
            self.clients.queue_write(key);
        }
    }

    /// Called once the whole snapshot has been sent to the replica.
    fn snapshot_sent(&mut self, key: ClientKey, then: FeedState) {
        let now = self.clock.instant;
        let Some(client) = self.clients.get_mut(key) else { return };
        let Kind::Replica(feed) = &mut client.kind else { return };
        feed.acked_at = now;
        // A SYNC replica never sends anything, not even to confirm that it has loaded the snapshot.
        feed.state = if feed.silent { FeedState::Online } else { then };
        client.closing |= feed.snapshot_only;
    }

    fn send_file(&mut self, key: ClientKey, file: &Arc<SentFile>, len: u64) {
        let Some(feed) = self.clients.get_mut(key).and_then(crate::server::Client::feed_mut) else { return };
        feed.state = FeedState::Snapshot;
        feed.file = Some((Arc::clone(file), 0..len));
        self.send_snapshot(key, format!("${len}\r\n").as_bytes());
    }

    /// Sends the next chunk of a replica's snapshot file.
    fn feed_file(&mut self, key: ClientKey) {
        const PIECE: usize = 256 * 1024;
        let Some(client) = self.clients.get_mut(key) else { return };
        let Kind::Replica(feed) = &mut client.kind else { return };
        let Some((file, rest)) = &mut feed.file else { return };
        if client.output.len() - client.written >= PIECE {
            return;
        }
        let size = PIECE.min(usize::try_from(rest.end - rest.start).unwrap_or(PIECE));
        let start = client.output.len();
        client.output.resize(start + size, 0);
        let piece = client.output.get_mut(start..).unwrap_or_default();
        if let Err(error) = file.read_at(piece, rest.start) {
            warning!("Cannot read the snapshot for replica {}: {error}", client.peer);
            return self.clients.doom(key);
        }
        rest.start += size as u64;
        if rest.is_empty() {
            feed.file = None;
            self.snapshot_sent(key, FeedState::Online);
        }
        self.clients.queue_write(key);
    }

    /// Disconnects all replicas after the history was replaced or its ID changed. They will reconnect.
    pub(crate) fn drop_replicas(&mut self) {
        self.abort_sync_job();
        for key in self.clients.replicas().to_vec() {
            // A replica that has not asked for the stream yet can stay. It gets the new history.
            let requested = self.clients.get(key).and_then(|client| client.feed());
            if requested.is_some_and(|feed| feed.state != FeedState::Handshake) {
                self.clients.doom(key);
            }
        }
    }

    /// Aborts any snapshot in progress for replicas or for a stream reader.
    pub(in crate::server) fn abort_sync_job(&mut self) {
        self.replication.reader_snapshots.abort(self.keyspace, "the node's role or files have changed");
        if let Some(job) = self.replication.sync_job.take() {
            job.abort(self.keyspace);
        }
    }
}

impl Server {
    pub(crate) fn feeder(&mut self) -> Feeder<'_> {
        Feeder {
            clients: &mut self.clients,
            keyspace: &mut self.keyspace,
            log: &mut self.log,
            replication: &mut self.replication,
            tunables: &self.tunables,
            clock: self.clock,
        }
    }

    /// Answers PSYNC with a partial resync if possible, and otherwise starts a full resync.
    pub(crate) fn resync(&mut self, key: ClientKey, replid: &str, offset: u64) {
        if self
            .clients
            .get(key)
            .and_then(|client| client.feed())
            .is_some_and(|feed| feed.state != FeedState::Handshake)
        {
            return; // duplicate request
        }
        self.log.record();
        let deadline = self.clock.instant + self.tunables.resync_wait;
        let source = match &self.replication.link {
            None => Source::Own,
            Some(link) if link.client().is_some() => Source::Upstream,
            Some(_) => Source::Disconnected,
        };
        let answer = self.log.history().lineage().answer(replid, offset, source);
        let now = self.clock.instant;
        let Some(peer) = self.clients.get(key).map(|client| client.peer) else { return };
        let Some(feed) = self.clients.make_replica(key, now) else { return };
        match answer {
            PsyncReply::Continue => {
                feed.state = FeedState::Online;
                feed.position = offset;
                feed.acked = offset;
                feed.acked_at = self.clock.instant;
                self.stats.sync_partial_ok += 1;
                let reply = format!("CONTINUE {}", self.log.history().replid);
                self.reply(key).simple(&reply);
                notice!("Partial resynchronization request from {peer} accepted, offset {offset}.");
            }
            PsyncReply::Defer => {
                feed.state = FeedState::Ahead { replid: replid.to_owned(), offset, deadline }
            }
            PsyncReply::Retry => {
                self.reply(key).error("NOMASTERLINK Can't SYNC while not connected with my master");
            }
            PsyncReply::Full if feed.libraries_only || feed.stream_only => {
                let with_libraries = feed.libraries_only;
                let mut aux = self.snapshot_aux();
                if !with_libraries {
                    (aux.functions, aux.site_record) = (Vec::new(), None);
                }
                let snapshot = keyless_snapshot(&aux);
                if self.replication.link.is_none() {
                    self.log.set_stream_db(None); // tools that read the stream ignore the snapshot
                }
                self.feeder().announce_snapshot(
                    key,
                    FeedState::Snapshot,
                    &format!("${}\r\n", snapshot.len()),
                );
                self.feeder().send_snapshot(key, &snapshot);
                self.feeder().snapshot_sent(key, FeedState::Online);
                notice!("A snapshot without keys was sent to {peer}");
            }
            PsyncReply::Full => {
                feed.state = FeedState::WaitingForSnapshot { since: now };
                self.stats.sync_full += 1;
                if replid != "?" {
                    self.stats.sync_partial_err += 1;
                }
                notice!("Full resync requested by replica {peer}");
            }
        }
    }

    /// Answers the pre-2.8 SYNC command: sends a snapshot and then the stream, without a `+FULLRESYNC` line.
    pub(crate) fn sync_silently(&mut self, key: ClientKey) {
        if let Some(feed) = self.clients.make_replica(key, self.clock.instant) {
            feed.silent = true;
        }
        self.resync(key, "?", 0);
    }

    /// Replies to replicas that were ahead of this node, once it has caught up or their deadline has passed.
    fn answer_ahead(&mut self) {
        let now = self.clock.instant;
        let mut answers = Vec::new();
        for key in self.clients.replicas().to_vec() {
            let Some(feed) = self.clients.get_mut(key).and_then(crate::server::Client::feed_mut) else {
                continue;
            };
            if let FeedState::Ahead { replid, offset, deadline } = &feed.state {
                let verdict = self.log.history().resync(replid, *offset);
                if now >= *deadline || !matches!(verdict, ResyncVerdict::Ahead(_)) {
                    let over = matches!(verdict, ResyncVerdict::Ahead(_));
                    answers.push((key, if over { "?".to_owned() } else { replid.clone() }, *offset));
                    feed.state = FeedState::Handshake;
                }
            }
        }
        for (key, replid, offset) in answers {
            self.resync(key, &replid, offset);
        }
    }

    /// Sends data to every replica that can receive it, and disconnects replicas that are too far behind.
    pub(in crate::server) fn feed_replicas(&mut self) {
        let keys = SmallVec::<[_; 8]>::from_slice(self.clients.replicas());
        let kept = self.needed_by_nodes(&keys).min(self.needed_by_reader());
        if keys.is_empty() {
            return self.feeder().trim_unread_backlog(kept);
        }
        self.replication.unread_since = None;
        if self.clients.feeds().any(|(_, feed)| feed.is_waiting()) {
            self.answer_ahead();
            self.begin_snapshot(&keys);
        }
        let mut needed = kept;
        for key in keys {
            self.feed_replica(key);
            if let Some(feed) = self.clients.get(key).and_then(|client| client.feed())
                && feed.needs_backlog()
            {
                needed = needed.min(feed.position);
            }
        }
        self.log.trim(needed);
    }

    /// The oldest stream position that this shard's nodes still need. Recently disconnected nodes are
    /// included, since they may just be restarting and should not need a full resync. A node that lags by
    /// more than the replica output limit is ignored, as are all disconnected nodes when memory is low.
    fn needed_by_nodes(&mut self, replicas: &[ClientKey]) -> u64 {
        if replicas.is_empty() && self.log.absent().is_empty() {
            return u64::MAX;
        }
        let now = self.clock.instant;
        let limit = self.tunables.replica_output;
        let max = [limit.hard, limit.soft].into_iter().filter(|max| *max > 0).min().unwrap_or(MAX_KEPT);
        let data = self.keyspace.data_bytes() as u64;
        // The larger the dataset, the more a full resync costs and the longer a restart takes. However, a
        // replica that lags by more than the hard limit would be disconnected as soon as it returned.
        let hard = if limit.hard > 0 { limit.hard } else { u64::MAX };
        let max = max.max(data / PART_KEPT).min(hard);
        let end = self.log.offset();
        let is_near = |position: u64| end.saturating_sub(position) <= max;
        let mut needed = u64::MAX;
        let feeds = replicas.iter().filter_map(|key| self.clients.get(*key)?.feed());
        for feed in feeds.filter(|feed| feed.state == FeedState::Online) {
            if let Some(node) = feed.node {
                // After a host crash, the replica has only what it had synced to disk. If that offset is too
                // far behind, use the acknowledged offset instead.
                let on_disk = feed.synced > 0 && is_near(feed.synced);
                let kept = if on_disk { feed.synced } else { feed.acked };
                self.log.absent().note(node, kept, now);
                // If the replica exits now, the bytes in flight are lost with the connection.
                needed = needed.min(feed.acked.max(feed.position.saturating_sub(ON_ITS_WAY)));
            }
        }
        let is_wanted = |node, position| self.routing.feeds(node) && is_near(position);
        needed = self.log.absent().needed(now, data, is_wanted).map_or(needed, |absent| absent.min(needed));
        if end.saturating_sub(needed) > self.tunables.backlog as u64
            && self.storage.shortage.is_low(&self.log, self.clock)
        {
            if self.log.absent().give_up(now) {
                notice!("Memory is low: no longer retaining backlog for disconnected replicas");
            }
            return u64::MAX;
        }
        needed
    }

    fn feed_replica(&mut self, key: ClientKey) {
        let least = self.tunables.backlog as u64 + self.storage.room_for_replicas(&self.tunables);
        let at_least = |limit: u64| if limit > 0 { limit.max(least) } else { 0 };
        let limit = self.tunables.replica_output;
        let limit = OutputLimit { hard: at_least(limit.hard), soft: at_least(limit.soft), ..limit };
        let Some(client) = self.clients.get_mut(key) else { return };
        if client.doomed {
            return; // the history may have changed since the replica attached
        }
        let Kind::Replica(feed) = &mut client.kind else { return };
        let limit = if is_node_in_resync(feed) { OutputLimit { soft: 0, ..limit } } else { limit };
        // Pages modified by clients are added to the snapshot even if the replica is not reading, so they count if they
        // cannot overflow to disk.
        let copied =
            if feed.state == FeedState::Snapshot { self.keyspace.observer_memory().excess } else { 0 };
        let unread = (client.output.len() - client.written + copied).saturating_sub(SNAPSHOT_AHEAD) as u64;
        let behind = self.log.history().backlog.end().saturating_sub(feed.position) + unread;
        if feed.needs_backlog() && client.slowness.exceeds(&limit, behind, self.clock.instant) {
            warning!(
                "Replica {} is {behind} bytes behind, which exceeds its output buffer limit: closing its \
                 connection.",
                client.peer
            );
            self.stats.output_limit_disconnections += 1;
            return self.clients.doom(key);
        }
        if feed.file.is_some() {
            return self.feeder().feed_file(key);
        }
        if feed.state != FeedState::Online || client.output.len() > client.written {
            return; // replies and the snapshot go out first
        }
        let mut blocked = false;
        while feed.position < self.log.history().backlog.end() {
            let pieces = self.log.history().backlog.pieces(feed.position).take(BLOCKS_PER_WRITE);
            let pieces: SmallVec<[_; BLOCKS_PER_WRITE]> = pieces.map(IoSlice::new).collect();
            if pieces.is_empty() {
                warning!(
                    "Replica {} needs data that is no longer in the backlog: closing its connection.",
                    client.peer
                );
                return self.clients.doom(key);
            }
            match client.stream.write_vectored(&pieces) {
                Ok(count) => {
                    feed.position += count as u64;
                    self.stats.replication_bytes += count as u64;
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    blocked = true;
                    break;
                }
                Err(_) => return self.clients.doom(key),
            }
        }
        self.clients.watch_write(&self.poll, key, blocked);
    }

    /// Starts a snapshot for all waiting replicas, unless another snapshot is running or more replicas are
    /// expected.
    fn begin_snapshot(&mut self, keys: &[ClientKey]) {
        if self.replication.walks_for_reader() && self.clients.feeds().any(is_node_without_snapshot) {
            self.replication.reader_snapshots.abort(&mut self.keyspace, "a replica needs a snapshot");
        }
        if self.is_walking() {
            return;
        }
        let mut sinks = Vec::new();
        // If any hash fields have a TTL, each RDB dialect needs its own snapshot.
        let mut dialect = None;
        let (mut since, mut by_file) = (None, false);
        for &key in keys {
            if let Some(feed) = self.clients.get(key).and_then(|client| client.feed())
                && let FeedState::WaitingForSnapshot { since: this } = feed.state
                && self.replication.may_copy_to(&self.log, &self.routing, feed, this, self.clock)
                && let read = feed.snapshot_dialect(self.tunables.dialect)
                && (*dialect.get_or_insert(read) == read || !self.keyspace.has_expiring_fields())
            {
                sinks.push(key);
                since = Some(since.map_or(this, |since: Instant| since.min(this)));
                by_file |= !feed.eof_capable;
            }
        }
        let Some(since) = since else { return };
        let max = self.config.settings.number("repl-diskless-sync-max-replicas");
        let enough = max > 0 && sinks.len() as u64 >= max;
        if !enough
            && self.clock.instant.saturating_duration_since(since)
                < gathering_time(&self.config, &self.keyspace)
        {
            return;
        }
        notice!("Starting a snapshot for {} replica(s) at offset {}", sinks.len(), self.log.offset());
        self.stats.replica_snapshots += 1;
        // The stream must start with a SELECT for replicas that join here. A relay cannot add to the stream,
        // so it relies on the selected database recorded in its snapshot.
        if self.replication.link.is_none() {
            self.log.set_stream_db(None);
        }
        self.keyspace.set_dialect(dialect.unwrap_or_default());
        if by_file || !self.config.settings.bool("repl-diskless-sync") {
            self.begin_file(sinks)
        } else {
            self.begin_stream(sinks)
        }
        self.keyspace.set_dialect(self.tunables.dialect);
    }

    /// Starts a diskless snapshot.
    fn begin_stream(&mut self, sinks: Vec<ClientKey>) {
        let mark = crate::replication::random_hex(&mut self.random);
        for &key in &sinks {
            self.feeder().announce_snapshot(key, FeedState::Snapshot, &format!("$EOF:{mark}\r\n"));
        }
        let aux = self.snapshot_aux();
        let job = SyncJob::diskless(&mut self.keyspace, &aux, sinks, mark);
        self.replication.sync_job = Some(job.overflowing_to(&self.config.dir(), &self.keyspace));
    }

    /// Starts a disk-based snapshot.
    fn begin_file(&mut self, sinks: Vec<ClientKey>) {
        let (aux, options) = (self.snapshot_aux(), self.config.rdb_save_options());
        let path = self.config.dir().join("replicas.rdb");
        match SyncJob::disk_based(&mut self.keyspace, &aux, &path, options) {
            Ok(mut job) => {
                for &key in &sinks {
                    self.feeder().announce_snapshot(key, FeedState::Saving, "");
                }
                job.sinks = sinks;
                self.replication.sync_job = Some(job);
            }
            Err(error) => {
                warning!("Cannot start a snapshot for replicas: {error}");
                sinks.into_iter().for_each(|key| self.clients.doom(key));
            }
        }
    }

    /// Advances the snapshot for replicas and applies backpressure. Writes are paused if memory is low while
    /// a replica is far behind, because each write would grow the replica's buffers and copy any page that
    /// the snapshot has not reached yet. Writes are also paused while a snapshot holds memory that
    /// they need, and while the disk cannot keep up with spilling.
    pub(in crate::server) fn tick_sync(&mut self) {
        self.feeder().step_sync_job();
        if self.replication.reader_snapshots.step(&mut self.keyspace, self.clock.instant)
            && (self.storage.shortage.is_low(&self.log, self.clock) || self.eviction_awaits_snapshot())
        {
            self.replication
                .reader_snapshots
                .abort(&mut self.keyspace, "memory is low and the reader cannot keep up with client writes");
        }
        let replica_lags =
            self.clients.feeds().any(|(client, feed)| lacks_much(&self.log, &self.tunables, client, feed))
                && (self.storage.shortage.is_low(&self.log, self.clock)
                    || self.do_replicas_displace_values());
        let resyncs = self.clients.feeds().filter(|(_, feed)| is_node_in_resync(feed));
        let rates = resyncs.filter_map(|(_, feed)| {
            let least = self.tunables.backlog as u64 + self.storage.room_for_replicas(&self.tunables);
            resync_write_rate(&self.log, &self.tunables, least, feed)
        });
        self.replication.slowdown.rate = rates.min();
        self.replication.slowdown.note(self.log.offset(), self.clock.instant);
        let replica_lags = replica_lags || self.replication.slowdown.holds_writes;
        let buffers = (&self.clients, &self.log);
        let awaits_snapshot =
            self.storage.limit_retained(&mut self.keyspace, buffers, &self.tunables, Urgency::Background)
                || self.eviction_awaits_snapshot();
        if replica_lags || (awaits_snapshot && self.keyspace.observer_memory().excess > 0) {
            self.feeder().drop_stuck_replicas();
        }
        let causes = [
            (PauseReason::ReplicaLag, replica_lags),
            (PauseReason::SnapshotMemory, awaits_snapshot),
            (PauseReason::DiskBacklog, self.storage.awaits_disk(&self.log, &self.tunables)),
        ];
        if self.pauses.set_backpressure(&causes, self.clock.instant) {
            self.retry_held();
        }
    }
}
