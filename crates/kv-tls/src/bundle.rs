//! The TLS configuration file that the operator writes for a cluster's nodes (`kv-tls-file`).

use std::fmt;

use serde::{Deserialize, Serialize};

/// A node's complete TLS configuration. It is stored in a single file, so a node never sees a partial update.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Bundle {
    /// Incremented on every change, so that no two versions of the file have the same digest.
    pub revision: u64,
    /// Which connections use TLS.
    pub mode: Mode,
    /// The node certificate followed by any intermediates, in PEM format.
    pub certificate: String,
    /// The certificate's private key, in PEM format.
    pub key: String,
    /// Certificates that other nodes may present during a renewal, in PEM format. Only the first certificate
    /// in each string is used.
    pub peers: Vec<String>,
    /// How client certificates are verified, or `None` if they are not requested.
    pub clients: Option<ClientCertificates>,
}

impl fmt::Debug for Bundle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bundle")
            .field("revision", &self.revision)
            .field("mode", &self.mode)
            .finish_non_exhaustive()
    }
}

/// Which connections use TLS. Nodes in adjacent modes can communicate, and the first mode is compatible with
/// nodes that have TLS disabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Mode {
    /// Nodes accept both TLS and plaintext. The operator and nodes connect in plaintext.
    Accept,
    /// Nodes accept both TLS and plaintext. The operator and nodes connect over TLS.
    Prefer,
    /// Nodes accept only TLS.
    Require,
}

/// How client certificates are verified.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClientCertificates {
    /// The CAs that issue client certificates, in PEM format.
    pub authorities: String,
    /// Whether clients without a certificate are rejected.
    pub required: bool,
    /// The certificate field that identifies the user, or `None` if all clients authenticate with a password.
    pub user_from: Option<UserFrom>,
}

/// The client certificate field that identifies the user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserFrom {
    /// The subject's common name.
    CommonName,
    /// The first URI subject alternative name that matches an existing user.
    Uri,
}
