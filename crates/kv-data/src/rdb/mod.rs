//! A reader and a writer for RDB, the snapshot format of Redis and Valkey.
//!
//! Source: `rdb.h` and `rdb.c` in Redis.

mod batch;
mod batches;
pub(crate) mod chunked;
mod cold;
pub(crate) mod collection;
mod extent;
pub(crate) mod fields;
mod finish;
mod load;
mod lzf;
pub(crate) mod module;
pub mod pace;
mod packed;
pub mod payload;
pub(crate) mod raw;
pub(crate) mod reader;
pub(crate) mod record;
pub(crate) mod source;
mod spool;
pub(crate) mod streams;
mod writer;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use crc_fast::CrcAlgorithm;
use kv_types::id::Epoch;

#[doc(hidden)]
pub use chunked::ChunkedValue;
pub use cold::ColdValues;
#[doc(hidden)]
pub use extent::Extent;
pub use fields::Layout;
pub use finish::{Finisher, Format};
pub use load::{LoadedSnapshot, load_matching, load_prepared, load_snapshot};
#[doc(hidden)]
pub use module::module_name;
pub use reader::{SnapshotKey, SnapshotValue, read_keys};
pub use writer::{Piece, PieceSink, RdbWriter};

#[allow(deprecated)]
pub use crate::compat::rdb::*;

/// The RDB version written when no hash has expiring fields. Redis 5 or later and all Valkey releases accept
/// this version, but may not support every type in the data: streams and functions need Redis 7.0 or Valkey,
/// and module values need their module. In the Valkey dialect, a stream's `DUMP` payload has version 11.
pub const WRITTEN_VERSION: u16 = 9;

/// The RDB variant of a server family. Redis and Valkey agree up to version 11. After that, they number
/// versions independently and assign different meanings to the same type codes and opcodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Dialect {
    /// Redis, and Valkey before 9: versions up to 79.
    #[default]
    Redis,
    /// Valkey 9 and later: versions 80 and above.
    Valkey,
}

impl Dialect {
    /// The dialect of a version.
    fn of(version: u16) -> Self {
        if version < FIRST_OF_VALKEY { Self::Redis } else { Self::Valkey }
    }

    /// Returns the first version that supports expiring hash fields, and its file header.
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

/// Opcodes, which appear in place of a value type.
mod opcode {
    /// The lowest number treated as an opcode, whether known or not.
    pub const FIRST: u8 = 224;
    /// Our extension, only in an AOF base file: a segment's number and ID, written before its first key.
    pub const SEGMENT: u8 = 224;
    /// Our extension, only in an AOF base file: a key and the disk location of its value.
    pub const COLD_KEY: u8 = 225;
    /// Our extension, only in an AOF base file: a key and its chunks.
    pub const CHUNKED_KEY: u8 = 226;
    /// Our extension for active-active sites, written before the first key: the number of client-visible databases and
    /// the version vector of each slot.
    pub const CONTEXTS: u8 = 227;
    /// Our extension for active-active sites: the write ID (dot) of the next key.
    pub const DOT: u8 = 228;
    /// Like [`CONTEXTS`], if writer IDs have been retired. Release 0.2.0 rejects this opcode instead of misreading the vectors.
    pub const CONTEXTS_WITH_FLOORS: u8 = 229;
    /// Redis dialect only.
    pub const HASH_TEMPLATES: u8 = 242;
    /// Redis dialect only.
    pub const KEY_META: u8 = 243;
    /// Valkey dialect only.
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

/// Value type codes.
pub(crate) mod kind {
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
    /// Valkey dialect only.
    pub const HASH_2: u8 = 22;
    /// This type and the following ones use the Redis numbering.
    pub const HASH_METADATA: u8 = 24;
    pub const HASH_LISTPACK_EX: u8 = 25;
    pub const STREAM_4: u8 = 26;
    pub const STREAM_5: u8 = 27;

    /// Whether `kind` is an unsupported type that some server is known to write.
    pub fn is_known(kind: u8) -> bool {
        describe(kind) != UNKNOWN
    }

    const UNKNOWN: &str = "unknown";

    pub const TEMPLATE_HASH: &str = "a hash that uses a Redis 8.10 hash template";

    /// The advice to append to an error about the unsupported feature with this description, if there is any.
    pub fn remedy(description: &str) -> &'static str {
        match description {
            TEMPLATE_HASH => {
                ": at the source, stop using HIMPORT, set hash-min-template-entries to 0, and recreate with HSET \
                 the hashes whose OBJECT ENCODING begins with \"template\""
            }
            _ => "",
        }
    }

    /// Describes an unsupported type for an error message.
    pub fn describe(kind: u8) -> &'static str {
        match kind {
            6 | 7 => "a module value",
            22 | 23 => "a hash from a Redis 7.4 release candidate, or a type from a newer Valkey",
            28 => "a Redis array",
            29..=32 => TEMPLATE_HASH,
            _ => UNKNOWN,
        }
    }
}

/// The source code of a function library.
pub type Text = Arc<[u8]>;

/// Prefix of the serialized cross-site replication state, in snapshots and in the replication stream.
pub const SITE_RECORD: &[u8] = b"kv-site:";

/// A snapshot's auxiliary fields (its metadata).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
pub struct AuxFields {
    /// Version of the writer (`redis-ver`).
    pub redis_ver: Option<String>,
    /// Creation time in Unix seconds (`ctime`).
    pub ctime: Option<i64>,
    /// Memory used by the data, in bytes (`used-mem`).
    pub used_mem: Option<u64>,
    /// The replication history that the data belongs to (`repl-id`).
    pub repl_id: Option<String>,
    /// The replication offset that the data corresponds to (`repl-offset`).
    pub repl_offset: Option<u64>,
    /// The database that is selected in the replication stream at that offset (`repl-stream-db`).
    pub repl_stream_db: Option<u32>,
    /// The write epoch: the epoch of the last barrier that the data contains (`kv-write-epoch`).
    pub write_epoch: Option<Epoch>,
    /// Whether the snapshot is an AOF base file (`aof-base`).
    pub aof_base: bool,
    /// The source code of the function libraries.
    pub functions: Vec<Text>,
    /// The shard's serialized cross-site replication state, starting with [`SITE_RECORD`] (`kv-site`).
    pub site_record: Option<Text>,
    /// Number of module data items that were skipped.
    pub left_out: u32,
    /// The unsupported module types whose auxiliary data, such as search indexes, was skipped.
    pub modules: Vec<String>,
}

/// A snapshot error and its position.
#[derive(Debug, thiserror::Error)]
#[error("RDB, at byte {offset}: {kind}")]
pub struct RdbError {
    /// Byte offset from the start of the snapshot.
    pub offset: u64,
    /// The error.
    pub kind: RdbErrorKind,
}

impl RdbError {
    /// Whether the input could not be read, as opposed to being invalid.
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
    /// The input ended unexpectedly.
    #[error("unexpected end of input: the file is truncated")]
    Truncated,
    /// This is not a snapshot.
    #[error("not an RDB file: it does not begin with REDIS or VALKEY and a version")]
    NotRdb,
    /// The version is not valid for the file's magic string.
    #[error("version {0} is not supported: Redis versions are 1 to 79, and Valkey versions begin at 80")]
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
    #[error("key {key:?} has type {kind} ({}), which is not supported{}", kind::describe(*kind), kind::remedy(kind::describe(*kind)))]
    UnsupportedType {
        /// The key, truncated if it is long.
        key: String,
        /// The RDB type code.
        kind: u8,
    },
    /// An opcode from a newer server. Its length is unknown, so the rest of the file cannot be read.
    #[error("opcode {0} is not supported: it was written by a newer server")]
    UnsupportedOperation(u8),
    /// Any other unsupported feature.
    #[error("{0} is not supported{remedy}", remedy = kind::remedy(.0))]
    Unsupported(&'static str),
    /// The value of a key is not valid.
    #[error("the value of key {key:?} is corrupt: {what}")]
    CorruptValue {
        /// The key, truncated if it is long.
        key: String,
        /// What is wrong with the value.
        what: &'static str,
    },
    /// Data outside a value is invalid.
    #[error("corrupt: {0}")]
    Corrupt(&'static str),
    /// The snapshot uses a database number that this node does not have.
    #[error("database {0} does not exist here: raise the databases directive")]
    Database(u64),
}
