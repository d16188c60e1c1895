//! CLUSTER GETSLOTMIGRATIONS: lists this node's active and recently finished slot migrations.
//!
//! Modeled on `CLUSTER GETSLOTMIGRATIONS` in Valkey 9.

use kv_types::id::NodeId;

use super::CommandResult;
use crate::resp::Reply;
use crate::server::{ClientKey, MoveDirection, MoveRecord, MoveState, Server};

/// Replies to CLUSTER GETSLOTMIGRATIONS.
pub(super) fn reply(server: &mut Server, key: ClientKey) -> CommandResult {
    let records = server.move_records();
    let mut reply = server.reply(key);
    reply.array(records.len());
    records.iter().for_each(|record| write(&mut reply, record));
    Ok(())
}

fn write(reply: &mut Reply<'_>, record: &MoveRecord) {
    let node = |id: Option<NodeId>| id.map(|id| id.to_string()).unwrap_or_default();
    let ranges: Vec<String> =
        record.slots.ranges().iter().map(|range| format!("{}-{}", range.first, range.last)).collect();
    let operation = if record.part == MoveDirection::Export { "EXPORT" } else { "IMPORT" };
    reply.map(12);
    reply.field("name").bulk(record.name.as_bytes());
    reply.field("operation").bulk(operation.as_bytes());
    reply.field("slot_ranges").bulk(ranges.join(" ").as_bytes());
    reply.field("target_node").bulk(node(record.target).as_bytes());
    reply.field("source_node").bulk(node(record.source).as_bytes());
    reply.field("create_time").unsigned(record.begun);
    reply.field("last_update_time").unsigned(record.updated);
    // The peer's last acknowledgement is not tracked separately, so report the last update time instead.
    reply.field("last_ack_time").unsigned(record.updated);
    reply.field("state").bulk(state(record).as_bytes());
    reply.field("message").bulk(record.message.as_bytes());
    // The node does not fork, so there is no copy-on-write memory.
    reply.field("cow_size").count(0);
    reply.field("remaining_repl_size").count(record.pending);
}

/// Valkey's name for the state.
fn state(record: &MoveRecord) -> &'static str {
    match (record.state, record.part) {
        (MoveState::Connecting, _) => "connecting",
        (MoveState::Copying, MoveDirection::Export) => "snapshotting",
        (MoveState::Copying, MoveDirection::Import) => "receiving-snapshot",
        (MoveState::Following, _) => "replicating",
        (MoveState::Ready, MoveDirection::Export) => "waiting-to-pause",
        (MoveState::Ready, MoveDirection::Import) => "waiting-for-paused",
        (MoveState::Granted, _) => "failover-granted",
        (MoveState::Watched, _) => "occurring-on-primary",
        (MoveState::Cleaning, _) => "cleaning-up",
        (MoveState::Held, _) => "failover-paused",
        (MoveState::Complete, _) => "failover-requested",
        (MoveState::Failed, _) => "failed",
        (MoveState::Cancelled, _) => "cancelled",
        (MoveState::Done, _) => "success",
    }
}
