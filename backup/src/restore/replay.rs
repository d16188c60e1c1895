//! Rolls one shard forward from its snapshot to the recovery point by replaying the replication stream.
//!
//! Only keys referenced by the stream are held in memory. All others go straight from the snapshot to the
//! files.

use std::hash::BuildHasher;
use std::io::BufRead;

use kv_core::backup::catalog::Cut;
use kv_core::key_groups::KeyGroups;
use kv_core::slot::SLOT_COUNT;
use kv_data::command::replicated::Change;
use kv_data::command::row::Row;
use kv_data::command::{Args, Ctx, DataHandler, Effects, Settings};
use kv_data::keyspace::{ExpiryMode, Keyspace, ResidentEntry};
use kv_data::rdb::{self, LoadedSnapshot, RdbErrorKind};
use kv_data::resp::{Protocol, Reply};

use super::files::Files;
use super::libraries::Libraries;
use super::spool::Spool;
use crate::error::{Error, Result};

/// The maximum of the `databases` directive.
const MAX_DATABASES: usize = 1_000_000;

/// Returns the command table entry, or `None` if the command modifies no keys.
fn row_of(args: Args<'_>, stream: &str) -> Result<Option<&'static Row<DataHandler>>> {
    match Change::of(args) {
        Change::Keys(row) => Ok(Some(row)),
        Change::Nothing | Change::Libraries => Ok(None),
        Change::Unknown => Err(Error::Later(stream.to_owned())),
    }
}

/// The set of keys that a stream reads or writes. Hash collisions may add a few false positives.
struct Named {
    hasher: foldhash::quality::RandomState,
    /// `None` for all keys.
    hashes: Option<foldhash::HashSet<u64>>,
}

impl Named {
    fn of(spool: &mut Spool) -> Result<Self> {
        let (name, hasher) = (spool.name.clone(), foldhash::quality::RandomState::default());
        let mut hashes = Some(foldhash::HashSet::default());
        spool.each_command(|args| {
            let Some((row, set)) = row_of(args, &name)?.zip(hashes.as_mut()) else { return Ok(()) };
            let count =
                row.spec.keys.indices(args).map(|index| set.insert(hasher.hash_one(args.at(index)))).count();
            // Flushes and SWAPDB have no key arguments.
            hashes.take_if(|_| count == 0 || row.details.reads_by_pattern(args));
            Ok(())
        })?;
        Ok(Self { hasher, hashes })
    }

    fn contains(&self, key: &[u8]) -> bool {
        self.hashes.as_ref().is_none_or(|hashes| hashes.contains(&self.hasher.hash_one(key)))
    }
}

/// A shard at a recovery point.
pub(super) struct Shard {
    pub cut: Cut,
    pub time_ms: u64,
    pub groups: KeyGroups,
    /// The URL of the shard's snapshot, for messages.
    pub url: String,
    pub spool: Spool,
}

impl Shard {
    /// Writes the shard's keys and functions. Fails if the key count differs from the master's at the
    /// recovery point.
    pub(super) fn write(mut self, snapshot: impl BufRead, files: &mut Files) -> Result<()> {
        let named = Named::of(&mut self.spool)?;
        let databases = self.cut.snapshot.databases;
        if databases > MAX_DATABASES {
            return Err(Error::damaged(&self.spool.name, format!("its index lists {databases} databases")));
        }
        let mut keyspace = Keyspace::new(databases).grouped_by(&self.groups);
        keyspace.set_expiry_mode(ExpiryMode::Ignore);
        let (mut passed, mut failure) = (0, None);
        let is_named = |key: &[u8]| named.contains(key);
        let loaded = rdb::load_matching(snapshot, keyspace, is_named, |item| {
            let db = usize::try_from(item.db).map_err(|_| RdbErrorKind::Database(item.db))?;
            passed += 1;
            failure = self.add(db, &item.entry(), files).err();
            failure.as_ref().map_or(Ok(()), |_| Err(RdbErrorKind::Corrupt("the key cannot be written")))
        });
        failure.map_or(Ok(()), Err)?;
        let LoadedSnapshot { mut keyspace, aux } =
            loaded.map_err(|error| Error::damaged(&self.url, error))?;
        let mut libraries = Libraries::of(aux.functions);
        self.apply_stream(&mut keyspace, &mut libraries)?;
        let (found, expected) = (passed + keyspace.total() as u64, self.cut.keys);
        if found != expected {
            let name = &self.spool.name;
            return Err(Error::Differs(format!(
                "replaying {name} produced {found} keys, but its master had {expected}; choose another \
                 backup"
            )));
        }
        for db in keyspace.used_databases() {
            let mut entries = (0..SLOT_COUNT).flat_map(|slot| keyspace.iter_slot(db, slot));
            entries.try_for_each(|entry| {
                let added = keyspace.with_resident(&entry, |entry| self.add(db, entry, files));
                added.map_err(|error| Error::damaged(&self.url, error))?
            })?;
        }
        files.libraries.extend(libraries);
        Ok(())
    }

    /// Writes a key if the shard owned its slot. Other keys are copies from an incoming or outgoing slot
    /// migration.
    fn add(&self, db: usize, entry: &ResidentEntry<'_>, files: &mut Files) -> Result<()> {
        if self.cut.slots.contains(self.groups.slot(entry.key)) { files.add(db, entry) } else { Ok(()) }
    }

    fn apply_stream(&mut self, keyspace: &mut Keyspace, libraries: &mut Libraries) -> Result<()> {
        let (name, now, databases) = (self.spool.name.clone(), self.time_ms, keyspace.databases());
        let settings =
            Settings { max_bulk: usize::MAX, cluster_enabled: false, databases, obeys: true, is_part: false };
        let (mut db, mut void) = (self.cut.snapshot.db, Vec::new());
        let (mut effects, mut random) = (Effects::default(), fastrand::Rng::with_seed(0));
        self.spool.each_command(|args| {
            // The arguments are user data, so keep them out of the message.
            let failed = || {
                Error::damaged(&name, format!("its command {} cannot be applied", args.at(0).escape_ascii()))
            };
            if args.is(0, "select") {
                let chosen = args.integer(1).ok().and_then(|db| usize::try_from(db).ok());
                db = chosen.filter(|db| *db < databases).ok_or_else(failed)?;
            } else if args.is(0, "function") {
                libraries.apply(args).ok_or_else(failed)?;
            } else if let Some(Row { spec, .. }) = row_of(args, &name)? {
                spec.check(args).map_err(|_| failed())?;
                void.clear();
                let reply = Reply::new(&mut void, Protocol::Resp2).limited(0);
                let mut ctx = Ctx {
                    keyspace,
                    db,
                    now,
                    reply,
                    effects: &mut effects,
                    random: &mut random,
                    settings: &settings,
                };
                (spec.handler)(&mut ctx, args).map_err(|_| failed())?;
                keyspace.settle_touched(effects.dirty() > 0);
                drop((effects.take_wait(), keyspace.take_lapsed()));
                effects.clear();
            }
            Ok(())
        })
    }
}
