//! Peer handling in an unmanaged cluster: sends this node's records, merges those of its peers, and acts on
//! the resulting roster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use kv_types::id::NodeId;
use kv_types::slot::SlotSet;

use super::echoes::Echoes;
use super::exchange::{Exchange, Heard, Letter, Whom};
use super::peer_monitor::PeerMonitor;
use super::roster::{MOST_NODES, NodeRecord, Roster};
use super::switchover::Switchover;
use crate::command::{CommandError, CommandResult};
use crate::config::{Config, Tunables};
use crate::outside::{Address, Login, OutsideError};
use crate::persist::{StateError, random_node_id};
use crate::server::{Blocked, Cause, ClientKey, Clients, Clock, Event, Routing, Server};
use crate::{notice, warning};

/// Peer state that is not part of the roster.
#[derive(Debug, Default)]
pub(crate) struct Neighbours {
    exchange: Exchange,
    /// Connected peers and their connection times in Unix milliseconds.
    linked: BTreeMap<NodeId, u64>,
    /// The nodes that this node considers down.
    down: Vec<NodeId>,
    /// Addresses given to `CLUSTER MEET`, with their handshake deadlines.
    meeting: BTreeMap<(String, u16), Instant>,
    /// The current outgoing gossip message.
    letter: Option<Letter>,
    /// Whether directives have changed since the gossip threads got their credentials.
    has_new_settings: bool,
    pub(super) echoes: Echoes,
    /// Slots lost to another node that still have keys on this node.
    lost: SlotSet,
    /// Nodes not heard from since startup. This node waits for them until `unheard_until`, because one of
    /// them may have replaced it.
    unheard: BTreeSet<NodeId>,
    unheard_until: Option<Instant>,
}

/// Default time that `CLUSTER SETSLOT` waits for replicas. Same as in Valkey.
const CONFIRM_MS: u64 = 2000;

/// How long a restarted master waits for its peers before accepting writes. Same as in Redis.
const RETURN_TIMEOUT: Duration = Duration::from_secs(2);

impl From<StateError> for CommandError {
    fn from(error: StateError) -> Self {
        Self::text(format!("ERR {error}"))
    }
}

impl Config {
    /// Credentials for the other nodes in an unmanaged cluster, or `None` if none are needed.
    pub(crate) fn peer_login(&self, tunables: &Tunables) -> Option<Login> {
        let password = tunables.requirepass.as_bytes();
        let same_as_here = || Login { user: None, password: password.to_vec() };
        let login =
            Login::configured(&self.settings).or_else(|| (!password.is_empty()).then(same_as_here))?;
        // A node without a password yet accepts any password, but only if a username is given.
        Some(Login { user: login.user.or_else(|| Some(b"default".to_vec())), ..login })
    }
}

impl Neighbours {
    /// Whether this master must not accept writes yet, because it may have been replaced while it was down.
    pub(crate) fn may_be_replaced(&self) -> bool {
        self.unheard_until.is_some() && !self.unheard.is_empty()
    }

    /// Connected peers and their connection times in Unix milliseconds.
    pub(crate) fn links(&self) -> Vec<(NodeId, u64)> {
        self.linked.iter().map(|(id, since)| (*id, *since)).collect()
    }

    /// Whether all online replicas have this revision of this node's record. Replicas that did not answer the
    /// last gossip message are ignored unless `insists` is set.
    fn replicas_know(&self, clients: &Clients, routing: &Routing, revision: u64, insists: bool) -> bool {
        let Some(roster) = routing.roster() else { return true };
        let Neighbours { echoes, linked, .. } = self;
        let follows =
            |record: &NodeRecord| clients.find_replica(&record.place()).is_some_and(|feed| feed.online());
        !roster.replicas().any(|(id, record)| {
            echoes.at(*id).revision < revision && (insists || linked.contains_key(id)) && follows(record)
        })
    }
}

impl PeerMonitor {
    /// Time since a peer was last heard from.
    pub(super) fn silence_of(&self, id: NodeId, clock: Clock) -> Duration {
        let heard = self.liveness().heard_ms(id);
        Duration::from_millis(heard.map_or(0, |heard| clock.unix_ms.saturating_sub(heard)))
    }
}

impl Server {
    /// Modifies the roster. Changes to this node's own record are persisted before peers are notified. If the
    /// roster cannot be written, fails and leaves it unchanged.
    pub(super) fn revise(&mut self, change: impl FnOnce(&mut Roster)) -> Result<(), StateError> {
        let change = |roster: &mut Roster| {
            change(roster);
            roster.settle_open();
        };
        if self.routing.revise(change, &self.unmanaged.neighbours.down)? {
            self.after_revision();
        }
        Ok(())
    }

    /// Called at startup. Updates this node's own record and starts waiting for its peers.
    pub(crate) fn begin_unmanaged(&mut self) {
        if !self.routing.is_unmanaged_master() {
            self.log.resume(self.storage.restored_db());
        }
        self.update_record();
        if let Err(error) = self.revise(|roster| roster.ask(false)) {
            warning!("{error}");
        }
        if let Some(roster) = self.routing.roster() {
            self.unmanaged.neighbours.unheard = roster.others().collect();
            self.unmanaged.neighbours.unheard_until = Some(self.clock.instant + RETURN_TIMEOUT);
        }
        self.after_revision();
    }

    /// Called after a roster change. Updates the role, re-evaluates waiting clients and notifies peers.
    fn after_revision(&mut self) {
        let Some(roster) = self.routing.roster() else { return };
        let own = roster.own();
        let keeps = roster.kept();
        self.unmanaged.neighbours.lost = std::mem::take(&mut self.unmanaged.neighbours.lost).without(&keeps);
        if own.master.is_some() {
            self.unmanaged.neighbours.lost = SlotSet::default(); // a replica gets its master's data anyway
        }
        match own.master.and_then(|master| roster.records().get(&master)) {
            Some(master) => {
                self.follow(master.place(), None);
                self.complete_failover();
            }
            None if own.master.is_none() && self.replication.failover().is_none() => self.follow_nobody(),
            None => {}
        }
        self.shard.moves.hide_keys_in_transit(&mut self.keyspace, &self.routing);
        self.registrar().drop_foreign_channels();
        self.invalidate_foreign_keys();
        self.counters.forget_foreign_costs(&self.routing);
        self.execution.outdate_bus();
        self.judge_cluster();
        self.retry_held();
        self.notify_neighbours();
    }

    /// Updates the outgoing gossip message. Changes to this node's own record are sent immediately, and other changes
    /// with the next exchange. `SETSLOT` state changes are urgent only for replicas.
    fn notify_neighbours(&mut self) {
        let Some(roster) = self.routing.roster() else { return };
        self.unmanaged.neighbours.has_new_settings = false;
        let login = self.config.peer_login(&self.tunables);
        let known = roster.others().map(|id| (Whom::Node(id), self.routing.addresses(id)));
        let met = self.unmanaged.neighbours.meeting.keys();
        let met = met.map(|(host, port)| (Whom::Address(host.clone(), *port), vec![(host.clone(), *port)]));
        let address = |(whom, hosts)| {
            (
                whom,
                Address {
                    hosts,
                    login: login.clone(),
                    tls: self.tls.peer_identity(&self.config, &self.routing),
                },
            )
        };
        let addresses = known.chain(met).map(address).collect();
        let before = self.unmanaged.neighbours.letter.take();
        let (own, sent) = (roster.own(), before.as_ref().and_then(|letter| letter.cards.get(&roster.me())));
        let is_new = sent != Some(&own);
        let urgent = is_new && sent.is_none_or(|sent| !sent.is_same_but_for_marks(&own));
        let letter = match before {
            Some(letter) if letter.from == roster.me() && letter.cards == *roster.records() => letter,
            _ => Letter::new(roster),
        };
        let mailbox = self.mailbox();
        let notify = move |heard| mailbox.send(Event::Heard(heard));
        if let Err(error) = self.unmanaged.neighbours.exchange.tell(addresses, &letter, urgent, notify) {
            warning!("Cannot start a thread to connect to another cluster node: {error}");
        }
        if is_new && !urgent {
            roster.replicas().for_each(|(id, _)| self.unmanaged.neighbours.exchange.hurry(*id));
        }
        self.unmanaged.neighbours.echoes.send(&letter);
        self.unmanaged.neighbours.letter = Some(letter);
    }

    /// `CLUSTER MEET`: adds the node at this address, along with all nodes that it knows. Fails if too many
    /// handshakes are in progress.
    pub(super) fn meet(&mut self, address: (String, u16)) -> CommandResult {
        if self.unmanaged.neighbours.meeting.len() >= MOST_NODES {
            return Err(CommandError::text(
                "ERR too many CLUSTER MEET handshakes are in progress: try again later",
            ));
        }
        let until = self.clock.instant + self.config.node_timeout();
        self.unmanaged.neighbours.meeting.insert(address, until);
        self.notify_neighbours();
        Ok(())
    }

    /// `CLUSTER RESET`: removes all other nodes from the roster and deletes any replicated data. Fails
    /// without changing anything if the roster cannot be written.
    pub(super) fn reset_cluster(&mut self, hard: bool) -> CommandResult {
        self.routing.reset_roster(hard)?;
        (self.unmanaged.neighbours, self.unmanaged.peer_monitor) =
            (Neighbours::default(), PeerMonitor::default());
        self.unmanaged.switchover = Switchover::default();
        self.after_revision();
        self.delete_copy();
        Ok(())
    }

    /// `CLUSTER REPLICATE NO ONE`: turns a replica into an empty master without slots. Fails without changing
    /// anything if the roster cannot be written.
    pub(super) fn leave_master(&mut self) -> CommandResult {
        if self.routing.roster().is_some_and(|roster| roster.own().master.is_some()) {
            let shard = Some(random_node_id()?);
            self.revise(|roster| {
                roster.close_all();
                roster.amend(|own| (own.master, own.slots, own.shard) = (None, SlotSet::default(), shard));
            })?;
            self.delete_copy();
        }
        Ok(())
    }

    /// Deletes the data that this node has replicated from a master.
    fn delete_copy(&mut self) {
        if !self.keyspace.is_empty() {
            self.keyspace.flush_all(true);
            self.replicate(Cause::Client, 0, &[b"FLUSHALL"]);
        }
    }

    /// Replies `OK` once the replicas have this node's current record, or after [`CONFIRM_MS`]. If the client
    /// specified a timeout (0 for no limit), it gets an error when that timeout expires.
    pub(super) fn confirm_record(&mut self, key: ClientKey, timeout_ms: Option<u64>) {
        let revision = self.routing.roster().map_or(0, |roster| roster.own().revision);
        let insists = timeout_ms.is_some();
        if self.clients.is_executing(key)
            || self.unmanaged.neighbours.replicas_know(&self.clients, &self.routing, revision, insists)
        {
            return self.reply(key).ok();
        }
        let time = Some(timeout_ms.unwrap_or(CONFIRM_MS)).filter(|millis| *millis > 0);
        let deadline = time.and_then(|millis| self.clock.instant.checked_add(Duration::from_millis(millis)));
        self.waits.block(&mut self.clients, key, Blocked::Card { revision, insists, deadline });
    }

    /// Replies to `CLUSTER SETSLOT` if the replicas have the change or the wait has timed out (`over`).
    /// Returns whether it replied.
    pub(crate) fn answer_setslot(
        &mut self,
        key: ClientKey,
        revision: u64,
        insists: bool,
        over: bool,
    ) -> bool {
        let known = self.unmanaged.neighbours.replicas_know(&self.clients, &self.routing, revision, insists);
        if known || over {
            self.clients.unblock(key);
            match known || !insists {
                true => self.reply(key).ok(),
                false => self.reply(key).error("NOREPLICAS Not enough good replicas to write."),
            }
        }
        known || over
    }

    /// Applies changed directives, provided that gossip has started.
    pub(crate) fn retune_unmanaged(&mut self) {
        if self.unmanaged.neighbours.letter.is_some() {
            self.unmanaged.neighbours.has_new_settings = true;
            self.execution.outdate_bus();
            self.update_record();
        }
    }

    /// Handles a gossip reply.
    pub(crate) fn on_heard(&mut self, Heard { whom, local, answer, bytes }: Heard) {
        if let Some((sent, received)) = bytes {
            self.stats.count_letters(sent, received);
        }
        if let Whom::Node(id) = whom {
            let own = answer.as_ref().ok().filter(|letter| letter.from == id);
            self.unmanaged.peer_monitor.liveness.note(id, own.and_then(|letter| letter.status.clone()));
            let linked = &mut self.unmanaged.neighbours.linked;
            match own.is_some() {
                true => _ = linked.entry(id).or_insert(self.clock.unix_ms),
                false => _ = linked.remove(&id),
            }
            self.unmanaged.orders.note_exchange(id, answer.as_ref().err(), self.clock.instant);
        }
        // New credentials close the open connections, and peers may not accept them yet, so they wait until they are needed.
        let may_need_them =
            answer.as_ref().is_err_and(|error| !matches!(error, OutsideError::Unreachable(_)));
        if may_need_them && self.unmanaged.neighbours.has_new_settings {
            self.notify_neighbours();
        }
        let Ok(letter) = answer else { return };
        match &whom {
            // The address may now belong to a different node.
            Whom::Node(id) if *id != letter.from => return,
            Whom::Node(_) => {}
            Whom::Address(host, port) => {
                if self.unmanaged.neighbours.meeting.remove(&(host.clone(), *port)).is_none() {
                    return;
                }
                notice!("Completed the handshake with node {} at {host}:{port}", letter.from);
            }
        }
        self.learn(&letter, local, matches!(whom, Whom::Address(..)));
        if matches!(whom, Whom::Address(..)) {
            self.notify_neighbours(); // stops the handshake thread, which is done
        }
    }

    /// `CLUSTER KV-EXCHANGE`: handles a peer's gossip message and returns the reply. A message from an
    /// unknown node is ignored unless it is a `MEET`. Such a node gets a reply only if this node was reset,
    /// so that it learns of the reset. Fails if the sender is unknown and this node has peers or slots.
    pub(super) fn on_letter(
        &mut self,
        key: ClientKey,
        letter: &Letter,
        meets: bool,
    ) -> Result<Letter, CommandError> {
        let is_stranger = |roster: &&Roster| !meets && !roster.records().contains_key(&letter.from);
        if let Some(roster) = self.routing.roster().filter(is_stranger) {
            let unknown =
                || CommandError::text(format!("ERR Unknown node {}: add it with CLUSTER MEET", letter.from));
            return roster.is_blank().then(|| Letter::new(roster)).ok_or_else(unknown);
        }
        let local = self.clients.get(key).map(|client| client.local.ip());
        self.learn(letter, local, meets);
        let own = self.unmanaged.neighbours.letter.as_ref().ok_or(CommandError::Syntax)?;
        Ok(if own.digest == letter.digest { own.brief() } else { own.clone() })
    }

    fn learn(&mut self, letter: &Letter, local: Option<IpAddr>, meets: bool) {
        self.unmanaged.peer_monitor.liveness.hear(letter.from, (self.clock.instant, self.clock.unix_ms));
        self.unmanaged.neighbours.echoes.hear(self.routing.id(), letter);
        self.learn_records(letter, local, meets);
        self.answer_waits();
        let unheard = &mut self.unmanaged.neighbours.unheard;
        if unheard.remove(&letter.from) && unheard.is_empty() {
            self.retry_held();
        }
    }

    fn learn_records(&mut self, letter: &Letter, local: Option<IpAddr>, meets: bool) {
        let knows_itself = self.routing.roster().is_some_and(|roster| !roster.own().ip.is_empty());
        if letter.cards.is_empty() && knows_itself {
            return; // both nodes have the same records
        }
        let (now, mut lost) = (self.clock.unix_ms, SlotSet::default());
        let change = |roster: &mut Roster| {
            if meets {
                roster.welcome(letter.from);
            }
            lost = roster.hear(letter.from, &letter.cards, now);
            if let Some(ip) = local.filter(|_| roster.own().ip.is_empty()) {
                roster.amend(|own| own.ip = ip.to_canonical().to_string());
            }
        };
        match self.routing.revise(change, &self.unmanaged.neighbours.down) {
            Ok(false) => {}
            Ok(true) => {
                let sizes = self.keyspace.slot_sizes();
                let lost: SlotSet = lost.iter().filter(|slot| sizes.keys(*slot) > 0).collect();
                if !lost.is_empty() && self.routing.is_unmanaged_master() {
                    warning!("Another node has taken over slots {lost}: deleting their keys on this node");
                    self.unmanaged.neighbours.lost =
                        std::mem::take(&mut self.unmanaged.neighbours.lost).union(&lost);
                }
                self.after_revision();
                self.settle_moves();
                self.heed_replicas();
            }
            Err(error) => warning!("Cannot save the cluster state received from other nodes: {error}"),
        }
    }

    /// Called periodically. Detects unresponsive nodes, expires unanswered handshakes, deletes the keys in
    /// lost slots and persists the roster.
    pub(crate) fn tick_unmanaged(&mut self) {
        self.end_late_request();
        if self.unmanaged.neighbours.unheard_until.take_if(|until| self.clock.instant >= *until).is_some() {
            self.retry_held();
        }
        self.heed_replicas();
        let Some(roster) = self.routing.roster() else { return };
        let now = self.clock.instant;
        self.unmanaged.neighbours.exchange.pace(self.config.node_timeout());
        self.unmanaged.neighbours.linked.retain(|id, _| roster.records().contains_key(id));
        let down = self.unmanaged.peer_monitor.find_down(&self.config, &self.routing, self.clock);
        if down != self.unmanaged.neighbours.down {
            self.unmanaged.neighbours.down = down;
            self.routing.show_roster(&self.unmanaged.neighbours.down);
        }
        self.judge_cluster();
        let waiting = self.unmanaged.neighbours.meeting.len();
        self.unmanaged.neighbours.meeting.retain(|_, until| now < *until);
        if self.unmanaged.neighbours.meeting.len() < waiting {
            warning!("A CLUSTER MEET handshake timed out");
            self.notify_neighbours();
        }
        if !self.unmanaged.neighbours.lost.is_empty() && self.may_originate() {
            let lost = std::mem::take(&mut self.unmanaged.neighbours.lost);
            if self.delete_keys_of(|_, slot| lost.contains(slot), None, 0).is_some() {
                self.unmanaged.neighbours.lost = lost;
            }
        }
        if let Err(error) = self.routing.keep_roster() {
            crate::verbose!("{error}");
        }
    }
}
