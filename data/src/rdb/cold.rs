//! Values on disk in a snapshot. The base of an append-only file names their records; every other snapshot has the values.

use std::collections::HashSet;

use kv_disk::Pin;

use super::spool::Spool;
use super::{Aux, PartedValue, RdbWriter, opcode};
use crate::keyspace::{EntryRef, Keyspace, Stub};

/// The values on disk that one snapshot has met.
#[derive(Debug)]
pub struct ColdValues(Way);

#[derive(Debug)]
enum Way {
    /// `segments` were introduced already. `end` is how many bytes must be synced before the snapshot may end.
    Named {
        pin: Pin,
        segments: HashSet<u32>,
        end: Option<u64>,
        /// Without records of parts the file must not depend on the disk, which may be on its way out.
        names_parts: bool,
    },
    Read(Spool),
}

impl ColdValues {
    /// For a snapshot that `writer` has just begun. `None` if the keyspace has no disk.
    #[must_use]
    pub fn of(keyspace: &Keyspace, aux: &Aux, writer: &RdbWriter) -> Option<Self> {
        let pin = keyspace.store()?.pin();
        Some(Self(match aux.aof_base {
            true => Way::Named {
                pin,
                segments: HashSet::new(),
                end: None,
                names_parts: keyspace.tier()?.parts.totals().records > 0,
            },
            false => Way::Read(Spool::new(pin, writer.aside())),
        }))
    }

    /// Takes care of an entry whose value has a record. Returns false if the caller should write the value, which is in memory.
    pub fn add(&mut self, writer: &mut RdbWriter, db: usize, entry: &EntryRef<'_>, stub: Stub) -> bool {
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

    /// The value of an entry, if it is in parts. The caller writes it before [`ColdValues::finish`].
    #[must_use]
    pub fn parted(&self, writer: &RdbWriter, db: usize, entry: &EntryRef<'_>) -> Option<PartedValue> {
        PartedValue::of(writer, db, entry, matches!(self.0, Way::Named { names_parts: true, .. }))
    }

    /// Goes on after the last entry. Returns whether the snapshot has all values now.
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

    /// Whether [`ColdValues::finish`] could do nothing now. The store notifies when that ends.
    #[must_use]
    pub fn waits(&self) -> bool {
        match &self.0 {
            Way::Named { pin, end, .. } => end.is_some_and(|end| pin.store().has_synced(end) == Ok(false)),
            Way::Read(spool) => spool.waits(),
        }
    }
}
