//! The place of a node in its shard, and its knowledge of the cluster: identity, promises, config, map.
//!
//! Architecture invariant: a promise and a config are on the disk before anybody is told of them. A node that promised
//! an epoch refuses everything older.

mod addresses;

use std::net::IpAddr;
use std::time::Instant;

use kv_core::control::{DataState, NodeState};
use kv_core::id::{ClusterUid, Epoch, NodeId};
use kv_core::key_groups::protocol::State as Groups;
use kv_core::owners::{Owners, Unmoved, known_shards};
use kv_core::shard::{ClusterMap, InvalidConfig, Role, ShardConfig};
use kv_core::slot::{SLOT_COUNT, Slot, SlotSet};
use kv_core::standing::{Promise, Standing, Unaccepted};

use crate::persist::{NodeStateFile, StateError};
use crate::server::connections::entrance::Side;
use crate::unmanaged::StoredRoster;
use crate::unmanaged::roster::Roster;

/// Why a node refuses a request of the operator. The first word of the text is the code of the error.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    /// The node has promised a newer epoch.
    #[error("STALEEPOCH epoch {asked} is older than epoch {promised}, which this node promised")]
    StaleEpoch {
        /// The requested epoch.
        asked: Epoch,
        /// The epoch that the node has promised.
        promised: Epoch,
    },
    /// The node has accepted another config with the same epoch.
    #[error("STALEEPOCH this node accepted another config under epoch {0}")]
    Conflict(Epoch),
    /// The future master has restarted, and may have lost data that the election relied on.
    #[error("STALEEPOCH this node started again, and was not asked since whether it leads under epoch {0}")]
    Unasked(Epoch),
    /// The node has heard its master recently, so it does not vote against it.
    #[error("STICKY this node heard its master {silent_ms} ms ago and does not vote against it")]
    Sticky {
        /// How long ago it heard its master.
        silent_ms: u64,
    },
    /// The message is for another cluster or shard.
    #[error("WRONGCLUSTER this node belongs to shard {shard} of cluster {uid}")]
    WrongCluster {
        /// The node's cluster.
        uid: ClusterUid,
        /// The node's shard.
        shard: u16,
    },
    /// The node is not managed.
    #[error("ERR this node was not started for a cluster (kv-cluster-uid)")]
    Unmanaged,
    /// The config is not valid.
    #[error("ERR invalid config: {0}")]
    Invalid(#[from] InvalidConfig),
    /// The promise could not be written to the disk.
    #[error("ERR {0}")]
    State(#[from] StateError),
    /// The node follows no source.
    #[error("ERR this node follows no source (spec.source)")]
    NoSource,
    /// The config ends the following of a source, but the node still lacks some of its data.
    #[error("ERR this node does not have all of {0}, and goes on to follow it")]
    Incomplete(String),
    /// The config gives slots away, but not all of their data was sent.
    #[error(
        "ERR the slots {0} cannot be given away: not all that was written to them was sent, with writes held since"
    )]
    NotSent(SlotSet),
    /// The config adds slots, but not all of their data has arrived.
    #[error("ERR the slots {0} cannot be taken: not all of their keys have arrived")]
    NotArrived(SlotSet),
    /// The node is not the serving master of its shard.
    #[error("ERR this node is not the serving master of its shard")]
    NotMaster,
}

impl From<Unmoved> for Refusal {
    fn from(unmoved: Unmoved) -> Self {
        match unmoved {
            Unmoved::NotSent(slots) => Self::NotSent(slots),
            Unmoved::NotArrived(slots) => Self::NotArrived(slots),
        }
    }
}

/// Where a slot is served, as seen from this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Route {
    /// This node.
    Here,
    /// Nowhere yet. An election is running.
    Hold,
    /// Nowhere for a moment. The slot is moving from one shard to another.
    Between,
    /// At another node, or nowhere. This is the error for the client (MOVED or CLUSTERDOWN).
    Elsewhere(String),
}

/// The addresses that clients are told to connect to (`cluster-preferred-endpoint-type`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EndpointType {
    /// IP addresses.
    #[default]
    Ip,
    /// Host names.
    Hostname,
    /// Only ports. Clients keep the address that they already use.
    Unknown,
    /// The address that the client already uses, because all nodes share it.
    Arrival,
}

/// The place of a node in its shard, and its knowledge of the cluster.
#[derive(Debug)]
pub struct Routing {
    file: NodeStateFile,
    identity: Option<Identity>,
    /// Whether the node has accepted a config since it started. Before that, it does not serve as a master.
    confirmed: bool,
    map: Option<ClusterMap>,
    map_digest: String,
    /// The slots of each shard, as far as this node knows.
    known: Owners,
    /// The owner of each slot, so that requests find it quickly.
    owners: Vec<Option<u16>>,
    /// The slots of this node's shard. Unlike `owners`, they stay in the processor's caches.
    own: SlotSet,
    /// Whether this node's shard has all slots.
    has_all: bool,
    /// The address over which the present client came, and its text. Only set if clients are told this address.
    arrival: Option<(IpAddr, String)>,
    /// The address of this node at which the present client came.
    entered_at: IpAddr,
    endpoint_type: EndpointType,
    data: DataState,
    /// The state of the old data while a full synchronisation is running.
    before_sync: DataState,
    /// The write epoch: the epoch of the last barrier that the data contains.
    write_epoch: Epoch,
    cluster_enabled: bool,
    /// In a cluster without an operator, what the nodes know of each other. The map is derived from it.
    pub(crate) stored: StoredRoster,
}

/// The identity with which a managed node was started.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The cluster.
    pub uid: ClusterUid,
    /// The shard.
    pub shard: u16,
    /// The name of the node.
    pub name: String,
}

impl Routing {
    /// The state of a node that has just started. The directory may come from an earlier cluster, whose volume was
    /// kept. It is accepted if this node had the same name there.
    ///
    /// # Errors
    /// If the directory belongs to a node of another cluster or shard, or cannot be written.
    pub fn new(
        mut file: NodeStateFile,
        identity: Option<Identity>,
        cluster_enabled: bool,
    ) -> Result<Self, Refusal> {
        if let Some(identity) = &identity {
            let known = file.get().clone();
            let (same_cluster, same_shard) = (
                known.uid.as_ref().is_none_or(|uid| *uid == identity.uid),
                known.shard.is_none_or(|shard| shard == identity.shard),
            );
            if !same_shard || !(same_cluster || had_name(known.config.as_ref(), known.id, &identity.name)) {
                let uid = known.uid.clone().unwrap_or(ClusterUid(String::new()));
                return Err(Refusal::WrongCluster { uid, shard: known.shard.unwrap_or_default() });
            }
            if !same_cluster {
                crate::notice!("Takes over the data of {} in a cluster that there was before", identity.name);
                file.update(|state| {
                    state.uid = Some(identity.uid.clone());
                    if let Some(config) = &mut state.config {
                        config.uid = identity.uid.clone();
                    }
                })?;
            }
            if known.uid.is_none() || known.shard.is_none() {
                file.update(|state| {
                    state.uid = Some(identity.uid.clone());
                    state.shard = Some(identity.shard);
                })?;
            }
        }
        let stored = StoredRoster::new(&file, cluster_enabled && identity.is_none());
        let mut routing = Self {
            map: file.read_map().filter(|map| identity.as_ref().is_none_or(|own| own.uid == map.uid)),
            file,
            identity,
            confirmed: false,
            map_digest: String::new(),
            known: Owners::default(),
            owners: Vec::new(),
            own: SlotSet::default(),
            has_all: false,
            endpoint_type: EndpointType::default(),
            arrival: None,
            entered_at: IpAddr::from([0; 4]),
            data: DataState::Empty,
            before_sync: DataState::Empty,
            write_epoch: Epoch(0),
            cluster_enabled,
            stored,
        };
        let name = routing.identity.as_ref().map(|identity| identity.name.as_str());
        let ordinal = name.and_then(|name| name.rsplit_once('-')?.1.parse().ok());
        if let Some(Promise { epoch, renewing }) = ordinal.and_then(|own| routing.standing().restart(own)) {
            routing.file.update(|state| (state.promised, state.renewing) = (epoch, renewing))?;
        }
        if routing.is_unmanaged() {
            routing.show_roster(&[]);
        }
        routing.rebuild_owners();
        Ok(routing)
    }

    /// The node's random id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.file.get().id
    }

    /// Why promises cannot be stored on the disk, or `None` if they can.
    #[must_use]
    pub fn disk_error(&self) -> Option<&str> {
        self.file.error()
    }

    /// Periodic work: tries a failed write again.
    pub fn tend(&mut self, now: Instant) {
        self.file.tend(now);
    }

    /// The identity with which the node was started. `None` if it has no operator.
    #[must_use]
    pub fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref()
    }

    /// Whether the node belongs to a cluster with an operator.
    #[must_use]
    pub fn is_managed(&self) -> bool {
        self.identity.is_some()
    }

    /// The highest epoch that the node has promised or accepted.
    #[must_use]
    pub fn promised(&self) -> Epoch {
        self.file.get().promised
    }

    /// The last config that the node accepted.
    #[must_use]
    pub fn config(&self) -> Option<&ShardConfig> {
        self.file.get().config.as_ref()
    }

    /// The key groups, and how far a change of them is.
    #[inline]
    pub(crate) fn groups(&self) -> &Groups {
        self.file.groups()
    }

    /// Stores a state of the key groups, unless the node has a newer one. Returns whether it did.
    pub(crate) fn take_groups(&mut self, next: Groups) -> Result<bool, StateError> {
        let takes = self.groups().gives_way_to(&next, self.config().is_some());
        if takes {
            self.file.set_groups(next)?;
        }
        Ok(takes)
    }

    /// The write epoch: the epoch of the last barrier that the data contains.
    #[must_use]
    pub fn write_epoch(&self) -> Epoch {
        self.write_epoch
    }

    /// The state of the node's data.
    #[must_use]
    pub fn data(&self) -> DataState {
        self.data
    }

    /// Whether the node holds data. Old data counts while newer data is arriving.
    fn has_data(&self) -> bool {
        let held = if self.data == DataState::Syncing { self.before_sync } else { self.data };
        held != DataState::Empty
    }

    /// Called when a full synchronisation begins.
    pub fn begin_sync(&mut self) {
        if self.data != DataState::Syncing {
            self.before_sync = self.data;
        }
        self.data = DataState::Syncing;
    }

    /// Called when a full synchronisation fails. The old data is still there, and keeps its state.
    pub fn end_sync(&mut self) {
        if self.data == DataState::Syncing {
            self.data = self.before_sync;
        }
    }

    /// Called when the old data was deleted during a full synchronisation.
    pub fn lose_data(&mut self) {
        self.before_sync = DataState::Empty;
    }

    /// Sets the state of the data.
    pub fn set_data(&mut self, data: DataState) {
        self.data = data;
    }

    /// The map of the cluster.
    #[must_use]
    pub fn map(&self) -> Option<&ClusterMap> {
        self.map.as_ref()
    }

    /// The digest of the map's text.
    #[must_use]
    pub fn map_digest(&self) -> &str {
        &self.map_digest
    }

    /// The promises and the config of the node. Without an operator, they have no effect.
    pub(crate) fn standing(&self) -> Standing<'_> {
        Standing {
            id: self.id(),
            promised: self.promised(),
            renewing: self.is_renewing() || !self.is_managed(),
            config: self.config(),
            confirmed: self.confirmed,
        }
    }

    /// The role that the config gives this node.
    #[must_use]
    pub fn role(&self) -> Option<Role> {
        self.standing().role()
    }

    /// Whether the last promise was for a config with the same master.
    #[must_use]
    pub fn is_renewing(&self) -> bool {
        self.file.get().renewing
    }

    /// Whether the node has promised an epoch newer than its config's, and that epoch may have another master.
    #[must_use]
    pub fn is_fenced(&self) -> bool {
        self.standing().is_fenced()
    }

    /// The present state of the node.
    #[must_use]
    pub fn state(&self) -> NodeState {
        self.standing().state()
    }

    /// Whether promises allow writes on this node.
    #[must_use]
    pub fn may_write(&self) -> bool {
        !self.is_managed() || self.state() == NodeState::Master
    }

    /// Whether this node may feed replicas. It may not before it knows that its own data is valid.
    #[must_use]
    pub fn may_feed(&self) -> bool {
        matches!(self.state(), NodeState::Master | NodeState::Replica) && self.data == DataState::Live
    }

    /// Whether the present config names this node as the parent of `child`.
    #[must_use]
    pub fn feeds(&self, child: NodeId) -> bool {
        self.config()
            .and_then(|config| config.member(child))
            .is_some_and(|member| member.parent == Some(self.id()))
    }

    /// The identity that a managed node sends to its parent.
    #[must_use]
    pub fn peer(&self) -> Option<(ClusterUid, u16, NodeId, Epoch)> {
        let identity = self.identity.as_ref()?;
        let epoch = self.config().map_or(Epoch(0), |config| config.epoch);
        Some((identity.uid.clone(), identity.shard, self.id(), epoch))
    }

    /// Refuses messages that are for another cluster or shard.
    ///
    /// # Errors
    /// [`Refusal::Unmanaged`], [`Refusal::WrongCluster`]
    pub fn check_target(&self, uid: &ClusterUid, shard: u16) -> Result<(), Refusal> {
        let identity = self.identity.as_ref().ok_or(Refusal::Unmanaged)?;
        if identity.uid == *uid && identity.shard == shard {
            Ok(())
        } else {
            Err(Refusal::WrongCluster { uid: identity.uid.clone(), shard: identity.shard })
        }
    }

    fn write_down(&mut self, promise: Promise) -> Result<(), StateError> {
        self.file.update(|state| {
            state.promised = promise.epoch;
            state.renewing = promise.renewing;
        })
    }

    /// Promises `epoch`. With `renewal` the config of that epoch must keep the master. The same promise can be
    /// repeated.
    ///
    /// # Errors
    /// If the node has promised a newer epoch, or if the promise cannot be written.
    pub fn promise(&mut self, epoch: Epoch, renewal: bool) -> Result<(), Refusal> {
        let promise = self.standing().promise(epoch, renewal);
        let promise = promise.map_err(|promised| Refusal::StaleEpoch { asked: epoch, promised })?;
        if let Some(promise) = promise {
            self.write_down(promise)?;
        }
        Ok(())
    }

    /// Accepts a config. Returns false if it was accepted before.
    ///
    /// # Errors
    /// If the node has promised a newer epoch or has accepted another config with the same epoch. Also if the config is
    /// not valid, or cannot be written.
    pub fn accept(&mut self, config: ShardConfig) -> Result<bool, Refusal> {
        self.check_target(&config.uid, config.shard)?;
        config.validate()?;
        match self.standing().accept(&config) {
            Ok(true) => {}
            Ok(false) => return Ok(false),
            Err(Unaccepted::Stale(promised)) => {
                return Err(Refusal::StaleEpoch { asked: config.epoch, promised });
            }
            Err(Unaccepted::Conflict(epoch)) => return Err(Refusal::Conflict(epoch)),
            Err(Unaccepted::Unasked(promise)) => {
                self.write_down(promise)?;
                return Err(Refusal::Unasked(config.epoch));
            }
        }
        self.file.update(|state| {
            state.promised = config.epoch;
            state.renewing = false;
            state.config = Some(config);
        })?;
        self.confirmed = true;
        self.rebuild_owners();
        Ok(true)
    }

    /// Sets the write epoch. Returns whether it has changed.
    pub fn note_write_epoch(&mut self, epoch: Epoch) -> bool {
        epoch != std::mem::replace(&mut self.write_epoch, epoch)
    }

    /// Sets the write epoch of loaded data.
    pub fn restore_write_epoch(&mut self, epoch: Epoch) {
        self.write_epoch = epoch;
    }

    /// Accepts the map of the operator. For each shard, the config with the highest epoch is kept.
    ///
    /// # Errors
    /// If the map belongs to another cluster.
    pub fn set_map(&mut self, mut map: ClusterMap, digest: String) -> Result<(), Refusal> {
        let identity = self.identity.as_ref().ok_or(Refusal::Unmanaged)?;
        if map.uid != identity.uid {
            return Err(Refusal::WrongCluster { uid: identity.uid.clone(), shard: identity.shard });
        }
        if let Some(old) = &self.map {
            map.keep_newer_of(old);
        }
        self.file.keep_map(&map);
        self.map = Some(map);
        self.map_digest = digest;
        self.rebuild_owners();
        Ok(())
    }

    /// Adds what the masters of other shards report about these, in case no operator does. Returns whether anything is
    /// new.
    ///
    /// # Errors
    /// If the report belongs to another cluster, or if a config is not valid.
    pub fn learn(&mut self, part: ClusterMap) -> Result<bool, Refusal> {
        let identity = self.identity.as_ref().ok_or(Refusal::Unmanaged)?;
        if part.uid != identity.uid {
            return Err(Refusal::WrongCluster { uid: identity.uid.clone(), shard: identity.shard });
        }
        let (own, Some(mut map)) = (identity.shard, self.map.clone()) else { return Ok(false) };
        let mut news = false;
        for config in part.shards.into_iter().filter(|config| config.shard != own) {
            config.validate()?;
            let known = map.shards.iter_mut().find(|known| known.shard == config.shard);
            let Some(known) = known.filter(|known| known.epoch < config.epoch) else { continue };
            let is_member = |id: &NodeId| config.member(*id).is_some();
            map.down.retain(|id| !is_member(id));
            map.down.extend(part.down.iter().filter(|id| is_member(id)));
            map.addresses.extend(
                part.addresses.iter().filter(|(id, _)| is_member(id)).map(|(id, at)| (*id, at.clone())),
            );
            *known = config;
            news = true;
        }
        if news {
            self.file.keep_map(&map);
            self.map = Some(map);
            self.map_digest = String::new(); // of an operator's map, which this is not
            self.rebuild_owners();
        }
        Ok(news)
    }

    /// The configs of all shards. That of this node's shard is the one that it accepted.
    pub fn shards(&self) -> impl Iterator<Item = &ShardConfig> {
        known_shards(self.config(), self.map.as_ref())
    }

    /// The newest known config of this node's shard, whether the node has accepted it or not.
    #[must_use]
    pub fn newest_own(&self) -> Option<&ShardConfig> {
        let shard = self.identity.as_ref()?.shard;
        let told = self.map.iter().flat_map(|map| &map.shards).find(|config| config.shard == shard);
        self.config().into_iter().chain(told).max_by_key(|config| config.epoch)
    }

    /// Writes the roster to the disk, with the id that it gives this node.
    pub(crate) fn store_roster(&mut self, roster: Roster) -> Result<(), StateError> {
        self.file.update(|state| (state.id, state.roster) = (roster.me(), Some(roster)))
    }

    /// Sets the map that follows from the roster.
    pub(crate) fn show_map(&mut self, map: Option<ClusterMap>) {
        self.map = map;
        self.rebuild_owners();
    }

    /// Computes the owner of each slot.
    fn rebuild_owners(&mut self) {
        self.known = Owners::of(self.config(), self.map.as_ref());
        self.owners = vec![None; usize::from(SLOT_COUNT)];
        for (shard, slots) in self.known.shown() {
            for slot in slots.iter() {
                if let Some(owner) = self.owners.get_mut(usize::from(slot)) {
                    *owner = Some(*shard);
                }
            }
        }
        self.own = self.identity.as_ref().map(|identity| self.shown(identity.shard)).unwrap_or_default();
        self.has_all = self.own.len() == usize::from(SLOT_COUNT) && !self.is_between();
    }

    /// Whether the node has an operator, and its shard has all slots. Clients then need not know that there is a
    /// cluster. There may be other shards without slots.
    #[must_use]
    pub fn has_all_slots(&self) -> bool {
        self.has_all
    }

    /// The slots of a shard, as clients see them.
    #[must_use]
    pub fn shown(&self, shard: u16) -> SlotSet {
        self.known.shown().get(&shard).cloned().unwrap_or_default()
    }

    /// The slots of this node's shard, as clients see them.
    #[must_use]
    pub fn shard_slots(&self) -> SlotSet {
        let own = self.shards().find(|config| config.member(self.id()).is_some());
        own.map(|config| self.shown(config.shard)).unwrap_or_default()
    }

    /// Whether this node's shard has slots that no node serves for a moment.
    #[must_use]
    pub fn is_between(&self) -> bool {
        !self.known.between().is_empty() || self.has_given_slots()
    }

    /// The shard that owns a slot.
    #[must_use]
    pub fn owner(&self, slot: Slot) -> Option<u16> {
        self.owners.get(usize::from(slot)).copied().flatten()
    }

    /// Where a request for a slot can be served. A redirection names an address on `side`.
    #[must_use]
    pub fn route(&self, slot: Slot, writes: bool, readonly: bool, side: Side) -> Route {
        if !self.cluster_enabled {
            return Route::Here;
        }
        let Some(identity) = &self.identity else {
            return self.route_unmanaged(slot, writes, readonly);
        };
        match if self.own.contains(slot) { Some(identity.shard) } else { self.owner(slot) } {
            None => Route::Elsewhere("CLUSTERDOWN Hash slot not served".into()),
            Some(shard) if shard != identity.shard => {
                let master = self.shards().find(|config| config.shard == shard).map(|config| config.master);
                self.moved(slot, master, side)
            }
            Some(_) => match self.state() {
                NodeState::Master if self.known.between().contains(slot) => Route::Between,
                NodeState::Master => Route::Here,
                // Clients can read from a replica while a new master is elected.
                NodeState::Replica | NodeState::Fenced
                    if readonly && !writes && self.has_data() && !self.is_master_of_config() =>
                {
                    Route::Here
                }
                NodeState::Fenced | NodeState::Joining => Route::Hold,
                NodeState::Replica | NodeState::Blank => self.to_master(slot, side),
            },
        }
    }

    fn is_master_of_config(&self) -> bool {
        self.config().is_some_and(|config| config.master == self.id())
    }

    /// The redirection to the master of this shard.
    #[must_use]
    pub fn to_master(&self, slot: Slot, side: Side) -> Route {
        self.moved(slot, self.newest_own().map(|config| config.master), side)
    }

    pub(crate) fn moved(&self, slot: Slot, master: Option<NodeId>, side: Side) -> Route {
        let master = master.filter(|id| *id != self.id());
        Route::Elsewhere(match master.and_then(|id| self.redirection(id, side)) {
            Some(address) => format!("MOVED {slot} {address}"),
            None if master.is_some() && side == Side::External => {
                "CLUSTERDOWN The master of this slot has no external address yet".into()
            }
            None => "CLUSTERDOWN The cluster is down".into(),
        })
    }
}

/// Whether the node had this name in an earlier cluster with this config. If the config no longer contains the node,
/// its name must differ from those of other members only in the number at the end. Without a config there was no
/// cluster whose data could be taken by mistake.
fn had_name(config: Option<&ShardConfig>, id: NodeId, name: &str) -> bool {
    let shard = |name: &str| name.rsplit_once('-').map(|(shard, _)| shard.to_owned());
    let Some(config) = config else { return true };
    match config.member(id) {
        Some(member) => member.name == name,
        None => config.members.iter().any(|member| shard(&member.name) == shard(name)),
    }
}
