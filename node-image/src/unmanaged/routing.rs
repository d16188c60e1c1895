//! Presents an unmanaged cluster to the rest of the node by converting the roster into a cluster map like the
//! operator's.

use std::fmt::Write as _;

use kv_types::id::{Epoch, NodeId};
use kv_types::slot::{Slot, SlotSet};

use super::roster::{ForClients, Open, Roster};
use crate::command::{CommandError, CommandResult, Flags};
use crate::persist::{NodeStateFile, StateError, random_node_id};
use crate::server::{Route, Routing, Server, Side};

/// The roster, if the node is in an unmanaged cluster.
#[derive(Debug)]
pub(crate) struct StoredRoster {
    roster: Option<Roster>,
    /// Whether the roster has unsaved changes.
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
    /// The roster, or `None` on a managed or standalone node.
    #[must_use]
    pub fn roster(&self) -> Option<&Roster> {
        self.stored.roster.as_ref()
    }

    /// Modifies the roster and returns whether anything changed. `down` lists the unresponsive nodes. A
    /// change to this node's own record is persisted before it takes effect. Other changes are written later
    /// by [`Routing::keep_roster`], since gossip would restore them if they were lost.
    ///
    /// # Errors
    /// Fails if the roster cannot be written, in which case it is left unchanged.
    pub fn revise(&mut self, change: impl FnOnce(&mut Roster), down: &[NodeId]) -> Result<bool, StateError> {
        let Some(present) = &self.stored.roster else { return Ok(false) };
        let mut roster = present.clone();
        change(&mut roster);
        if roster == *present {
            return Ok(false);
        }
        // Other nodes' state can be relearned through gossip, but this node's own state must be persisted before it is
        // published. A master's MIGRATING and IMPORTING states are part of its record, while a replica only copies them
        // from its master.
        let later = roster.own() == present.own();
        if !later {
            self.store_roster(roster.clone())?;
        }
        self.stored.is_unsaved = later;
        self.stored.roster = Some(roster);
        self.show_roster(down);
        Ok(true)
    }

    /// Persists any unsaved changes to other nodes' records.
    ///
    /// # Errors
    /// Fails if the roster cannot be written. The next call retries.
    pub fn keep_roster(&mut self) -> Result<(), StateError> {
        if let Some(roster) = self.roster().filter(|_| self.stored.is_unsaved) {
            self.store_roster(roster.clone())?;
            self.stored.is_unsaved = false;
        }
        Ok(())
    }

    /// Removes all other nodes from the roster. A `hard` reset also gives this node a new ID.
    ///
    /// # Errors
    /// Fails if the roster cannot be written or a new ID cannot be generated. The roster is then left
    /// unchanged.
    pub fn reset_roster(&mut self, hard: bool) -> Result<(), StateError> {
        let Some(present) = &self.stored.roster else { return Ok(()) };
        let mut roster = if hard { Roster::new(random_node_id()?) } else { present.alone() };
        let before = present.own();
        // The shard that this node is leaving may use the node's ID as its shard ID.
        let shard = if hard { None } else { Some(random_node_id()?) };
        roster.amend(|own| {
            // Keep the revision, so that peers that still know this node accept the new record as newer.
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

    /// Determines where a slot is served in an unmanaged cluster.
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

    /// The details that an unmanaged node advertises only to clients.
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

    /// The highest known config epoch, and this node's own.
    pub(crate) fn config_epochs(&self) -> (Epoch, Epoch) {
        self.roster().map(|roster| (roster.epoch(), roster.own().epoch)).unwrap_or_default()
    }

    /// A master's shard ID, which is the node ID of the shard's first master.
    pub(crate) fn shard_id_of(&self, master: NodeId) -> NodeId {
        self.roster().and_then(|roster| roster.records().get(&master)?.shard).unwrap_or(master)
    }

    /// Whether any slot is being migrated key by key (`CLUSTER SETSLOT`).
    #[inline]
    pub(crate) fn has_open_slots(&self) -> bool {
        self.roster().is_some_and(Roster::has_open)
    }

    /// Whether a slot is being migrated key by key, so that its keys are spread over two nodes.
    pub(crate) fn is_open(&self, slot: Slot) -> bool {
        self.roster().is_some_and(|roster| roster.open(slot).is_some())
    }

    /// Formats the migrating and importing slots as `CLUSTER NODES` lists them after the owned slots.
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

    /// Whether this node has released slots whose target has not decided yet.
    pub(crate) fn has_given_slots(&self) -> bool {
        self.roster().is_some_and(|roster| roster.given().next().is_some())
    }

    /// Slots whose keys are hidden from clients because of a migration.
    pub(crate) fn hidden_slots(&self) -> SlotSet {
        self.roster().map(Roster::hidden).unwrap_or_default()
    }

    /// Slots in which a migration may have left keys that must be deleted.
    pub(crate) fn strays(&self) -> SlotSet {
        self.roster().map(Roster::strays).unwrap_or_default()
    }

    /// Whether this node has a slot's keys only because of a migration. `None` unless the node is in an
    /// unmanaged cluster.
    pub(crate) fn is_passing(&self, slot: Slot) -> Option<bool> {
        self.roster().map(|roster| roster.is_passing(slot))
    }
}

/// Which of a request's keys exist on this node.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Found {
    /// Some keys exist.
    pub(crate) here: bool,
    /// Some keys are missing.
    pub(crate) missing: bool,
    /// There are several keys.
    pub(crate) several: bool,
    /// The request is a `MIGRATE`, which is allowed regardless of which node owns the slot.
    pub(crate) leave: bool,
}

impl Server {
    /// Routes a request for a migrating or importing slot. Returns `None` if the usual rules apply. If
    /// `may_serve` is set, a replica routes the request as its master would.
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
