//! A cluster without an operator, as the rest of the node sees it: the roster is turned into a map like that of an
//! operator.

use std::fmt::Write as _;

use kv_core::id::{Epoch, NodeId};
use kv_core::slot::{Slot, SlotSet};

use super::roster::{ForClients, Open, Roster};
use crate::command::{CommandError, CommandResult, Flags};
use crate::persist::{NodeStateFile, StateError, random_node_id};
use crate::server::{Route, Routing, Server, Side};

/// The roster, if the node is in a cluster without an operator.
#[derive(Debug)]
pub(crate) struct StoredRoster {
    roster: Option<Roster>,
    /// Whether changes of the roster are not on the disk yet.
    is_unsaved: bool,
}

impl StoredRoster {
    pub(crate) fn new(file: &NodeStateFile, is_unmanaged: bool) -> Self {
        let state = file.get();
        let roster = || state.roster.clone().unwrap_or_else(|| Roster::new(state.id));
        Self { roster: is_unmanaged.then(roster), is_unsaved: false }
    }
}

impl Routing {
    /// What the node knows of the others. `None` if there is an operator, or no cluster.
    #[must_use]
    pub fn roster(&self) -> Option<&Roster> {
        self.stored.roster.as_ref()
    }

    /// Changes the roster. `down` lists the nodes that do not answer. A change of this node's own record is on the disk
    /// before it takes effect. Other changes are written a bit later ([`Routing::keep_roster`]), because this node
    /// would hear of them again. Returns whether anything has changed.
    ///
    /// # Errors
    /// If the roster cannot be written. It is then unchanged.
    pub fn revise(&mut self, change: impl FnOnce(&mut Roster), down: &[NodeId]) -> Result<bool, StateError> {
        let Some(present) = &self.stored.roster else { return Ok(false) };
        let mut roster = present.clone();
        change(&mut roster);
        if roster == *present {
            return Ok(false);
        }
        // Facts about other nodes can be heard again. Facts about this node must be stored before others hear of them.
        // The marks of a master are in its record, and those of a replica are facts about its master.
        let later = roster.own() == present.own();
        if !later {
            self.store_roster(roster.clone())?;
        }
        self.stored.is_unsaved = later;
        self.stored.roster = Some(roster);
        self.show_roster(down);
        Ok(true)
    }

    /// Writes the facts about other nodes that are not on the disk yet.
    ///
    /// # Errors
    /// If they cannot be written. The next call tries again.
    pub fn keep_roster(&mut self) -> Result<(), StateError> {
        if let Some(roster) = self.roster().filter(|_| self.stored.is_unsaved) {
            self.store_roster(roster.clone())?;
            self.stored.is_unsaved = false;
        }
        Ok(())
    }

    /// Removes all other nodes from the roster. With `hard` this node also gets a new id.
    ///
    /// # Errors
    /// If the roster cannot be written, or no new id can be created. It is then unchanged.
    pub fn reset_roster(&mut self, hard: bool) -> Result<(), StateError> {
        let Some(present) = &self.stored.roster else { return Ok(()) };
        let mut roster = if hard { Roster::new(random_node_id()?) } else { present.alone() };
        let before = present.own();
        // The shard that the node leaves may have the node's id.
        let shard = if hard { None } else { Some(random_node_id()?) };
        roster.amend(|own| {
            // Nodes that still know this one must accept the new record as the newer one.
            own.revision = before.revision;
            own.epoch = if hard { own.epoch } else { before.epoch };
            (own.ip, own.hostname, own.port, own.bus_port) =
                (before.ip, before.hostname, before.port, before.bus_port);
            (own.clients, own.shard, own.has_answered) = (before.clients, shard, before.has_answered);
        });
        self.store_roster(roster.clone())?;
        self.stored.roster = Some(roster);
        self.show_roster(&[]);
        Ok(())
    }

    /// Derives the map from the roster.
    pub fn show_roster(&mut self, down: &[NodeId]) {
        self.show_map(self.roster().map(|roster| roster.map(|id| down.contains(&id))));
    }

    /// Where a slot is served in a cluster without an operator.
    pub(crate) fn route_unmanaged(&self, slot: Slot, writes: bool, readonly: bool) -> Route {
        let Some(roster) = &self.stored.roster else { return Route::Here };
        match roster.owner(slot) {
            None => Route::Elsewhere("CLUSTERDOWN Hash slot not served".into()),
            Some(owner) if owner == roster.me() => match roster.given().any(|given| given.contains(slot)) {
                true => Route::Between,
                false => Route::Here,
            },
            Some(owner) if readonly && !writes && roster.own().master == Some(owner) => Route::Here,
            owner => self.moved(slot, owner, Side::Internal),
        }
    }

    /// What a node without an operator announces only to clients.
    #[must_use]
    pub fn for_clients(&self, id: NodeId) -> Option<&ForClients> {
        self.roster()?.records().get(&id).map(|record| &record.clients)
    }

    /// Whether the node is in a cluster without an operator.
    pub(crate) fn is_unmanaged(&self) -> bool {
        self.roster().is_some()
    }

    /// Whether the roster shows this node as a master.
    pub(crate) fn is_unmanaged_master(&self) -> bool {
        self.roster().is_some_and(|roster| roster.own().master.is_none())
    }

    /// The highest known config epoch, and that of this node.
    pub(crate) fn config_epochs(&self) -> (Epoch, Epoch) {
        self.roster().map(|roster| (roster.epoch(), roster.own().epoch)).unwrap_or_default()
    }

    /// The id of a master's shard: that of its first master.
    pub(crate) fn shard_id_of(&self, master: NodeId) -> NodeId {
        self.roster().and_then(|roster| roster.records().get(&master)?.shard).unwrap_or(master)
    }

    /// Whether the keys of any slot are being moved one by one (`CLUSTER SETSLOT`).
    #[inline]
    pub(crate) fn has_open_slots(&self) -> bool {
        self.roster().is_some_and(Roster::has_open)
    }

    /// Whether the keys of a slot are being moved one by one, and so are spread over two nodes.
    pub(crate) fn is_open(&self, slot: Slot) -> bool {
        self.roster().is_some_and(|roster| roster.open(slot).is_some())
    }

    /// The open slots, in the form in which `CLUSTER NODES` shows them behind the others.
    pub(crate) fn open_slots(&self) -> String {
        let mut text = String::new();
        for (slot, open) in self.roster().into_iter().flat_map(Roster::all_open) {
            let _ = match open {
                Open::Migrating(target) => write!(text, " [{slot}->-{target}]"),
                Open::Importing(source) => write!(text, " [{slot}-<-{source}]"),
            };
        }
        text
    }

    /// Whether this node has given up slots whose target has not decided yet.
    pub(crate) fn has_given_slots(&self) -> bool {
        self.roster().is_some_and(|roster| roster.given().next().is_some())
    }

    /// The slots whose keys clients must not see, because of a move.
    pub(crate) fn hidden_slots(&self) -> SlotSet {
        self.roster().map(Roster::hidden).unwrap_or_default()
    }

    /// The slots in which a move may have left keys that must be deleted.
    pub(crate) fn strays(&self) -> SlotSet {
        self.roster().map(Roster::strays).unwrap_or_default()
    }

    /// Whether keys of a slot are here only because of a move; `None` outside of a cluster without an operator.
    pub(crate) fn is_passing(&self, slot: Slot) -> Option<bool> {
        self.roster().map(|roster| roster.is_passing(slot))
    }
}

/// Which keys of a request exist on this node.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Found {
    /// Some keys exist.
    pub(crate) here: bool,
    /// Some keys are missing.
    pub(crate) missing: bool,
    /// There are several keys.
    pub(crate) several: bool,
    /// The keys are being moved to another server (`MIGRATE`). This is allowed wherever their slot belongs.
    pub(crate) leave: bool,
}

impl Server {
    /// Decides about a request for a slot whose keys are being moved. `None` if the usual rules apply. A replica
    /// decides as its master does about the requests that it `may_serve`.
    pub(crate) fn route_open(
        &self,
        slot: Slot,
        found: Found,
        asking: bool,
        any: Flags,
        may_serve: bool,
    ) -> Option<CommandResult> {
        let roster = self.routing.roster()?;
        let leader = roster.leader();
        if leader != roster.me() && (!may_serve || self.is_stale()) {
            return None;
        }
        let again = || {
            let text = "TRYAGAIN Multiple keys request during rehashing of slot";
            Some(Err(CommandError::text(text)))
        };
        match roster.open(slot)? {
            _ if found.leave => Some(Ok(())),
            Open::Migrating(_) if !found.missing || roster.owner(slot) != Some(leader) => None,
            Open::Migrating(_) if found.here => again(),
            Open::Migrating(target) => {
                let address = self.routing.redirection(target, Side::Internal)?;
                Some(Err(CommandError::text(format!("ASK {slot} {address}"))))
            }
            Open::Importing(_) if !asking && !any.contains(Flags::ASKING) => None,
            Open::Importing(_) if found.missing && found.several => again(),
            Open::Importing(_) => Some(Ok(())),
        }
    }
}
