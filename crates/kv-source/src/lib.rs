//! Examines the source of a migration without changing it. All I/O is blocking.
//!
//! This crate must not know the keyspace or the target cluster, so that the CLI can use it too.
//!
//! | module | contents |
//! |---|---|
//! | `connection`, `access` | pipelined requests, authentication and TLS |
//! | `info` | the facts in a reply to `INFO` |
//! | `topology` | finding the masters |
//! | `survey` | what a server permits, and what it has in addition to keys |
//! | `obstacle` | what cannot be migrated, and the remedies |
//! | `check` | the complete examination for `source check` |
//!
//! This crate is internal to the command line and `kv-migrate`, and has no stable API.

#![doc(hidden)]

mod access;
mod check;
mod connection;
mod error;
mod info;
mod obstacle;
mod survey;
mod topology;

pub use access::Access;
pub use check::{Check, check};
pub use connection::{Connection, Header, MAX_ELEMENT};
pub use error::{Error, Result};
pub use info::Info;
pub use obstacle::{Kind, Obstacle, quoted};
pub use survey::{ChangeSource, Extras, Survey, libraries, subscribe};
pub use topology::{Master, Topology};
