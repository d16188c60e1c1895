//! Writes keys to RDB files, one file per set of slots (a "share").

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use kv_core::backup::catalog::Moment;
use kv_core::key_groups::KeyGroups;
use kv_core::slot::{SLOT_COUNT, SlotSet};
use kv_data::command::digest::of_entry;
use kv_data::command::glob::glob_match;
use kv_data::keyspace::{ResidentEntry, Tracking};
use kv_data::rdb::{AuxFields, Dialect, Finisher, Format, RdbWriter};
use ring::digest::{Context, SHA256};

use super::libraries::Libraries;
use crate::error::{Error, Result};

/// Size of each file's write buffer.
const PIECE: usize = 128 * 1024;

/// Minimum memory overhead per key on a node, excluding its name and value.
const KEY_OVERHEAD: usize = 8;

/// Describes the files to generate from a recovery point.
#[derive(Clone, Default)]
pub(crate) struct Layout {
    /// Each file's path and slots. Together they cover every slot exactly once.
    pub shares: Vec<(PathBuf, SlotSet)>,
    /// The key groups used to map keys to slots.
    pub groups: KeyGroups,
    /// Only keys that match one of these patterns are written. Empty means all keys.
    pub patterns: Vec<String>,
    /// The RDB dialect to use if hash fields have TTLs.
    pub dialect: Dialect,
    /// Whether to compute a digest of each file's keys, which is slower.
    pub has_digests: bool,
}

/// The count and order-independent digest of a set of keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    pub keys: u64,
    digest: [u8; 32],
}

impl Tally {
    pub(crate) fn add(&mut self, db: u64, entry: &ResidentEntry<'_>) {
        let mut context = Context::new(&SHA256);
        let value = of_entry(entry).to_string();
        [&db.to_le_bytes()[..], &entry.expire_at.to_le_bytes(), value.as_bytes(), entry.key]
            .iter()
            .for_each(|part| context.update(part));
        self.digest.iter_mut().zip(context.finish().as_ref()).for_each(|(byte, other)| *byte ^= other);
        self.keys += 1;
    }
}

/// Summary of one file's contents.
pub(crate) struct Share {
    pub tally: Tally,
    /// Estimated memory usage of the keys on a node, in bytes.
    pub memory: u64,
}

struct Output {
    path: PathBuf,
    file: File,
    writer: RdbWriter,
    finisher: Finisher,
    share: Share,
}

impl Output {
    fn flush(&mut self) -> Result<()> {
        let bytes = self.finisher.finish(self.writer.take(), true);
        self.file.write_all(&bytes).map_err(Error::file(&self.path))
    }
}

pub(super) struct Files {
    layout: Layout,
    outputs: Vec<Output>,
    /// The index of each slot's file.
    by_slot: Vec<usize>,
    /// Function libraries, which are written to every file.
    pub libraries: Libraries,
}

impl Files {
    /// Creates the files. Fails if any of them already exists.
    pub(super) fn create(layout: Layout, moment: &Moment) -> Result<Self> {
        let aux = AuxFields { ctime: i64::try_from(moment.time_ms / 1000).ok(), ..AuxFields::default() };
        let (mut outputs, mut by_slot) = (Vec::new(), vec![usize::MAX; SLOT_COUNT.into()]);
        for (path, slots) in &layout.shares {
            for slot in slots.iter() {
                by_slot.get_mut(usize::from(slot)).into_iter().for_each(|index| *index = outputs.len());
            }
            outputs.push(Output {
                path: path.clone(),
                file: File::options()
                    .write(true)
                    .create_new(true)
                    .mode(0o600)
                    .open(path)
                    .map_err(Error::file(path))?,
                writer: RdbWriter::new(&aux, Tracking::default())
                    .in_dialect(layout.dialect, moment.has_expiring_fields),
                finisher: Finisher::new(Format { compress: false, checksum: true }),
                share: Share { tally: Tally::default(), memory: 0 },
            });
        }
        Ok(Self { layout, outputs, by_slot, libraries: Libraries::default() })
    }

    pub(super) fn add(&mut self, db: usize, entry: &ResidentEntry<'_>) -> Result<()> {
        let Layout { patterns, groups, has_digests, .. } = &self.layout;
        if !patterns.is_empty() && !patterns.iter().any(|pattern| glob_match(pattern.as_bytes(), entry.key)) {
            return Ok(());
        }
        let slot = groups.slot(entry.key);
        let output = self.by_slot.get(usize::from(slot)).and_then(|index| self.outputs.get_mut(*index));
        let output =
            output.ok_or_else(|| Error::Settings(format!("slot {slot} is not assigned to any shard")))?;
        output.writer.write_entry(db, entry);
        output.share.memory += (entry.key.len() + entry.value.memory() + KEY_OVERHEAD) as u64;
        if *has_digests {
            output.share.tally.add(db as u64, entry);
        } else {
            output.share.tally.keys += 1;
        }
        if output.writer.pending() >= PIECE { output.flush() } else { Ok(()) }
    }

    /// Finalizes the files and returns a summary of each.
    pub(super) fn finish(self) -> Result<Vec<Share>> {
        let libraries = self.libraries.texts();
        let finish = |mut output: Output| {
            output.writer.write_libraries(&libraries);
            output.writer.finish();
            output.flush()?;
            output.file.write_all(&output.finisher.end()).map_err(Error::file(&output.path))?;
            Ok(output.share)
        };
        self.outputs.into_iter().map(finish).collect()
    }
}
