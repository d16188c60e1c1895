//! TLS support shared by the operator, nodes and proxies, including their common parser for certificates,
//! keys and passwords. This crate opens no files or sockets.
//!
//! It must not know RESP, shards or where certificates are stored.
//!
//! All nodes in a cluster serve the same certificate. The operator and nodes authenticate each other by
//! pinning this certificate rather than by checking its issuer. Other certificates from the same CA therefore
//! cannot impersonate a node, and an expired certificate does not interrupt replication or failover.

mod adapted;
mod authorities;
mod bundle;
mod certificate;
mod chain;
mod clients;
mod der;
mod error;
mod pem;
mod pinned;
mod provider;
mod servers;
mod session;
#[cfg(test)]
mod tests;
mod text;

pub use self::pem::{read_certificates, read_key, write_certificates, write_key};
pub use authorities::{Authorities, Purpose};
pub use bundle::{Bundle, ClientCertificates, Mode, UserFrom};
pub use certificate::{Certificate, NoCertificate};
pub use chain::{certificates, certified, key_pair};
pub use clients::Clients;
pub use error::{Unreadable, Unusable, explain, explained};
pub use pinned::PROTOCOL;
pub use provider::provider;
pub use servers::{Servers, has_name};
pub use session::Session;
pub use text::{binary_password, decoded, password, text};
