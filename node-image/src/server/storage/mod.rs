//! The upkeep of the data: saving and loading snapshots, eviction, expiry, compaction, and values on disk. This module decides
//! when such work runs. The files themselves are in `persist/`.

mod compaction;
mod damage;
mod eviction;
mod expiry;
mod hibernation;
mod import;
pub(super) mod loading;
mod local_keys;
pub mod persistence;
mod rest;
mod shortage;
pub(super) mod tiering;

use loading::Loading;
use persistence::Persistence;

use super::Clock;
use crate::config::Config;

/// The progress of saving, loading, eviction and expiry.
pub(crate) struct Storage {
    /// Snapshots on the disk.
    persistence: persistence::Persistence,
    /// The files that are being loaded, before the first tick.
    loading: Option<Loading>,
    /// The database that was selected in the stream when the loaded snapshot was made.
    restored_db: usize,
    /// Which file was damaged at the start, and what became of the files.
    damage: Option<String>,
    /// Whether the process puts all data on the disk when it ends, whatever the directives say.
    persists_at_end: bool,
    /// Whether there would be no snapshot but for a hibernation that has begun.
    has_snapshot_for_hibernation: bool,
    /// Whether the snapshot that was loaded is that of a hibernation, and is still needed.
    has_woken_from_snapshot: bool,
    eviction: eviction::Eviction,
    expiry: expiry::Pace,
    local_keys: local_keys::LocalKeys,
    compaction: compaction::Compaction,
    shortage: shortage::Shortage,
    /// `None` unless the node has, or may have, values on disk.
    tiering: Option<Box<tiering::Tiering>>,
}

impl Storage {
    pub(super) fn new(config: &Config, clock: Clock) -> Self {
        Self {
            persistence: Persistence::new(config, clock.unix_ms),
            loading: None,
            restored_db: 0,
            damage: None,
            persists_at_end: false,
            has_snapshot_for_hibernation: false,
            has_woken_from_snapshot: false,
            eviction: eviction::Eviction::default(),
            expiry: expiry::Pace::default(),
            local_keys: local_keys::LocalKeys::default(),
            compaction: compaction::Compaction::default(),
            shortage: shortage::Shortage::default(),
            tiering: None,
        }
    }

    #[inline]
    pub(crate) fn persistence(&self) -> &persistence::Persistence {
        &self.persistence
    }

    #[inline]
    pub(crate) fn compaction(&self) -> &compaction::Compaction {
        &self.compaction
    }

    #[inline]
    pub(crate) fn loading(&self) -> Option<Loading> {
        self.loading
    }

    /// `None` unless the node has, or may have, values on disk.
    fn value_ownership(&mut self) -> Option<&mut tiering::Ownership> {
        Some(&mut self.tiering.as_mut()?.ownership)
    }

    pub(crate) fn damage(&self) -> Option<&str> {
        self.damage.as_deref()
    }

    #[inline]
    pub(crate) fn restored_db(&self) -> usize {
        self.restored_db
    }
}
