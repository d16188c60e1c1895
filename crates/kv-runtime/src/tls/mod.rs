//! TLS for incoming and outgoing connections.
//!
//! A new client's handshake runs on a dedicated thread, after which it is served like any other client
//! ([`Socket`]). Each outgoing connection has its own thread ([`connect`]).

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

#[expect(deprecated)]
pub use crate::compat::FILES_PER_CLIENT;
