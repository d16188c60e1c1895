//! A temporary file with the commands that recreate a snapshot's keys, readable by slot.
//!
//! The commands of a slot form a linked list of runs within the file, so memory use does not depend on the
//! number or order of the keys. A run starts with the offset of the next run (0 for none) and its own length.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use kv_data::rdb::RdbErrorKind;
use kv_data::resp::encode;
use kv_data::transfer::{CHUNK, Chunk, push_select, read_chunks};
use kv_types::key_groups::KeyGroups;
use kv_types::slot::Slot;

const HEADER: u64 = 16;

/// The offsets of a slot's first and last run, and the total length of its runs.
struct Runs {
    first: u64,
    last: u64,
    bytes: u64,
}

pub(super) struct SlotSpool {
    pub file: File,
    end: u64,
    slots: BTreeMap<Slot, Runs>,
}

/// Appends what must follow a chunk. An incomplete value has an expiry time in the past. A standby keeps such a
/// key, but if it is promoted by force or detached, the key is deleted instead of served.
fn push_guard(out: &mut Vec<u8>, chunk: &Chunk<'_>) {
    if !chunk.is_last {
        encode(out, &[b"PEXPIREAT", chunk.key, b"1"]);
    } else if !chunk.is_first && chunk.expire_at == 0 {
        encode(out, &[b"PERSIST", chunk.key]);
    }
}

impl SlotSpool {
    pub(super) fn new(snapshot: impl BufRead, groups: &KeyGroups, scratch: &Path) -> io::Result<Self> {
        let mut spool = Self { file: tempfile::tempfile_in(scratch)?, end: 0, slots: BTreeMap::new() };
        let (mut run, mut current) = (Vec::new(), (0, 0));
        let mut add = |chunk: Chunk<'_>| {
            let place = (groups.slot(chunk.key), chunk.db);
            if place != current {
                spool.append(current.0, &[&std::mem::take(&mut run)])?;
                current = place;
            }
            if run.is_empty() {
                push_select(&mut run, chunk.db as usize);
            }
            let mut guard = Vec::new();
            push_guard(&mut guard, &chunk);
            if run.len() + chunk.commands.len() >= CHUNK {
                return spool.append(current.0, &[&std::mem::take(&mut run), chunk.commands, &guard]);
            }
            run.extend_from_slice(chunk.commands);
            run.append(&mut guard);
            Ok(())
        };
        read_chunks(snapshot, scratch, |chunk| add(chunk).map_err(RdbErrorKind::Io))
            .map_err(io::Error::other)?;
        spool.append(current.0, &[&run]).map(|()| spool)
    }

    fn append(&mut self, slot: Slot, parts: &[&[u8]]) -> io::Result<()> {
        let (start, length) = (self.end, parts.iter().map(|part| part.len() as u64).sum());
        if length == 0 {
            return Ok(());
        }
        for part in [[0, length].map(u64::to_le_bytes).as_flattened()].iter().chain(parts) {
            self.file.write_all_at(part, self.end)?;
            self.end += part.len() as u64;
        }
        let runs = self.slots.entry(slot).or_insert(Runs { first: start, last: start, bytes: 0 });
        if runs.last != start {
            self.file.write_all_at(&start.to_le_bytes(), runs.last)?;
        }
        (runs.last, runs.bytes) = (start, runs.bytes + length);
        Ok(())
    }

    /// The total length of a slot's commands.
    pub(super) fn bytes(&self, slot: Slot) -> u64 {
        self.slots.get(&slot).map_or(0, |runs| runs.bytes)
    }

    /// The ranges of the file that hold a slot. Each consists of a `SELECT` and complete chunks.
    pub(super) fn runs(&self, slot: Slot) -> impl Iterator<Item = io::Result<Range<u64>>> {
        let mut next = self.slots.get(&slot).map(|runs| runs.first);
        std::iter::from_fn(move || {
            let (start, mut header) = (next.take()?, [[0; 8]; 2]);
            Some(self.file.read_exact_at(header.as_flattened_mut(), start).map(|()| {
                let [link, length] = header.map(u64::from_le_bytes);
                next = (link != 0).then_some(link);
                start + HEADER..start + HEADER + length
            }))
        })
    }
}

/// Reads a range of a file in parts of bounded size.
pub(super) fn parts(file: &File, range: Range<u64>) -> impl Iterator<Item = io::Result<Vec<u8>>> {
    range.clone().step_by(2 * CHUNK).map(move |offset| {
        let mut bytes = vec![0; (2 * CHUNK).min((range.end - offset) as usize)];
        file.read_exact_at(&mut bytes, offset).map(|()| bytes)
    })
}
