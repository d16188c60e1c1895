//! What node, proxy and operator share on the network. The crate knows nothing of clusters.
//!
//! Replies in RESP2 and RESP3 have one parser, [`Token`], which copies nothing. On top of it, [`Scanner`] finds the end of
//! a reply that arrives in pieces, and [`Value`] is the content of a whole one. [`request`] and [`Command`] write requests.
//! A server's side of the protocol is in `kv_data::resp`.
//!
//! Each module that uses sockets has a feature of its name: `client` for tasks of tokio, `blocking` for threads, and
//! `health` for probes and metrics over HTTP.

#[cfg(feature = "blocking")]
pub mod blocking;
#[cfg(feature = "client")]
pub mod client;
#[cfg(feature = "health")]
pub mod health;
mod request;
mod scanner;
#[cfg(test)]
mod tests;
mod token;
mod value;

pub use request::{Command, request};
pub use scanner::Scanner;
pub use token::{BadReply, Token};
pub use value::{Reply, Value, info_field};
