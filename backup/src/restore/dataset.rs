//! A temporary keyspace that applies writes as a replica does, and can spill its values to the scratch directory.

use std::io::{self, BufRead};
use std::sync::Arc;
use std::time::Duration;

use kv_data::command::row::Need;
use kv_data::command::{Ctx, Effects, Settings};
use kv_data::keyspace::tier::{ChunkTable, ReadLimit, Relocation, Spilling, Tier};
use kv_data::keyspace::{At, ExpiryMode, Keyspace, ResidentEntry};
use kv_data::rdb;
use kv_data::resp::{Protocol, Reply};
use kv_disk::Store;
use kv_types::key_groups::KeyGroups;
use tempfile::TempDir;

use super::commands::{Write, invalid};
use super::scratch::Scratch;
use crate::budget::{Budget, take_refusal};
use crate::error::{Error, Result};

/// The value log is checked for garbage whenever it has grown by this many bytes.
const COMPACTION_INTERVAL: u64 = 16 << 20;

pub(crate) struct Dataset {
    keyspace: Keyspace,
    scratch: Scratch,
    /// The time of the recovery point. Keys do not expire unless a write deletes them.
    time_ms: u64,
    effects: Effects,
    disk: Option<Disk>,
    /// Limits the temporary memory of a command.
    pub(super) check_allocation: kv_data::resp::Budget,
}

struct Disk {
    store: Arc<Store>,
    spilling: Spilling,
    /// The memory usage below which nothing more could be spilled.
    floor: usize,
    /// [`Store::appended`] at the last check for garbage.
    checked_at: u64,
    _dir: TempDir,
}

fn disk_error(scratch: &Scratch, error: impl ToString) -> Error {
    scratch.failed(io::Error::other(error.to_string()))
}

impl Dataset {
    pub(crate) fn new(databases: usize, groups: &KeyGroups, time_ms: u64, scratch: &Scratch) -> Self {
        let mut keyspace = Keyspace::new(databases).grouped_by(groups);
        keyspace.set_expiry_mode(ExpiryMode::Ignore);
        Self {
            keyspace,
            scratch: scratch.clone(),
            time_ms,
            effects: Effects::default(),
            disk: None,
            check_allocation: |bytes, _| Budget::of_container().check_allocation(bytes),
        }
    }

    /// Spills values whenever the data exceeds `memory` bytes.
    pub(super) fn spill_above(&mut self, memory: usize) -> Result<()> {
        let dir = tempfile::tempdir_in(&self.scratch.dir).map_err(Error::file(&self.scratch.dir))?;
        let store =
            Store::open_unsynced(dir.path(), || {}).map_err(|error| disk_error(&self.scratch, error))?;
        store.keep_nothing();
        let parts = ChunkTable::new(Arc::clone(&store));
        self.keyspace.set_tier(Tier { store: Arc::clone(&store), budget: Some(memory), parts });
        self.disk = Some(Disk { store, spilling: Spilling::default(), floor: 0, checked_at: 0, _dir: dir });
        Ok(())
    }

    /// Loads a snapshot from the scratch directory into the empty dataset. `name` is its origin in the archive.
    pub(super) fn load(mut self, snapshot: impl BufRead, name: &str) -> Result<Self> {
        self.keyspace = match rdb::load_snapshot(snapshot, self.keyspace) {
            Ok(loaded) => loaded.keyspace,
            Err(error) if error.is_io() => return Err(disk_error(&self.scratch, error)),
            Err(error) => return Err(Error::damaged(name, error)),
        };
        Ok(self)
    }

    pub(crate) fn used_memory(&self) -> usize {
        self.keyspace.used_memory()
    }

    /// Applies a write of the stream `name`.
    pub(crate) fn apply(&mut self, write: Write<'_>, name: &str) -> Result<()> {
        let Self { keyspace, scratch, effects, .. } = self;
        let (Write { db, row, args }, now) = (write, self.time_ms);
        if keyspace.uses_disk() {
            let keys = row.details.keys(row.spec.keys, args);
            for (at, _) in keys.filter(|(_, access)| !matches!(access.need, Need::Overwrite | Need::Metadata))
            {
                keyspace
                    .load_value(At { db, now }, args.at(at))
                    .map_err(|error| disk_error(scratch, error))?;
                scratch.budget.check(keyspace.used_memory())?;
            }
        }
        let databases = keyspace.databases();
        let settings = &Settings {
            max_bulk: usize::MAX,
            cluster_enabled: false,
            databases,
            obeys: true,
            is_part: false,
        };
        let (mut discarded, random) = (Vec::new(), &mut fastrand::Rng::with_seed(0));
        let reply =
            Reply::new(&mut discarded, Protocol::Resp2).limited(0).budgeted(self.check_allocation, false);
        keyspace.begin_command();
        ReadLimit::begin(self.check_allocation, true);
        let outcome =
            (row.spec.handler)(&mut Ctx { keyspace, db, now, reply, effects, random, settings }, args);
        let ended = keyspace.end_command(db, write.keys());
        // `take_refusal` also reports refused reads.
        let _ = ReadLimit::end();
        take_refusal()?;
        ended.map_err(|error| disk_error(scratch, error))?;
        outcome.map_err(|_| invalid(name, args))?;
        keyspace.settle_touched(effects.dirty() > 0);
        drop((effects.take_wait(), keyspace.take_lapsed()));
        effects.clear();
        if let Some(disk) = &mut self.disk {
            let spilled = keyspace.spill_loaded(&mut disk.spilling, &mut disk.floor, now);
            spilled.map_err(|error| disk_error(scratch, error))?;
            disk.compact_if_due(keyspace, scratch.budget.batch() / 16);
        }
        scratch.budget.check(keyspace.used_memory())
    }

    /// Calls `visit` with the database and entry of each key.
    pub(crate) fn each_entry(
        &self,
        mut visit: impl FnMut(usize, &ResidentEntry<'_>) -> Result<()>,
    ) -> Result<()> {
        let keyspace = &self.keyspace;
        for db in keyspace.used_databases() {
            let first = keyspace.next_occupied_slot(db, 0);
            let slots = std::iter::successors(first, |slot| keyspace.next_occupied_slot(db, slot + 1));
            for entry in slots.flat_map(|slot| keyspace.iter_slot(db, slot)) {
                self.scratch.check_cancelled()?;
                // The new entry has no active-active metadata.
                let visited = keyspace.with_resident(&entry, |entry| {
                    visit(db, &ResidentEntry::new(entry.key, entry.value, entry.expire_at, None))
                });
                visited.map_err(|error| disk_error(&self.scratch, error))??;
            }
        }
        Ok(())
    }
}

impl Disk {
    /// Keeps the value log below about twice the size of its live records.
    fn compact_if_due(&mut self, keyspace: &mut Keyspace, memory: usize) {
        if self.store.appended() - self.checked_at < COMPACTION_INTERVAL {
            return;
        }
        let space = self.store.space();
        if space.files > 2 * space.live
            && let Some(mut compaction) = Relocation::begin(&self.store, memory)
        {
            while compaction.step(keyspace).is_none() {
                if compaction.waits() {
                    std::thread::sleep(Duration::from_millis(1));
                }
            }
        }
        self.checked_at = self.store.appended();
    }
}
