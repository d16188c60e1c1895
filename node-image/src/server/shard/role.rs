//! Applies the role assigned by the shard configuration, and builds the node report.

use kv_protocol::control::{DataState, FedReplica, Link, NodeReport, NodeState};
use kv_protocol::shard::Role;
use kv_types::id::Epoch;
use kv_types::policy::Failover;

use crate::peers::clock_ms;
use crate::server::write_log::Log;
use crate::server::{Clients, Clock, Ending, Kind, PauseReason, Routing, Server};
use crate::warning;

/// Prefix of a barrier, which is sent as the argument of GETACK. It is followed by the cluster UID and the
/// epoch. The UID allows barriers from a source in another cluster to be ignored.
const BARRIER: &str = "kv-epoch:";

/// Minimum duration of a client pause before it is reported, in milliseconds. This filters out the short
/// pauses used by failover tools.
const LONG_PAUSE_MS: u64 = 5000;

impl Routing {
    /// If `argument` from the replication stream is a barrier, records its epoch.
    pub(in crate::server) fn note_barrier(&mut self, log: &mut Log, argument: &[u8]) {
        let text = std::str::from_utf8(argument).unwrap_or_default();
        let Some((uid, epoch)) = text.strip_prefix(BARRIER).and_then(|barrier| barrier.rsplit_once(':'))
        else {
            return;
        };
        let ours = self.identity().is_some_and(|identity| identity.uid.0 == uid);
        if let Some(epoch) = epoch.parse().ok().filter(|_| ours) {
            self.advance_write_epoch(log, Epoch(epoch));
        }
    }

    /// Records the epoch of the latest barrier, both in memory and in the AOF.
    fn advance_write_epoch(&mut self, log: &mut Log, epoch: Epoch) {
        if self.note_write_epoch(epoch) {
            log.note_write_epoch(epoch);
        }
    }
}

impl Clients {
    /// Disconnects replicas that the current configuration assigns to a different upstream.
    fn drop_foreign_replicas(&mut self, routing: &Routing) {
        let (id, config) = (routing.id(), routing.config().cloned());
        let Some(config) = config else { return };
        let gone = self.keys_where(|client| {
            let node = client.feed().and_then(|feed| feed.node);
            node.is_some_and(|node| config.member(node).is_none_or(|member| member.parent != Some(id)))
        });
        gone.into_iter().for_each(|key| self.doom(key));
    }

    fn fed_replicas(&self, clock: Clock) -> Vec<FedReplica> {
        let feeds = self.iter().filter_map(|(_, client)| match &client.kind {
            Kind::Replica(feed) => Some(feed),
            _ => None,
        });
        feeds
            .map(|feed| FedReplica {
                id: feed.node,
                offset: feed.acked,
                ack_age_ms: clock.millis_since(feed.acked_at),
                online: feed.online(),
            })
            .collect()
    }
}

impl Server {
    /// Called after this node promises an epoch in an election. If the promised epoch may have a different master, the
    /// node stops serving and replicating.
    pub(crate) fn after_promise(&mut self) {
        if self.routing.is_fenced() {
            // Data already received from the upstream is still applied.
            self.release_waits();
            self.gate.durability.fail_held(&mut self.clients, "this node stepped down");
            self.drain_link();
            self.drop_link();
            self.settle_moves();
            self.retry_held();
            self.poll_peers();
        }
    }

    /// Applies the role from a new configuration.
    ///
    /// `was_master` indicates whether this node was previously the serving master. `before` holds the
    /// previous failover settings.
    pub(crate) fn take_role(&mut self, was_master: bool, before: Option<Failover>) {
        let (role, id) = (self.routing.role(), self.routing.id());
        let source = self.routing.config().and_then(|config| config.source.clone());
        match role {
            Some(Role::Master) if source.is_some() => {
                source.into_iter().for_each(|source| self.follow_source(source));
                self.attach_now();
            }
            Some(Role::Master) => {
                self.replication.leave_source(true);
                self.follow_nobody();
                self.replication.forget_discarded();
                let is_restart = self.routing.data() != DataState::Live;
                self.routing.set_data(DataState::Live);
                self.shard.combined.inherit_across_slots(&self.shard.consensus.peers, self.clock.instant);
                self.begin_epoch();
                if !was_master {
                    self.replication.active.on_promotion(self.shard.terms(), self.clock.unix_ms);
                }
                self.replication.lead_active_site(
                    &mut self.keyspace,
                    &self.log,
                    &self.routing,
                    &self.storage,
                    self.clock.instant,
                );
                if is_restart {
                    self.replication.site.note_restart(
                        &mut self.log,
                        &self.routing,
                        self.shard.terms(),
                        self.clock,
                    );
                }
                self.replication.site.on_promotion(
                    &mut self.log,
                    &mut self.replication.reader,
                    &self.routing,
                    self.shard.moves.importing(),
                    self.clock,
                );
            }
            Some(Role::Replica) => {
                self.replication.leave_source(false);
                if self.replication.link().is_none() && self.routing.data() == DataState::Restored {
                    self.log.resume(self.storage.restored_db()); // it may have been the master before the restart
                }
                self.follow_configured_parent();
                self.attach_now();
                self.send_ack();
            }
            None => {
                self.replication.leave_source(false);
                self.forget_parent();
                self.feeder().drop_replicas();
                warning!("This node ({id}) is no longer a member of its shard");
            }
        }
        self.clients.drop_foreign_replicas(&self.routing);
        self.registrar().drop_foreign_channels();
        self.invalidate_foreign_keys();
        self.execution.outdate_bus();
        self.renew_lease(was_master, before);
        self.gate.durability.on_config(&mut self.clients, &self.routing, self.log.offset(), was_master);
        self.settle_moves();
        if role != Some(Role::Master) {
            let is_behind_service = self
                .connections
                .passages
                .is_recently_demoted(self.clock.instant, self.tunables.patience.linger);
            self.shard.combined.close_non_cluster_clients(
                &mut self.clients,
                &self.routing,
                is_behind_service,
            );
        }
        (self.gate.switchover, self.gate.overdue) = (None, None);
        self.resume(PauseReason::Switchover);
    }

    /// Writes a barrier to the stream. A node that has the barrier has everything that its master had at the
    /// start of this epoch, so its data belongs to this epoch. No write is acknowledged until enough nodes
    /// have the barrier.
    ///
    /// A master that keeps its role in a new epoch also writes one. Otherwise, a rival that was elected in
    /// the meantime but never served could have the newest barrier. To Redis, the barrier looks like an
    /// acknowledgement request.
    fn begin_epoch(&mut self) {
        let Some((uid, epoch)) = self.routing.config().map(|config| (&config.uid.0, config.epoch)) else {
            return;
        };
        let barrier = format!("{BARRIER}{uid}:{epoch}");
        self.log.append_signal(&self.routing, &[b"REPLCONF", b"GETACK", barrier.as_bytes()]);
        self.log.note_data();
        self.gate.durability.progress.on_barrier(epoch, self.log.offset());
        self.routing.advance_write_epoch(&mut self.log, epoch);
    }

    /// Called after receiving a new cluster map, in which the upstream's address may have changed.
    pub(crate) fn after_map(&mut self) {
        if self.routing.role() == Some(Role::Replica) && !self.routing.is_fenced() {
            self.follow_configured_parent();
            self.attach_now();
        }
        self.registrar().drop_foreign_channels();
        self.invalidate_foreign_keys();
        self.counters.forget_foreign_costs(&self.routing);
        self.execution.outdate_bus();
        self.settle_moves();
        self.retry_held();
        self.poll_peers();
        self.tick_sentinel();
    }

    /// Whether this node can serve requests for its shard's keys or redirect them to the right node.
    #[must_use]
    pub fn can_serve(&self) -> bool {
        let has_role = !matches!(self.routing.state(), NodeState::Blank | NodeState::Joining);
        (has_role || !self.routing.is_managed()) && !self.shard.isolated() && self.storage.loading().is_none()
    }

    /// Why this node cannot store data or votes, if it cannot.
    pub(super) fn disk_error(&self) -> Option<String> {
        let of_state = || self.routing.disk_error().map(str::to_owned);
        self.storage
            .disk_error(&self.log, &self.tunables)
            .or_else(of_state)
            .or_else(|| self.storage.tiering_damage())
    }

    /// Builds the node report. Returns `None` on an unmanaged node.
    #[must_use]
    pub fn report(&self) -> Option<NodeReport> {
        let identity = self.routing.identity()?;
        let (loads, commands) = self.counters.loads_report(&self.routing);
        let (bound, requested) =
            self.query_consensus(|consensus, cx| (consensus.bound(cx), consensus.candidacy.requested(cx)));
        Some(NodeReport {
            id: self.routing.id(),
            name: identity.name.clone(),
            run_id: self.run_id.clone(),
            version: kv_types::VERSION.to_owned(),
            uid: identity.uid.clone(),
            shard: identity.shard,
            promised: self.routing.promised(),
            renewing: self.routing.is_renewing(),
            config: self.routing.config().cloned(),
            state: self.routing.state(),
            link: self.replication.link().map(|link| Link {
                parent: link.parent,
                state: link.state(),
                silent_ms: self.clock.millis_since(link.heard),
            }),
            replid: self.log.history().replid.clone(),
            offset: self.log.offset(),
            data: self.routing.data(),
            write_epoch: self.routing.write_epoch(),
            keys: self.keyspace.total() as u64,
            replicas: self.clients.fed_replicas(self.clock),
            paused: self.pauses.is_handing_over() && self.routing.role() == Some(Role::Master),
            clients_paused: self
                .pauses
                .get(PauseReason::Client)
                .is_some_and(|pause| self.clock.millis_since(pause.since) > LONG_PAUSE_MS),
            leaving: matches!(self.ending, Ending::Leaving { .. }),
            asked_to_lead: requested == Some(Role::Replica),
            asked_to_yield: requested == Some(Role::Master),
            map_digest: self.routing.map_digest().to_owned(),
            config_digest: self.config_digest.clone(),
            users_digest: Some(self.accounts.digest().to_owned()),
            full_syncs: self.stats.full_syncs,
            partial_syncs: self.stats.partial_syncs,
            uptime_ms: self.clock.millis_since(self.started.instant),
            sentinel_port: self.sentinel.port,
            clock_ms: clock_ms(),
            bound: bound.is_some(),
            isolated: self.shard.isolated(),
            peers: self.shard.consensus.peers.opinions(self.routing.standing()),
            durability: self.gate.durability.report(&self.routing),
            discarded: self.replication.discarded(),
            source: self.source_report(),
            export: self.shard.moves.export_report(&self.clients, self.clock.instant),
            import: self.shard.moves.import_report(&self.log),
            single_server: self.shard.combined.single_server_use(&self.routing, self.clock),
            moved: self.shard.moves.moved_report(),
            usage: self.usage(),
            loads,
            commands,
            serving_since_ms: self.shard.elections.serving_since,
            election: self.shard.elections.last.clone(),
            disk_error: self.disk_error(),
            tls: self.tls.report(),
        })
    }
}
