//! RDB, the snapshot format of Redis and Valkey: a reader and a writer.
//!
//! Source: `rdb.h` and `rdb.c` of Redis.

mod batch;
mod batches;
mod blooms;
mod cold;
pub mod dump;
mod fields;
mod finish;
mod load;
mod lzf;
pub mod pace;
mod packed;
mod parted;
mod reader;
pub(crate) mod record;
mod redis_blooms;
mod source;
mod spool;
mod streams;
mod writer;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use crc_fast::CrcAlgorithm;
use kv_core::id::Epoch;

pub use blooms::bloom_blocks;
pub(crate) use blooms::decode_bloom;
pub use cold::ColdValues;
pub use fields::Layout;
pub use finish::{Finisher, Format};
pub use load::{Loaded, load, load_after, load_some};
pub use parted::PartedValue;
pub use reader::{Content, Item, read};
pub use redis_blooms::bloom_header;
pub(crate) use redis_blooms::bloom_of_header;
pub use writer::{Piece, RdbWriter};

/// The version that is written unless fields of hashes expire. It is the oldest one with every other type and field that we
/// use, so Redis from 5 on and every Valkey can read it. (Redis 7.0 refuses version 11.)
pub const WRITTEN_VERSION: u16 = 9;

/// The format of one family of servers. Up to version 11 they agree. From then on Redis and Valkey count versions
/// separately, and give different meanings to the same numbers of types and operations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Dialect {
    /// Redis, and Valkey before 9: versions up to 79.
    #[default]
    Redis,
    /// Valkey from 9 on: versions from 80 on.
    Valkey,
}

impl Dialect {
    /// The dialect of a version.
    fn of(version: u16) -> Self {
        if version < FIRST_OF_VALKEY { Self::Redis } else { Self::Valkey }
    }

    /// The first version that has hashes whose fields expire, and the first bytes of its files.
    fn with_expiring_fields(self) -> (u16, &'static [u8; 9]) {
        match self {
            Self::Redis => (12, b"REDIS0012"),
            Self::Valkey => (FIRST_OF_VALKEY, b"VALKEY080"),
        }
    }
}

/// The first version that begins with `VALKEY` instead of `REDIS`.
const FIRST_OF_VALKEY: u16 = 80;

/// The checksum at the end of a file: CRC-64 as Redis computes it.
const CRC: CrcAlgorithm = CrcAlgorithm::Crc64Redis;

/// The first version whose files end with a checksum.
const FIRST_WITH_CRC: u16 = 5;

/// Operation codes. They appear in the place of a value's type.
mod opcode {
    /// The lowest number that is taken for an operation, known or not.
    pub const FIRST: u8 = 224;
    /// Our own, only in the base of an append-only file: the number and the id of a segment, before its first key.
    pub const SEGMENT: u8 = 224;
    /// Our own, likewise: a key and its stub.
    pub const COLD_KEY: u8 = 225;
    /// Our own, likewise: a key and its parts.
    pub const PARTED_KEY: u8 = 226;
    /// Our own, before the first key of an active-active site: the number of databases that clients see, and the contexts of the slots.
    pub const CONTEXTS: u8 = 227;
    /// Our own, likewise: the dot of the next key.
    pub const DOT: u8 = 228;
    /// In the dialect of Redis.
    pub const KEY_META: u8 = 243;
    /// In the dialect of Valkey.
    pub const SLOT_IMPORT: u8 = 243;
    pub const SLOT_INFO: u8 = 244;
    pub const FUNCTION2: u8 = 245;
    pub const FUNCTION_PRE_GA: u8 = 246;
    pub const MODULE_AUX: u8 = 247;
    pub const IDLE: u8 = 248;
    pub const FREQ: u8 = 249;
    pub const AUX: u8 = 250;
    pub const RESIZE_DB: u8 = 251;
    pub const EXPIRE_TIME_MS: u8 = 252;
    pub const EXPIRE_TIME: u8 = 253;
    pub const SELECT_DB: u8 = 254;
    pub const EOF: u8 = 255;
}

/// Types of values.
mod kind {
    pub const STRING: u8 = 0;
    pub const LIST: u8 = 1;
    pub const SET: u8 = 2;
    pub const ZSET: u8 = 3;
    pub const HASH: u8 = 4;
    pub const ZSET_2: u8 = 5;
    pub const MODULE: u8 = 7;
    pub const HASH_ZIPMAP: u8 = 9;
    pub const LIST_ZIPLIST: u8 = 10;
    pub const SET_INTSET: u8 = 11;
    pub const ZSET_ZIPLIST: u8 = 12;
    pub const HASH_ZIPLIST: u8 = 13;
    pub const LIST_QUICKLIST: u8 = 14;
    pub const STREAM: u8 = 15;
    pub const HASH_LISTPACK: u8 = 16;
    pub const ZSET_LISTPACK: u8 = 17;
    pub const LIST_QUICKLIST_2: u8 = 18;
    pub const STREAM_2: u8 = 19;
    pub const SET_LISTPACK: u8 = 20;
    pub const STREAM_3: u8 = 21;
    /// In the dialect of Valkey.
    pub const HASH_2: u8 = 22;
    /// From here on the numbers are those of Redis.
    pub const HASH_METADATA: u8 = 24;
    pub const HASH_LISTPACK_EX: u8 = 25;
    pub const STREAM_4: u8 = 26;
    pub const STREAM_5: u8 = 27;

    /// Whether any server has this type.
    pub fn is_known(kind: u8) -> bool {
        describe(kind) != UNKNOWN
    }

    const UNKNOWN: &str = "unknown";

    /// Describes a type that cannot be read, for the text of an error.
    pub fn describe(kind: u8) -> &'static str {
        match kind {
            6 | 7 => "a value of a module",
            22 | 23 => "a hash of a release candidate of Redis 7.4, or a type of a newer Valkey",
            28 => "an array of Redis",
            _ => UNKNOWN,
        }
    }
}

/// The text of a library of functions.
pub type Text = Arc<[u8]>;

/// The beginning of the one text in [`Aux::functions`] that is no library, but the record of a shard about its sites. Snapshots have it
/// as the auxiliary field `kv-site`. No library begins like this.
pub const SITE_RECORD: &[u8] = b"kv-site:";

/// The auxiliary fields of a snapshot, which describe it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Aux {
    /// Version of the writer (`redis-ver`).
    pub redis_ver: Option<String>,
    /// When the snapshot was made, in seconds since 1970 (`ctime`).
    pub ctime: Option<i64>,
    /// Bytes that the data took in memory (`used-mem`).
    pub used_mem: Option<u64>,
    /// The replication history that the data belongs to (`repl-id`).
    pub repl_id: Option<String>,
    /// The offset in that history which the data corresponds to (`repl-offset`).
    pub repl_offset: Option<u64>,
    /// The database that is selected in the replication stream at that offset (`repl-stream-db`).
    pub repl_stream_db: Option<u32>,
    /// The write epoch: the epoch of the last barrier that the data contains (`kv-write-epoch`).
    pub write_epoch: Option<Epoch>,
    /// Whether the snapshot is the base of an append-only file (`aof-base`).
    pub aof_base: bool,
    /// The texts of the libraries of functions, and perhaps a [`SITE_RECORD`]. Programs construct this type, so it can get no further field.
    pub functions: Vec<Text>,
    /// How many items of module data the snapshot contained. They were skipped.
    pub left_out: u32,
}

/// An error in a snapshot, and where it is.
#[derive(Debug, thiserror::Error)]
#[error("RDB, at byte {offset}: {kind}")]
pub struct RdbError {
    /// The offset in bytes from the beginning.
    pub offset: u64,
    /// The error.
    pub kind: RdbErrorKind,
}

impl RdbError {
    /// Whether the bytes could not be read at all. Otherwise they were read, but are not valid.
    #[must_use]
    pub fn is_io(&self) -> bool {
        matches!(self.kind, RdbErrorKind::Io(_) | RdbErrorKind::Truncated)
    }
}

/// An error in a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum RdbErrorKind {
    /// Reading failed.
    #[error("cannot be read: {0}")]
    Io(std::io::Error),
    /// The bytes end too early.
    #[error("it ends too early: the file is cut off")]
    Truncated,
    /// This is not a snapshot.
    #[error("it does not begin with REDIS or VALKEY and a version: this is no RDB file")]
    NotRdb,
    /// No server has this version after these first bytes.
    #[error("version {0} is not supported: those of Redis are 1 to 79, those of Valkey begin at 80")]
    Version(u16),
    /// The checksum at the end does not match the content.
    #[error("CRC error: the checksum is {found:016x} but must be {expected:016x}: the file is corrupt")]
    Checksum {
        /// The checksum of the content.
        expected: u64,
        /// The checksum at the end of the file.
        found: u64,
    },
    /// A value has a type that is not supported.
    #[error("key {key:?} has type {kind} ({}), which is not supported", kind::describe(*kind))]
    UnsupportedType {
        /// The key, shortened if it is long.
        key: String,
        /// The number of the type in the format.
        kind: u8,
    },
    /// An operation of a newer server. Its length is not known, so nothing behind it can be read.
    #[error("operation {0} is not supported: it was written by a newer server")]
    UnsupportedOperation(u8),
    /// Something else that is not supported.
    #[error("{0} is not supported")]
    Unsupported(&'static str),
    /// The value of a key is not valid.
    #[error("the value of key {key:?} is corrupt: {what}")]
    CorruptValue {
        /// The key, shortened if it is long.
        key: String,
        /// What is wrong with it.
        what: &'static str,
    },
    /// Something outside of a value is not valid.
    #[error("corrupt: {0}")]
    Corrupt(&'static str),
    /// The number of a database that this node does not have.
    #[error("database {0} does not exist here: raise the directive databases")]
    Database(u64),
}
