//! A node's data structures, and the commands that operate only on data.
//!
//! This crate opens no sockets and only temporary files, and knows nothing about clients or clusters. Commands receive the
//! time, random numbers and directives as arguments. Commands run on the caller's thread. Background threads
//! free large values (`keyspace::LazyFree`), load snapshots, and read and compact cold values.
//!
//! The modules form layers. `value` and `page` are at the bottom, and depend on each other because pages hold
//! values and large hashes consist of pages. `keyspace` arranges pages into databases, `rdb` serializes them,
//! and `command`, `active` and `transfer` are at the top. `types` adds module types such as Bloom filters. `compat` adapts
//! released interfaces to the current ones. Items hidden from this documentation are not a stable API.

pub mod active;
pub mod command;
#[cfg_attr(clippy, deprecated = "kept for external programs only")]
mod compat;
pub mod keyspace;
mod murmur;
mod page;
mod prefetch;
pub mod rdb;
pub mod resp;
#[doc(hidden)]
pub mod transfer;
pub mod types;
pub mod value;

#[cfg(test)]
mod testing;
