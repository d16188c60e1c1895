//! `kv-tiering`: values that are seldom used lie on the disk. This module decides when they go and come. How they are kept is in
//! `keyspace/tier` of kv-data.

mod fetching;
mod long_replies;
mod many_values;
mod pressure;
mod readers;
mod report;
mod room;
mod slowdown;
mod upkeep;
mod volume;
mod warming;

use std::path::PathBuf;
use std::sync::Arc;

use kv_core::directive::Settings;
use kv_disk::{OpenError, Store};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub(crate) use fetching::Fetching;
pub(crate) use warming::WARM;

use crate::keyspace::tier::{Parts, Tier};
use crate::server::{ClientKey, Server};
use crate::warning;

/// The folder of the segments, in `dir`.
const FOLDER: &str = "values";

/// The state of a node that has, or may have, values on disk.
pub(crate) struct Tiering {
    store: Arc<Store>,
    parts: Arc<Parts>,
    /// `kv-tiering`. Without it values only come back.
    is_on: bool,
    /// `kv-tiering-all-cold`
    is_all_cold: bool,
    room: room::Room,
    slowdown: slowdown::Slowdown,
    throttles_streams: bool,
    fetches: fetching::Fetches,
    upkeep: upkeep::Upkeep,
    warming: warming::Warming,
    counts: report::Counts,
    /// The clients that may lack a part of a reply.
    long_replies: Vec<ClientKey>,
}

/// Why `kv-tiering` cannot be changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TieringError {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error("the data take {data} bytes, and do not fit maxmemory: raise it, or delete keys")]
    TooLarge { data: u64 },
}

impl Server {
    pub(super) fn values_dir(&self) -> PathBuf {
        self.config.dir().join(FOLDER)
    }

    /// Opens the folder of values at the start. The files may name values in it even if tiering is off.
    pub(in crate::server) fn start_tiering(&mut self) -> Result<(), OpenError> {
        let is_on = self.config.settings.bool("kv-tiering");
        if is_on || std::fs::read_dir(self.values_dir()).is_ok_and(|mut entries| entries.next().is_some()) {
            match self.open_tiering() {
                Err(OpenError::Taken(_)) if !is_on => {}
                other => other?,
            }
        }
        self.retune_tiering();
        Ok(())
    }

    fn open_tiering(&mut self) -> Result<(), OpenError> {
        // Each segment takes a descriptor.
        let most = getrlimit(Resource::Nofile).maximum;
        if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: most, maximum: most }) {
            warning!("Cannot raise the limit of open files for the values on disk: {error}");
        }
        let mailbox = self.mailbox();
        let store = Store::open(&self.values_dir(), move || mailbox.wake())?;
        self.storage.tiering = Some(Box::new(Tiering {
            parts: Parts::new(Arc::clone(&store)),
            long_replies: Vec::new(),
            store,
            is_on: false,
            is_all_cold: false,
            room: room::Room::default(),
            slowdown: slowdown::Slowdown::default(),
            throttles_streams: false,
            fetches: fetching::Fetches::new(self.mailbox()),
            upkeep: upkeep::Upkeep::default(),
            warming: warming::Warming::default(),
            counts: report::Counts::default(),
        }));
        Ok(())
    }

    /// Takes the steps of a change of `kv-tiering` that can fail.
    pub(crate) fn prepare_tiering(&mut self, wanted: &Settings) -> Result<(), TieringError> {
        let (data, max) =
            (self.counted_memory() + self.keyspace.cold().bytes as u64, wanted.number("maxmemory"));
        match (wanted.bool("kv-tiering"), self.storage.tiering.is_some()) {
            (true, false) => Ok(self.open_tiering()?),
            (false, true) if max > 0 && data > room::target(max) && self.keyspace.uses_disk() => {
                Err(TieringError::TooLarge { data })
            }
            _ => Ok(()),
        }
    }

    /// Applies changed directives.
    pub(in crate::server) fn retune_tiering(&mut self) {
        let Some(tiering) = &mut self.storage.tiering else { return };
        // A snapshot that began without the disk could not read from it.
        let is_known = self.keyspace.tier().is_some();
        tiering.is_on = self.config.settings.bool("kv-tiering");
        tiering.is_all_cold = tiering.is_on && self.config.settings.bool("kv-tiering-all-cold");
        tiering.parts.set_all_cold(tiering.is_all_cold);
        if let Some(tier) = self.tier().filter(|_| is_known || !self.is_walking()) {
            self.keyspace.set_tier(tier);
        }
        self.measure_disk();
    }

    /// The disk for a keyspace of this node.
    pub(in crate::server) fn tier(&self) -> Option<Tier> {
        let tiering = self.storage.tiering.as_ref()?;
        let budget = self.memory_limit().filter(|_| tiering.is_on).map(|limit| room::target(limit) as usize);
        Some(Tier { store: Arc::clone(&tiering.store), budget, parts: Arc::clone(&tiering.parts) })
    }

    /// Whether the node has, or may have, values on disk.
    #[inline(always)]
    pub(in crate::server) fn is_tiered(&self) -> bool {
        self.storage.tiering.is_some()
    }

    /// Whether `kv-tiering` is on.
    pub(in crate::server) fn spills(&self) -> bool {
        self.storage.tiering.as_ref().is_some_and(|tiering| tiering.is_on)
    }
}
