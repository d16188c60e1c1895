//! Restores the latest recovery point one shard at a time, and verifies each shard's file in small batches.
//!
//! Each batch is loaded by a temporary node. A large value spans several batches, each of which has some of its
//! elements under the same key.

use std::fs::File;
use std::io::BufReader;
use std::path::Path;

use kv_archive::Settings;
use kv_data::command::row;
use kv_data::rdb::RdbErrorKind;
use kv_data::transfer::{self, Chunk};
use kv_protocol::backup::catalog::Moment;
use kv_types::slot::SlotSet;
use tokio::runtime::Handle;
use tokio::task::block_in_place;

use super::node::{self, Tally};
use crate::archive::Archive;
use crate::budget::Budget;
use crate::error::{Error, Result};
use crate::restore::Shards;
use crate::restore::commands::{self, Write};
use crate::restore::dataset::Dataset;
use crate::restore::files::{Files, Layout};
use crate::restore::find::Found;
use crate::restore::libraries::Libraries;
use crate::restore::scratch::Scratch;
use crate::store::Store;
use crate::time::shown;

/// The commands that can continue a value in a new batch, because they create the key if it is missing.
const CONTINUATIONS: [&str; 6] = ["append", "hset", "rpush", "sadd", "zadd", "xadd"];

/// Returns the number of keys.
pub(super) async fn run(settings: &Settings) -> Result<u64> {
    let backup =
        settings.backup.as_ref().ok_or_else(|| Error::Settings("backups are not configured".to_owned()))?;
    let cluster = format!("{}/{}", settings.cluster, settings.uid.0);
    let archive = Archive { store: Store::open(&backup.store)?, cluster };
    // Unlike a restore, a drill does not work around damage, so that a new backup repairs the damage.
    let last =
        archive.last_segment().await?.ok_or_else(|| Error::Missing(format!("{}/stream", archive.url())))?;
    let latest = archive.index(last).await?.latest;
    let latest =
        latest.ok_or_else(|| Error::NotRestorable(format!("{} has no recovery point", archive.url())))?;
    let found = Found::at(archive, latest.segment, latest.time_ms).await?;
    let (moment, scratch) = (&found.moment, &Scratch::new(&settings.scratch, Budget::of_container()));
    tracing::info!("starting a drill from the recovery point {}", shown(moment.time_ms));
    let (mut shards, mut keys) = (Shards::new(&found, &moment.cuts, scratch), 0);
    let path = scratch.dir.join("shard.rdb");
    for cut in &moment.cuts {
        let files = shards.write_next(create(&path, moment)?, |_| {}).await?;
        let (libraries, databases) = (files.libraries.clone(), cut.snapshot.databases);
        keys += files.finish()?.iter().map(|share| share.keys).sum::<u64>();
        let name = format!("the restored data of shard {}", cut.shard);
        let batch = Dataset::new(databases, &moment.groups, moment.time_ms, scratch);
        block_in_place(|| {
            Verifier { settings, moment, scratch, name, databases, libraries, batch }.run(&path)
        })?;
        std::fs::remove_file(&path).map_err(Error::file(&path))?;
    }
    Ok(keys)
}

fn create(path: &Path, moment: &Moment) -> Result<Files> {
    Files::create(Layout { shares: vec![(path.to_owned(), SlotSet::all())], ..Layout::default() }, moment)
}

struct Verifier<'a> {
    settings: &'a Settings,
    moment: &'a Moment,
    scratch: &'a Scratch,
    /// Describes the shard in error messages.
    name: String,
    databases: usize,
    libraries: Libraries,
    batch: Dataset,
}

impl Verifier<'_> {
    fn run(mut self, path: &Path) -> Result<()> {
        let file = BufReader::with_capacity(transfer::CHUNK, File::open(path).map_err(Error::file(path))?);
        let mut outcome = Ok(());
        let read = transfer::read_chunks(file, &self.scratch.dir, |chunk| {
            outcome = self.add(&chunk);
            if outcome.is_ok() { Ok(()) } else { Err(RdbErrorKind::Corrupt("the key cannot be verified")) }
        });
        outcome.and(read.map_err(|error| Error::damaged(&self.name, error)))?;
        self.verify_batch()
    }

    fn add(&mut self, chunk: &Chunk<'_>) -> Result<()> {
        let (mut is_first, name, scratch) = (chunk.is_first, self.name.clone(), self.scratch);
        commands::parse(chunk.commands, &name, scratch, |args| {
            let row = row::find(args.at(0)).ok_or_else(|| commands::invalid(&name, args))?;
            let may_start_batch = std::mem::take(&mut is_first) || CONTINUATIONS.contains(&row.spec.name);
            if may_start_batch && self.batch.used_memory() >= scratch.budget.batch() / 4 {
                self.verify_batch()?;
            }
            self.batch.apply(Write { db: chunk.db as usize, row, args }, &name)
        })
    }

    /// Checks that a node loads exactly the keys of the batch, and starts a new batch.
    fn verify_batch(&mut self) -> Result<()> {
        let path = self.scratch.dir.join("batch.rdb");
        let (mut files, mut sent) = (create(&path, self.moment)?, Tally::default());
        files.libraries = std::mem::take(&mut self.libraries);
        self.batch.each_entry(|db, entry| {
            sent.add(db as u64, entry);
            files.add(db, entry)
        })?;
        files.finish()?;
        self.batch = Dataset::new(self.databases, &self.moment.groups, self.moment.time_ms, self.scratch);
        let loaded = Handle::current().block_on(node::replicate(self.settings, &path, self.databases))?;
        if loaded != sent {
            let (loaded, sent) = (loaded.keys, sent.keys);
            return Err(Error::Differs(format!(
                "digest mismatch: a node that was sent {sent} keys loaded {loaded}"
            )));
        }
        std::fs::remove_file(&path).map_err(Error::file(&path))
    }
}
