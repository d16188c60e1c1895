//! Feeds replicas: answers PSYNC, and sends snapshots and the stream.

use std::io::{ErrorKind, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_core::directive::OutputLimit;
use smallvec::SmallVec;

use crate::replication::{Feed, FeedState, Progress, ResyncVerdict, SentFile, SyncJob, libraries_alone};
use crate::server::{ClientKey, Kind, Server};
use crate::{notice, warning};

/// So many bytes of a snapshot may wait in a replica's buffer before they count against it. Writes add to them while the snapshot pauses.
const SNAPSHOT_AHEAD: usize = 4 * 1024 * 1024;

/// How long writes are held for a replica that receives nothing, while memory is short.
const STUCK: Duration = Duration::from_secs(10);

/// The most bytes that can be on their way to a replica, in the buffers of both sockets.
const ON_ITS_WAY: u64 = 16 * 1024 * 1024;

/// The most bytes of the stream to keep for a replica that is away, if `client-output-buffer-limit` sets no limit.
const MOST_KEPT: u64 = 256 * 1024 * 1024;

/// If there is much data, this fraction of its size may be kept of the stream.
const PART_KEPT: u64 = 16;

fn is_node_without_snapshot((_, feed): (&crate::server::Client, &Feed)) -> bool {
    feed.node.is_some() && matches!(feed.state, FeedState::WaitingForSnapshot { .. })
}

impl Server {
    /// Answers PSYNC. The replica continues from its offset if that is possible. Otherwise a full synchronisation
    /// begins.
    pub(crate) fn resync(&mut self, key: ClientKey, replid: &str, offset: u64) {
        if self
            .clients
            .get(key)
            .and_then(|client| client.feed())
            .is_some_and(|feed| feed.state != FeedState::Handshake)
        {
            return; // it has asked already
        }
        self.log.record();
        let deadline = self.clock.instant + self.tunables.resync_wait;
        let verdict = self.log.history().resync(replid, offset);
        let now = self.clock.instant;
        let Some(peer) = self.clients.get(key).map(|client| client.peer) else { return };
        let Some(feed) = self.clients.make_replica(key, now) else { return };
        match verdict {
            ResyncVerdict::Continue(position) => {
                feed.state = FeedState::Online;
                feed.position = position;
                feed.acked = position;
                feed.acked_at = self.clock.instant;
                self.stats.sync_partial_ok += 1;
                let reply = format!("CONTINUE {}", self.log.history().replid);
                self.reply(key).simple(&reply);
                notice!("Partial resynchronization request from {peer} accepted, offset {position}.");
            }
            // A replica that changed its parent may be ahead of this node, which will catch up in a moment.
            ResyncVerdict::Ahead(offset) if self.replication.link.is_some() => {
                if !matches!(feed.state, FeedState::Ahead { .. }) {
                    feed.state = FeedState::Ahead { replid: replid.to_owned(), offset, deadline };
                }
            }
            _ if self.replication.link.is_some()
                && self.replication.link.as_ref().is_some_and(|link| link.client().is_none()) =>
            {
                // The data of this node may be about to be replaced or continued. The replica asks again.
                self.reply(key).error("NOMASTERLINK Can't SYNC while not connected with my master");
            }
            _ if feed.libraries_only || feed.stream_only => {
                let with_libraries = feed.libraries_only;
                let mut aux = self.snapshot_aux();
                aux.functions.retain(|_| with_libraries);
                let snapshot = libraries_alone(&aux);
                if self.replication.link.is_none() {
                    self.log.set_stream_db(None); // tools that read the stream ignore the snapshot
                }
                self.announce_snapshot(key, FeedState::Snapshot, &format!("${}\r\n", snapshot.len()));
                self.send_snapshot(key, &snapshot);
                self.snapshot_sent(key, FeedState::Online);
                notice!("A snapshot without keys was sent to {peer}");
            }
            _ => {
                feed.state = FeedState::WaitingForSnapshot { since: now };
                self.stats.sync_full += 1;
                if replid != "?" {
                    self.stats.sync_partial_err += 1;
                }
                notice!("Full resync requested by replica {peer}");
            }
        }
    }

    /// Answers SYNC, as before Redis 2.8: sends a snapshot and then the stream, without announcing them.
    pub(crate) fn sync_silently(&mut self, key: ClientKey) {
        if let Some(feed) = self.clients.make_replica(key, self.clock.instant) {
            feed.silent = true;
        }
        self.resync(key, "?", 0);
    }

    /// Answers the replicas that were ahead of this node when it has caught up, or when their time is over.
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

    /// Sends data to every replica that can receive it, and closes replicas that are too far behind.
    pub(in crate::server) fn feed_replicas(&mut self) {
        let keys = SmallVec::<[_; 8]>::from_slice(self.clients.replicas());
        let kept = self.needed_by_nodes(&keys).min(self.needed_by_reader());
        if keys.is_empty() {
            return self.trim_unread_backlog(kept);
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

    /// The bytes of the backlog that statistics count as the output of replicas: those beyond its size, if there is a replica.
    pub(crate) fn backlog_for_replicas(&self) -> usize {
        self.clients.feeds().next().map_or(0, |_| self.log.history().backlog.surplus())
    }

    /// The first position of the stream that nodes of this shard still need. This includes nodes that were fed until a
    /// moment ago: they may only be restarting, and should not need a full synchronisation. A node that lacks more than
    /// the limit for slow replicas is ignored. If memory is short, all absent nodes are.
    fn needed_by_nodes(&mut self, replicas: &[ClientKey]) -> u64 {
        let now = self.clock.instant;
        let limit = self.tunables.replica_output;
        let most = [limit.hard, limit.soft].into_iter().filter(|most| *most > 0).min().unwrap_or(MOST_KEPT);
        let data = self.keyspace.data_bytes() as u64;
        // With more data, more is saved by avoiding a full synchronisation, and the node takes longer to load its data.
        // But a replica that lacks more than the hard limit would be closed as soon as it is back.
        let hard = if limit.hard > 0 { limit.hard } else { u64::MAX };
        let most = most.max(data / PART_KEPT).min(hard);
        let end = self.log.offset();
        let is_near = |position: u64| end.saturating_sub(position) <= most;
        let mut needed = u64::MAX;
        let feeds = replicas.iter().filter_map(|key| self.clients.get(*key)?.feed());
        for feed in feeds.filter(|feed| feed.state == FeedState::Online) {
            if let Some(node) = feed.node {
                // If the replica's machine crashes, it has the data that was on its disk. If that is far behind, only
                // its acknowledgement counts.
                let on_disk = feed.synced > 0 && is_near(feed.synced);
                let kept = if on_disk { feed.synced } else { feed.acked };
                self.log.absent().note(node, kept, now);
                // If the replica ends now, the bytes on their way to it are lost with the connection.
                needed = needed.min(feed.acked.max(feed.position.saturating_sub(ON_ITS_WAY)));
            }
        }
        let is_wanted = |node, position| self.routing.feeds(node) && is_near(position);
        needed = self.log.absent().needed(now, data, is_wanted).map_or(needed, |absent| absent.min(needed));
        if end.saturating_sub(needed) > self.tunables.backlog as u64 && self.is_short_of_memory() {
            if self.log.absent().give_up(now) {
                notice!("Memory is short: nothing more is kept for replicas that are away");
            }
            return u64::MAX;
        }
        needed
    }

    /// Removes the part of the backlog that nobody needs while there is no replica. `kept` is the first position that
    /// absent nodes need. A master without replicas for a long time (`repl-backlog-ttl`) keeps nothing. A replica keeps
    /// its backlog, because it may be promoted.
    fn trim_unread_backlog(&mut self, kept: u64) {
        let since = *self.replication.unread_since.get_or_insert(self.clock.instant);
        let idle = self.clock.instant.saturating_duration_since(since);
        let is_spent = self.tunables.backlog_ttl.is_some_and(|ttl| idle >= ttl);
        if self.replication.link.is_none() && is_spent && !self.replication.reader.is_known() {
            return self.log.forget_past();
        }
        self.log.trim(kept);
    }

    fn feed_replica(&mut self, key: ClientKey) {
        let least = self.tunables.backlog as u64 + self.room_for_replicas();
        let at_least = |limit: u64| if limit > 0 { limit.max(least) } else { 0 };
        let limit = self.tunables.replica_output;
        let limit = OutputLimit { hard: at_least(limit.hard), soft: at_least(limit.soft), ..limit };
        let Some(client) = self.clients.get_mut(key) else { return };
        if client.doomed {
            return; // the history may be another one than it was fed
        }
        let Kind::Replica(feed) = &mut client.kind else { return };
        // Pages that clients change are added to a snapshot even if the replica does not read it. So the unread
        // snapshot counts, too.
        let unread = (client.output.len() - client.written).saturating_sub(SNAPSHOT_AHEAD) as u64;
        let behind = self.log.history().backlog.end().saturating_sub(feed.position) + unread;
        if feed.needs_backlog() && client.slowness.exceeds(&limit, behind, self.clock.instant) {
            warning!(
                "Replica {} is {behind} bytes behind, more than its output limit: closing it.",
                client.peer
            );
            self.stats.output_limit_disconnections += 1;
            return self.clients.doom(key);
        }
        if feed.file.is_some() {
            return self.feed_file(key);
        }
        if feed.state != FeedState::Online || client.output.len() > client.written {
            return; // replies and the snapshot go out first
        }
        let mut blocked = false;
        while feed.position < self.log.history().backlog.end() {
            let Some(bytes) = self.log.history().backlog.read(feed.position) else {
                warning!("Replica {} needs bytes that are gone from the backlog: closing it.", client.peer);
                return self.clients.doom(key);
            };
            match client.stream.write(bytes) {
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
        self.watch_write(key, blocked);
    }

    /// Begins a snapshot for all replicas that wait for one, unless another snapshot is running or more replicas may
    /// come.
    fn begin_snapshot(&mut self, keys: &[ClientKey]) {
        if self.replication.walks_for_reader() && self.clients.feeds().any(is_node_without_snapshot) {
            self.give_up_reader_snapshot("a replica needs a snapshot");
        }
        if self.is_walking() {
            return;
        }
        let mut sinks = Vec::new();
        // Replicas of different dialects need snapshots of their own if any fields expire.
        let mut dialect = None;
        let (mut since, mut by_file) = (None, false);
        for &key in keys {
            if let Some(feed) = self.clients.get(key).and_then(|client| client.feed())
                && let FeedState::WaitingForSnapshot { since: this } = feed.state
                && self.may_copy_to(feed, this)
                && let read = feed.snapshot_dialect(self.tunables.dialect)
                && (*dialect.get_or_insert(read) == read || !self.keyspace.has_expiring_fields())
            {
                sinks.push(key);
                since = Some(since.map_or(this, |since: Instant| since.min(this)));
                by_file |= !feed.eof_capable;
            }
        }
        let Some(since) = since else { return };
        let most = self.config.settings.number("repl-diskless-sync-max-replicas");
        let enough = most > 0 && sinks.len() as u64 >= most;
        if !enough && self.clock.instant.saturating_duration_since(since) < self.gathering_time() {
            return;
        }
        notice!("Starting a snapshot for {} replica(s) at offset {}", sinks.len(), self.log.offset());
        self.stats.replica_snapshots += 1;
        // For replicas that receive the stream from here on, it must first select a database. A relay adds nothing to
        // the stream; its snapshot contains the selected database.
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

    /// Whether a snapshot of this node is recent enough for a replica that has waited since `since`. A former master
    /// may discard acknowledged writes in favour of the snapshot. So this node, if it is a relay, must have all data
    /// that its master had at that time.
    fn may_copy_to(&self, feed: &Feed, since: Instant) -> bool {
        feed.node.is_none() || self.data_age_ms().is_none_or(|age| age <= self.millis_since(since))
    }

    /// How long to wait for more replicas. If their number is not configured, no longer than another snapshot would
    /// take.
    fn gathering_time(&self) -> Duration {
        /// How many bytes of memory are sent per millisecond.
        const PACE: u64 = 200_000;
        let settings = &self.config.settings;
        let most = Duration::from_secs(settings.number("repl-diskless-sync-delay"));
        if settings.number("repl-diskless-sync-max-replicas") > 0 {
            return most;
        }
        most.min(Duration::from_millis(self.keyspace.used_memory() as u64 / PACE))
    }

    /// Begins a snapshot that is sent while it is being made.
    fn begin_stream(&mut self, sinks: Vec<ClientKey>) {
        let mark = crate::replication::random_hex(&mut self.random);
        for &key in &sinks {
            self.announce_snapshot(key, FeedState::Snapshot, &format!("$EOF:{mark}\r\n"));
        }
        let aux = self.snapshot_aux();
        self.replication.sync_job = Some(SyncJob::stream(&mut self.keyspace, &aux, sinks, mark));
    }

    /// Begins a snapshot that is written to a file first.
    fn begin_file(&mut self, sinks: Vec<ClientKey>) {
        let (aux, options) = (self.snapshot_aux(), self.save_options());
        let path = self.config.dir().join("replicas.rdb");
        match SyncJob::file(&mut self.keyspace, &aux, &path, options) {
            Ok(mut job) => {
                for &key in &sinks {
                    self.announce_snapshot(key, FeedState::Saving, "");
                }
                job.sinks = sinks;
                self.replication.sync_job = Some(job);
            }
            Err(error) => {
                warning!("No snapshot for replicas: {error}");
                sinks.into_iter().for_each(|key| self.clients.doom(key));
            }
        }
    }

    /// Tells a replica which history its snapshot belongs to. `head` is the line before the snapshot.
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

    /// Continues the snapshot for replicas. Also holds writes if memory is short while replicas lack much of the data.
    /// Each write would add to the buffers for them, and to a snapshot that has not reached its page yet. Writes also wait
    /// while a snapshot keeps eviction from making room for them, and while the disk lags behind the values that leave memory.
    pub(in crate::server) fn tend_sync(&mut self) {
        self.step_sync_job();
        if self.replication.reader_snapshot.is_some() {
            self.step_reader_snapshot();
        }
        let is_congested = self.clients.feeds().any(|(client, feed)| self.lacks_much(client, feed))
            && (self.is_short_of_memory() || self.do_replicas_displace_values());
        let is_congested = is_congested || self.eviction_awaits_snapshot();
        if is_congested {
            self.drop_stuck_replicas();
        }
        self.set_congested(is_congested || self.awaits_disk());
    }

    /// Whether much memory is used for this replica alone, or soon will be: while a snapshot waits for it, writes copy their pages.
    fn lacks_much(&self, client: &crate::server::Client, feed: &Feed) -> bool {
        let backlog = &self.log.history().backlog;
        let stream = if feed.needs_backlog() { backlog.end().saturating_sub(feed.position) } else { 0 };
        let holds_snapshot = feed.state == FeedState::Snapshot && feed.file.is_none() && client.wants_write;
        holds_snapshot
            || client.pending() >= SNAPSHOT_AHEAD
            || stream > self.tunables.backlog.max(SNAPSHOT_AHEAD) as u64
    }

    /// Closes replicas that have received nothing for long, so that writes need not wait for them.
    fn drop_stuck_replicas(&mut self) {
        let now = self.clock.instant;
        let is_stuck = |key: &ClientKey| {
            let client = self.clients.get(*key);
            client.and_then(|client| Some((client, client.feed()?))).is_some_and(|(client, feed)| {
                let silence = now.saturating_duration_since(feed.acked_at);
                // Whoever asked by SYNC acknowledges nothing, but a snapshot shows whether it reads.
                let is_heard = !feed.silent || feed.state == FeedState::Snapshot;
                is_heard && silence > STUCK && self.lacks_much(client, feed)
            })
        };
        let stuck: Vec<_> = self.clients.replicas().iter().copied().filter(is_stuck).collect();
        for key in stuck {
            if let Some(client) = self.clients.get(key) {
                warning!("Memory is short, and replica {} takes nothing: closing it.", client.peer);
            }
            self.clients.doom(key);
        }
    }

    /// Continues the snapshot for replicas, if the receivers keep up.
    fn step_sync_job(&mut self) {
        let Some(mut job) = self.replication.sync_job.take() else { return };
        job.sinks.retain(|&key| {
            self.clients
                .get(key)
                .and_then(|client| client.feed().filter(|_| !client.doomed))
                .is_some_and(|feed| matches!(feed.state, FeedState::Snapshot | FeedState::Saving))
        });
        if job.sinks.is_empty() {
            return job.abort(&mut self.keyspace);
        }
        let room = job.sinks.iter().all(|&key| self.has_room(key));
        match job.step(&mut self.keyspace, room) {
            Ok(Progress::Bytes(bytes)) => {
                job.sinks.iter().for_each(|&key| self.send_snapshot(key, &bytes));
                self.replication.sync_job = Some(job);
            }
            Ok(Progress::End(bytes)) => {
                notice!("Snapshot for {} replica(s) made", job.sinks.len());
                for &key in &job.sinks {
                    self.send_snapshot(key, &bytes);
                    self.snapshot_sent(key, FeedState::Loading);
                }
            }
            Ok(Progress::File(file, len)) => {
                notice!("Snapshot for {} replica(s) made: {len} bytes", job.sinks.len());
                let file = Arc::new(file);
                job.sinks.iter().for_each(|&key| self.send_file(key, &file, len));
            }
            Err(error) => {
                warning!("The snapshot for replicas was given up: {error}. They ask again.");
                let sinks = std::mem::take(&mut job.sinks);
                job.abort(&mut self.keyspace);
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

    /// Called when the whole snapshot was sent to the replica.
    fn snapshot_sent(&mut self, key: ClientKey, then: FeedState) {
        let now = self.clock.instant;
        let Some(client) = self.clients.get_mut(key) else { return };
        let Kind::Replica(feed) = &mut client.kind else { return };
        feed.acked_at = now;
        // A replica that asked by SYNC sends nothing, not even a confirmation that it has loaded the snapshot.
        feed.state = if feed.silent { FeedState::Online } else { then };
        client.closing |= feed.snapshot_only;
    }

    fn send_file(&mut self, key: ClientKey, file: &Arc<SentFile>, len: u64) {
        let Some(feed) = self.clients.get_mut(key).and_then(crate::server::Client::feed_mut) else { return };
        feed.state = FeedState::Snapshot;
        feed.file = Some((Arc::clone(file), 0..len));
        self.send_snapshot(key, format!("${len}\r\n").as_bytes());
    }

    /// Sends the next piece of a replica's file.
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

    /// Whether a receiver keeps up with the snapshot. Its socket has the reserve: here it would be copied again, and leave the processor's caches.
    fn has_room(&self, key: ClientKey) -> bool {
        self.clients.get(key).is_none_or(|client| client.pending() == 0)
    }

    /// Whether the snapshot can continue now. Otherwise it waits for its receivers or the disk.
    pub(in crate::server) fn sync_job_can_step(&self) -> bool {
        self.replication
            .sync_job
            .as_ref()
            .is_some_and(|job| job.can_step() && job.sinks.iter().all(|&key| self.has_room(key)))
            || self.replication.reader_snapshot.as_ref().is_some_and(|snapshot| snapshot.can_step())
    }

    /// Closes all replicas, because the history was replaced or renamed. They will ask again.
    pub(crate) fn drop_replicas(&mut self) {
        self.abort_sync_job();
        for key in self.clients.replicas().to_vec() {
            // A replica that has not asked for the stream yet can stay. It gets the new history.
            let asked = self.clients.get(key).and_then(|client| client.feed());
            if asked.is_some_and(|feed| feed.state != FeedState::Handshake) {
                self.clients.doom(key);
            }
        }
    }

    /// Gives up the snapshot that is being made for replicas, or for the reader of the stream.
    pub(in crate::server) fn abort_sync_job(&mut self) {
        self.give_up_reader_snapshot("its node has changed its role or its files");
        if let Some(job) = self.replication.sync_job.take() {
            job.abort(&mut self.keyspace);
        }
    }
}
