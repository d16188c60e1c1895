//! TLS with clients and with other servers.
//!
//! A new client is greeted on a thread for handshakes, and then served like any other ([`Socket`]). A connection to another server
//! has a thread of its own ([`connect`]).

mod allowed;
mod certificates;
mod ciphers;
mod context;
mod greeter;
mod outgoing;
mod renewal;
mod socket;

pub use allowed::Allowed;
pub use certificates::{Auth, Identity, Member, Passphrase, Pem, TlsError};
pub use context::{Cluster, Context, Setup};
pub use greeter::{Greeter, Guest, HANDSHAKE, is_of_cluster};
pub use outgoing::connect;
pub use renewal::Renewal;
pub use socket::Socket;

/// The files that a client takes.
#[deprecated(note = "a client takes one file, with or without TLS")]
pub const FILES_PER_CLIENT: usize = 1;
