//! Backup and restore errors.

use std::io;
use std::path::{Path, PathBuf};

use kv_archive::{Problem, RDB_FILE_CHANGED};

pub(crate) type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{0}")]
    Settings(String),
    #[error("{0}")]
    Credentials(String),
    #[error(
        "the store denied permission to {action} {object}; check the credentials and their permissions: \
         {why}"
    )]
    Denied { action: &'static str, object: String, why: String },
    #[error("cannot {action} {object}: {why}")]
    Store { action: &'static str, object: String, why: String },
    #[error(
        "{0} overwrote an object despite If-None-Match, so backups there could be corrupted; use another \
         store"
    )]
    IgnoresConditions(String),
    #[error("{0} was written by another kv-backup process for this cluster")]
    Taken(String),
    #[error(
        "kv-backup does not use the store until the operator confirms that this pod belongs to the KvCluster; check \
         that the operator is running, and delete the backup Deployment if it was copied from another namespace"
    )]
    Unassigned,
    #[error("{0} is missing")]
    Missing(String),
    #[error("{object} is damaged: {why}")]
    Damaged { object: String, why: String },
    #[error(
        "{0} is encrypted, but no key is configured; set encryption.secretRef to the Secret with the key"
    )]
    NoKey(String),
    #[error("{0} is encrypted with another key; add that key to the Secret in encryption.secretRef")]
    WrongKey(String),
    #[error(
        "{0} is not encrypted although a key is configured, so it may have been replaced; if it was written \
         without encryption, set encryption.allowUnencrypted or pass --allow-unencrypted"
    )]
    Unencrypted(String),
    #[error("{0} was written by a later release; use kv-backup from that release")]
    Later(String),
    #[error("{0}")]
    NotRestorable(String),
    #[error("cannot find {0}; upload the missing files, or correct spec.restore.rdbFiles")]
    RdbFilesMissing(String),
    #[error("{0} changed during the restore")]
    RdbFileChanged(String),
    #[error("cannot import {file}: {why}; replace the file with a complete RDB file, as written by BGSAVE")]
    RdbFileInvalid { file: String, why: String },
    #[error("the RDB files contain {}", .0.join(". They also contain "))]
    RdbFilesRejected(Vec<String>),
    #[error(
        "{0} is corrupt, or has a key name or hash field that does not fit in the memory of kv-backup; check the \
         file with redis-check-rdb, or raise the limit in spec.restore.resources"
    )]
    RdbItemTooLarge(String),
    #[error(
        "shard {shard} needs about {} MB for its keys, but only {} MB are available; raise maxmemory or \
         the memory limit, restore fewer keys, or recreate the KvCluster with more shards",
        needed.div_ceil(1 << 20),
        max >> 20
    )]
    NoRoom { shard: u16, needed: u64, max: u64 },
    #[error(
        "shard {shard} needs about {} MB of capacity and {} MB of memory, but has {} MB of capacity and {} MB of \
         memory; raise maxmemory or the volume size, restore fewer keys, or recreate the KvCluster with more shards",
        needed.div_ceil(1 << 20),
        pinned.div_ceil(1 << 20),
        capacity >> 20,
        maxmemory >> 20
    )]
    NoTieredRoom { shard: u16, needed: u64, capacity: u64, pinned: u64, maxmemory: u64 },
    #[error(
        "kv-backup needs at least {} MB of memory for one value, one command or keys that depend on each other, \
         but its limit is {} MB; raise the limit in spec.restore.resources, or in spec.backup.resources for drills",
        needed.div_ceil(1 << 20),
        limit >> 20
    )]
    OutOfMemory { needed: usize, limit: usize },
    #[error(
        "the drill was stopped because kv-backup was close to its memory limit of {} MB; raise the limit in \
         spec.backup.resources",
        limit >> 20
    )]
    DrillStopped { limit: u64 },
    #[error(
        "the drill's process exited without a result ({0}); if it ran out of memory, raise the limit in \
         spec.backup.resources"
    )]
    DrillExited(String),
    #[error(
        "a restore needs at least {} MB of scratch space, but kv-backup has {} MB; set spec.backup.scratch, or raise \
         the ephemeral-storage limit in spec.backup.resources",
        needed.div_ceil(1 << 20),
        capacity >> 20
    )]
    ScratchTooSmall { needed: u64, capacity: u64 },
    /// Another error with more context.
    #[error("{}", .0.message)]
    Described(Problem),
    #[error("{node}: {why}")]
    Node { node: String, why: String },
    #[error("cannot use {}: {source}{}", path.display(), advice(source))]
    File { path: PathBuf, source: io::Error },
    #[error("{0}")]
    Differs(String),
    #[error("a task terminated unexpectedly: {0}")]
    Task(#[from] tokio::task::JoinError),
}

fn advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::StorageFull => "; free disk space, or set spec.restore.scratch or spec.backup.scratch",
        _ => "",
    }
}

impl From<kv_client::Error> for Error {
    fn from(error: kv_client::Error) -> Self {
        match error {
            kv_client::Error::Node { node, why } => Self::Node { node, why },
            kv_client::Error::File { path, source } => Self::File { path, source },
        }
    }
}

impl Error {
    /// Returns a function that attaches `path` to an I/O error.
    pub(crate) fn file(path: &Path) -> impl FnOnce(io::Error) -> Self + use<'_> {
        move |source| Self::File { path: path.to_owned(), source }
    }

    pub(crate) fn damaged(object: &str, why: impl ToString) -> Self {
        Self::Damaged { object: object.to_owned(), why: why.to_string() }
    }

    /// Whether the object exists but cannot be decoded, so that retrying would not help.
    pub(crate) fn is_unreadable(&self) -> bool {
        matches!(
            self,
            Self::Damaged { .. } | Self::NoKey(_) | Self::WrongKey(_) | Self::Unencrypted(_) | Self::Later(_)
        )
    }

    /// Whether an object is missing or unreadable, as opposed to a failure of the store or of this process.
    pub(crate) fn is_damage(&self) -> bool {
        matches!(self, Self::Missing(_)) || self.is_unreadable()
    }

    pub(crate) fn problem(&self) -> Problem {
        let reason = match self {
            Self::Described(problem) => &problem.reason,
            Self::ScratchTooSmall { .. } => "ScratchTooSmall",
            Self::Unassigned => "BackupNotRunning",
            Self::Settings(_) => "InvalidStore",
            Self::Credentials(_) => "NoCredentials",
            Self::Denied { .. } => "StoreRefuses",
            Self::Store { .. } | Self::Taken(_) => "StoreFails",
            Self::IgnoresConditions(_) => "StoreIgnoresConditions",
            Self::Missing(_) | Self::RdbFilesMissing(_) => "ObjectMissing",
            Self::Damaged { .. } | Self::RdbFileInvalid { .. } => "ObjectDamaged",
            Self::RdbFileChanged(_) => RDB_FILE_CHANGED,
            Self::RdbFilesRejected(_) => "RdbFilesRejected",
            Self::NoKey(_) | Self::WrongKey(_) | Self::Unencrypted(_) => "WrongKey",
            Self::Later(_) => "LaterFormat",
            Self::NotRestorable(_) => "NoSuchMoment",
            Self::NoRoom { .. } | Self::NoTieredRoom { .. } => "NoRoomForData",
            Self::OutOfMemory { .. } | Self::DrillStopped { .. } | Self::RdbItemTooLarge(_) => {
                "BackupOutOfMemory"
            }
            Self::Node { .. } => "NodeFails",
            Self::File { .. } => "FileFails",
            Self::Differs(_) => "DataDiffers",
            Self::Task(_) | Self::DrillExited(_) => "InternalError",
        };
        Problem { reason: reason.to_owned(), message: self.to_string() }
    }
}
