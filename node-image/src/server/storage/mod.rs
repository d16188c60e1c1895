//! Data maintenance: saving and loading snapshots, eviction, expiration, defragmentation and tiering. This
//! module schedules the work; the file handling is in `persist/`.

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
    /// RDB snapshot state.
    persistence: persistence::Persistence,
    /// Loading progress. Only set during startup.
    loading: Option<Loading>,
    /// The database that was selected in the stream when the loaded snapshot was made.
    restored_db: usize,
    /// Describes the file found damaged at startup, and what was done with the old files.
    damage: Option<String>,
    /// Whether to persist all data at shutdown, regardless of the directives.
    persists_at_end: bool,
    /// Whether the snapshot exists only because hibernation has started.
    has_snapshot_for_hibernation: bool,
    /// Whether the loaded snapshot was written for hibernation, and is still needed.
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
