//! A node's part in leases, elections and acknowledgments, as state machines without I/O.
//!
//! This crate must not know sockets, threads, clocks, randomness or the keyspace.
