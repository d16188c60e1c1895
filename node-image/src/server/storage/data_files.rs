//! Decides whether a node loads its AOF or its RDB snapshot.
//!
//! `appendonly` may have changed since the files were written, so a managed node loads whichever has the newest data. It
//! deletes an AOF once a snapshot supersedes it, and a marker file records that an existing AOF is current. An unmanaged
//! node follows `appendonly`, as Redis does.

use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::Storage;
use crate::config::Config;
use crate::persist::aof::ValuesDir;
use crate::persist::fs;
use crate::server::write_log::Log;
use crate::warning;

/// Name of the marker file. Earlier releases write it only for hibernation, but always obey it.
const MARKER: &str = "hibernated";

/// The name of a discarded AOF directory while it is being deleted.
const DISCARDED: &str = "discarded-aof";

/// The contents of the marker file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Marker {
    /// The AOF has the newest data.
    Aof,
    /// The snapshot has the newest data, and was written only to carry it across a restart.
    TemporarySnapshot,
}

impl Marker {
    fn text(self) -> &'static str {
        match self {
            Self::Aof => "aof",
            Self::TemporarySnapshot => "rdb",
        }
    }

    fn path(config: &Config) -> PathBuf {
        config.dir().join(MARKER)
    }

    pub(super) fn read(config: &Config) -> Option<Self> {
        let text = std::fs::read_to_string(Self::path(config)).ok()?;
        [Self::Aof, Self::TemporarySnapshot].into_iter().find(|marker| marker.text() == text)
    }

    /// A failure is only logged, because a node must be able to start on a full disk.
    pub(super) fn write(self, config: &Config) {
        let path = Self::path(config);
        if Self::read(config) != Some(self)
            && let Err(error) = fs::write_atomically(&path, self.text().as_bytes())
        {
            warning!("Cannot write {}: {error}", path.display());
        }
    }

    pub(super) fn remove(config: &Config) -> io::Result<()> {
        let path = Self::path(config);
        if !path.exists() {
            return Ok(());
        }
        std::fs::remove_file(path)?;
        fs::sync_dir(&config.dir())
    }
}

/// The marker, and the modification times of the files that exist.
#[derive(Clone, Copy, Debug)]
struct Files {
    marker: Option<Marker>,
    aof: Option<SystemTime>,
    snapshot: Option<SystemTime>,
}

impl Files {
    /// Modification times are the last resort: a background save may finish after writes that only the AOF has.
    fn prefers_aof(self, appendonly: bool) -> bool {
        match (self.marker, self.aof, self.snapshot) {
            (Some(Marker::TemporarySnapshot), _, Some(_)) => false,
            (_, None, _) => appendonly,
            (Some(Marker::Aof), ..) => true,
            (_, aof, snapshot) => appendonly || aof > snapshot,
        }
    }
}

fn modified(path: &Path) -> Option<SystemTime> {
    std::fs::metadata(path).and_then(|file| file.modified()).ok()
}

impl Storage {
    /// Whether to load the AOF rather than the RDB snapshot.
    pub(super) fn loads_aof(&self, config: &Config, log: &Log) -> bool {
        let (appendonly, marker) = (config.settings.bool("appendonly"), Marker::read(config));
        if marker.is_none() && !config.is_managed() {
            return appendonly;
        }
        let parts = std::fs::read_dir(log.file().location().dir()).into_iter().flatten().flatten();
        let aof = parts.filter_map(|part| modified(&part.path())).max();
        Files { marker, aof, snapshot: modified(&self.persistence.dump) }.prefers_aof(appendonly)
    }

    /// Called after a successful save. A managed node without an AOF deletes any earlier one.
    pub(super) fn discard_superseded_aof(&self, config: &Config, log: &Log) {
        if config.is_managed() && !config.settings.bool("appendonly") && !log.file().is_in_use() {
            self.discard_aof(config, log);
        }
    }

    /// Deletes the closed AOF in the background.
    pub(super) fn discard_aof(&self, config: &Config, log: &Log) {
        if self.detach_aof(config, log) {
            let path = config.dir().join(DISCARDED);
            drop(
                std::thread::Builder::new().name("aof-remove".into()).spawn(|| std::fs::remove_dir_all(path)),
            );
        }
    }

    /// Atomically puts the closed AOF out of use, and frees its cold values. Returns whether [`delete_discarded`] has
    /// files to delete.
    pub(super) fn detach_aof(&self, config: &Config, log: &Log) -> bool {
        let (dir, values) = (log.file().location().dir(), ValuesDir::of(log.file().location()));
        if !dir.exists() {
            return false;
        }
        if values.path().exists() {
            values.release(); // first, so that a crash does not leave segments whose owner is missing
        }
        delete_discarded(config);
        let moved = std::fs::rename(dir, config.dir().join(DISCARDED));
        if let Err(error) = moved.and_then(|()| fs::sync_dir(&config.dir())) {
            warning!("Cannot delete the outdated AOF in {}, so delete it manually: {error}", dir.display());
            return false;
        }
        self.forget_aof_values();
        true
    }
}

/// Deletes the files of a discarded AOF, if there are any. After a failure, the next startup tries again.
pub(super) fn delete_discarded(config: &Config) {
    let _ = std::fs::remove_dir_all(config.dir().join(DISCARDED));
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_file_with_the_newest_data_is_loaded() {
        let at = |seconds| Some(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds));
        // The expected values are for `appendonly` no and yes.
        for (marker, aof, snapshot, expected) in [
            (Some(Marker::Aof), at(1), at(2), [true, true]),
            (Some(Marker::Aof), None, at(2), [false, true]),
            (Some(Marker::TemporarySnapshot), at(2), at(1), [false, false]),
            (Some(Marker::TemporarySnapshot), at(2), None, [true, true]),
            (None, at(1), at(2), [false, true]),
            (None, at(2), at(1), [true, true]),
            (None, at(1), None, [true, true]),
            (None, None, None, [false, true]),
        ] {
            let files = Files { marker, aof, snapshot };
            assert_eq!([false, true].map(|appendonly| files.prefers_aof(appendonly)), expected, "{files:?}");
        }
    }
}
