//! Released items of `persist::aof`.

use std::path::Path;

use kv_data::keyspace::Keyspace;
use kv_data::rdb::{Aux, Loaded};
use kv_types::id::Epoch;

use crate::aof::{
    Aof, AofError, AofLocation, CutTail, FsyncPolicy, LoadError, LoadOptions, LoadStep, Manifest,
    ReplayedAof, load_plain, load_single_file,
};
use crate::checksum::Checksum;
use crate::save::SaveOptions;

/// A loading step for the caller to execute.
pub enum Step<'a> {
    /// Replace all data with this snapshot.
    Base(Box<Loaded>),
    /// Run this command.
    Command(&'a [&'a [u8]]),
    /// The number of bytes read since the previous `Read` step.
    Read(usize),
}

impl<'a> Step<'a> {
    fn of(step: LoadStep<'a>) -> Self {
        match step {
            LoadStep::Base(loaded) => Self::Base(Box::new((*loaded).into())),
            LoadStep::Command(args) => Self::Command(args),
            LoadStep::Read(bytes) => Self::Read(bytes),
        }
    }
}

/// The result of loading.
#[derive(Debug)]
pub struct LoadedAof {
    /// The files, for [`Aof::resume`].
    pub manifest: Manifest,
    /// The auxiliary fields of the base.
    pub aux: Aux,
    /// The replication offset: the base's offset plus the stream bytes that follow it.
    pub offset: u64,
    /// The replication ID of the data up to this offset. `None` if the files do not record it, which is
    /// always the case for files written by Redis.
    pub replid: Option<String>,
    /// The write epoch: the epoch of the last barrier that the data contains.
    pub write_epoch: Epoch,
    /// The number of commands that were run.
    pub commands: u64,
    /// The torn tail that was truncated, if any. The caller should log a warning.
    pub cut: Option<CutTail>,
    /// The running checksum of the last file's trailing bytes, which no checksum line covers yet.
    checksum: Checksum,
}

/// Loads an AOF, calling `apply` to execute each step. Returns `None` if there is no AOF.
pub fn load(
    location: &AofLocation,
    options: LoadOptions,
    mut apply: impl FnMut(Step<'_>) -> Result<(), String>,
) -> Result<Option<LoadedAof>, LoadError> {
    let loaded = load_plain(location, options, |step| apply(Step::of(step)))?;
    Ok(loaded.map(|ReplayedAof { aux, manifest, offset, replid, write_epoch, commands, cut, checksum }| {
        LoadedAof { aux: Aux::from(&aux), manifest, offset, replid, write_epoch, commands, cut, checksum }
    }))
}

/// Loads a single-file AOF, as written before Redis 7.0. Returns the command count and any truncated tail.
pub fn load_single(
    path: &Path,
    options: LoadOptions,
    mut apply: impl FnMut(Step<'_>) -> Result<(), String>,
) -> Result<Option<(u64, Option<CutTail>)>, LoadError> {
    load_single_file(path, options, |step| apply(Step::of(step)))
}

impl Aof {
    /// Creates an AOF whose base holds the current data.
    pub fn create(
        location: AofLocation,
        policy: FsyncPolicy,
        keyspace: &Keyspace,
        aux: &Aux,
        base_options: SaveOptions,
    ) -> Result<Self, AofError> {
        Self::create_with_base(location, policy, keyspace, &aux.into(), base_options)
    }

    /// Reopens a loaded AOF for appending.
    pub fn resume(location: AofLocation, policy: FsyncPolicy, loaded: LoadedAof) -> Result<Self, AofError> {
        let LoadedAof { aux, manifest, offset, replid, write_epoch, commands, cut, checksum } = loaded;
        let aux = (&aux).into();
        Self::reopen(
            location,
            policy,
            ReplayedAof { aux, manifest, offset, replid, write_epoch, commands, cut, checksum },
        )
    }

    /// Enables the AOF at runtime. It takes effect when its first rewrite completes.
    pub fn enable(
        location: AofLocation,
        policy: FsyncPolicy,
        keyspace: &mut Keyspace,
        aux: &Aux,
        base_options: SaveOptions,
    ) -> Result<Self, AofError> {
        Self::enable_in_background(location, policy, keyspace, &aux.into(), base_options)
    }

    /// Starts a background rewrite.
    pub fn start_rewrite(&mut self, keyspace: &mut Keyspace, aux: &Aux) -> Result<(), AofError> {
        self.rewrite_in_background(keyspace, &aux.into())
    }

    /// Restarts the AOF with a new base file, after the dataset has been replaced.
    pub fn reset(&mut self, keyspace: &mut Keyspace, aux: &Aux) {
        self.reset_history(keyspace, &aux.into());
    }
}
