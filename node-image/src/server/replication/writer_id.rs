//! Hands an active-active master's writer ID (origin) to its successor in a switchover. Every ID adds metadata to the
//! slots and counters that it writes, so a rolling update should not create new ones.
//!
//! Dots stay unique because a node releases its ID only once, and the successor has every write made with the ID. If
//! either step fails, the successor picks a new ID.

use kv_crdt::Origin;
use kv_data::active::replace_origin;
use serde::{Deserialize, Serialize};

use crate::keyspace::Keyspace;
use crate::server::write_log::Log;

/// A writer ID that no node uses, and a stream position after its last write.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Released {
    origin: Origin,
    replid: String,
    offset: u64,
}

/// `KV SITE RELEASE`. Returns `None` if the node has no writer ID.
pub(crate) fn release(keyspace: &mut Keyspace, log: &Log) -> Option<Released> {
    let origin = replace_origin(keyspace, None)?;
    Some(Released { origin, replid: log.history().replid.clone(), offset: log.offset() })
}

/// `KV SITE ADOPT`. Returns false if the node may lack some of the ID's writes.
pub(crate) fn adopt(keyspace: &mut Keyspace, log: &Log, released: &Released) -> bool {
    let Released { origin, replid, offset } = released;
    let has_all = !replid.is_empty() && log.history().replid == *replid && log.offset() == *offset;
    if has_all {
        replace_origin(keyspace, Some(*origin));
    }
    has_all
}
