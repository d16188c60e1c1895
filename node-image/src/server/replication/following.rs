//! The replica side of replication: connects to the upstream (`parent` in identifiers), applies its stream
//! and handles disconnections.

use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use kv_protocol::control::{DataState, Discarded};
use kv_types::id::{Epoch, NodeId};

use super::Replication;
use super::unsupported::check_snapshot;
use crate::config::Config;
use crate::keyspace::Keyspace;
use crate::outside::{Address, Login};
use crate::replication::{Attach, Feed, Outcome, ParentLink, Peer, Stage, Target};
use crate::server::{Clients, Event, HOST_LIMIT, Kind, Routing, Server, Stats, User, WARM};
use crate::tls::{Identity, Socket};
use crate::{notice, verbose, warning};

/// Retry delay after a failed connection attempt.
const RETRY: Duration = Duration::from_millis(200);
const ACK_EVERY: Duration = Duration::from_secs(1);

impl Clients {
    /// Resets the clients' offsets, which refer to the old history and may be beyond the end of the new one.
    pub(super) fn forget_offsets(&mut self) {
        self.iter_mut().for_each(|(_, client)| (client.write_offset, client.read_offset) = (0, 0));
    }
}

impl Replication {
    /// Backs off from an upstream whose data this node cannot apply, or which failed to complete a snapshot.
    /// See [`ParentLink::hold_back`] for `chance`.
    pub(in crate::server) fn reject_upstream(
        &mut self,
        stats: &mut Stats,
        text: String,
        chance: bool,
        now: Instant,
    ) {
        if let Some(link) = &mut self.link {
            let wait = link.hold_back(now, chance).as_secs();
            warning!("{text}. A full resync will be attempted in {wait} s.");
        }
        stats.last_link_error = text;
    }

    pub(in crate::server) fn on_link_lost(&mut self, why: &str, now: Instant) {
        warning!("Link to the upstream lost: {why}");
        let retry_at = now + Duration::from_millis(20);
        if let Some(link) = &mut self.link {
            link.stage = Stage::Idle { retry_at };
            link.down_since.get_or_insert(now);
        }
    }

    /// Records how many bytes this node discarded when it attached to its master, or `None` if unknown. The
    /// first value is reported until the master changes or the node discards more.
    fn note_discarded(&mut self, stats: &mut Stats, routing: &Routing, bytes: Option<u64>) {
        if let Some(bytes) = bytes.filter(|bytes| *bytes > 0) {
            stats.discarded_bytes += bytes;
            warning!("Discarded {bytes} bytes of the stream that the master never received");
        }
        let Some(config) = routing.config() else { return };
        let present = Discarded { master: config.master, epoch: config.epoch, bytes };
        if bytes != Some(0) || self.discarded.is_none_or(|before| before.master != present.master) {
            self.discarded = Some(present);
        }
    }
}

/// Names of the directives that set the client address announced to the upstream. In an unmanaged
/// cluster, the `cluster-announce-*` directives also apply.
fn announcements(routing: &Routing, what: &str) -> impl Iterator<Item = String> {
    let by_cluster = routing.is_unmanaged().then_some("cluster");
    ["replica"].into_iter().chain(by_cluster).map(move |whose| format!("{whose}-announce-{what}"))
}

fn announced_ip(config: &Config, routing: &Routing) -> String {
    let announced = announcements(routing, "ip").map(|name| config.settings.text(&name).to_owned());
    announced.into_iter().find(|ip| !ip.is_empty()).unwrap_or_default()
}

impl Server {
    /// Starts replicating from an upstream.
    pub(crate) fn follow(&mut self, address: (String, u16), parent: Option<NodeId>) {
        if let Some(link) = &self.replication.link
            && link.parent == parent
            && link.address == address
        {
            return;
        }
        notice!("Replicating from {}:{}", address.0, address.1);
        self.drop_link();
        self.replication.link_generation += 1;
        self.replication.link =
            Some(ParentLink::new(address, parent, self.replication.link_generation, self.clock.instant));
        // Until a switchover completes, this node may become the master again, and there is no other master
        // to redirect clients to.
        if self.replication.failover.is_none() {
            self.release_waits();
        }
        crate::log::set_role(b'S');
        self.attach_if_due();
    }

    /// Stops replicating and starts a new replication history.
    pub(crate) fn follow_nobody(&mut self) {
        let was_replica = std::mem::take(&mut self.replication.has_forgotten_upstream);
        if self.replication.link.is_none() && !was_replica {
            return;
        }
        self.drop_link();
        self.replication.link = None;
        // If part of the stream was rejected, the history has no ID and the AOF does not match the data.
        let is_torn = self.log.history().replid.is_empty();
        self.log.fork(&mut self.random);
        if is_torn {
            self.restart_aof();
        }
        self.feeder().drop_replicas();
        crate::log::set_role(b'M');
        notice!("Stopped replicating; replication id is now {}", self.log.history().replid);
    }

    /// Closes the connection or cancels the current attempt. The link remains configured and reconnects
    /// later.
    pub(crate) fn drop_link(&mut self) {
        self.routing.end_sync();
        let (now, retry_at) = (self.clock.instant, self.clock.instant + RETRY);
        let Some(link) = &mut self.replication.link else { return };
        link.down_since.get_or_insert(now);
        self.replication.link_generation += 1;
        link.generation = self.replication.link_generation;
        match std::mem::replace(&mut link.stage, Stage::Idle { retry_at }) {
            Stage::Streaming(key) => {
                if let Some(client) = self.clients.get_mut(key) {
                    // This client no longer represents the upstream, so closing it must not count as a lost
                    // link.
                    client.kind = Kind::Normal;
                    self.clients.doom(key);
                }
            }
            Stage::Syncing(attach) if self.replication.is_away => {
                attach.end();
                self.bring_back();
            }
            Stage::Syncing(_) | Stage::Attaching(_) | Stage::Idle { .. } => {}
        }
    }

    /// Reads and applies all data received from the upstream so far.
    pub(crate) fn drain_link(&mut self) {
        /// Bounds the loop in case the upstream never stops sending.
        const MAX_READS: usize = 1024;
        let Some(key) = self.replication.link.as_ref().and_then(ParentLink::client) else { return };
        self.execute_input(key);
        for _ in 0..MAX_READS {
            if !self.fill_input(key) {
                return;
            }
            self.execute_input(key);
        }
    }

    /// Starts a connection attempt immediately, unless one is in progress. Called when there is new
    /// information about the upstream.
    pub(crate) fn attach_now(&mut self) {
        let now = self.clock.instant;
        if let Some(Stage::Idle { retry_at }) = self.replication.link.as_mut().map(|link| &mut link.stage) {
            *retry_at = now;
        }
        self.attach_if_due();
    }

    /// Starts a connection attempt if one is due. A fenced node does not replicate until a new configuration
    /// assigns it an upstream.
    pub(super) fn attach_if_due(&mut self) {
        let Some(link) = &self.replication.link else { return };
        let Stage::Idle { retry_at } = link.stage else { return };
        let early = self.clock.instant < retry_at.max(link.held_back);
        if early || self.routing.is_fenced() || self.gate.blocks_upstream() {
            return;
        }
        let (generation, target) = (link.generation, self.attach_target(link));
        let mailbox = self.mailbox();
        let started = Attach::start_into(
            target,
            self.storage.blank(&self.keyspace, &self.tunables),
            Default::default(),
            self.source_check(),
            move |outcome| mailbox.send(Event::Attached(generation, outcome)),
        );
        let Some(link) = &mut self.replication.link else { return };
        link.stage = match started {
            Ok(attach) => Stage::Attaching(attach),
            Err(error) => {
                warning!("Cannot start a thread to connect to the upstream: {error}");
                Stage::Idle { retry_at: self.clock.instant + RETRY }
            }
        };
    }

    fn attach_target(&self, link: &ParentLink) -> Target {
        let settings = &self.config.settings;
        let (hosts, login, peer) = match (self.routing.peer(), link.parent) {
            (Some((uid, shard, id, epoch)), Some(parent)) => {
                let user = Some(kv_protocol::control::REPLICATION_USER.into());
                let password = self.config.control_password.clone();
                let login = password.map(|password| Login { user, password: password.into() });
                (self.routing.addresses(parent), login, Some(Peer { uid, shard, id, epoch, parent }))
            }
            _ => (vec![link.address.clone()], Login::configured(settings), None),
        };
        let tls = match &self.replication.adoption {
            Some(adoption) => self.config.source_identity(adoption.source()),
            None if peer.is_some() => self.tls.peer_identity(&self.config, &self.routing),
            None if settings.bool("tls-replication") => Some(Identity::to_parent(settings)),
            None => {
                self.tls.peer_identity(&self.config, &self.routing).filter(|_| self.tunables.cluster_enabled)
            }
        };
        Target {
            parent: Address { hosts, login, tls },
            from: settings.text("bind-source-addr").parse().ok(),
            peer,
            run_id: self.run_id.clone(),
            feeds: self
                .clients
                .replicas()
                .iter()
                .any(|key| self.clients.get(*key).is_some_and(|one| one.feed().is_some_and(Feed::online))),
            port: self.announced_port(),
            announce_ip: announced_ip(&self.config, &self.routing),
            // If the stream was not recorded, the offset does not reflect the data, so a partial resync is
            // impossible.
            history: match self.log.history() {
                history if history.is_recorded() => (history.replid.clone(), history.offset()),
                _ => (String::new(), 0),
            },
            databases: self.keyspace.databases(),
            tracking: self.tunables.tracking,
            held: self.keyspace.used_memory() as u64,
            timeout: self.tunables.repl_timeout.max(Duration::from_secs(1)),
            failover: self.replication.failover.as_ref().is_some_and(|failover| failover.in_progress()),
        }
    }

    /// A source gets port 0. Its Sentinels would otherwise discover this node as one of its replicas, try to reconfigure
    /// it, and wait for it during a failover.
    fn announced_port(&self) -> u16 {
        if self.replication.adoption.is_some() {
            return 0;
        }
        let announced = announcements(&self.routing, "port").map(|name| self.config.settings.number(&name));
        let announced =
            announced.into_iter().filter_map(|port| u16::try_from(port).ok()).find(|port| *port > 0);
        announced.unwrap_or(self.connections.port_for(&self.config, "tls-replication"))
    }

    /// Handles the result of an attempt. Results of earlier attempts are dropped with their sockets.
    pub(in crate::server) fn on_attached(&mut self, generation: u64, outcome: Outcome) {
        let Some(link) = self.replication.link.as_mut().filter(|link| link.generation == generation) else {
            return;
        };
        if !matches!(outcome, Outcome::Failed(_)) {
            link.heard = self.clock.instant;
        }
        let outcome = match &link.stage {
            Stage::Syncing(attach) if let Some(adoption) = &self.replication.adoption => {
                check_snapshot(adoption.source(), attach, outcome)
            }
            _ => outcome,
        };
        match outcome {
            Outcome::Lineage(lineage) => link.lineage = lineage,
            Outcome::SyncStarted => {
                if let Stage::Attaching(attach) =
                    std::mem::replace(&mut link.stage, Stage::Idle { retry_at: self.clock.instant })
                {
                    link.stage = Stage::Syncing(attach);
                }
                self.routing.begin_sync();
                notice!("Starting a full resync with the upstream");
            }
            Outcome::Crowded { needed, free, taker } => match self.give_way(needed, free) {
                Ok(old) => drop(taker.send(old)), // if the receiver is gone, the data is freed here
                Err(error) => {
                    self.drop_link();
                    self.replication.reject_upstream(
                        &mut self.stats,
                        error.to_string(),
                        false,
                        self.clock.instant,
                    );
                }
            },
            Outcome::Unfit(text) => {
                self.routing.end_sync();
                link.stage = Stage::Idle { retry_at: self.clock.instant + RETRY };
                self.bring_back();
                self.replication.reject_upstream(&mut self.stats, text, false, self.clock.instant);
            }
            Outcome::Failed(text) => self.on_attach_failed(text),
            Outcome::Continue { stream, leftover, replid, previous } => {
                let switch = self
                    .log
                    .history()
                    .lineage()
                    .branch_offset(previous.as_ref())
                    .unwrap_or(self.log.offset());
                if replid != self.log.history().replid {
                    self.log.rename(replid, switch);
                    self.feeder().drop_replicas();
                }
                self.stats.partial_syncs += 1;
                self.replication.note_discarded(&mut self.stats, &self.routing, Some(0));
                notice!("Partial resync with the upstream at offset {}", self.log.offset());
                self.stream_from(stream, leftover);
            }
            Outcome::Loaded {
                stream,
                leftover,
                keyspace,
                replid,
                offset,
                stream_db,
                write_epoch,
                functions,
                previous,
            } => {
                let site_record = match &link.stage {
                    Stage::Attaching(attach) | Stage::Syncing(attach) => attach.site_record(),
                    _ => None,
                };
                // An external source's epochs belong to a different cluster.
                let write_epoch = if self.replication.adoption.is_some() { Epoch(0) } else { write_epoch };
                self.replication.note_discarded(
                    &mut self.stats,
                    &self.routing,
                    self.log.history().beyond(&replid, offset, previous.as_ref()),
                );
                self.load_aux(&functions, site_record.as_deref());
                self.load_snapshot(*keyspace, replid, offset, stream_db, write_epoch);
                self.routing.set_data(DataState::Live);
                self.stream_from(stream, leftover);
            }
        }
    }

    /// Schedules the next attempt, and reports why this one failed.
    fn on_attach_failed(&mut self, text: String) {
        let Some(link) = &mut self.replication.link else { return };
        self.routing.end_sync();
        let syncing = matches!(link.stage, Stage::Syncing(_));
        let rejection = if let Stage::Attaching(attempt) = &link.stage { attempt.rejection() } else { None };
        link.stage = Stage::Idle { retry_at: self.clock.instant + RETRY };
        self.bring_back();
        if syncing {
            let text = format!("The full resync with the upstream failed: {text}");
            return self.replication.reject_upstream(&mut self.stats, text, true, self.clock.instant);
        }
        if let Some(rejection) = rejection {
            self.failover_refused(rejection);
        }
        verbose!("Cannot sync with the upstream: {text}");
        self.note_link_error(&text);
    }

    /// Reports why the link is down, and logs the cause if it is new.
    pub(super) fn note_link_error(&mut self, text: &str) {
        if self.stats.last_link_error != text {
            warning!("Cannot sync with the upstream: {text}");
            text.clone_into(&mut self.stats.last_link_error);
        }
    }

    fn load_snapshot(
        &mut self,
        keyspace: Keyspace,
        replid: String,
        offset: u64,
        stream_db: Option<usize>,
        write_epoch: Epoch,
    ) {
        notice!("Full resync with the upstream done: {} keys at offset {offset}", keyspace.total());
        self.feeder().drop_replicas();
        self.keyspace.replace_all(keyspace);
        self.log.adopt(replid, offset);
        self.clients.forget_offsets();
        self.log.set_stream_db(stream_db);
        self.stats.full_syncs += 1;
        self.replication.freshness = Default::default();
        self.routing.restore_write_epoch(write_epoch);
        self.restart_aof();
        if std::mem::take(&mut self.replication.is_away) {
            self.apply_persistence_settings(); // the settings may have changed while saving was suspended
        }
    }

    /// Registers the upstream connection as a client, through which the stream is received.
    fn stream_from(&mut self, stream: TcpStream, leftover: Vec<u8>) {
        let peer = stream.peer_addr().unwrap_or(SocketAddr::from(([0, 0, 0, 0], 0)));
        let ready = stream.set_nonblocking(true).is_ok();
        let key = self
            .clients
            .register(
                &self.poll,
                &self.tunables,
                Socket::plain(mio::net::TcpStream::from_std(stream)),
                peer,
                User::Replica,
                self.clock.instant,
            )
            .filter(|_| ready);
        let Some(client) = key.and_then(|key| self.clients.get_mut(key)) else {
            return self.replication.on_link_lost("its socket cannot be used", self.clock.instant);
        };
        client.kind = Kind::Parent;
        client.input = leftover;
        client.db = self.log.history().stream_db.unwrap_or(0);
        self.stats.last_link_error.clear();
        self.replication.note_origin(&self.log);
        if let (Some(link), Some(key)) = (&mut self.replication.link, key) {
            link.stage = Stage::Streaming(key);
            link.down_since = None;
            link.heard = self.clock.instant;
        }
        self.replication.begin_catching_up(&mut self.routing);
        self.send_ack();
        self.complete_failover();
    }

    /// Acknowledges this node's offset to the upstream.
    pub(in crate::server) fn send_ack(&mut self) {
        self.send_ack_with(&[]);
    }

    /// Like [`Server::send_ack`], with additional name/number pairs.
    pub(super) fn send_ack_with(&mut self, pairs: &[&[u8]]) {
        let Some(key) = self.replication.link.as_ref().and_then(ParentLink::client) else { return };
        let (offset, spills) = (self.log.offset(), self.storage.spills());
        let synced = self.log.file().synced().map(|synced| synced.to_string());
        let managed = self.replication.link.as_ref().is_some_and(|link| link.parent.is_some());
        let epoch = self.routing.config().filter(|_| managed).map(|config| config.epoch.to_string());
        let limit = self.storage.compaction.host_limit(&self.tunables).filter(|_| managed);
        let limit = limit.map(|bytes| bytes.to_string());
        if let Some(client) = self.clients.get_mut(key) {
            let text = offset.to_string();
            let mut words: Vec<&[u8]> = vec![b"REPLCONF", b"ACK", text.as_bytes()];
            for (name, value) in
                [(&b"FACK"[..], &synced), (b"KV-EPOCH", &epoch), (HOST_LIMIT.as_bytes(), &limit)]
            {
                if let Some(value) = value {
                    words.extend([name, value.as_bytes()]);
                }
            }
            words.extend(spills.then_some([WARM.as_bytes(), b"1"]).into_iter().flatten());
            words.extend(pairs);
            crate::resp::encode(&mut client.output, &words);
        }
        self.stats.acked_offset = offset;
        self.stats.last_ack = self.clock.instant;
        self.clients.queue_write(key);
    }

    /// Periodic replica tasks: connects to the upstream, sends acknowledgements and detects an unresponsive
    /// upstream.
    pub(in crate::server) fn tick_link(&mut self) {
        self.attach_if_due();
        self.send_uses();
        let Some(link) = &self.replication.link else { return };
        let Some(key) = link.client() else { return };
        // Do not time out the upstream while this node is waiting for its own disk.
        let silence = self.clock.instant.saturating_duration_since(link.heard);
        if silence > self.tunables.repl_timeout && !self.storage.awaits_disk(&self.log, &self.tunables) {
            warning!("MASTER timeout: no data nor PING received...");
            return self.clients.doom(key);
        }
        // Withhold acknowledgements while stalled, so that the upstream notices.
        let is_stalled = self.storage.throttles_streams() && self.stats.acked_offset == self.log.offset();
        if !is_stalled && self.clock.instant.saturating_duration_since(self.stats.last_ack) >= ACK_EVERY {
            self.send_ack();
        }
    }

    /// Replicates from the upstream in the shard configuration, using its address from the cluster map if
    /// known.
    pub(crate) fn follow_configured_parent(&mut self) {
        let Some(parent) = self.shard.consensus.upstream(self.routing.standing()) else { return };
        let address = self.routing.addresses(parent).into_iter().next().unwrap_or_default();
        match &mut self.replication.link {
            Some(link) if link.parent == Some(parent) => {
                link.address = address;
            }
            _ => self.follow(address, Some(parent)),
        }
    }

    /// Removes the link permanently, without becoming a master.
    pub(in crate::server) fn forget_parent(&mut self) {
        self.drop_link();
        self.replication.has_forgotten_upstream |= self.replication.link.take().is_some();
    }
}
