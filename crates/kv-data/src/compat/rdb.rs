//! Released items of `rdb`.

pub use crate::rdb::chunked::ChunkedValue as PartedValue;
