//! `kv-tiering`: keeps rarely used values on disk. This module decides when values are spilled and loaded,
//! while their storage is implemented in kv-data's `keyspace/tier`. Only `hooks` has access to the server.

mod fetching;
mod hooks;
mod many_values;
mod ownership;
mod pressure;
mod readers;
mod report;
mod room;
mod upkeep;
mod volume;
mod warming;

use std::path::Path;
use std::sync::Arc;

use kv_disk::{OpenError, Store};
use kv_types::directive::Settings;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub(crate) use fetching::Loading;
pub(crate) use warming::WARM;

pub(super) use self::ownership::Ownership;
use super::footprint::Footprint;
use crate::keyspace::Keyspace;
use crate::keyspace::tier::{ChunkTable, Tier};
use crate::server::write_log::Log;
use crate::server::{Clients, Clock, Mailbox};
use crate::warning;

/// Tiering state of a node that has, or may have, cold values.
pub(crate) struct Tiering {
    store: Arc<Store>,
    parts: Arc<ChunkTable>,
    pub(super) ownership: Ownership,
    /// `kv-tiering`. When it is off, values are loaded back but never spilled.
    is_on: bool,
    /// `kv-tiering-all-cold`
    is_all_cold: bool,
    room: room::Room,
    slowdown: crate::server::slowdown::Slowdown,
    throttles_streams: bool,
    fetches: fetching::Fetches,
    upkeep: upkeep::Upkeep,
    warming: warming::Warming,
    counts: report::Counts,
}

/// The parts of the server that tiering can access.
pub(in crate::server) struct Node<'a> {
    keyspace: &'a mut Keyspace,
    clients: &'a mut Clients,
    log: &'a Log,
    clock: &'a Clock,
    /// The effective memory limit.
    limit: Option<u64>,
    /// The process has no headroom for data beyond `limit`.
    is_heap_crowded: bool,
    /// Whether writes can be rejected. A node cannot reject data from its master or from its own files.
    may_refuse: bool,
}

impl Node<'_> {
    fn used_memory(&self) -> u64 {
        Footprint { keyspace: self.keyspace, clients: self.clients, log: self.log, spills: true }.used()
    }
}

impl Tiering {
    fn open(dir: &Path, mailbox: Mailbox) -> Result<Self, OpenError> {
        // Each segment needs a file descriptor.
        let max = getrlimit(Resource::Nofile).maximum;
        if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: max, maximum: max }) {
            warning!("Cannot raise the open file limit for the values on disk: {error}");
        }
        let for_store = mailbox.clone();
        let store = Store::open(dir, move || for_store.wake())?;
        let parts = ChunkTable::new(Arc::clone(&store));
        parts.set_memory_check(crate::memory::budget::is_low_after_purge);
        parts.set_purge(crate::memory::give_back);
        Ok(Self {
            parts,
            ownership: Ownership::new(Arc::clone(&store)),
            store,
            is_on: false,
            is_all_cold: false,
            room: room::Room::default(),
            slowdown: crate::server::slowdown::Slowdown::default(),
            throttles_streams: false,
            fetches: fetching::Fetches::new(mailbox),
            upkeep: upkeep::Upkeep::default(),
            warming: warming::Warming::default(),
            counts: report::Counts::default(),
        })
    }

    fn retune(&mut self, settings: &Settings) {
        self.is_on = settings.bool("kv-tiering");
        self.is_all_cold = self.is_on && settings.bool("kv-tiering-all-cold");
        self.parts.set_all_cold(self.is_all_cold);
        self.room.given_volume = Some(settings.number("kv-tiering-volume-size")).filter(|bytes| *bytes > 0);
    }

    /// Creates a keyspace's disk tier for the given memory limit.
    fn tier(&self, limit: Option<u64>) -> Tier {
        let budget = limit.filter(|_| self.is_on).map(|limit| room::target(limit) as usize);
        Tier { store: Arc::clone(&self.store), budget, parts: Arc::clone(&self.parts) }
    }
}
