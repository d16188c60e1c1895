//! Replication errors, and their reasons in the cluster's status.

use std::io;
use std::path::{Path, PathBuf};

use kv_protocol::backup::orders::Problem;

pub(crate) type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{node}: {why}")]
    Node { node: String, why: String },
    #[error("cannot use {}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("{}", .0.message)]
    Sites(Problem),
    #[error("a task terminated unexpectedly: {0}")]
    Task(#[from] tokio::task::JoinError),
}

impl From<kv_client::Error> for Error {
    fn from(error: kv_client::Error) -> Self {
        match error {
            kv_client::Error::Node { node, why } => Self::Node { node, why },
            kv_client::Error::File { path, source } => Self::File { path, source },
        }
    }
}

impl From<kv_protocol::sites::Hindrance> for Error {
    fn from(hindrance: kv_protocol::sites::Hindrance) -> Self {
        Self::Sites(hindrance.problem())
    }
}

impl Error {
    /// Returns a function that attaches `path` to an I/O error.
    pub(crate) fn file(path: &Path) -> impl FnOnce(io::Error) -> Self + use<'_> {
        move |source| Self::File { path: path.to_owned(), source }
    }

    pub(crate) fn problem(&self) -> Problem {
        let reason = match self {
            Self::Node { .. } => "NodeFails",
            Self::File { .. } => "FileFails",
            Self::Task(_) => "InternalError",
            Self::Sites(problem) => &problem.reason,
        };
        Problem { reason: reason.to_owned(), message: self.to_string() }
    }
}
