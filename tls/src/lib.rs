//! TLS as operator, nodes and proxies share it, and their one reader of certificates, keys and passwords.
//! The crate opens no file and no socket.
//!
//! All nodes of a cluster serve one certificate. Operator and nodes recognise each other by exactly this certificate, not by its
//! issuer: other certificates of the same CA open nothing, and an expired certificate stops neither replication nor failover.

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
