//! Why a copy or a cutover failed.

use std::io;

use kv_archive::Address;
use kv_data::rdb::RdbError;
use kv_protocol::continuity::Discontinuity;
use kv_source::{MAX_ELEMENT, quoted};

pub(crate) type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Request(#[from] kv_source::Error),
    #[error(transparent)]
    Node(#[from] kv_client::Error),
    #[error("cannot use the scratch directory: {0}")]
    Scratch(io::Error),
    #[error("the copy was stopped")]
    Stopped,
    #[error("a thread terminated unexpectedly; see the log of kv-backup")]
    Panicked,
    #[error("{0} does not allow PSYNC: set spec.source.method to Auto or Scan")]
    NoPsync(Address),
    #[error("the snapshot of {server} cannot be read: {cause}")]
    Snapshot { server: Address, cause: RdbError },
    #[error("the replication stream contains {0}, which cannot be routed")]
    Unroutable(String),
    #[error(
        "{0} cannot resume replication; if this repeats, raise its repl-backlog-size and its \
         client-output-buffer-limit for replicas"
    )]
    NoResume(Address),
    #[error("{cause} ({server})")]
    CopyKept { server: Address, cause: Discontinuity },
    #[error("{0} has restarted or been replaced")]
    SourceReplaced(Address),
    #[error("{0} ran FLUSHALL, FLUSHDB or SWAPDB")]
    Flushed(Address),
    #[error("too many keys are waiting to be read again")]
    TooManyChanges,
    #[error("the source's masters or their slots have changed")]
    TopologyChanged,
    #[error("the shards that need a copy have changed")]
    ShardsChanged,
    #[error("shard {0} has lost data that was already sent")]
    ShardLostData(u16),
    #[error("{node} rejected the data: {problem}")]
    Rejected { node: String, problem: String },
    #[error(
        "key {} has an element of more than {} MiB: remove it, or add the key to spec.source.exclude.keys",
        quoted(.0), MAX_ELEMENT >> 20
    )]
    TooLarge(Vec<u8>),
    #[error("stream {} has too many pending entries to be read without DUMP: acknowledge some", quoted(.0))]
    TooManyPending(Vec<u8>),
    #[error("key {} cannot be read ({cause}): delete it, or add it to spec.source.exclude.keys", quoted(key))]
    Unreadable { key: Vec<u8>, cause: String },
    #[error("the reported keys are gone, but there were more than could be remembered")]
    ForgottenFindings,
    #[error(
        "{0} does not allow CLIENT PAUSE WRITE: set spec.source.writers to Stopped, and stop the writers before \
         removing spec.source"
    )]
    CannotPause(Address),
    #[error("the source is still receiving writes: stop its writers")]
    StillWritten,
    #[error("key {} differs after being copied again: stop its writers, or add it to spec.source.exclude.keys", quoted(.0))]
    Differs(Vec<u8>),
    #[error(
        "the source has {expected} keys without a TTL, but the copy has {found}; if the source hides keys from this \
         user, list them in spec.source.exclude.keys"
    )]
    KeyCount { expected: u64, found: u64 },
    #[error("{0}")]
    NotReady(String),
    #[error("the operator did not confirm the cutover")]
    Unconfirmed,
}

impl Error {
    /// Whether a worker can continue after reconnecting. Any other error restarts the whole copy.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Self::Request(_) | Self::Node(_) | Self::NotReady(_) | Self::CopyKept { .. })
    }

    /// Whether scanning would avoid this failure of replication.
    pub(crate) fn calls_for_scan(&self) -> bool {
        match self {
            Self::Snapshot { cause, .. } => !cause.is_io(),
            Self::NoPsync(_) | Self::Unroutable(_) | Self::Flushed(_) | Self::TooManyChanges => true,
            Self::Rejected { problem, .. } => !problem.contains("the databases directive"),
            Self::Unreadable { .. } | Self::KeyCount { .. } => true,
            _ => false,
        }
    }
}
