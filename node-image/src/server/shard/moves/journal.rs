//! The moves that clients can see: the present ones, and the last that ended.

use std::collections::VecDeque;

use kv_core::id::NodeId;
use kv_core::slot::SlotSet;

use crate::server::Server;

/// The part of this node in a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// The node gives the slots away.
    Export,
    /// The node receives the slots.
    Import,
}

/// A move, as clients see it.
#[derive(Clone, Debug)]
pub(crate) struct Record {
    /// A name of 40 hex digits. With an operator it is only known on this node.
    pub(crate) name: String,
    pub(crate) part: Part,
    pub(crate) slots: SlotSet,
    /// The node that gives the slots, if known.
    pub(crate) source: Option<NodeId>,
    /// The node that receives the slots, if known.
    pub(crate) target: Option<NodeId>,
    /// When the move began, in Unix seconds.
    pub(crate) begun: u64,
    /// When the other fields were updated, in Unix seconds.
    pub(crate) updated: u64,
    pub(crate) state: State,
    /// Why the move failed.
    pub(crate) message: String,
    /// How many bytes have not been sent yet.
    pub(crate) pending: usize,
}

/// How far a move has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// Old keys of the slots are being deleted, or the source is being asked.
    Connecting,
    /// Keys are being copied.
    Copying,
    /// All keys were copied, and changes are passed on.
    Following,
    /// The target has applied the first copy, and writes can be held.
    Ready,
    /// Writes are held.
    Held,
    /// The target may take the slots.
    Granted,
    /// All data has arrived.
    Complete,
    /// The master of this replica imports the slots.
    Watched,
    /// The import has failed, and its keys are being deleted.
    Cleaning,
    Failed,
    Cancelled,
    Done,
}

/// The moves, with the latest first.
#[derive(Debug, Default)]
pub(crate) struct Journal(VecDeque<Record>);

impl Journal {
    /// Adds a move that begins.
    pub(crate) fn add(&mut self, record: Record) {
        self.0.push_front(record);
    }

    /// The moves that are recorded with this state. Those of this node that run are `Connecting`.
    pub(crate) fn with(&mut self, state: State) -> impl Iterator<Item = &mut Record> {
        self.0.iter_mut().filter(move |record| record.state == state)
    }

    /// Removes the record of a move.
    pub(crate) fn remove(&mut self, name: &str) {
        self.0.retain(|record| record.name != name);
    }

    /// Records the end of a move. A failed move may still succeed later, but a successful one stays successful.
    pub(super) fn end(&mut self, name: &str, state: State, message: &str, now: u64) {
        let record = self.0.iter_mut().find(|record| record.name == name);
        if let Some(record) = record.filter(|record| record.state != State::Done) {
            (record.state, record.updated) = (state, now);
            message.clone_into(&mut record.message);
        }
    }
}

impl Server {
    /// Records the beginning of a move between this node and an `other` one.
    pub(crate) fn note_begun(&mut self, name: String, part: Part, slots: &SlotSet, other: Option<NodeId>) {
        let record = self.new_record(name, part, slots.clone(), other);
        self.shard.moves.journal.add(record);
    }

    /// The record of a move that begins now.
    pub(crate) fn new_record(
        &self,
        name: String,
        part: Part,
        slots: SlotSet,
        other: Option<NodeId>,
    ) -> Record {
        let own = Some(self.routing.id());
        let (source, target) = if part == Part::Export { (own, other) } else { (other, own) };
        let now = self.clock.unix_ms / 1000;
        Record {
            name,
            part,
            slots,
            source,
            target,
            begun: now,
            updated: now,
            state: State::Connecting,
            message: String::new(),
            pending: 0,
        }
    }

    /// Records the end of a move.
    pub(crate) fn note_end(&mut self, name: &str, state: State, why: &str) {
        self.shard.moves.journal.end(name, state, why, self.clock.unix_ms / 1000);
    }

    /// Forgets the oldest moves beyond `cluster-slot-migration-log-max-len`, but none that runs.
    pub(super) fn trim_journal(&mut self) {
        let most = usize::try_from(self.config.settings.number("cluster-slot-migration-log-max-len"));
        let (most, journal) = (most.unwrap_or(usize::MAX), &mut self.shard.moves.journal.0);
        if journal.len() > most {
            let mut ended = 0;
            journal.retain(|record| {
                let runs = matches!(record.state, State::Connecting | State::Watched);
                ended += usize::from(!runs);
                runs || ended <= most
            });
        }
    }

    /// The moves that clients can see, the latest first.
    pub(crate) fn move_records(&self) -> Vec<Record> {
        let mut records: Vec<Record> = self.shard.moves.journal.0.iter().cloned().collect();
        let moves = &self.shard.moves;
        for record in records.iter_mut().filter(|record| record.state == State::Connecting) {
            if let Some(export) = self.export_named(&record.name) {
                record.state = export.state();
                record.pending = self.clients.get(export.client()).map_or(0, |client| client.pending());
            } else if let Some(import) = moves.imports.iter().find(|import| import.name() == record.name) {
                record.state = import.state();
            }
            record.state = self.state_of_offer(&record.name, record.state);
            if record.state != State::Connecting {
                record.updated = self.clock.unix_ms / 1000;
            }
        }
        self.waiting_moves().cloned().chain(records).collect()
    }
}
