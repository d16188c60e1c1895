//! Released items of `keyspace::tier`.

pub use crate::value::chunked::ChunkTable as Parts;
