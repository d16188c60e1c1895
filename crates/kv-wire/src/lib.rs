//! Networking code shared by the node, proxy and operator. This crate is not cluster-aware.
//!
//! It must not know commands, slots or the keyspace.
//!
//! [`Token`] is a zero-copy parser for RESP2 and RESP3 replies. On top of it, [`Scanner`] finds the end of a
//! reply that arrives in pieces, and [`Value`] represents a complete reply. [`request`] and [`Command`]
//! encode requests. The server side of the protocol is in `kv_value::resp`.
//!
//! Each module that uses sockets is behind a feature of the same name: `client` for tokio tasks, `blocking`
//! for threads, and `health` for HTTP probes and metrics.

#[cfg(feature = "blocking")]
pub mod blocking;
#[cfg(feature = "client")]
pub mod client;
#[cfg(feature = "health")]
pub mod health;
mod request;
mod scanner;
mod skipper;
#[cfg(test)]
mod tests;
mod token;
mod value;

pub use request::{Command, request};
pub use scanner::Scanner;
#[doc(hidden)]
pub use skipper::Skipper;
pub use token::{BadReply, Token};
pub use value::{Reply, Value, info_field};
