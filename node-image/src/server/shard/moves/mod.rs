//! Moves slots between this master and the master of another shard, while both serve clients.
//!
//! The target asks for slots (`KV EXPORT`), and receives commands: first those that create each key, then all later
//! changes. It runs them like commands of its own clients, so its replicas and its files get the keys, too. Clients see
//! the keys only when the config of the target's shard contains the slots.
//!
//! The source sends one slot after the other, with its keys in all databases (`databases.rs`). Changes to slots that were
//! not sent yet need not be passed on. Large values go in parts (`large.rs`). When the operator says so, the source lets
//! watched transactions end (`watchers.rs`), holds writes to the slots, and sends a mark. A target that has the mark has all data.
//!
//! With an operator a master has one export and one import at most. Without one the two masters take these steps
//! themselves (`unmanaged/moves/`), and each may have several moves.

mod databases;
mod entries;
mod export;
mod import;
mod journal;
mod large;
mod pace;
mod purge;
mod slot;
mod streams;
mod watchers;

use std::fmt;
use std::time::{Duration, Instant};

use kv_core::control::NodeState;
use kv_core::id::NodeId;
use kv_core::owners;
use kv_core::progress::Moved;
use kv_core::shard::{ShardConfig, Transfer};
use kv_core::slot::{SLOT_COUNT, Slot, SlotSet};

use super::Shard;
use crate::command::CommandSpec;
use crate::server::{Client, Refusal, Server};
pub(in crate::server) use databases::other_database;
use export::{Export, Leaving};
pub(crate) use import::{Arrival, Import};
use journal::Journal;
pub(crate) use journal::{Part, Record, State};

/// How long keys are copied or deleted at a time. Other clients have to wait during this time.
const SLICE: Duration = Duration::from_micros(250);

/// How long requests are held while a slot is moving between two masters. After that they are refused.
const PATIENCE: Duration = Duration::from_secs(10);

/// The argument of the `PING` that follows the first copy of all keys.
const COPIED: &str = "copied";

/// The other side of a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Partner {
    /// A shard of a cluster with an operator.
    Shard(u16),
    /// A master of a cluster without one.
    Node(NodeId),
}

impl Partner {
    fn shard(self) -> Option<u16> {
        match self {
            Self::Shard(shard) => Some(shard),
            Self::Node(_) => None,
        }
    }
}

impl fmt::Display for Partner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Shard(shard) => write!(f, "shard {shard}"),
            Self::Node(id) => write!(f, "node {id}"),
        }
    }
}

/// All moves of this node.
#[derive(Debug, Default)]
pub(crate) struct Moves {
    exports: Vec<Export>,
    /// The speed of all exports together.
    pace: Option<pace::Pace>,
    imports: Vec<Import>,
    leaving: Option<Leaving>,
    /// The last completed export.
    moved: Option<Moved>,
    /// The moves that clients can see.
    journal: Journal,
    /// The number of the last import in this process.
    generation: u64,
    /// The slots of cancelled imports. Some of their keys may still be here.
    leftovers: SlotSet,
    /// The next slot that is searched for keys to delete.
    purging: Option<Slot>,
    /// Since when requests have been held for slots that are between two masters.
    between_since: Option<Instant>,
}

impl Shard {
    pub(crate) fn imports(&self) -> &[Import] {
        &self.moves.imports
    }

    pub(crate) fn journal(&mut self) -> &mut Journal {
        &mut self.moves.journal
    }

    pub(crate) fn between_since(&self) -> Option<Instant> {
        self.moves.between_since
    }
}

impl Server {
    /// Whether slots are being sent to another master.
    pub(in crate::server) fn is_exporting(&self) -> bool {
        !self.shard.moves.exports.is_empty()
    }

    /// Whether writes to a slot are held, because the rest of its data is on the way to another master.
    pub(in crate::server) fn holds_slot(&self, slot: Slot) -> bool {
        self.shard.moves.exports.iter().any(|export| export.holds(slot))
    }

    /// Until when writes to any slots are held.
    pub(in crate::server) fn slots_held_until(&self) -> Option<Instant> {
        self.shard.moves.exports.iter().filter_map(Export::held_until).max()
    }

    /// Hides the keys that are here only because of a move. They also neither expire nor are evicted.
    pub(crate) fn hide_passing_keys(&mut self) {
        let passing = self.routing.hidden_slots();
        let all = self.shard.moves.imports.iter().map(Import::slots).fold(passing, SlotSet::union);
        self.keyspace.stage(Some(all).filter(|all| !all.is_empty()));
    }

    /// Whether a request for a slot between two masters is held. Otherwise it has taken too long, and the request is
    /// refused.
    pub(in crate::server) fn awaits_owner(&self) -> bool {
        self.shard.moves.between_since.is_none_or(|since| self.clock.instant.duration_since(since) < PATIENCE)
    }

    /// Whether a command is a flush, and keys that this master has just given away could survive a flush of all masters.
    /// Clients do not know a shard yet that gets its first slots. Any other may have been flushed before it took the keys,
    /// which a proxy makes up for.
    #[cold]
    pub(in crate::server) fn would_miss_slots(&self, client: &Client, spec: &CommandSpec) -> bool {
        let is_first = |given: &Transfer| {
            let target = self.routing.shards().find(|config| config.shard == given.to);
            target.is_none_or(|config| given.slots.is_superset(&config.slots))
        };
        is_flush(spec.name.as_bytes())
            && self.routing.state() == NodeState::Master
            && self
                .routing
                .config()
                .is_some_and(|config| config.given.iter().any(|it| client.is_proxy || is_first(it)))
    }

    /// Whether a command is a flush in a transaction that a proxy has taken for the only shard, and there are several by now.
    #[cold]
    pub(in crate::server) fn would_miss_shards(&self, client: &Client, spec: &CommandSpec) -> bool {
        is_flush(spec.name.as_bytes())
            && client.is_proxy
            && client.session.as_ref().is_some_and(|session| session.transaction.is_some())
            && self.routing.config().is_some_and(|config| config.slots.len() < usize::from(SLOT_COUNT))
    }

    /// Checks whether a new config is allowed to change the slots that this master serves.
    /// Fails if it gives slots away whose data was not sent completely, or adds slots whose data has not
    /// arrived completely.
    pub(crate) fn check_transfers(&self, config: &ShardConfig) -> Result<(), Refusal> {
        let Some(present) = self.routing.config() else { return Ok(()) };
        let stays = config.master == self.routing.id() && self.routing.state() == NodeState::Master;
        if !stays || config.epoch <= present.epoch {
            // If this node only becomes master now, the old master has made these checks.
            return Ok(());
        }
        let has_sent = |given: &Transfer| self.shard.moves.exports.iter().any(|one| one.has_sent(given));
        let has_all = |taken: &Transfer| self.shard.moves.imports.iter().any(|one| one.has_all(taken));
        Ok(owners::check_transfers(present, config, has_sent, has_all)?)
    }

    /// Called after a change of role, config or map. Ends moves that no longer concern this node.
    pub(crate) fn settle_moves(&mut self) {
        if self.routing.is_unmanaged() {
            self.step_unmanaged_moves();
            return self.note_between(self.routing.is_between());
        }
        let serves = self.routing.state() == NodeState::Master;
        let config = self.routing.config().filter(|_| serves);
        let owns = |slots: &SlotSet| config.is_some_and(|config| config.slots.is_superset(slots));
        let gave =
            |export: &Export| config.is_some_and(|config| config.given.iter().any(|g| export.is_of(g)));
        let export_ends =
            self.shard.moves.exports.iter().any(|export| !owns(export.slots()) && !gave(export));
        let given = self.shard.moves.exports.iter().any(gave);
        let import_done = self.shard.moves.imports.iter().find(|import| owns(import.slots())).map(Import::id);
        if given {
            self.note_given();
        }
        if export_ends {
            self.drop_exports("the slots are not this master's any more");
        }
        if let Some(id) = import_done {
            self.finish_import(id);
        } else if !serves {
            self.drop_imports();
        }
        if !serves {
            // The next master begins with the state in its config.
            self.shard.moves.leftovers = SlotSet::default();
            self.shard.moves.leaving = None;
        }
        let between = serves && self.routing.is_between();
        if !between {
            self.note_moved();
        }
        self.note_between(between);
    }

    fn note_between(&mut self, between: bool) {
        self.shard.moves.between_since =
            between.then(|| self.shard.moves.between_since.unwrap_or(self.clock.instant));
    }

    /// Whether a move has work that should be done now.
    pub(in crate::server) fn is_moving(&self) -> bool {
        self.can_export() || self.can_clear() || (self.shard.moves.purging.is_some() && self.may_originate())
    }

    /// Continues the moves for a short time.
    pub(in crate::server) fn step_moves(&mut self) {
        self.step_export();
        self.step_watchers();
        self.step_import();
        let purged = self.shard.moves.purging.is_some();
        self.step_purge();
        let Moves { exports, imports, .. } = &self.shard.moves;
        let awaits_step = exports.iter().any(|export| export.state() == State::Following)
            || imports.iter().any(|import| matches!(import.state(), State::Ready | State::Complete));
        let is_clean = purged && self.shard.moves.purging.is_none();
        if (awaits_step || is_clean) && self.routing.is_unmanaged() {
            self.settle_moves();
        }
    }

    /// Periodic work.
    pub(in crate::server) fn tend_moves(&mut self) {
        self.settle_moves();
        self.tend_export();
        self.tend_import();
        self.find_leftovers();
        self.forget_answers();
        self.trim_journal();
        let late = |since: Instant| self.clock.instant.duration_since(since) >= PATIENCE;
        if self.shard.moves.between_since.is_some_and(late) {
            self.retry_held(); // to be refused
        }
    }

    /// Called before a command is added to the stream. Passes the change on if its slot is moving.
    pub(in crate::server) fn note_effect(&mut self, db: usize, args: &[&[u8]]) {
        if self.shard.moves.exports.is_empty() && self.shard.moves.imports.is_empty() {
            return;
        }
        if args.first().copied().is_some_and(is_flush) {
            self.drop_exports("Data was flushed");
            self.import_ids().into_iter().for_each(|id| self.fail_import(id, "Data was flushed"));
            return;
        }
        self.pass_effect(db, args);
    }
}

fn is_flush(name: &[u8]) -> bool {
    [&b"flushall"[..], b"flushdb"].iter().any(|flush| name.eq_ignore_ascii_case(flush))
}
