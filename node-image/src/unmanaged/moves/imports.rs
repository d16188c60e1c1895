//! Migration log entries that are derived solely from node records and keys: imports running on this
//! replica's master, and failed imports whose keys have not been deleted yet.

use kv_types::id::NodeId;

use crate::keyspace::Keyspace;
use crate::server::shard::moves::Moves;
use crate::server::{Clock, MoveDirection, MoveRecord, MoveState, Routing};
use crate::unmanaged::roster::{FAILOVER, NodeRecord, Taking};

impl Moves {
    /// Updates the derived migration log entries.
    pub(super) fn watch_imports(&mut self, keyspace: &Keyspace, routing: &Routing, clock: Clock) {
        let Some(roster) = routing.roster() else { return };
        let (leader, now) = (roster.leader(), clock.unix_ms / 1000);
        let Some(master) = roster.records().get(&leader) else { return };
        for answer in master.takes.iter().filter(|answer| answer.is_open() && leader != roster.me()) {
            if !self.journal().with(MoveState::Watched).any(|record| record.name == answer.name) {
                let source = roster.source_of(&answer.name);
                let record = routing.new_move_record(
                    answer.name.clone(),
                    MoveDirection::Import,
                    answer.slots.clone(),
                    source,
                    clock,
                );
                self.journal().remove(&answer.name);
                self.journal().add(MoveRecord { state: MoveState::Watched, target: Some(leader), ..record });
            }
        }
        for record in self.journal().with(MoveState::Watched) {
            if let Some((state, why)) = end_of(record, leader, master) {
                (record.state, record.updated) = (state, now);
                why.clone_into(&mut record.message);
            }
        }
        for record in self.journal().with(MoveState::Cleaning) {
            let left = record.slots.clone().without(&roster.kept_by(leader));
            let sizes = keyspace.slot_sizes();
            if left.iter().all(|slot| sizes.keys(slot) == 0) {
                record.state = MoveState::Failed;
            }
        }
    }
}

/// The outcome of an import that a replica is observing, according to its master's node record. `None` while
/// the import is running.
fn end_of<'a>(record: &MoveRecord, leader: NodeId, master: &'a NodeRecord) -> Option<(MoveState, &'a str)> {
    let answer = master.takes.iter().find(|answer| answer.name == record.name);
    Some(match answer.map(|answer| &answer.stage) {
        Some(Taking::Copying | Taking::Complete) => return None,
        Some(Taking::Taken) => (MoveState::Done, ""),
        Some(Taking::Failed(why)) => (MoveState::Cleaning, why),
        _ if master.slots.is_superset(&record.slots) => (MoveState::Done, ""),
        Some(Taking::Inherited) => (MoveState::Cleaning, FAILOVER),
        None if record.target == Some(leader) => (MoveState::Cleaning, "the master has aborted the import"),
        None => {
            (MoveState::Cleaning, "this node no longer replicates the master that is importing the slots")
        }
    })
}
