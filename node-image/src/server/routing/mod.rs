//! A node's shard membership and view of the cluster: identity, promises, shard configuration and cluster
//! map.
//!
//! Architecture invariant: promises and configurations are persisted before they are acknowledged or
//! reported. A node that has promised an epoch rejects anything from an older one.

mod addresses;

use std::net::IpAddr;
use std::time::Instant;

use kv_protocol::addresses::ProxyAddresses;
use kv_protocol::control::{DataState, NodeState};
use kv_protocol::handover::{self, Revision};
use kv_protocol::owners::{Owners, Unmoved, known_shards};
use kv_protocol::shard::{ClusterMap, InvalidConfig, Role, ShardConfig};
use kv_protocol::standing::{Promise, Standing, Unaccepted};
use kv_types::id::{ClusterUid, Epoch, NodeId};
use kv_types::key_groups::protocol::State as Groups;
use kv_types::slot::{SLOT_COUNT, Slot, SlotSet, key_slot};

use crate::command::CommandSpec;
use crate::keyspace::Keyspace;
use crate::persist::{NodeStateFile, StateError};
use crate::server::clients::entrance::Side;
use crate::unmanaged::StoredRoster;
use crate::unmanaged::roster::Roster;

/// Why a node rejects a request from the operator. The first word of the message is the error code.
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
    /// The node has accepted a different configuration for the same epoch.
    #[error("STALEEPOCH this node already accepted a different config for epoch {0}")]
    Conflict(Epoch),
    /// The designated master has restarted and may have lost data that the election relied on.
    #[error("STALEEPOCH this node has not been asked to become master in epoch {0} since it restarted")]
    Unasked(Epoch),
    /// The node has heard from its master recently, so it will not vote to replace that master.
    #[error("STICKY this node heard from its master {silent_ms} ms ago and will not vote to replace it")]
    Sticky {
        /// Time since the node last heard from its master.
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
    #[error("ERR this node was not started as part of a cluster (kv-cluster-uid)")]
    Unmanaged,
    /// The config is not valid.
    #[error("ERR invalid config: {0}")]
    Invalid(#[from] InvalidConfig),
    /// The promise could not be persisted.
    #[error("ERR {0}")]
    State(#[from] StateError),
    /// The node is not replicating from an external source.
    #[error("ERR this node is not replicating from a source (spec.source)")]
    NoSource,
    /// The configuration removes the source, but the node is still missing some of its data.
    #[error("ERR this node does not have all of the data from {0} yet, and is still replicating from it")]
    Incomplete(String),
    /// The configuration hands over slots whose data has not been fully sent.
    #[error(
        "ERR the slots {0} cannot be handed over: writes to them must be paused and all their data sent \
         first"
    )]
    NotSent(SlotSet),
    /// The config adds slots, but not all of their data has arrived.
    #[error("ERR the slots {0} cannot be taken over: not all of their keys have arrived")]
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
    /// On this node.
    Here,
    /// Nowhere yet, because an election is in progress.
    Hold,
    /// Temporarily nowhere, because the slot is being handed over between shards.
    Between,
    /// On another node, or nowhere. Contains the error for the client (MOVED or CLUSTERDOWN).
    Elsewhere(String),
}

/// The kind of address advertised to clients (`cluster-preferred-endpoint-type`).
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

/// A node's shard membership and view of the cluster.
#[derive(Debug)]
pub struct Routing {
    file: NodeStateFile,
    identity: Option<Identity>,
    /// Whether the node has accepted a config since it started. Before that, it does not serve as a master.
    confirmed: bool,
    map: Option<ClusterMap>,
    map_digest: String,
    /// The addresses that Sentinel announces instead of the nodes' own.
    proxies: Option<ProxyAddresses>,
    /// The revision of this node's shard in the operator's last map.
    distributed: Option<Revision>,
    /// The slots of each shard, as far as this node knows.
    known: Owners,
    /// Slot-to-shard lookup table for routing requests.
    owners: Vec<Option<u16>>,
    /// The slots owned by this node's shard. Unlike `owners`, this set is small enough to stay in the CPU
    /// caches.
    own: SlotSet,
    /// Whether this node's shard owns all slots.
    has_all: bool,
    /// The local address that the current client connected to, and its string form. Set only if that address
    /// is advertised to clients.
    arrival: Option<(IpAddr, String)>,
    /// The local address that the current client connected to.
    entered_at: IpAddr,
    endpoint_type: EndpointType,
    data: DataState,
    /// State of the old data while a full resync is in progress.
    before_sync: DataState,
    /// The write epoch: the epoch of the last barrier that the data contains.
    write_epoch: Epoch,
    cluster_enabled: bool,
    /// Membership information in an unmanaged cluster, from which the map is derived.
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
    /// Creates the routing state at startup. The directory may be a retained volume from an earlier cluster,
    /// and is accepted if this node had the same name in that cluster.
    ///
    /// # Errors
    /// Fails if the directory belongs to another node, or cannot be written.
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
            // A copy of another member's volume has that member's ID, and would share its votes and its role.
            if !same_shard || !had_name(known.config.as_ref(), known.id, &identity.name) {
                if let Some(owner) = known.config.as_ref().and_then(|config| config.member(known.id)) {
                    crate::warning!(
                        "The volume belongs to {}. Attach it to that node, or give {} an empty volume",
                        owner.name,
                        identity.name
                    );
                }
                let uid = known.uid.clone().unwrap_or(ClusterUid(String::new()));
                return Err(Refusal::WrongCluster { uid, shard: known.shard.unwrap_or_default() });
            }
            if !same_cluster {
                crate::notice!("Taking over the data of {} from a previous cluster", identity.name);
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
        let map = file.read_map().filter(|map| identity.as_ref().is_none_or(|own| own.uid == map.uid));
        let mut routing = Self {
            // The addresses of a previous cluster are as obsolete as its map.
            proxies: map.as_ref().and_then(|_| file.read_proxies()),
            map,
            file,
            identity,
            confirmed: false,
            map_digest: String::new(),
            distributed: None,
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
        routing.distributed = routing.own_revision(routing.map());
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

    /// The error that prevents election promises from being persisted, if any.
    #[must_use]
    pub fn disk_error(&self) -> Option<&str> {
        self.file.error()
    }

    /// Called periodically to retry a failed write.
    pub fn tend(&mut self, now: Instant) {
        self.file.tend(now);
    }

    /// The identity with which the node was started, or `None` if it is unmanaged.
    #[must_use]
    pub fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref()
    }

    /// Whether the node belongs to an operator-managed cluster.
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

    /// The key groups and the progress of any pending change.
    #[inline]
    pub(crate) fn groups(&self) -> &Groups {
        self.file.groups()
    }

    /// Persists a key group state unless the node has a newer one. Returns whether it was stored.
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

    /// Whether the node has data. During a full resync, the old data still counts.
    pub(in crate::server) fn has_data(&self) -> bool {
        let held = if self.data == DataState::Syncing { self.before_sync } else { self.data };
        held != DataState::Empty
    }

    /// Called when a full resync starts.
    pub fn begin_sync(&mut self) {
        if self.data != DataState::Syncing {
            self.before_sync = self.data;
        }
        self.data = DataState::Syncing;
    }

    /// Called when a full resync fails. The old data is intact, so its previous state is restored.
    pub fn end_sync(&mut self) {
        if self.data == DataState::Syncing {
            self.data = self.before_sync;
        }
    }

    /// Called when the old data is deleted during a full resync.
    pub fn lose_data(&mut self) {
        self.before_sync = DataState::Empty;
    }

    /// Sets the state of the data.
    pub fn set_data(&mut self, data: DataState) {
        self.data = data;
    }

    /// The cluster map.
    #[must_use]
    pub fn map(&self) -> Option<&ClusterMap> {
        self.map.as_ref()
    }

    /// Digest of the serialised map.
    #[must_use]
    pub fn map_digest(&self) -> &str {
        &self.map_digest
    }

    /// The node's promises and configuration. They have no effect on an unmanaged node.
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

    /// Whether the node has promised an epoch that is newer than its configuration and may have a different
    /// master.
    #[must_use]
    pub fn is_fenced(&self) -> bool {
        self.standing().is_fenced()
    }

    /// The node's current state.
    #[must_use]
    pub fn state(&self) -> NodeState {
        self.standing().state()
    }

    /// Whether this node's election promises allow it to accept writes.
    #[must_use]
    pub fn may_write(&self) -> bool {
        !self.is_managed() || self.state() == NodeState::Master
    }

    /// Whether this node may serve replicas, which requires knowing that its own data is valid.
    #[must_use]
    pub fn may_feed(&self) -> bool {
        kv_consensus::may_feed(self.state(), self.data)
    }

    /// Whether the current configuration makes this node the upstream of `child`.
    #[must_use]
    pub fn feeds(&self, child: NodeId) -> bool {
        self.config()
            .and_then(|config| config.member(child))
            .is_some_and(|member| member.parent == Some(self.id()))
    }

    /// The identity that a managed node sends to its upstream.
    #[must_use]
    pub fn peer(&self) -> Option<(ClusterUid, u16, NodeId, Epoch)> {
        let identity = self.identity.as_ref()?;
        let epoch = self.config().map_or(Epoch(0), |config| config.epoch);
        Some((identity.uid.clone(), identity.shard, self.id(), epoch))
    }

    /// Rejects messages addressed to another cluster or shard.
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

    /// Promises `epoch`. If `renewal` is set, that epoch's configuration must keep the same master. Repeating
    /// a promise is allowed.
    ///
    /// # Errors
    /// Fails if the node has promised a newer epoch or the promise cannot be persisted.
    pub fn promise(&mut self, epoch: Epoch, renewal: bool) -> Result<(), Refusal> {
        let promise = self.standing().promise(epoch, renewal);
        let promise = promise.map_err(|promised| Refusal::StaleEpoch { asked: epoch, promised })?;
        if let Some(promise) = promise {
            self.write_down(promise)?;
        }
        Ok(())
    }

    /// Accepts a configuration. Returns false if it had already been accepted.
    ///
    /// # Errors
    /// Fails if the node has promised a newer epoch or accepted a different configuration for the same epoch,
    /// or if the configuration is invalid or cannot be persisted.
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

    /// Accepts a map from the operator, keeping the entry with the newest [`Revision`] for each shard.
    ///
    /// # Errors
    /// Fails if the map belongs to another cluster.
    pub fn set_map(&mut self, mut map: ClusterMap, digest: String) -> Result<(), Refusal> {
        let identity = self.identity.as_ref().ok_or(Refusal::Unmanaged)?;
        if map.uid != identity.uid {
            return Err(Refusal::WrongCluster { uid: identity.uid.clone(), shard: identity.shard });
        }
        self.distributed = self.own_revision(Some(&map)).or(self.distributed);
        if let Some(old) = &self.map {
            map.keep_newer_of(old);
        }
        self.file.keep_map(&map);
        self.map = Some(map);
        self.map_digest = digest;
        self.rebuild_owners();
        Ok(())
    }

    fn own_revision(&self, map: Option<&ClusterMap>) -> Option<Revision> {
        handover::entry(map, self.identity.as_ref()?.shard).map(Revision::of)
    }

    /// The map entry for this node's configuration, if the operator has distributed only an older one. While a handover
    /// has its certificate, the operator may have failed after it sent its map to this node but not to the others.
    pub(in crate::server) fn undistributed(&self) -> Option<ShardConfig> {
        let entry = handover::published(self.config()?, |taken| handover::is_confirmed(self.map(), taken));
        (self.distributed? < Revision::of(&entry) || handover::has_autonomous_transfer(&entry))
            .then_some(entry)
    }

    /// Merges a partial map that a master announces after a failover or a handover of slots. Returns whether
    /// anything changed.
    ///
    /// # Errors
    /// Fails if the map belongs to another cluster or contains an invalid configuration.
    pub fn learn(&mut self, part: ClusterMap) -> Result<bool, Refusal> {
        let identity = self.identity.as_ref().ok_or(Refusal::Unmanaged)?;
        if part.uid != identity.uid {
            return Err(Refusal::WrongCluster { uid: identity.uid.clone(), shard: identity.shard });
        }
        let Some(map) = &mut self.map else { return Ok(false) };
        let news = handover::learn(map, &part)?;
        if news {
            self.file.keep_map(map);
            self.map_digest = String::new(); // the map no longer matches the operator's
            self.rebuild_owners();
        }
        Ok(news)
    }

    /// The configurations of all shards. For this node's own shard, the one that it has accepted is used.
    pub fn shards(&self) -> impl Iterator<Item = &ShardConfig> {
        known_shards(self.config(), self.map.as_ref())
    }

    /// The newest known config of this node's shard, whether the node has accepted it or not.
    #[must_use]
    pub fn newest_own(&self) -> Option<&ShardConfig> {
        let shard = self.identity.as_ref()?.shard;
        let mapped = self.map.iter().flat_map(|map| &map.shards).find(|config| config.shard == shard);
        self.config().into_iter().chain(mapped).max_by_key(|config| config.epoch)
    }

    /// Persists the unmanaged cluster's membership list (roster), including this node's ID.
    pub(crate) fn store_roster(&mut self, roster: Roster) -> Result<(), StateError> {
        self.file.update(|state| (state.id, state.roster) = (roster.me(), Some(roster)))
    }

    /// Sets the cluster map derived from the unmanaged cluster's membership list.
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

    /// Whether the node is managed and its shard owns all slots, so that clients need not be cluster-aware.
    /// Other shards without slots may exist.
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

    /// Whether this shard has slots that are temporarily unserved during a handover.
    #[must_use]
    pub fn is_between(&self) -> bool {
        !self.known.between().is_empty() || self.has_given_slots()
    }

    /// The shard that owns a slot.
    #[must_use]
    pub fn owner(&self, slot: Slot) -> Option<u16> {
        self.owners.get(usize::from(slot)).copied().flatten()
    }

    /// Determines where a request for a slot can be served. Redirections use the address for `side`.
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
                // Clients can keep reading from a replica during an election.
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

    /// Builds a redirection to this shard's master.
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

/// Whether the node had this name in its stored configuration. If the node is no longer a member, its name must
/// match the members' names except for the ordinal. Without a configuration, there is no data that could be
/// adopted by mistake.
fn had_name(config: Option<&ShardConfig>, id: NodeId, name: &str) -> bool {
    let shard = |name: &str| name.rsplit_once('-').map(|(shard, _)| shard.to_owned());
    let Some(config) = config else { return true };
    match config.member(id) {
        Some(member) => member.name == name,
        None => config.members.iter().any(|member| shard(&member.name) == shard(name)),
    }
}

/// The slot of a command's key. Channels and cursors are not keys, so key groups do not apply to them.
pub(in crate::server) fn slot_of(keyspace: &Keyspace, spec: &CommandSpec, key: &[u8]) -> Slot {
    if spec.has_keys() { keyspace.groups().slot(key) } else { key_slot(key) }
}
