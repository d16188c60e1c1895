//! The proxy: one address in front of a cluster, for clients that know only a single server.
//!
//! `plan`, `pipeline`, `refusal`, `freshness` and `table` decide, and do no I/O. The threads of `worker` serve clients. The
//! thread of `watch` finds out which node is what, and tells the workers.

pub mod config;
mod freshness;
mod health;
mod net;
mod pipeline;
mod plan;
mod process;
mod refusal;
mod scripts;
mod shared;
mod stats;
mod table;
mod tls;
mod view;
mod watch;
mod wire;
mod worker;

pub use process::{StartError, run, run_with};
