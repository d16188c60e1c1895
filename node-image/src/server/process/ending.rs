//! Graceful shutdown. Depending on its role, a node first hands over the master role, waits for client
//! traffic to move elsewhere, or waits for its replicas to catch up.

use std::time::Duration;

use kv_consensus::PeerHealth;
use kv_protocol::control::NodeState;
use kv_protocol::shard::Role;
use kv_protocol::stop::StopRecord;
use kv_types::id::NodeId;

use crate::persist::save::SaveError;
use crate::replication::Feed;
use crate::server::leaving::{Duty, Handover, Leave, NO_SHUTDOWN, Patience};
use crate::server::write_log::{Log, Unfinished};
use crate::server::{Blocked, Client, ClientKey, Clients, Ending, PauseReason, PauseScope, Routing, Server};
use crate::{notice, service, warning};

/// A failure to persist the data at shutdown.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EndError {
    #[error(transparent)]
    Snapshot(#[from] SaveError),
    #[error(transparent)]
    Log(#[from] Unfinished),
}

impl Clients {
    /// Replicas that have not acknowledged the whole stream, with their lag in bytes. Excludes replicas that
    /// never send acknowledgements.
    fn lagging_replicas(&self, log: &Log) -> impl Iterator<Item = (&Client, u64)> {
        let offset = log.offset();
        let online = self.feeds().filter(|(_, feed)| feed.online() && !feed.silent);
        online
            .map(move |(client, feed)| (client, offset.saturating_sub(feed.acked)))
            .filter(|(_, lag)| *lag > 0)
    }

    /// Blocks a client until shutdown. It gets a reply only if the shutdown is aborted.
    pub(crate) fn block_until_shutdown(&mut self, key: ClientKey) {
        if let Some(client) = self.get_mut(key) {
            client.blocked = Some(Blocked::Shutdown);
        }
    }
}

/// This node's remaining responsibility in its shard. A master in the middle of a switchover still counts
/// as the master: exiting now would cut off the stream, and paused clients could not be redirected.
///
/// A replica that is not connected can still become the successor if it responds, for example further down a
/// chain. If exiting `destroys_data`, the master also waits for replicas that are down or unreachable.
fn duty(clients: &Clients, routing: &Routing, peers: &PeerHealth, destroys_data: bool) -> Duty {
    let others = has_other_members(routing);
    let may_connect = || {
        let members = routing.config().into_iter().flat_map(|config| &config.members);
        let mut replicas = members.map(|member| member.id).filter(|id| *id != routing.id());
        replicas.any(|id| stays(peers, id) && (destroys_data || peers.trouble(id).is_none()))
    };
    match routing.state() {
        _ if !routing.is_managed() => Duty::None,
        NodeState::Master if others && has_successor(clients, peers, Feed::online) => Duty::Lead,
        NodeState::Master if others && has_successor(clients, peers, Feed::is_filled) => Duty::Fill,
        NodeState::Master if may_connect() => Duty::Lead,
        NodeState::Master => Duty::Alone,
        NodeState::Fenced if routing.role() == Some(Role::Master) && others => Duty::Lead,
        NodeState::Fenced | NodeState::Blank | NodeState::Joining | NodeState::Replica => Duty::None,
    }
}

/// Whether this node has a replica in its shard that is not shutting down too. `is_fed` selects the
/// replication states that qualify.
fn has_successor(clients: &Clients, peers: &PeerHealth, is_fed: impl Fn(&Feed) -> bool) -> bool {
    clients.feeds().any(|(_, feed)| is_fed(feed) && feed.node.is_some_and(|id| stays(peers, id)))
}

fn stays(peers: &PeerHealth, id: NodeId) -> bool {
    peers.report_of(id).is_none_or(|(report, _)| !report.leaving)
}

fn has_other_members(routing: &Routing) -> bool {
    routing.is_managed() && routing.config().is_some_and(|config| config.members.len() > 1)
}

/// Whether clients may still be routed to this node even though the cluster has other nodes.
fn is_sought(routing: &Routing) -> bool {
    let others = routing.map().is_some_and(|map| map.addresses.len() > 1);
    others && routing.config().is_some() && routing.state() != NodeState::Joining
}

impl Server {
    /// Handles a termination signal. A master waits for another node to take over, if one can, and a cluster
    /// node keeps serving while clients may still be routed to it. A second signal ends the wait. The
    /// `shutdown-on-*` directives can override this behaviour.
    pub(in crate::server) fn terminate(&mut self, interrupt: bool) {
        let directive = if interrupt { "shutdown-on-sigint" } else { "shutdown-on-sigterm" };
        let says = |word: &str| self.config.settings.words(directive).iter().any(|said| said == word);
        let save = says("save").then_some(true).or(says("nosave").then_some(false));
        let (now, force, safe, fails_over) = (says("now"), says("force"), says("safe"), says("failover"));
        if safe && !force && !self.routing.is_managed() && self.is_unsafe_to_end() {
            return kv_script::forget_signals();
        }
        if (!now && self.go_on(save, self.tunables.patience))
            || (fails_over && self.await_successor(save, force))
        {
            return;
        }
        notice!("Received {} scheduling shutdown...", if interrupt { "SIGINT" } else { "SIGTERM" });
        if self.ending == Ending::No && !self.routing.is_managed() {
            self.end_unmanaged(save, now, force);
        } else {
            self.set_ending(Ending::Now { save });
        }
    }

    /// Saves the data and shuts down an unmanaged node, either immediately or once its replicas have caught
    /// up.
    fn end_unmanaged(&mut self, save: Option<bool>, now: bool, force: bool) {
        let drains = !now && self.may_drain();
        match if drains { self.drain(save) } else { self.save_at_the_end(save) } {
            Err(error) if !force => self.stay(&error),
            _ if drains => {}
            _ => self.end_now(),
        }
    }

    /// Implements the `SAFE` option. Returns true and logs a warning if this node is a master that owns
    /// slots.
    pub(crate) fn is_unsafe_to_end(&self) -> bool {
        let routing = &self.routing;
        let own = routing.shards().find(|config| config.member(routing.id()).is_some());
        let leads = self.replication.link().is_none()
            && own.is_some_and(|config| !routing.shown(config.shard).is_empty());
        if leads {
            warning!(
                "SHUTDOWN SAFE was rejected because this node is a master with assigned slots: fail over \
                 to a replica first."
            );
        }
        leads
    }

    /// Implements the `FAILOVER` option: a master in an unmanaged cluster waits for a replica to take over.
    /// Returns whether this call started the wait.
    pub(crate) fn await_successor(&mut self, save: Option<bool>, force: bool) -> bool {
        let begins = self.ending == Ending::No && self.offer_place();
        if begins {
            let timeouts = Patience { linger: Duration::ZERO, ..self.tunables.patience };
            let mut leave = Leave::new(self.clock.instant, Duty::Lead, timeouts);
            leave.is_forced = force;
            self.set_ending(Ending::Leaving { leave, save });
        }
        begins
    }

    /// Called when a client requests a shutdown. A master waits for another node to take over, if one can.
    /// Returns whether this call started the wait.
    pub(crate) fn leave(&mut self, save: Option<bool>) -> bool {
        self.go_on(save, Patience { linger: Duration::ZERO, ..self.tunables.patience })
    }

    /// Delays the shutdown if there is something to wait for. Returns false if there is not, or if a shutdown
    /// is already in progress.
    fn go_on(&mut self, save: Option<bool>, timeouts: Patience) -> bool {
        let duty = duty(&self.clients, &self.routing, &self.shard.consensus.peers, self.destroys_data(save));
        let lingers = !timeouts.linger.is_zero() && is_sought(&self.routing);
        let text = match duty {
            Duty::Lead => "waiting for a replica to take over",
            Duty::Fill => "waiting for a replica to sync and take over",
            Duty::Alone if has_other_members(&self.routing) => "no replica can take over",
            Duty::Alone | Duty::None if lingers => "serving until clients are routed elsewhere",
            Duty::Alone | Duty::None => return false,
        };
        if self.ending != Ending::No {
            return false;
        }
        notice!("Shutdown requested: {text}...");
        let mut leave = Leave::new(self.clock.instant, duty, timeouts);
        self.watch_handover(&mut leave, save);
        self.set_ending(Ending::Leaving { leave, save });
        self.publish();
        true
    }

    /// Whether this node will still have its data after a restart.
    fn is_persistent(&self, save: Option<bool>) -> bool {
        let saves_by_default = self.config.has_volume() || !self.tunables.save_points.is_empty();
        self.config.settings.bool("appendonly") || save.unwrap_or(saves_by_default)
    }

    fn destroys_data(&self, save: Option<bool>) -> bool {
        !self.is_persistent(save) && !self.keyspace.is_empty()
    }

    /// Checks whether a replica of a stopping master keeps up, and publishes the stop record once the master
    /// accepts no more writes. A master that replicates from an external source has no writes of its own.
    fn watch_handover(&mut self, leave: &mut Leave, save: Option<bool>) {
        let is_master = self.routing.state() == NodeState::Master && self.replication.link().is_none();
        if !is_master || !has_other_members(&self.routing) {
            return;
        }
        let replicas = self.clients.feeds().filter(|(_, feed)| feed.online() && feed.node.is_some());
        let handover = Handover {
            offset: self.log.offset(),
            data_offset: self.log.data_offset(),
            acknowledged: replicas.map(|(_, feed)| feed.acked).max().unwrap_or(0),
            is_switching_over: self.pauses.has(PauseReason::Switchover),
            destroys_data: self.destroys_data(save),
        };
        if leave.observe(self.clock.instant, handover) {
            self.replicate_beat(&[b"REPLCONF", b"GETACK", b"*"]);
        }
        if leave.has_stopped_writes() {
            if !self.ending.has_stopped_writes() {
                notice!("No replica has taken over yet: pausing writes until one does or this node exits");
                // Requests from proxies must not stay held.
                self.retry_held();
            }
            self.shard.record_stop(StopRecord {
                epoch: self.routing.write_epoch(),
                offset: handover.data_offset,
                master: self.routing.id(),
                is_persistent: self.is_persistent(save),
            });
        }
    }

    /// Called when the save triggered by a signal fails. The process keeps running so that no data is lost.
    /// `SHUTDOWN FORCE` overrides this.
    fn stay(&mut self, error: &EndError) {
        warning!("{error}");
        warning!("Error trying to save the DB, can't exit.");
        self.abort_ending();
    }

    /// Whether this node is an unmanaged master that should wait for lagging replicas before it exits.
    pub(crate) fn may_drain(&self) -> bool {
        let waits = self.config.settings.number("shutdown-timeout") > 0;
        waits
            && self.replication.link().is_none()
            && !self.routing.is_managed()
            && self.clients.lagging_replicas(&self.log).next().is_some()
    }

    /// Shuts down without saving again, and logs how many replicas are in sync.
    pub(crate) fn end_now(&mut self) {
        let all = self.clients.feeds().filter(|(_, feed)| feed.online()).count();
        let mut lagging = 0;
        for (client, lag) in self.clients.lagging_replicas(&self.log) {
            lagging += 1;
            warning!("Lagging replica {} reported offset {lag} behind master", client.peer);
        }
        if all > 0 && self.replication.link().is_none() {
            notice!("{} of {all} replicas are in sync when shutting down.", all - lagging);
        }
        self.set_ending(Ending::Now { save: Some(false) });
    }

    /// Starts shutting down: pauses writes, saves the data and sends replicas the rest of the stream. They
    /// can then do a partial resync, whether this node comes back or another node becomes master. Fails if
    /// the data cannot be saved, but the shutdown remains in progress.
    pub(crate) fn drain(&mut self, save: Option<bool>) -> Result<(), EndError> {
        self.replicate_beat(&[b"REPLCONF", b"GETACK", b"*"]);
        let seconds = self.config.settings.number("shutdown-timeout").min(24 * 3600);
        self.set_ending(Ending::Draining(self.clock.instant + Duration::from_secs(seconds)));
        self.save_at_the_end(save)
    }

    /// Completes the shutdown once all replicas have caught up or the timeout expires.
    pub(crate) fn end_if_drained(&mut self) {
        let Ending::Draining(until) = self.ending else { return };
        if self.clock.instant >= until || self.clients.lagging_replicas(&self.log).next().is_none() {
            self.end_now();
        }
    }

    /// Enters a shutdown phase. Writes are paused from the final save onwards, or earlier if a master cannot
    /// hand them over.
    pub(in crate::server) fn set_ending(&mut self, ending: Ending) {
        self.ending = ending;
        let (reason, now) = (PauseReason::Shutdown, self.clock.instant);
        match ending {
            Ending::Leaving { leave, .. } if leave.has_stopped_writes() => {
                self.pauses.begin(reason, PauseScope::Stream, None, now);
            }
            Ending::Leaving { .. } if self.pauses.has(reason) => self.resume(reason),
            Ending::No | Ending::Leaving { .. } => _ = self.pauses.end(reason, now),
            Ending::Draining(until) => self.pauses.begin(reason, PauseScope::Stream, Some(until), now),
            Ending::Now { .. } => self.pauses.begin(reason, PauseScope::Stream, None, now),
        }
    }

    /// `SHUTDOWN ABORT`. Returns whether there was a shutdown to cancel.
    pub(crate) fn abort_ending(&mut self) -> bool {
        let waits = self.ending.is_pending();
        if waits {
            notice!("Shutdown manually aborted.");
            kv_script::forget_signals();
            self.set_ending(Ending::No);
            for key in self.clients.keys_where(|client| client.blocked == Some(Blocked::Shutdown)) {
                self.clients.unblock(key);
                self.clients.send_error(&self.tunables, key, NO_SHUTDOWN);
            }
            self.retry_held();
        }
        waits
    }

    /// Completes the shutdown once this node is no longer needed or the timeout expires.
    pub(in crate::server) fn leave_if_done(&mut self, mut leave: Leave, save: Option<bool>) {
        let is_switching_over = self.replication.link().is_none() || self.replication.failover().is_some();
        let has_offered = self.routing.is_unmanaged() && leave.duty() == Duty::Lead;
        let duty = if has_offered && is_switching_over {
            Duty::Lead
        } else {
            duty(&self.clients, &self.routing, &self.shard.consensus.peers, self.destroys_data(save))
        };
        if duty == Duty::None && leave.duty() != duty {
            notice!("This node is no longer serving as master");
        }
        leave.set_duty(self.clock.instant, duty);
        self.watch_handover(&mut leave, save);
        if !leave.is_over(self.clock.instant) {
            self.set_ending(Ending::Leaving { leave, save });
        } else if has_offered {
            warning!("No replica took over in time");
            self.end_unmanaged(save, false, leave.is_forced);
        } else {
            self.set_ending(Ending::Now { save });
        }
    }

    /// Saves a final snapshot if one was requested or save points are configured. Partially loaded data is
    /// not saved. A newly enabled AOF is completed first, because a restart would otherwise load the previous
    /// contents of its directory.
    pub(crate) fn save_at_the_end(&mut self, requested: Option<bool>) -> Result<(), EndError> {
        // A snapshot that is still running must not replace a newer one.
        if let Some(job) = self.storage.persistence.take_bgsave(self.clock.instant) {
            job.end(&mut self.keyspace);
        }
        if requested != Some(false) && self.config.has_volume() {
            self.storage.hibernation.persist_at_end(&self.log, &self.storage.persistence);
        }
        let wanted = requested.unwrap_or(!self.tunables.save_points.is_empty())
            || self.storage.hibernation.owes_snapshot(&self.log, &self.storage.persistence);
        let completed =
            self.log.complete_first_aof(&mut self.keyspace).inspect_err(|error| warning!("{error}"));
        if wanted && self.storage.loading().is_none() && !self.replication.is_away() {
            self.save_now()?;
        }
        Ok(completed?)
    }

    /// Runs after the last tick. Saves the data if necessary, and closes files and connections.
    pub(in crate::server) fn finish(&mut self, save: Option<bool>) {
        if let Err(error) = self.save_at_the_end(save) {
            warning!("{error}");
        }
        self.feeder().abort_sync_job();
        self.accounts.save(&self.config, self.clock.instant);
        self.storage.hibernation.write_marker(&self.config, &self.storage.persistence);
        self.log.close_aof(&mut self.keyspace);
        self.shard.end_term(&self.keyspace, &self.log, &self.routing, true);
        self.connections.close_passages();
        service::end(&self.config.settings);
        notice!("kv-node is now ready to exit, bye bye...");
    }
}
