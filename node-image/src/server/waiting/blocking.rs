//! Clients blocked on keys by BLPOP and similar commands.
//!
//! The blocked command is stored and re-executed when one of its keys is written. This happens right after
//! the writing command or transaction, before any other command, and in the order in which the clients
//! blocked. The effect, the reply and the replicated command are therefore the same as if the client had sent
//! the command at that moment.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use crate::command::{Args, CommandError, CommandSpec, DataHandler, Wait};
use crate::config::Tunables;
use crate::keyspace::{At, Keyspace, Stored};
use crate::server::clients::waiting::Waiting;
use crate::server::execution::run::Origin;
use crate::server::gate::rights::Moment;
use crate::server::gate::verdict::{Verdict, cluster_down};
use crate::server::{Blocked, Client, ClientKey, Clients, Clock, Server, Tally};

/// The error sent to blocked clients when this node stops being a master.
pub(super) const UNBLOCKED: &str =
    "UNBLOCKED force unblock from blocking operation, instance state changed (master -> replica?)";

/// The clients blocked on one key.
#[derive(Debug, Default)]
struct Queue {
    /// Clients in arrival order.
    clients: BTreeMap<u64, ClientKey>,
    /// Number of clients that must be notified if the key is deleted.
    need_key: usize,
}

/// All blocked clients, by key and in arrival order.
#[derive(Debug, Default)]
pub struct Queues {
    keys: HashMap<(usize, Box<[u8]>), Queue>,
    deadlines: BTreeSet<(Instant, ClientKey)>,
    serial: u64,
}

impl Queues {
    /// Number of keys that clients are blocked on.
    pub(crate) fn keys(&self) -> usize {
        self.keys.len()
    }

    /// Number of keys with a client that must be notified of their deletion.
    pub(crate) fn needed_keys(&self) -> usize {
        self.keys.values().filter(|queue| queue.need_key > 0).count()
    }

    /// Number of blocked clients with a timeout.
    pub(crate) fn deadlines(&self) -> usize {
        self.deadlines.len()
    }

    /// The earliest deadline.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// The first client after position `serial` in a key's queue, with its position.
    fn next(&self, key: &(usize, Box<[u8]>), serial: u64) -> Option<(u64, ClientKey)> {
        let mut later = self.keys.get(key)?.clients.range(serial + 1..);
        later.next().map(|(serial, client)| (*serial, *client))
    }

    /// Blocks a client whose command found no data.
    pub(in crate::server) fn wait_for_keys(
        &mut self,
        clients: &mut Clients,
        keyspace: &mut Keyspace,
        key: ClientKey,
        (spec, handler, args): (&'static CommandSpec, DataHandler, Args<'_>),
        mut wait: Wait,
        now: Instant,
    ) {
        let Some(client) = clients.get_mut(key) else { return };
        self.serial += 1;
        let (serial, db) = (self.serial, client.db);
        let deadline =
            (wait.timeout_ms > 0).then(|| now.checked_add(Duration::from_millis(wait.timeout_ms))).flatten();
        for name in &wait.keys {
            let queue = self.keys.entry((db, name.clone())).or_default();
            if queue.clients.insert(serial, key).is_none() && wait.needs_keys() {
                queue.need_key += 1;
            }
            keyspace.wait_for(db, name);
        }
        let args = wait.args.take().unwrap_or_else(|| args.all().iter().map(|arg| (*arg).into()).collect());
        client.blocked = Some(Blocked::Keys);
        self.wait_on(
            clients,
            key,
            Waiting { serial, spec, handler, args, db, wait, deadline, alarm: None },
            now,
        );
    }

    fn wait_on(&mut self, clients: &mut Clients, key: ClientKey, mut waiting: Waiting, now: Instant) {
        let retry = waiting.wait.retry_ms.and_then(|ms| now.checked_add(Duration::from_millis(ms)));
        let alarm = retry.into_iter().chain(waiting.deadline).min();
        if let Some(before) = std::mem::replace(&mut waiting.alarm, alarm) {
            self.deadlines.remove(&(before, key));
        }
        if let Some(client) = clients.get_mut(key) {
            self.deadlines.extend(alarm.map(|alarm| (alarm, key)));
            client.session.get_or_insert_default().waiting = Some(waiting);
        }
    }

    fn leave(&mut self, clients: &mut Clients, keyspace: &mut Keyspace, key: ClientKey, waiting: &Waiting) {
        for name in &waiting.wait.keys {
            keyspace.end_wait(waiting.db, name);
            let place = (waiting.db, name.clone());
            if let Some(queue) = self.keys.get_mut(&place) {
                let was_there = queue.clients.remove(&waiting.serial).is_some();
                queue.need_key -= usize::from(was_there && waiting.wait.needs_keys());
                if queue.clients.is_empty() {
                    self.keys.remove(&place);
                }
            }
        }
        if let Some(alarm) = waiting.alarm {
            self.deadlines.remove(&(alarm, key));
        }
        clients.tidy_session(key);
    }

    /// Unblocks a client that is blocked on keys. Returns whether it was blocked.
    pub(in crate::server) fn end_wait(
        &mut self,
        clients: &mut Clients,
        keyspace: &mut Keyspace,
        key: ClientKey,
    ) -> bool {
        let session = clients.get_mut(key).and_then(|client| client.session.as_mut());
        let Some(waiting) = session.and_then(|session| session.waiting.take()) else { return false };
        self.leave(clients, keyspace, key, &waiting);
        clients.unblock(key);
        true
    }
}

impl Clients {
    /// Sends an error to a blocked client. The error exposes no data, so it does not wait for replication.
    pub(in crate::server) fn send_error(&mut self, tunables: &Tunables, key: ClientKey, error: &str) {
        let start = self.get(key).map_or(0, |client| client.output.len());
        self.reply(tunables, key).error(error);
        if let Some(client) = self.get_mut(key) {
            client.note_plain(start);
        }
    }

    /// Sends an `UNBLOCKED` error and counts the blocked command as rejected.
    pub(super) fn interrupt(&mut self, tally: &mut Tally, tunables: &Tunables, key: ClientKey, error: &str) {
        if let Some(client) = self.get(key) {
            tally.interrupted(client.last_command, "UNBLOCKED");
        }
        self.send_error(tunables, key, error);
    }

    fn force_out(&mut self, tally: &mut Tally, tunables: &Tunables, key: ClientKey) {
        self.interrupt(tally, tunables, key, UNBLOCKED);
        if let Some(client) = self.get_mut(key) {
            client.closing = true;
        }
    }
}

impl Server {
    /// Re-executes the commands blocked on keys that have been written.
    #[inline]
    pub(in crate::server) fn serve_waiting(&mut self) {
        while self.keyspace.has_arrivals() {
            // A key may have expired during the transaction or the script that wrote it.
            self.clock = Clock::now();
            for arrival in self.keyspace.take_arrivals() {
                self.serve_key(&arrival);
            }
        }
    }

    fn serve_key(&mut self, arrival: &(usize, Box<[u8]>)) {
        let at = At { db: arrival.0, now: self.clock.unix_ms };
        let mut served = 0;
        while let Some((serial, key)) = self.waits.queues.next(arrival, served) {
            served = serial;
            // A command that needs an unreadable value gets the error when it runs.
            let is_unreadable = self.storage.is_tiered() && self.keyspace.load_value(at, &arrival.1).is_err();
            let value = self.keyspace.peek_entry(at, &arrival.1).map(|entry| entry.value);
            if value.is_none() && self.waits.queues.keys.get(arrival).is_none_or(|queue| queue.need_key == 0)
            {
                return;
            }
            let Some(client) = self.clients.get_mut(key).filter(|client| !client.doomed && !client.hung_up)
            else {
                continue;
            };
            let Some(session) = &mut client.session else { continue };
            if let Some(waiting) = session.waiting.take_if(|waiting| {
                is_unreadable || waiting.concerns(&arrival.1, value.and_then(Stored::resident))
            }) {
                self.run_again(key, waiting, &arrival.1);
            }
        }
    }

    /// Re-executes a blocked command after a key was written. If there is still no data for it, the client
    /// stays blocked.
    fn run_again(&mut self, key: ClientKey, waiting: Waiting, arrived: &[u8]) {
        let args = waiting.args_for(arrived);
        let args = Args::new(&args);
        if let Err(error) = self.authorizer().permit(key, (waiting.spec, args), Moment::Request) {
            self.tally.rejected_late(waiting.spec);
            self.refuse(key, &error);
            self.waits.queues.leave(&mut self.clients, &mut self.keyspace, key, &waiting);
            return self.clients.unblock(key);
        }
        let meter = self.counters.counts_costs().then(|| self.meter_for(key, waiting.spec, args)).flatten();
        // The command was counted when it arrived.
        let began = self.tunables.slow.covers(waiting.spec).then(Instant::now);
        let result = match self.check_waiting(key, &waiting, args) {
            Verdict::Run => {
                if self.tracking.is_used() {
                    self.invalidate_changed(None);
                }
                self.set_expiry_mode();
                self.adapt_expiry(key, waiting.spec);
                self.run_data(Origin::Client(key), (waiting.spec, waiting.handler), args)
            }
            Verdict::Refuse(error) | Verdict::Redirect(error) => Err(error),
            Verdict::Hold | Verdict::Queue => {
                return self.waits.queues.wait_on(&mut self.clients, key, waiting, self.clock.instant);
            }
        };
        match result {
            Ok(Some(again)) => {
                let wait = Wait { retry_ms: again.retry_ms, ..waiting.wait };
                return self.waits.queues.wait_on(
                    &mut self.clients,
                    key,
                    Waiting { wait, ..waiting },
                    self.clock.instant,
                );
            }
            Ok(None) => {}
            Err(error) => {
                self.refuse(key, &error);
                self.tally.end(waiting.spec, true);
            }
        }
        self.waits.queues.leave(&mut self.clients, &mut self.keyspace, key, &waiting);
        self.clients.unblock(key);
        meter.into_iter().for_each(|meter| self.counters.charge(&self.clients, &self.log, key, meter));
        if self.tracking.is_used() {
            self.track_command(key, waiting.spec, args);
        }
        if let Some(began) = began {
            self.end_timing(key, waiting.spec, args, began);
        }
    }

    fn check_waiting(&self, key: ClientKey, waiting: &Waiting, args: Args<'_>) -> Verdict {
        let Some(client) = self.clients.get(key) else { return Verdict::Hold };
        let flags = waiting.spec.flags;
        self.check_node(client, (flags, flags), std::iter::once((waiting.spec, args)))
    }

    /// Sends a null reply to clients that have timed out, and re-executes commands that requested a retry.
    pub(in crate::server) fn end_late_waits(&mut self) {
        while let Some((deadline, key)) = self.waits.queues.deadlines.first().copied()
            && deadline <= self.clock.instant
        {
            self.waits.queues.deadlines.pop_first();
            let client = self.clients.get_mut(key).filter(|client| !client.doomed && !client.hung_up);
            let waiting =
                client.and_then(|client| client.session.as_mut()).map(|session| &mut session.waiting);
            match waiting.and_then(|waiting| waiting.take_if(|waiting| waiting.deadline != Some(deadline))) {
                Some(waiting) => self.run_again(key, waiting, b""),
                None if self.waits_at_former_master(key) => self.send_away(key, &cluster_down()),
                None => _ = self.answer_nothing(key),
            }
        }
    }

    /// Whether a null reply could be stale because the key may have been written on another master.
    fn waits_at_former_master(&self, key: ClientKey) -> bool {
        let waits = |client: &Client| client.blocked == Some(Blocked::Keys);
        let client = self.clients.get(key).filter(|client| waits(client));
        client.is_some_and(|client| !client.takes_stale_reads(&self.tunables))
            && self.gate.durability.is_former_master(&self.routing)
    }

    /// Unblocks a client with a null reply. Returns whether it was blocked.
    pub(super) fn answer_nothing(&mut self, key: ClientKey) -> bool {
        let client = self.clients.get(key).filter(|_| self.counters.counts_costs());
        let waiting = client.and_then(|client| client.session.as_ref()?.waiting.as_ref());
        let meter = waiting.and_then(|waiting| self.meter_for(key, waiting.spec, Args::new(&waiting.args())));
        let waited = self.waits.queues.end_wait(&mut self.clients, &mut self.keyspace, key);
        if waited {
            // Another client may have popped the element. The reply would reveal that write, so it must wait
            // until the write is durable.
            self.clients.note_read(&self.log, &self.tunables, key);
            self.reply(key).nil_array();
            meter.into_iter().for_each(|meter| self.counters.charge(&self.clients, &self.log, key, meter));
        }
        waited
    }

    /// Called when the node's role or slots change, or when writes resume. Redirects blocked clients whose
    /// keys are now served elsewhere, and retries the others if their keys were written in the meantime.
    pub(in crate::server) fn review_waiting(&mut self) {
        let mut waiting: Vec<_> = self
            .waits
            .queues
            .keys
            .values()
            .flat_map(|queue| queue.clients.iter().map(|(serial, key)| (*serial, *key)))
            .collect();
        waiting.sort_unstable();
        waiting.dedup();
        for (_, key) in waiting {
            if let Some(error) = self.is_misplaced(key) {
                self.send_away(key, &error);
            }
        }
        self.keyspace.recall_arrivals();
    }

    /// The error for a blocked client whose key is no longer served here, or `None` if it still is.
    fn is_misplaced(&self, key: ClientKey) -> Option<CommandError> {
        let client = self.clients.get(key)?;
        let waiting = client.session.as_ref()?.waiting.as_ref()?;
        match self.check_route(
            client,
            waiting.spec.flags,
            std::iter::once((waiting.spec, Args::new(&waiting.args()))),
        ) {
            Verdict::Redirect(error) | Verdict::Refuse(error) => Some(error),
            _ if self.replication.site.is_standby()
                && waiting.spec.flags.contains(crate::command::Flags::WRITE) =>
            {
                Some(self.replication.site.standby_refusal())
            }
            Verdict::Run | Verdict::Queue | Verdict::Hold => None,
        }
    }

    /// Unblocks a client whose key is served elsewhere. A client that follows redirections gets the error.
    /// When another node has become master, any other client is disconnected without a reply, as with
    /// Sentinel. Most libraries then reconnect, whereas an error would terminate a worker.
    fn send_away(&mut self, key: ClientKey, error: &CommandError) {
        self.waits.queues.end_wait(&mut self.clients, &mut self.keyspace, key);
        let error = error.to_string();
        if self.clients.get(key).is_some_and(Client::can_be_redirected) || !self.routing.has_all_slots() {
            self.clients.send_error(&self.tunables, key, &error);
        } else if error.starts_with("MOVED ") || error.starts_with("CLUSTERDOWN ") {
            self.clients.close_when_answered(key);
        } else {
            self.clients.force_out(&mut self.tally, &self.tunables, key);
        }
    }

    /// Called when a standalone node becomes a replica. Blocked clients are disconnected unless they follow
    /// redirections.
    pub(super) fn release_waiting(&mut self) {
        for key in self.clients.keys_where(|client| client.blocked == Some(Blocked::Keys)) {
            if self.clients.get(key).is_some_and(|client| client.follows_redirects) {
                if let Some(error) = self.is_misplaced(key) {
                    self.send_away(key, &error);
                }
            } else {
                self.waits.queues.end_wait(&mut self.clients, &mut self.keyspace, key);
                self.clients.force_out(&mut self.tally, &self.tunables, key);
            }
        }
    }
}
