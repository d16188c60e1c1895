//! Rolls one shard forward from its snapshot to the recovery point, in bounded memory.
//!
//! Keys that the stream does not access are copied from the snapshot to the files in chunks. The other keys are
//! replayed in a tiered keyspace. If their names and large values would not fit in memory, they are first split into
//! [partitions](super::partition), each of which is handled like a small shard.

use std::io::BufRead;

use kv_data::keyspace::ResidentEntry;
use kv_data::rdb::Dialect;
use kv_data::transfer::RawChunk;
use kv_data::value::ValueRef;
use kv_protocol::backup::catalog::Cut;
use kv_types::key_groups::KeyGroups;

use super::commands::{Commands, invalid};
use super::dataset::Dataset;
use super::files::Files;
use super::libraries::Libraries;
use super::partition::{Partition, SnapshotWriter, each_chunk};
use super::scratch::{Scratch, ScratchFile};
use super::survey::{Demand, Survey};
use crate::budget::release_free_memory;
use crate::error::{Error, Result};

/// How often keys may be split. This allows for a billion partitions.
const MAX_SPLITS: usize = 6;

/// A shard at a recovery point.
pub(super) struct Shard {
    pub cut: Cut,
    pub time_ms: u64,
    pub groups: KeyGroups,
    /// The URL of the shard's snapshot, for messages.
    pub url: String,
    pub scratch: Scratch,
}

impl Shard {
    /// Writes the shard's keys and functions. Fails if the key count differs from the master's at the
    /// recovery point.
    pub(super) fn write(
        &self,
        mut snapshot: impl BufRead,
        commands: Commands,
        files: &mut Files,
    ) -> Result<()> {
        let is_valkey = snapshot.fill_buf().is_ok_and(|head| head.starts_with(b"VALKEY"));
        let dialect = if is_valkey { Dialect::Valkey } else { Dialect::Redis };
        let (name, mut replay) = (commands.name.clone(), Replay { shard: self, dialect, files, keys: 0 });
        replay.run(snapshot, commands, MAX_SPLITS)?;
        let (found, expected) = (replay.keys, self.cut.keys);
        if found != expected {
            return Err(Error::Differs(format!(
                "replaying {name} produced {found} keys, but its master had {expected}; choose another backup"
            )));
        }
        Ok(())
    }

    /// Whether the shard owned the key's slot. Other keys are copies from a slot migration.
    fn owns(&self, key: &[u8]) -> bool {
        self.cut.slots.contains(self.groups.slot(key))
    }
}

struct Replay<'a> {
    shard: &'a Shard,
    /// The dialect of the shard's snapshot.
    dialect: Dialect,
    files: &'a mut Files,
    /// The number of finished keys, including those that are not restored.
    keys: u64,
}

/// The snapshot keys that must be loaded for the replay.
struct Accessed {
    snapshot: ScratchFile,
    demand: Demand,
    /// The size of the largest string or module value.
    largest: usize,
}

impl Replay<'_> {
    fn run(&mut self, snapshot: impl BufRead, commands: Commands, splits_left: usize) -> Result<()> {
        let Shard { scratch, groups, time_ms, url, .. } = self.shard;
        let survey = Survey::of(&commands, scratch.budget)?;
        let Accessed { snapshot, demand, largest } = self.copy_unaccessed(snapshot, &commands, &survey)?;
        let loaded = demand.pinned(survey.is_active);
        let pinned = loaded + survey.demand.pinned(survey.is_active);
        let resident = pinned + demand.slow_to_spill + survey.demand.slow_to_spill;
        if resident > scratch.budget.batch() / 4 * 3 && splits_left > 0 {
            let whole = Partition { snapshot, commands, is_divisible: true };
            for part in whole.split(survey, self.dialect, scratch)? {
                let splits_left = if part.is_divisible { splits_left - 1 } else { 0 };
                self.run(part.snapshot.into_reader()?, part.commands, splits_left)?;
            }
            return Ok(());
        }
        // Loading a value makes a temporary copy of it.
        scratch.budget.check(loaded + largest)?;
        let mut dataset = Dataset::new(commands.databases, groups, *time_ms, scratch);
        if !survey.is_active && pinned > 0 {
            dataset.spill_above(scratch.budget.keyspace_for(pinned))?;
        }
        let mut dataset = dataset.load(snapshot.into_reader()?, url)?;
        commands.each_write(|write| dataset.apply(write, &commands.name))?;
        drop(commands);
        dataset.each_entry(|db, entry| {
            self.keys += 1;
            if self.shard.owns(entry.key) { self.files.add(db, entry) } else { Ok(()) }
        })?;
        drop(dataset);
        release_free_memory();
        Ok(())
    }

    /// Writes the function libraries and the keys that need no replay. Returns the remaining keys.
    fn copy_unaccessed(
        &mut self,
        snapshot: impl BufRead,
        commands: &Commands,
        survey: &Survey,
    ) -> Result<Accessed> {
        let Shard { scratch, url, .. } = self.shard;
        let mut rest = SnapshotWriter::new(scratch, self.dialect, commands.databases, survey.is_active)?;
        let (mut demand, mut bytes, mut largest) = (Demand::new(scratch.budget), 0, 0);
        let aux = each_chunk(snapshot, url, scratch, |mut chunk| {
            // The additional databases of an active-active site contain metadata.
            let is_metadata = chunk.db >= commands.databases as u64;
            let is_accessed = survey.accesses(chunk.key);
            if is_metadata && !(is_accessed && survey.is_active) {
                return Ok(());
            }
            if !is_accessed && (is_whole(&chunk) || self.files.accepts_raw(&chunk)) {
                return survey.destination(chunk.db).map_or(Ok(()), |db| self.copy(db, chunk));
            }
            bytes = chunk.bytes.len() + if chunk.is_first { 0 } else { bytes };
            if chunk.is_last {
                demand.add_key(chunk.key);
                demand.add_value(chunk.key, bytes, chunk.is_collection());
                largest = if chunk.is_collection() { largest } else { bytes.max(largest) };
            }
            chunk.dot.take_if(|_| !survey.is_active);
            rest.add(&chunk)
        })?;
        let mut libraries = Libraries::of(aux.functions);
        if survey.changes_libraries {
            commands.each(|args| match args.is(0, "function") {
                true => libraries.apply(args).ok_or_else(|| invalid(&commands.name, args)),
                false => Ok(()),
            })?;
        }
        self.files.libraries.extend(libraries);
        Ok(Accessed { snapshot: rest.finish()?, demand, largest })
    }

    fn copy(&mut self, db: usize, mut chunk: RawChunk<'_>) -> Result<()> {
        self.keys += u64::from(chunk.is_last);
        if !self.shard.owns(chunk.key) {
            return Ok(());
        }
        if !is_whole(&chunk) {
            (chunk.db, chunk.dot, chunk.usage) = (db as u64, None, None);
            return self.files.add_raw(&chunk, chunk.memory());
        }
        let entry = |value| ResidentEntry::new(chunk.key, value, chunk.expire_at, None);
        if let Some(bytes) = chunk.plain_string() {
            return self.files.add(db, &entry(ValueRef::Str { bytes, edited: false }));
        }
        // Decoding validates the value, and gives its exact size in memory.
        let value = chunk.decode().map_err(|error| Error::damaged(&self.shard.url, error.kind))?;
        self.files.add(db, &entry((&value).into()))
    }
}

fn is_whole(chunk: &RawChunk<'_>) -> bool {
    chunk.is_first && chunk.is_last
}
