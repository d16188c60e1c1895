//! Transfers keys of any size in bounded memory, by splitting their values into chunks.
//!
//! A chunk consists of ordinary write commands of about [`CHUNK`] bytes, so every release, replica and AOF can
//! apply it. Strings are split, but a single element of a collection is not.
//!
//! | source | interface |
//! |---|---|
//! | a keyspace | [`Batch`] for small keys, [`Large`] for a value that clients change meanwhile |
//! | a snapshot | [`read_chunks`], or [`read_raw`] to write another snapshot |

pub mod effects;
mod entries;
mod large;
mod pending;
mod queue;
mod snapshot;
mod snapshot_stream;
mod streams;
#[cfg(test)]
mod tests;

pub use entries::{Batch, Elements, in_database, push_entry, push_removal, push_select, push_updates};
pub use large::{Large, Sent, any_time, string_part};
pub use snapshot::{Chunk, read_chunks, read_supported_chunks};

pub use crate::rdb::raw::{CHUNK, RawChunk, read_raw, read_raw_as_redis};
