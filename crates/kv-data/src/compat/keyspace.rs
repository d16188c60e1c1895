//! Released items of `keyspace`.

pub use super::value;
