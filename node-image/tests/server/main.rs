//! Black-box tests of a single server: commands, authentication, limits, persistence, memory and
//! introspection.
#![allow(missing_docs, clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod admission;
mod advisories;
mod blocking;
mod blooms;
mod busy_scripts;
mod cleanup;
mod cli;
mod clients;
#[path = "../commands/mod.rs"]
mod commands;
mod configuration;
mod connections;
mod disk;
mod durability;
mod eviction;
mod expiry;
mod field_expiry;
mod hit_rates;
mod host_memory;
mod interop;
mod io_threads;
mod json;
mod large_replies;
mod lazyfree;
mod limits;
mod memory;
mod notifications;
mod observe;
mod process;
mod pubsub;
mod redis_8_8;
mod script_faults;
mod scripts;
mod single_server;
mod snapshots;
mod stopping;
mod streamed_replies;
mod streams;
#[path = "../support/mod.rs"]
mod support;
mod tiering;
mod tls;
mod tools;
mod tracking;
mod transactions;
mod users;
