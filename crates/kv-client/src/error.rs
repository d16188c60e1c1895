//! Errors of requests to nodes.

use std::io;
use std::path::{Path, PathBuf};

pub type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A node is unreachable, or has rejected the request.
    #[error("{node}: {why}")]
    Node { node: String, why: String },
    /// The password or the certificates cannot be read.
    #[error("cannot use {}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
}

impl Error {
    /// Returns a function that attaches `path` to an I/O error.
    pub(crate) fn file(path: &Path) -> impl FnOnce(io::Error) -> Self + use<'_> {
        move |source| Self::File { path: path.to_owned(), source }
    }
}
