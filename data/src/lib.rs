//! The data of a node, and the commands that work on data alone.
//!
//! This crate opens no sockets and no files, and does not depend on clients or clusters. The time, random numbers and
//! directives are arguments of a command. One thread frees large values (`keyspace::LazyFree`); everything else runs on
//! the caller's thread.

pub mod active;
pub mod command;
pub mod keyspace;
mod murmur;
pub mod rdb;
pub mod resp;

#[cfg(test)]
mod testing;
