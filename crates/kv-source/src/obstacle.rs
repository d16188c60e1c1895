//! What can and cannot be migrated.

use kv_archive::{Address, module_of};

/// The types of values that can be migrated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    String,
    /// A string that Kvrocks stores as a separate type.
    Bitmap,
    List,
    Set,
    SortedSet,
    Hash,
    Stream,
    Json,
    Bloom,
}

impl Kind {
    /// Interprets the reply to `TYPE`. Only `DUMP` can read a Bloom filter.
    pub fn of(name: &str, can_dump: bool) -> Option<Self> {
        Some(match name {
            "string" => Self::String,
            "bitmap" => Self::Bitmap,
            "list" => Self::List,
            "set" => Self::Set,
            "zset" => Self::SortedSet,
            "hash" => Self::Hash,
            "stream" => Self::Stream,
            "ReJSON-RL" => Self::Json,
            "MBbloom--" | "bloomfltr" if can_dump => Self::Bloom,
            _ => return None,
        })
    }
}

/// Formats a key for a message.
pub fn quoted(key: &[u8]) -> String {
    let (shown, rest) =
        key.get(..100).filter(|start| start.len() < key.len()).map_or((key, ""), |start| (start, "..."));
    match str::from_utf8(shown) {
        Ok(text) => format!("{text:?}{rest}"),
        Err(_) => format!("\"{}\"{rest}", shown.escape_ascii()),
    }
}

fn keys(count: u64, example: &[u8]) -> String {
    match count {
        ..=1 => format!("key {}", quoted(example)),
        _ => format!("key {} and {} more", quoted(example), count - 1),
    }
}

fn listed(names: &[String]) -> String {
    names.get(..20).map_or_else(|| names.join(", "), |first| first.join(", ") + ", ...")
}

/// Something that a migration would lose or break.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Obstacle {
    #[error(
        "values of type {name} cannot be copied ({}): delete them, or add {} to spec.source.exclude.modules",
        keys(*count, example), module_of(name)
    )]
    Type { name: String, count: u64, example: Vec<u8> },
    #[error(
        "both {} and {} have {}: delete the outdated copies, or add the keys to spec.source.exclude.keys",
        servers[0], servers[1], keys(*count, example)
    )]
    Duplicate { servers: [Address; 2], count: u64, example: Vec<u8> },
    #[error("search indexes cannot be copied ({}): drop them, or add search to spec.source.exclude.modules", listed(.0))]
    Indexes(Vec<String>),
    #[error(
        "the source has the search module, but does not list its indexes: allow FT._LIST, or add search to \
         spec.source.exclude.modules"
    )]
    UnlistedIndexes,
    #[error(
        "the data of the module {0} cannot be copied: to leave it out, add {0} to spec.source.exclude.modules"
    )]
    ModuleData(String),
    #[error(
        "the function library {0} does not load on the nodes: change or delete it, or add it to \
         spec.source.exclude.functions"
    )]
    Library(String),
    #[error(
        "the servers have different versions of the function library {0}: load the same one on all, or add it to \
         spec.source.exclude.functions"
    )]
    LibraryVersions(String),
    #[error(
        "the source does not list its function libraries: allow FUNCTION LIST, or add \"*\" to \
         spec.source.exclude.functions"
    )]
    UnlistedLibraries,
    #[error("clients have used commands that will fail after the cutover: {}", listed(.0))]
    Commands(Vec<String>),
    #[error("the keys cannot be examined, so allow the user to run read commands: {0}")]
    Unreadable(String),
}
