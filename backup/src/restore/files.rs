//! Writes keys to RDB files, one file per set of slots (a "share").

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use kv_archive::KeyCounts;
use kv_data::command::glob::glob_match;
use kv_data::keyspace::{ResidentEntry, Tracking};
use kv_data::rdb::{AuxFields, ChunkedValue, Dialect, Finisher, Format, RdbWriter};
use kv_data::transfer::RawChunk;
use kv_data::value::ValueRef;
use kv_protocol::backup::catalog::Moment;
use kv_types::key_groups::KeyGroups;
use kv_types::slot::{SLOT_COUNT, SlotSet};
use rustix::fs::{FallocateFlags, fallocate};
use tokio::sync::watch;

use super::footprint::Footprint;
use super::libraries::Libraries;
use crate::error::{Error, Result};
use crate::time::now_ms;

/// The maximum size of one file's write buffer, and of all write buffers together.
const PIECE: usize = 128 * 1024;
const ALL_PIECES: usize = 4 << 20;

/// The most disk space that is allocated beyond the end of a growing file.
const MAX_PREALLOCATED: u64 = 4 << 20;

/// A file's [`Extent`] is published whenever it has grown by this many bytes.
const EXTENT_STEP: u64 = 1 << 20;

/// Describes the files to generate from a recovery point.
#[derive(Clone, Default)]
pub(crate) struct Layout {
    /// Each file's path and slots. Keys in other slots are omitted.
    pub shares: Vec<(PathBuf, SlotSet)>,
    /// The key groups used to map keys to slots.
    pub groups: KeyGroups,
    /// Only keys that match one of these patterns are written. Empty means all keys.
    pub patterns: Vec<String>,
    /// The RDB dialect to use if hash fields have TTLs.
    pub dialect: Dialect,
    /// Function libraries to include, which take precedence over those of the shards that are read.
    pub libraries: Libraries,
    /// While the files exceed this many bytes, the last one is deleted, and its share is only measured. The first file
    /// is always kept.
    pub max_bytes: Option<u64>,
    /// Receive the extent of each file as it grows, or `None` once it is deleted. May be empty.
    pub extents: Vec<watch::Sender<Option<Extent>>>,
}

/// The start of a file that is still being written. It never includes the file's EOF opcode and checksum.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Extent {
    pub bytes: u64,
    /// The estimated memory that the keys in these bytes need on a node.
    pub memory: u64,
}

impl Extent {
    /// Whether the keys fit in `maxmemory`, where 0 means no limit.
    pub(super) fn fits(self, maxmemory: u64) -> bool {
        maxmemory == 0 || self.memory <= maxmemory
    }
}

/// Summary of one file's contents.
#[derive(Default)]
pub(crate) struct Share {
    /// The number of keys in the file, including expired keys.
    pub keys: u64,
    /// How many of those keys had expired when the file was created.
    pub expired: u64,
    /// The number of keys in the file's slots that matched none of the patterns.
    pub filtered: u64,
    pub footprint: Footprint,
    pub file_bytes: u64,
    /// Whether the file was deleted because of [`Layout::max_bytes`].
    pub is_deleted: bool,
}

impl Share {
    fn count(&mut self, expire_at: u64, now_ms: u64) {
        self.keys += 1;
        self.expired += u64::from((1..=now_ms).contains(&expire_at));
    }

    /// Adds up the keys of all files.
    pub(crate) fn counts(shares: &[Self]) -> KeyCounts {
        let sum = |count: fn(&Self) -> u64| shares.iter().map(count).sum();
        KeyCounts {
            restored: sum(|share| share.keys - share.expired),
            filtered: sum(|share| share.filtered),
            expired: sum(|share| share.expired),
        }
    }
}

struct Output {
    path: PathBuf,
    file: Option<File>,
    /// The bytes of disk space that were requested for the file.
    allocated: u64,
    writer: RdbWriter,
    finisher: Finisher,
    share: Share,
}

impl Output {
    /// Writes the buffer to the file.
    fn flush(&mut self) -> Result<()> {
        let bytes = self.finisher.finish(self.writer.take(), true);
        let start = self.share.file_bytes;
        self.share.file_bytes += bytes.len() as u64;
        if let Some(file) = self.file.as_ref().filter(|_| self.share.file_bytes > self.allocated) {
            self.allocated = self.share.file_bytes + (start / 16).min(MAX_PREALLOCATED);
            // This makes writing cheaper. If it fails, the write allocates the space or reports the error.
            let _ = fallocate(file, FallocateFlags::KEEP_SIZE, start, self.allocated - start);
        }
        self.file.iter_mut().try_for_each(|file| file.write_all(&bytes)).map_err(Error::file(&self.path))
    }
}

pub(crate) struct Files {
    layout: Layout,
    outputs: Vec<Output>,
    /// The index of each slot's file.
    by_slot: Vec<Option<usize>>,
    has_expiring_fields: bool,
    created_ms: u64,
    /// The estimated memory so far of the value that [`Files::add_raw`] is writing.
    raw_bytes: usize,
    /// Function libraries, which are written to every file.
    pub libraries: Libraries,
}

impl Files {
    /// Creates the files. Fails if any of them already exists.
    pub(crate) fn create(mut layout: Layout, moment: &Moment) -> Result<Self> {
        let Moment { time_ms, has_expiring_fields, .. } = *moment;
        let aux = AuxFields { ctime: i64::try_from(time_ms / 1000).ok(), ..AuxFields::default() };
        let (mut outputs, mut by_slot) = (Vec::new(), vec![None; SLOT_COUNT.into()]);
        for (path, slots) in &layout.shares {
            for slot in slots.iter() {
                by_slot.get_mut(usize::from(slot)).into_iter().for_each(|index| *index = Some(outputs.len()));
            }
            let file = File::options().write(true).create_new(true).mode(0o600).open(path);
            outputs.push(Output {
                path: path.clone(),
                file: Some(file.map_err(Error::file(path))?),
                allocated: 0,
                writer: RdbWriter::new(&aux, Tracking::default())
                    .in_dialect(layout.dialect, has_expiring_fields),
                finisher: Finisher::new(Format { compress: false, checksum: true }),
                share: Share::default(),
            });
        }
        let libraries = std::mem::take(&mut layout.libraries);
        Ok(Self {
            layout,
            outputs,
            by_slot,
            has_expiring_fields,
            created_ms: now_ms(),
            raw_bytes: 0,
            libraries,
        })
    }

    /// The index of the key's file, or `None` if the key is omitted. A key that is filtered out is counted with
    /// the last chunk of its value.
    pub(super) fn admit(&mut self, key: &[u8], is_last: bool) -> Option<usize> {
        let Layout { patterns, groups, .. } = &self.layout;
        let index = (*self.by_slot.get(usize::from(groups.slot(key)))?)?;
        if patterns.is_empty() || patterns.iter().any(|pattern| glob_match(pattern.as_bytes(), key)) {
            return Some(index);
        }
        self.outputs.get_mut(index)?.share.filtered += u64::from(is_last);
        None
    }

    /// Lets `fill` add to a file's buffer, and writes the buffer if it is full.
    fn write<T>(&mut self, index: usize, fill: impl FnOnce(&mut Output) -> T) -> Result<T> {
        let piece = PIECE.min(ALL_PIECES / self.outputs.len());
        #[expect(clippy::indexing_slicing, reason = "`by_slot` contains only valid indices")]
        let output = &mut self.outputs[index];
        let result = fill(output);
        if output.writer.pending() >= piece {
            output.flush()?;
            output.writer.reserve(piece + piece / 4);
            let Share { file_bytes, footprint, .. } = &output.share;
            let now = Extent { bytes: *file_bytes, memory: footprint.total + self.raw_bytes as u64 };
            if let Some(extent) = self.layout.extents.get(index) {
                extent.send_if_modified(|known| {
                    let due = known.as_mut().filter(|known| now.bytes >= known.bytes + EXTENT_STEP);
                    due.map(|known| *known = now).is_some()
                });
            }
            self.delete_excess()?;
        }
        Ok(result)
    }

    fn delete_excess(&mut self) -> Result<()> {
        let (Some(max_bytes), mut bytes) = (self.layout.max_bytes, 0) else { return Ok(()) };
        for (index, output) in self.outputs.iter_mut().enumerate() {
            bytes += output.share.file_bytes;
            if index > 0 && bytes > max_bytes && output.file.take().is_some() {
                output.share.is_deleted = true;
                self.layout.extents.get(index).into_iter().for_each(|extent| _ = extent.send_replace(None));
                std::fs::remove_file(&output.path).map_err(Error::file(&output.path))?;
            }
        }
        Ok(())
    }

    pub(crate) fn add(&mut self, db: usize, entry: &ResidentEntry<'_>) -> Result<()> {
        let Some(index) = self.admit(entry.key, true) else { return Ok(()) };
        let now_ms = self.created_ms;
        let long_string = entry.value.string().filter(|bytes| bytes.len() > PIECE);
        let mut chunked = self.write(index, |Output { writer, share, .. }| {
            let is_collection = !matches!(entry.value, ValueRef::Str { .. } | ValueRef::Module(_));
            share.footprint.add(entry.key, entry.expire_at != 0, entry.value.memory(), is_collection);
            share.count(entry.expire_at, now_ms);
            if long_string.is_some() {
                writer.append(&writer.header_for(db, entry));
            } else if !entry.value.is_chunked() {
                writer.write_entry(db, entry);
            }
            ChunkedValue::of(writer, db, entry, false)
        })?;
        for piece in long_string.unwrap_or_default().chunks(PIECE) {
            self.write(index, |output| output.writer.text(piece))?;
        }
        while let Some(value) = &mut chunked {
            let step = |Output { writer, path, .. }: &mut Output| {
                value.step(writer).map_err(io::Error::other).map_err(Error::file(path))
            };
            if self.write(index, step)?? {
                break;
            }
        }
        Ok(())
    }

    /// Whether the value's encoding is valid in the files' RDB version.
    pub(super) fn accepts_raw(&self, chunk: &RawChunk<'_>) -> bool {
        chunk.dialect.is_none_or(|dialect| dialect == self.layout.dialect && self.has_expiring_fields)
    }

    /// Copies the next chunk of a value. The chunk takes about `memory` bytes on a node.
    pub(super) fn add_raw(&mut self, chunk: &RawChunk<'_>, memory: usize) -> Result<()> {
        let Some(index) = self.admit(chunk.key, chunk.is_last) else { return Ok(()) };
        self.raw_bytes = memory + if chunk.is_first { 0 } else { self.raw_bytes };
        let (bytes, now_ms) = (self.raw_bytes, self.created_ms);
        self.write(index, |Output { writer, share, .. }| {
            writer.write_raw(chunk);
            if chunk.is_last {
                share.footprint.add(chunk.key, chunk.expire_at != 0, bytes, chunk.is_collection());
                share.count(chunk.expire_at, now_ms);
            }
        })
    }

    /// Finalizes the files and returns a summary of each.
    pub(crate) fn finish(self) -> Result<Vec<Share>> {
        let libraries = self.libraries.texts();
        let finish = |mut output: Output| {
            output.writer.write_libraries(&libraries);
            output.writer.finish();
            output.flush()?;
            if let Some(mut file) = output.file {
                let checksum = output.finisher.end();
                file.write_all(&checksum).map_err(Error::file(&output.path))?;
                // Frees the space that was allocated beyond the end.
                file.set_len(output.share.file_bytes + checksum.len() as u64)
                    .map_err(Error::file(&output.path))?;
            }
            Ok(output.share)
        };
        self.outputs.into_iter().map(finish).collect()
    }
}
