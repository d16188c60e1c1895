//! The moves that clients can see: the present ones, and the last that ended.

use std::collections::VecDeque;

use kv_core::id::NodeId;
use kv_core::slot::SlotSet;

use super::export::Export;
use super::import::Import;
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
    /// Writes are held.
    Held,
    /// All data has arrived.
    Complete,
    Failed,
    Cancelled,
    Done,
}

/// The moves, with the latest first.
#[derive(Debug, Default)]
pub(super) struct Journal(VecDeque<Record>);

impl Journal {
    /// Adds a move that begins.
    pub(super) fn add(&mut self, record: Record) {
        self.0.push_front(record);
    }

    /// Adds an export that has ended before it began. It stays behind the latest one, which may still run.
    pub(super) fn add_ended(&mut self, record: Record) {
        let runs = self.0.iter().rposition(|record| record.state == State::Connecting);
        self.0.insert(runs.map_or(0, |index| index + 1), record);
    }

    /// Records the end of the latest move in which this node has the given part. A failed move may still succeed later,
    /// but a successful one stays successful.
    pub(super) fn end(&mut self, part: Part, state: State, message: &str, now: u64) {
        let last = self.0.iter_mut().find(|record| record.part == part);
        if let Some(record) = last.filter(|record| record.state != State::Done) {
            (record.state, record.updated) = (state, now);
            message.clone_into(&mut record.message);
        }
    }
}

impl Server {
    /// Records the beginning of a move between this node and an `other` one.
    pub(super) fn note_begun(&mut self, name: String, part: Part, slots: &SlotSet, other: Option<NodeId>) {
        let record = self.new_record(name, part, slots.clone(), other);
        self.shard.moves.journal.add(record);
    }

    /// The record of a move that begins now.
    pub(super) fn new_record(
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

    /// Records that the latest move with this part has succeeded.
    pub(super) fn note_done(&mut self, part: Part) {
        self.shard.moves.journal.end(part, State::Done, "", self.clock.unix_ms / 1000);
    }

    /// Records that the latest move with this part has failed.
    pub(super) fn note_failed(&mut self, part: Part, why: &str) {
        self.shard.moves.journal.end(part, State::Failed, why, self.clock.unix_ms / 1000);
    }

    /// Forgets the oldest moves beyond `cluster-slot-migration-log-max-len`, but none that runs.
    pub(super) fn trim_journal(&mut self) {
        let most = usize::try_from(self.config.settings.number("cluster-slot-migration-log-max-len"));
        let (most, journal) = (most.unwrap_or(usize::MAX), &mut self.shard.moves.journal.0);
        if journal.len() > most {
            let mut ended = 0;
            journal.retain(|record| {
                ended += usize::from(record.state != State::Connecting);
                record.state == State::Connecting || ended <= most
            });
        }
    }

    /// The moves that clients can see, the latest first.
    pub(crate) fn told_moves(&self) -> Vec<Record> {
        let mut records: Vec<Record> = self.shard.moves.journal.0.iter().cloned().collect();
        let (export, import) = (self.shard.moves.export.as_ref(), self.shard.moves.import.as_ref());
        let pending = export.and_then(|export| self.clients.get(export.client()));
        let states = [
            (Part::Export, export.map(Export::state), pending.map_or(0, |client| client.pending())),
            (Part::Import, import.map(Import::state), 0),
        ];
        for (part, state, pending) in states {
            let last = records.iter_mut().find(|record| record.part == part);
            let runs = |record: &&mut Record| {
                !matches!(record.state, State::Done | State::Failed | State::Cancelled)
            };
            if let (Some(record), Some(state)) = (last.filter(runs), state) {
                (record.state, record.pending) = (state, pending);
                record.updated = self.clock.unix_ms / 1000;
            }
        }
        self.shard.moves.orders.waiting().cloned().chain(records).collect()
    }
}
