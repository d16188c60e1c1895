//! The ledger is a consistency checker. Writers send unique values to a cluster during faults, and record
//! each outcome. The checker then reads everything back, and reports missing, duplicated and stale writes,
//! and the duration of write outages.
//!
//! [`lane`] and [`cluster_lane`] are the two kinds of writers, and [`route`] tracks the topology for them.
//! [`readback`] fetches the data, and [`check`] and [`outage`] analyze the results without I/O. [`session`]
//! coordinates a run, and [`wire`] lets a test control a run in another process, such as a pod.

mod book;
pub mod check;
mod cluster_lane;
pub use cluster_lane::connect as connect_cluster;
mod lane;
pub mod outage;
mod readback;
mod report;
pub mod route;
mod session;
pub mod wire;

pub use book::{Attempt, Book, Clock, Kind, Outcome};
pub use report::{LaneReport, Report, Tally};
pub use session::{Options, Session};

/// An error starting or verifying a ledger session.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No node answered with a slot map that covers all slots.
    #[error("no complete slot map from any of {seeds:?} within {waited_s} s; the last answer was: {last}")]
    NoSlotMap {
        /// The nodes that were queried.
        seeds: Vec<String>,
        /// Time waited, in seconds.
        waited_s: u64,
        /// The last error or answer.
        last: String,
    },
    /// Not every shard acknowledged a write in time.
    #[error("no write acknowledged within {waited_s} s by: {lanes}; tally: {tally}")]
    NoAcknowledgement {
        /// Time waited, in seconds.
        waited_s: u64,
        /// The writers that are still waiting.
        lanes: String,
        /// The write counts so far.
        tally: String,
    },
    /// The written data could not be read back.
    #[error("could not read back {keys} keys within {waited_s} s: {last}")]
    Unreadable {
        /// Number of keys that could not be read.
        keys: usize,
        /// Time waited, in seconds.
        waited_s: u64,
        /// The last error.
        last: String,
    },
    /// The client library refused the options.
    #[error("cannot create a client: {0}")]
    Client(#[from] redis::RedisError),
    /// The remote ledger process violated the [`wire`] protocol.
    #[error("the ledger process: {0}")]
    Wire(String),
}
