//! The client-visible log of running and recently finished slot migrations.

use std::collections::VecDeque;

use kv_types::id::NodeId;
use kv_types::slot::SlotSet;

use super::Moves;
use crate::config::Config;
use crate::server::{Clock, Routing, Server};

/// This node's role in a slot migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    /// The node is the source.
    Export,
    /// The node is the target.
    Import,
}

/// A slot migration as shown to clients.
#[derive(Clone, Debug)]
pub(crate) struct Record {
    /// A name of 40 hex digits. In a managed cluster, it is local to this node.
    pub(crate) name: String,
    pub(crate) part: Direction,
    pub(crate) slots: SlotSet,
    /// The source node, if known.
    pub(crate) source: Option<NodeId>,
    /// The target node, if known.
    pub(crate) target: Option<NodeId>,
    /// Start time in Unix seconds.
    pub(crate) begun: u64,
    /// Time of the last update in Unix seconds.
    pub(crate) updated: u64,
    pub(crate) state: State,
    /// Why the migration failed.
    pub(crate) message: String,
    /// How many bytes have not been sent yet.
    pub(crate) pending: usize,
}

/// The phase of a slot migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// Deleting leftover keys in the slots, or connecting to the source.
    Connecting,
    /// Keys are being copied.
    Copying,
    /// All keys have been copied, and changes are being forwarded.
    Following,
    /// The target has applied the initial copy, so writes can be paused.
    Ready,
    /// Writes are paused.
    Held,
    /// The target may take ownership of the slots.
    Granted,
    /// All data has arrived.
    Complete,
    /// This replica's master is importing the slots.
    Watched,
    /// The import has failed, and its keys are being deleted.
    Cleaning,
    Failed,
    Cancelled,
    Done,
}

/// Migration records, newest first.
#[derive(Debug, Default)]
pub(crate) struct Journal(VecDeque<Record>);

impl Journal {
    /// Adds a record for a new migration.
    pub(crate) fn add(&mut self, record: Record) {
        self.0.push_front(record);
    }

    /// Iterates over the records with this stored state. This node's own running migrations are stored as
    /// `Connecting`.
    pub(crate) fn with(&mut self, state: State) -> impl Iterator<Item = &mut Record> {
        self.0.iter_mut().filter(move |record| record.state == state)
    }

    /// Removes a migration's record.
    pub(crate) fn remove(&mut self, name: &str) {
        self.0.retain(|record| record.name != name);
    }

    /// Records a migration's outcome. A failed migration may still succeed later, but success is final.
    pub(super) fn end(&mut self, name: &str, state: State, message: &str, now: u64) {
        let record = self.0.iter_mut().find(|record| record.name == name);
        if let Some(record) = record.filter(|record| record.state != State::Done) {
            (record.state, record.updated) = (state, now);
            message.clone_into(&mut record.message);
        }
    }
}

impl Routing {
    /// Creates the record for a migration that starts now.
    pub(crate) fn new_move_record(
        &self,
        name: String,
        part: Direction,
        slots: SlotSet,
        other: Option<NodeId>,
        clock: Clock,
    ) -> Record {
        let own = Some(self.id());
        let (source, target) = if part == Direction::Export { (own, other) } else { (other, own) };
        let now = clock.unix_ms / 1000;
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
}

impl Moves {
    /// Records the start of a migration between this node and `other`.
    pub(crate) fn note_begun(
        &mut self,
        routing: &Routing,
        name: String,
        part: Direction,
        slots: &SlotSet,
        other: Option<NodeId>,
        clock: Clock,
    ) {
        let record = routing.new_move_record(name, part, slots.clone(), other, clock);
        self.journal.add(record);
    }

    /// Records a migration's outcome.
    pub(crate) fn note_end(&mut self, name: &str, state: State, why: &str, clock: Clock) {
        self.journal.end(name, state, why, clock.unix_ms / 1000);
    }

    /// Drops the oldest finished migrations beyond `cluster-slot-migration-log-max-len`. Running migrations
    /// are always kept.
    pub(super) fn trim_journal(&mut self, config: &Config) {
        let max = usize::try_from(config.settings.number("cluster-slot-migration-log-max-len"));
        let (max, journal) = (max.unwrap_or(usize::MAX), &mut self.journal.0);
        if journal.len() > max {
            let mut ended = 0;
            journal.retain(|record| {
                let runs = matches!(record.state, State::Connecting | State::Watched);
                ended += usize::from(!runs);
                runs || ended <= max
            });
        }
    }
}

impl Server {
    /// The migrations shown to clients, newest first.
    pub(crate) fn move_records(&self) -> Vec<Record> {
        let mut records: Vec<Record> = self.shard.moves.journal.0.iter().cloned().collect();
        let moves = &self.shard.moves;
        for record in records.iter_mut().filter(|record| record.state == State::Connecting) {
            if let Some(export) = self.shard.moves.export_named(&record.name) {
                record.state = export.state();
                record.pending = self.clients.get(export.client()).map_or(0, |client| client.pending());
            } else if let Some(import) = moves.imports.iter().find(|import| import.name() == record.name) {
                record.state = import.state();
            }
            record.state = self.routing.state_of_offer(&record.name, record.state);
            if record.state != State::Connecting {
                record.updated = self.clock.unix_ms / 1000;
            }
        }
        self.unmanaged.orders.waiting_moves().cloned().chain(records).collect()
    }
}
