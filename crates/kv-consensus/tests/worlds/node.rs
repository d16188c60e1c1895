//! A model of a node's shard and slot state: promises, config, replication stream, lease and acknowledgments.
//! Decisions are delegated to production code.

use std::collections::BTreeMap;
use std::fmt;

use kv_core::control::{Consent, DataState, Durability, Link, LinkState, NodeReport, NodeState};
use kv_core::id::{ClusterUid, Epoch, NodeId};
use kv_core::lease;
use kv_core::load::SlotLoads;
use kv_core::owners::{Owners, check_transfers};
use kv_core::quorum::Acknowledge;
use kv_core::shard::{ClusterMap, Role, ShardConfig};
use kv_core::slot::SlotSet;
use kv_core::standing::{Standing, Unaccepted};
use kv_core::terms::{Predecessor, Term, TermHistory};

use crate::data::{Data, Entry, loads};
use crate::moves::Moves;
use crate::reads::Read;

/// A node's shard index and ordinal.
pub type Place = (u16, u16);

/// A write awaiting acknowledgment.
#[derive(Clone, Copy, Debug)]
pub struct Waiting {
    pub entry: Entry,
    /// The stream length including this write.
    pub offset: usize,
    /// When the client sent the write.
    pub since: u64,
}

#[derive(Clone, Debug)]
pub struct Node {
    pub name: String,
    pub shard: u16,
    pub ordinal: u16,
    pub id: NodeId,
    pub running: bool,
    /// The process is frozen (SIGSTOP) until this time.
    pub frozen_until: u64,
    pub life: u32,
    /// The node was asked to shut down, and will exit soon.
    pub leaving: bool,
    /// Which version of the spec the node was started from.
    pub template: u32,
    /// The version of the storage spec that the volume was created from.
    pub storage: u32,
    /// Whether the volume is deleted when the node has stopped.
    pub discards_volume: bool,
    /// The disk is full.
    pub full: bool,
    // Persistent state.
    pub promised: Epoch,
    pub renewing: bool,
    pub config: Option<ShardConfig>,
    pub map: Option<ClusterMap>,
    /// How much of the stream survives a crash.
    pub synced: usize,
    pub terms: TermHistory,
    // Volatile state.
    /// The term in which this process is the master.
    pub term: Option<Term>,
    pub data: Data,
    pub worth: DataState,
    pub owners: Owners,
    pub map_digest: String,
    pub replid: u64,
    pub previous: Option<(u64, usize)>,
    pub confirmed: bool,
    pub streaming: bool,
    /// When replication resumed after a restart. Set while the node may still lack writes that it
    /// acknowledged before the restart.
    pub catching_up: Option<u64>,
    pub paused_until: u64,
    pub started: u64,
    /// When the master last probed this node. The probe renews the lease that this node grants.
    pub heard_master: u64,
    /// When this node sent the last probe that the master answered. This grants no lease.
    pub master_answered: u64,
    pub granted: BTreeMap<NodeId, u64>,
    pub witness: Option<u64>,
    pub acked: BTreeMap<NodeId, (usize, Epoch)>,
    pub durable: usize,
    pub settle_at: usize,
    /// SemiSync has timed out, so replies no longer wait for replicas.
    pub degraded: bool,
    pub barrier: usize,
    /// The stream length before a crash. Reset once the node has caught up.
    pub forgot: usize,
    pub waiting: Vec<Waiting>,
    pub reads: Vec<Read>,
    pub propose_at: u64,
    /// When a user asked this node to become the master.
    pub asked_at: Option<u64>,
    pub moves: Moves,
    /// The per-slot load that the node reports for its shard.
    pub loads: SlotLoads,
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, id, promised, renewing, worth, replid, streaming, synced, .. } = self;
        let (state, epoch, length) = (self.state(), self.epoch(), self.data.len());
        let id = &id.to_string()[..6];
        write!(
            f,
            "{name} {id} {state:?} {epoch}/{promised} renewing={renewing} {worth:?} {replid}:{length}"
        )?;
        write!(f, " of {} synced={synced} streaming={streaming}", self.data.write_epoch)?;
        write!(f, " running={} frozen={}", self.running, self.frozen_until)?;
        write!(f, " leaving={} template={} full={}", self.leaving, self.template, self.full)?;
        if let Some(config) = &self.config {
            let (slots, left) = (&config.slots, &config.left);
            write!(f, "\n    slots {slots} left {left} given {:?} taken {:?}", config.given, config.taken)?;
            write!(f, " overlap {:?} {}", config.overlap, config.acknowledge)?;
        }
        write!(f, "\n    {:?} {:?}", self.export_report(), self.import_report())
    }
}

impl Node {
    pub fn new((shard, ordinal): Place, id: NodeId, now: u64) -> Self {
        Self {
            name: format!("a-{shard}-{ordinal}"),
            shard,
            ordinal,
            id,
            running: true,
            frozen_until: 0,
            life: 0,
            leaving: false,
            template: 0,
            storage: 0,
            discards_volume: false,
            full: false,
            promised: Epoch(0),
            renewing: false,
            config: None,
            map: None,
            synced: 0,
            terms: TermHistory::default(),
            term: None,
            data: Data::default(),
            worth: DataState::Empty,
            owners: Owners::default(),
            map_digest: String::new(),
            replid: 0,
            previous: None,
            confirmed: false,
            streaming: false,
            catching_up: None,
            paused_until: 0,
            started: now,
            heard_master: now,
            master_answered: now,
            granted: BTreeMap::new(),
            witness: None,
            acked: BTreeMap::new(),
            durable: 0,
            settle_at: 0,
            degraded: false,
            barrier: 0,
            forgot: 0,
            waiting: Vec::new(),
            reads: Vec::new(),
            propose_at: 0,
            asked_at: None,
            moves: Moves::default(),
            loads: SlotLoads::default(),
        }
    }

    pub fn place(&self) -> Place {
        (self.shard, self.ordinal)
    }

    pub fn asked_to_lead(&self, now: u64) -> bool {
        self.asked_at.is_some_and(|at| now - at < 5000) && self.state() == NodeState::Replica
    }

    fn standing(&self) -> Standing<'_> {
        let Self { id, promised, renewing, confirmed, .. } = *self;
        Standing { id, promised, renewing, config: self.config.as_ref(), confirmed }
    }

    pub fn epoch(&self) -> Epoch {
        self.standing().epoch()
    }

    pub fn role(&self) -> Option<Role> {
        self.standing().role()
    }

    pub fn state(&self) -> NodeState {
        self.standing().state()
    }

    pub fn parent(&self) -> Option<NodeId> {
        self.config.as_ref()?.member(self.id)?.parent
    }

    pub fn acts(&self, now: u64) -> bool {
        self.running && self.frozen_until <= now
    }

    /// Simulates a crash, which loses all unsynced writes.
    pub fn crash(&mut self) {
        self.running = false;
        self.forgot = self.forgot.max(self.data.len());
        self.data.cut(self.synced);
        self.waiting.clear();
        self.moves = Moves::default();
    }

    pub fn start(&mut self, now: u64, history: u64) {
        *self = Self {
            life: self.life + 1,
            template: self.template,
            storage: self.storage,
            full: self.full,
            promised: self.promised,
            renewing: self.renewing,
            config: self.config.take(),
            map: self.map.take(),
            terms: std::mem::take(&mut self.terms),
            synced: self.data.len(),
            loads: std::mem::take(&mut self.loads),
            forgot: self.forgot,
            worth: if self.data.len() == 0 { DataState::Empty } else { DataState::Restored },
            data: std::mem::take(&mut self.data),
            replid: history,
            ..Self::new(self.place(), self.id, now)
        };
        self.owners = Owners::of(self.config.as_ref(), self.map.as_ref());
        if let Some(promise) = self.standing().restart(self.ordinal) {
            (self.promised, self.renewing) = (promise.epoch, promise.renewing);
        }
    }

    /// Whether the node has granted its master an unexpired lease, or is a master that holds one.
    pub fn bound(&self, now: u64) -> bool {
        let Some(config) = &self.config else { return false };
        match self.state() {
            NodeState::Master => self.holds_lease(now),
            NodeState::Fenced if self.role() != Some(Role::Replica) => false,
            NodeState::Replica | NodeState::Fenced => {
                now.saturating_sub(self.heard_master) < config.failover.lease_ms
            }
            NodeState::Joining | NodeState::Blank => false,
        }
    }

    pub fn holds_lease(&self, now: u64) -> bool {
        let Some(config) = &self.config else { return false };
        now < lease::until(config, self.id, |id| self.granted.get(&id).copied(), self.witness)
    }

    pub fn prepare(&mut self, epoch: Epoch, consent: Consent, now: u64) {
        let sticky = consent == Consent::IfSilent && epoch > self.promised && self.bound(now);
        let renewal = self.config.as_ref().is_some_and(|config| consent.renews(config.epoch));
        let Ok(Some(promise)) = self.standing().promise(epoch, renewal) else { return };
        if sticky || self.full {
            return;
        }
        (self.promised, self.renewing) = (promise.epoch, promise.renewing);
        if self.state() == NodeState::Fenced {
            self.waiting.clear();
            self.streaming = false;
            self.settle_moves(now);
        }
    }

    /// Returns whether the config was accepted.
    pub fn accept(&mut self, config: &ShardConfig, now: u64, history: u64) -> bool {
        let was_master = self.state() == NodeState::Master;
        if let Some(present) = self
            .config
            .as_ref()
            .filter(|present| was_master && config.master == self.id && config.epoch > present.epoch)
        {
            let (export, import) = (&self.moves.export, &self.moves.import);
            let sent = |given: &_| export.as_ref().is_some_and(|export| export.has_sent(given));
            let arrived = |taken: &_| import.as_ref().is_some_and(|import| import.has_all(taken));
            if check_transfers(present, config, sent, arrived).is_err() {
                return false;
            }
        }
        match self.standing().accept(config) {
            Ok(false) => return true,
            Ok(true) if !self.full => {}
            Err(Unaccepted::Unasked(promise)) if !self.full => {
                (self.promised, self.renewing) = (promise.epoch, promise.renewing);
                return false;
            }
            _ => return false,
        }
        let before = self.config.replace(config.clone());
        if before.as_ref().is_none_or(|old| (&old.slots, &old.given) != (&config.slots, &config.given)) {
            let given = config.given.iter().map(|given| &given.slots);
            self.loads = loads(&given.fold(config.slots.clone(), SlotSet::union));
        }
        self.promised = config.epoch;
        self.renewing = false;
        self.confirmed = true;
        self.paused_until = 0;
        self.record_term_change(was_master, before.as_ref().map(Predecessor::of), now);
        self.owners = Owners::of(self.config.as_ref(), self.map.as_ref());
        let same_voters = before.as_ref().is_some_and(|old| {
            old.electorates().collect::<Vec<_>>() == config.electorates().collect::<Vec<_>>()
        });
        if before.as_ref().map(|old| old.master) != Some(config.master) {
            self.streaming = false;
        }
        if !was_master || before.map(|old| old.failover) != Some(config.failover) {
            self.granted.clear();
            self.witness = None;
        }
        if self.role() == Some(Role::Master) {
            if !was_master {
                self.forgot = 0;
                self.previous = Some((self.replid, self.data.len()));
                self.replid = history;
                self.worth = DataState::Live;
                self.catching_up = None;
                self.acked.clear();
                self.degraded = false;
            }
            self.data.push(Entry::Barrier(config.epoch));
            self.barrier = self.data.len();
        } else {
            self.heard_master = now;
            self.waiting.clear();
        }
        if !(was_master && same_voters) {
            self.settle_at = self.data.len();
            self.durable = 0;
        }
        self.settle_moves(now);
        true
    }

    /// Applies a cluster map, keeping the newest config of each shard.
    pub fn take_map(&mut self, map: &ClusterMap, digest: &str, now: u64) {
        let mut map = map.clone();
        if let Some(old) = &self.map {
            map.keep_newer_of(old);
        }
        self.map = Some(map);
        digest.clone_into(&mut self.map_digest);
        self.owners = Owners::of(self.config.as_ref(), self.map.as_ref());
        self.settle_moves(now);
    }

    /// Replicates up to `most` entries from a reachable upstream, and acknowledges the new offset.
    pub fn follow(&mut self, parent: &mut Self, most: usize, now: u64) {
        let feeds = matches!(parent.state(), NodeState::Master | NodeState::Replica)
            && parent.worth == DataState::Live
            && (parent.state() == NodeState::Master || parent.streaming);
        // A replica sends its epoch when it attaches. An upstream rejects it if the upstream is behind, or is
        // configured to serve other replicas.
        if self.state() != NodeState::Replica || !feeds || parent.epoch() < self.epoch() {
            self.streaming = false;
            return;
        }
        // A node that starts a new replication history disconnects its replicas.
        if !self.streaming || self.replid != parent.replid {
            self.attach(parent, now);
        }
        let from = self.data.len().min(parent.data.len());
        let to = (from + most).min(parent.data.len());
        parent.data.log[from..to].iter().for_each(|entry| self.data.push(*entry));
        if parent.state() == NodeState::Master {
            if self.data.len() == parent.data.len() {
                self.forgot = 0;
            }
            parent.acked.insert(self.id, (self.data.len(), self.epoch()));
        }
    }

    fn attach(&mut self, parent: &Self, now: u64) {
        let own = self.data.len();
        let same_past = match parent.previous {
            _ if self.replid == parent.replid => true,
            Some((replid, switch)) => replid == self.replid && own <= switch,
            None => false,
        };
        let is_relay = parent.state() == NodeState::Replica;
        if same_past && is_relay && own > parent.data.len() {
            // The upstream will catch up shortly.
            self.streaming = false;
            return;
        }
        if same_past && own <= parent.data.len() && self.worth >= DataState::Restored {
            let same = self.data.log[..] == parent.data.log[..own];
            assert!(same, "{} goes on at {} with another past", self.name, parent.name);
            if self.worth == DataState::Restored {
                self.catching_up = Some(now);
            }
        } else {
            self.data = parent.data.clone();
            self.worth = DataState::Live;
            self.catching_up = None;
        }
        if self.replid != parent.replid {
            self.previous = parent.previous.filter(|(id, _)| *id == self.replid);
            self.replid = parent.replid;
        }
        self.streaming = true;
    }

    /// Handles the stream position that the master reported in reply to a probe sent at `asked`.
    pub fn note_caught_up(&mut self, (replid, offset): (u64, usize), asked: u64) {
        let since = self.catching_up.filter(|since| asked >= *since && self.streaming);
        if since.is_some() && replid == self.replid && self.data.len() >= offset {
            self.catching_up = None;
            self.worth = DataState::Live;
        }
    }

    /// Returns the pending writes that this master may acknowledge now.
    pub fn acknowledge(&mut self, now: u64) -> Vec<Waiting> {
        let Some(config) = self.config.as_ref().filter(|_| self.state() == NodeState::Master) else {
            return Vec::new();
        };
        let holds_replies = config.holds_replies();
        let held = |id: NodeId| match self.acked.get(&id) {
            _ if id == self.id => Some(self.data.len() as u64),
            Some((offset, epoch)) if *epoch == config.epoch => Some(*offset as u64),
            _ => None,
        };
        let reached = Some(config.durable(held) as usize).filter(|reached| *reached >= self.barrier);
        self.durable = self.durable.max(reached.unwrap_or(0));
        // Clients are told that the outcome of these writes is unknown.
        if let Acknowledge::Quorum { timeout_ms, .. } = config.acknowledge {
            self.waiting.retain(|write| now - write.since < timeout_ms);
        }
        if !self.holds_lease(now) {
            return Vec::new();
        }
        if let Acknowledge::SemiSync { timeout_ms, .. } = config.acknowledge {
            let is_late = |write: &Waiting| write.offset > self.durable && now - write.since >= timeout_ms;
            let recovers = self.durable == self.data.len();
            self.degraded = !recovers && (self.degraded || self.waiting.iter().any(is_late));
        } else {
            self.degraded = false;
        }
        let durable = if holds_replies && !self.degraded { self.durable } else { self.data.len() };
        let (done, waiting) = self.waiting.iter().partition(|write| write.offset <= durable);
        self.waiting = waiting;
        done
    }

    pub fn report(&self, uid: &ClusterUid, now: u64) -> NodeReport {
        let state = if self.streaming { LinkState::Streaming } else { LinkState::Connecting };
        let link = Link { parent: self.parent(), state, silent_ms: 0 };
        let master = self.state() == NodeState::Master;
        let holds = self.config.as_ref().is_some_and(ShardConfig::holds_replies);
        NodeReport {
            run_id: self.life.to_string(),
            promised: self.promised,
            renewing: self.renewing,
            config: self.config.clone(),
            state: self.state(),
            link: (self.state() == NodeState::Replica).then_some(link),
            replid: self.replid.to_string(),
            offset: self.data.len() as u64,
            data: self.worth,
            write_epoch: self.data.write_epoch,
            keys: self.data.keys.len() as u64,
            paused: self.paused_until > now,
            leaving: self.leaving,
            asked_to_lead: self.asked_to_lead(now),
            map_digest: self.map_digest.clone(),
            uptime_ms: now - self.started,
            disk_error: self.full.then(|| "full".to_owned()),
            clock_ms: now,
            bound: self.bound(now),
            isolated: master && !self.holds_lease(now),
            durability: (master && holds).then_some(Durability {
                durable: self.durable as u64,
                settled: self.durable >= self.settle_at,
                degraded: self.degraded,
            }),
            export: self.export_report(),
            import: self.import_report(),
            loads: master.then(|| self.loads.clone()),
            commands: master.then(|| self.loads.clone()),
            ..NodeReport::blank(self.id, self.name.clone(), uid.clone(), self.shard)
        }
    }
}
