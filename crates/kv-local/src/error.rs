//! The errors of the local provider.

use std::path::PathBuf;

use super::admit;
use super::layout::LayoutError;
use super::ports::PortError;

/// Why the local provider failed.
#[derive(Debug, thiserror::Error)]
pub enum LocalError {
    /// A file in the cluster directory cannot be used.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// The stored KvCluster is missing or invalid.
    #[error(transparent)]
    Admit(#[from] admit::AdmitError),
    /// The source's password is missing.
    #[error(
        "spec.source.secretRef.name: in local mode, the source's password is read from {0}; create that \
         file, plus a file named username in the same directory for a non-default user"
    )]
    NoSecret(PathBuf),
    /// The source's certificates are missing.
    #[error(
        "spec.source.tls.secretRef.name: in local mode, the source's CA certificates are read from {0}, \
         and the client certificate, if required, from tls.crt and tls.key in the same directory; create \
         these files in PEM format"
    )]
    NoCertificates(PathBuf),
    /// The spec references a cert-manager issuer.
    #[error(
        "cert-manager requires Kubernetes; use spec.tls.secretRef, or omit both fields to use an \
         operator-managed CA"
    )]
    NoIssuer,
    /// A user's Secret has a name that the operator needs.
    #[error("the operator needs the directory {0} for its own Secret; rename your Secret")]
    SecretTaken(PathBuf),
    /// The directory is a copy of a running cluster's directory.
    #[error(
        "{dir} is a copy of a running cluster (process {pid} is using {other}), and the same node must \
         not run twice. Stop that cluster with `kv-operator local down` first, or create a new one in \
         another directory with `kv-operator local up -f FILE --dir NEW`"
    )]
    Copy {
        /// The cluster directory.
        dir: PathBuf,
        /// The directory of a running node in the original cluster.
        other: PathBuf,
        /// Process id of that node.
        pid: i32,
    },
    /// The control password file is missing while a node still uses the password.
    #[error(
        "{path} is missing, and {node} is still running with that password (process {pid}): restore the \
         file, or stop the nodes with `kv-operator local down`; the next `up` will generate a new password"
    )]
    NoControlPassword {
        /// The file.
        path: PathBuf,
        /// Name of that node.
        node: String,
        /// Process id of that node.
        pid: i32,
    },
    /// One of a node's ports cannot be used.
    #[error("{node}: {source}")]
    Port {
        /// Name of the node.
        node: String,
        /// What is wrong with the port.
        source: PortError,
    },
}
