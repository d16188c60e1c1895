//! The file that the operator writes for the nodes of a cluster with TLS (`kv-tls-file`).

use std::fmt;

use serde::{Deserialize, Serialize};

/// Everything that a node needs for TLS. One file holds all of it, so a node never sees half of a change.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Bundle {
    /// Counts the changes, so that no two versions of the file have the same digest.
    pub revision: u64,
    /// Which connections use TLS.
    pub mode: Mode,
    /// The certificate of the nodes, followed by intermediate ones, in PEM.
    pub certificate: String,
    /// The key of the certificate, in PEM.
    pub key: String,
    /// The certificates that other nodes may show during a renewal, in PEM. The first certificate of each text counts.
    pub peers: Vec<String>,
    /// How the certificates of clients are checked; `None` if clients are not asked for one.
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

/// Which connections use TLS. Nodes in neighbouring modes understand each other, and the first mode understands nodes without TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Mode {
    /// Nodes accept TLS and plaintext. Operator and nodes connect in plaintext.
    Accept,
    /// Nodes accept TLS and plaintext. Operator and nodes connect by TLS.
    Prefer,
    /// Nodes accept only TLS.
    Require,
}

/// How the certificates of clients are checked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClientCertificates {
    /// The CAs that sign them, in PEM.
    pub authorities: String,
    /// Whether a client without a certificate is refused.
    pub required: bool,
    /// The part of a certificate that names the client's user; `None` if all clients log in by password.
    pub user_from: Option<UserFrom>,
}

/// The part of a client's certificate that names its user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserFrom {
    /// The common name of the subject.
    CommonName,
    /// The first URI among the alternative names for which a user exists.
    Uri,
}
