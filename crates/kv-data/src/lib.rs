//! A node's data structures, and the commands that operate only on data.
//!
//! This crate opens no sockets or files, and knows nothing about clients or clusters. Commands receive the
//! time, random numbers and directives as arguments. Commands run on the caller's thread. Background threads
//! free large values (`keyspace::LazyFree`), load snapshots, and read and compact cold values.

pub mod active;
pub mod command;
pub mod keyspace;
mod murmur;
pub mod rdb;
pub mod resp;

#[cfg(test)]
mod testing;
