//! The errors of the local provider.

use std::path::PathBuf;

use super::admit;
use super::layout::LayoutError;
use super::ports::PortError;

/// Why the local provider failed.
#[derive(Debug, thiserror::Error)]
pub enum LocalError {
    /// A file of the cluster's folder cannot be used.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// The KvCluster in the folder is missing or not valid.
    #[error(transparent)]
    Admit(#[from] admit::AdmitError),
    /// The password of the source is missing.
    #[error(
        "spec.source.secretRef.name: without Kubernetes the password of the source is read from {0}, and its user, if it \
         is not the default one, from the file username beside it; put it there"
    )]
    NoSecret(PathBuf),
    /// The certificates of the source are missing.
    #[error(
        "spec.source.tls.secretRef.name: without Kubernetes the authorities that sign the source's certificate are read from \
         {0}, and the certificate that it asks for, if it does, from the files tls.crt and tls.key beside it; put them there, in PEM"
    )]
    NoCertificates(PathBuf),
    /// The spec names an issuer of cert-manager.
    #[error(
        "cert-manager needs Kubernetes; use spec.tls.secretRef, or neither field for a CA of the operator"
    )]
    NoIssuer,
    /// A Secret of the user has a name that the operator needs.
    #[error("the operator needs the folder {0} for a Secret of its own; give your Secret another name")]
    SecretTaken(PathBuf),
    /// The folder is a copy of one whose nodes run.
    #[error(
        "{dir} is a copy of a cluster that runs: the process {pid} works in {other}; two of the same nodes must not run. Stop \
         that cluster with `kv-operator local down` first, or make a new one in another folder with `kv-operator local up -f \
         FILE --dir NEW`"
    )]
    Copy {
        /// The folder.
        dir: PathBuf,
        /// The folder in which a node of the original runs.
        other: PathBuf,
        /// Process id of that node.
        pid: i32,
    },
    /// The control password is gone, and a node still uses it.
    #[error(
        "{path} is gone, and {node} runs (process {pid}), which takes no other password: put the file back, or stop the nodes \
         with `kv-operator local down`; the next `up` starts them with a new one"
    )]
    NoControlPassword {
        /// The file.
        path: PathBuf,
        /// Name of that node.
        node: String,
        /// Process id of that node.
        pid: i32,
    },
    /// A port of a node cannot be used.
    #[error("{node}: {source}")]
    Port {
        /// Name of the node.
        node: String,
        /// What is wrong with the port.
        source: PortError,
    },
}
