//! Writes cold values to a snapshot. An AOF base file refers to their disk records; all other snapshots
//! contain the values themselves.

use std::collections::HashSet;

use kv_disk::Pin;
use kv_value::page::Stub;

use super::spool::Spool;
use super::{AuxFields, ChunkedValue, RdbWriter, opcode};
use crate::keyspace::{Entry, Keyspace};

/// Tracks the values that a snapshot must include and that are stored on disk.
#[derive(Debug)]
pub struct ColdValues(Way);

#[derive(Debug)]
enum Way {
    /// Records are stored by reference. `segments` have already been declared in the file. `end` is the
    /// number of log bytes that must be synced before the snapshot can finish.
    Named {
        pin: Pin,
        segments: HashSet<u32>,
        end: Option<u64>,
        /// Whether chunks are stored by reference. If no chunk has a record, the file must not depend on the
        /// value log, because tiering may be in the process of being disabled.
        references_chunks: bool,
    },
    Read(Spool),
}

impl ColdValues {
    /// Creates the state for a snapshot that `writer` has just started. Returns `None` if the keyspace has no
    /// disk tier.
    #[must_use]
    #[doc(hidden)]
    pub fn for_snapshot(keyspace: &Keyspace, aux: &AuxFields, writer: &RdbWriter) -> Option<Self> {
        let pin = keyspace.store()?.pin();
        Some(Self(match aux.aof_base {
            true => Way::Named {
                pin,
                segments: HashSet::new(),
                end: None,
                references_chunks: keyspace.tier()?.parts.totals().records > 0,
            },
            false => Way::Read(Spool::new(pin, writer.aside())),
        }))
    }

    /// Handles an entry whose value has a disk record. Returns false if the caller should write the in-memory
    /// value instead.
    #[doc(hidden)]
    pub fn add_entry(&mut self, writer: &mut RdbWriter, db: usize, entry: &Entry<'_>, stub: Stub) -> bool {
        match &mut self.0 {
            Way::Named { pin, segments, .. } => {
                let number = stub.locator.segment();
                if segments.insert(number) {
                    writer.out.bytes.push(opcode::SEGMENT);
                    writer.out.number(number.into());
                    writer.out.bytes.extend(pin.store().id_of(number).unwrap_or_default().to_le_bytes());
                }
                writer.before_key(db, entry);
                writer.out.bytes.push(opcode::COLD_KEY);
                writer.out.string(entry.key);
                writer.out.plain_string(&stub.to_bytes());
            }
            Way::Read(spool) if entry.is_cold() => spool.add(db, entry, stub),
            Way::Read(_) => return false,
        }
        true
    }

    /// Returns an entry's value if it is chunked. The caller must write it before calling
    /// [`ColdValues::finish`].
    #[must_use]
    #[doc(hidden)]
    pub fn chunked(&self, writer: &RdbWriter, db: usize, entry: &Entry<'_>) -> Option<ChunkedValue> {
        ChunkedValue::of(
            writer,
            db,
            &entry.resident()?,
            matches!(self.0, Way::Named { references_chunks: true, .. }),
        )
    }

    /// Continues the remaining work after the last entry. Returns whether the snapshot now covers all values.
    ///
    /// # Errors
    /// If a value cannot be read, or records cannot be synced.
    pub fn finish(&mut self, writer: &mut RdbWriter) -> Result<bool, String> {
        match &mut self.0 {
            Way::Named { pin, end, .. } => {
                pin.store().has_synced(*end.get_or_insert_with(|| pin.store().appended()))
            }
            Way::Read(spool) => spool.finish(writer),
        }
    }

    /// Whether [`ColdValues::finish`] is waiting for the disk. The store sends a notification when it can
    /// make progress.
    #[must_use]
    pub fn waits(&self) -> bool {
        match &self.0 {
            Way::Named { pin, end, .. } => end.is_some_and(|end| pin.store().has_synced(end) == Ok(false)),
            Way::Read(spool) => spool.waits(),
        }
    }
}
