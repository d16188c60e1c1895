//! Keeps the requests of a standby's replicator small: a large batch arrives in parts, and old keys are deleted
//! in steps.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kv_data::resp::Shortfall;
use kv_protocol::sites::PIECE;
use kv_types::slot::SlotSet;

use crate::command::{CommandError, CommandResult};
use crate::keyspace::Keyspace;
use crate::memory::budget;
use crate::resp::encode;

/// How long the parts of a batch are kept after their last use.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum number of keys that one request deletes.
const PURGED_KEYS: usize = 2000;

/// The incomplete batches by ID, each with the time of its last use.
#[derive(Debug, Default)]
pub(crate) struct StagedBatches(BTreeMap<u64, (Vec<u8>, Instant)>);

fn too_large(Shortfall { needed, available }: Shortfall) -> CommandError {
    CommandError::text(format!(
        "TOOLARGE A write from the primary site needs {needed} bytes, but only {available} are available: raise \
         the memory limit"
    ))
}

impl StagedBatches {
    fn remove(&mut self, id: u64, length: usize) -> Result<Vec<u8>, CommandError> {
        let mut bytes = self.0.remove(&id).map(|(bytes, _)| bytes).unwrap_or_default();
        if bytes.len() < length {
            return Err(CommandError::text(
                "ERR earlier parts of this batch are missing: send the batch again",
            ));
        }
        bytes.truncate(length);
        Ok(bytes)
    }

    /// `KV SITE STAGE`. A failure discards the batch.
    pub(crate) fn write(&mut self, id: u64, offset: usize, part: &[u8], now: Instant) -> CommandResult {
        let mut bytes = self.remove(id, offset)?;
        // Applying the batch copies it into the keyspace and into the replication stream.
        budget::check_incoming(2 * offset + 3 * part.len(), offset).map_err(too_large)?;
        bytes.extend_from_slice(part);
        self.keep(id, bytes, now);
        Ok(())
    }

    /// Removes a complete batch, and returns it if there is enough memory to apply it.
    pub(crate) fn take(&mut self, id: u64, length: usize) -> Result<Vec<u8>, CommandError> {
        let bytes = self.remove(id, length)?;
        budget::check_incoming(2 * length, length).map(|()| bytes).map_err(too_large)
    }

    pub(crate) fn keep(&mut self, id: u64, bytes: Vec<u8>, now: Instant) {
        self.0.insert(id, (bytes, now));
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.0.retain(|_, (_, used)| now.saturating_duration_since(*used) < IDLE_TIMEOUT);
    }
}

/// Returns commands that delete some keys of `slots` in one or all databases, or `None` if there are at most
/// `keep` such keys.
pub(crate) fn deletions(
    keyspace: &Keyspace,
    slots: &SlotSet,
    only: Option<usize>,
    keep: usize,
) -> Option<Vec<u8>> {
    let databases =
        (0..keyspace.databases()).filter(|db| only.is_none_or(|only| only == *db) && keyspace.len(*db) > 0);
    let keys = || {
        let tables = databases.clone().flat_map(|db| slots.iter().map(move |slot| (db, slot)));
        tables.flat_map(|(db, slot)| keyspace.iter_slot(db, slot).map(move |entry| (db, entry.key)))
    };
    keys().nth(keep)?;
    let (mut out, mut selected) = (Vec::new(), 0);
    for (db, key) in keys().take(PURGED_KEYS) {
        if std::mem::replace(&mut selected, db) != db {
            kv_data::transfer::push_select(&mut out, db);
        }
        encode(&mut out, &[b"UNLINK", key]);
        if out.len() >= PIECE {
            break;
        }
    }
    Some(out)
}
