//! Data maintenance: saving and loading snapshots, eviction, expiration, defragmentation and tiering. This
//! module schedules the work; the file handling is in kv-persist.

mod compaction;
pub(super) mod damage;
mod data_files;
pub(super) mod eviction;
mod expiry;
mod footprint;
mod hibernation;
mod import;
pub(super) mod loading;
mod local_keys;
mod missed_tiering;
pub mod persistence;
pub(super) mod replica_limit;
mod rest;
mod retention;
pub(super) mod shortage;
pub(super) mod tiering;

use loading::Loading;
use persistence::Persistence;

use super::Clock;
use crate::config::Config;
use crate::persist::settings::SettingsFile;

/// The progress of saving, loading, eviction and expiry.
pub(crate) struct Storage {
    /// RDB snapshot state.
    pub(crate) persistence: persistence::Persistence,
    /// Loading progress. Only set during startup.
    loading: Option<Loading>,
    /// The database that was selected in the stream when the loaded snapshot was made.
    restored_db: usize,
    /// Describes the file found damaged at startup, and what was done with the old files.
    damage: Option<String>,
    missed_tiering: missed_tiering::MissedTiering,
    pub(crate) hibernation: hibernation::Hibernation,
    pub(crate) settings_file: SettingsFile,
    pub(crate) eviction: eviction::Eviction,
    pub(crate) expiry: expiry::Pace,
    pub(crate) local_keys: local_keys::LocalKeys,
    pub(crate) compaction: compaction::Compaction,
    pub(super) shortage: shortage::Shortage,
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
            missed_tiering: missed_tiering::MissedTiering::default(),
            hibernation: hibernation::Hibernation::default(),
            settings_file: SettingsFile::default(),
            eviction: eviction::Eviction::default(),
            expiry: expiry::Pace::default(),
            local_keys: local_keys::LocalKeys::default(),
            compaction: compaction::Compaction::default(),
            shortage: shortage::Shortage::default(),
            tiering: None,
        }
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
