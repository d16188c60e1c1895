//! Black-box tests of a single server: commands, authentication, limits, persistence, memory and
//! introspection.

mod admission;
mod advisories;
mod blocking;
mod blooms;
mod busy_scripts;
mod cli;
mod clients;
mod configuration;
mod durability;
mod eviction;
mod expiry;
mod field_expiry;
mod interop;
mod io_threads;
mod json;
mod lazyfree;
mod limits;
mod notifications;
mod observe;
mod process;
mod pubsub;
mod redis_8_8;
mod script_faults;
mod scripts;
mod single_server;
pub mod slow;
mod snapshots;
mod stopping;
mod streams;
mod tiering;
mod tls;
mod tools;
mod tracking;
mod transactions;
mod users;
