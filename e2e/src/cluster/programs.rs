//! Locates the binaries under test.

use std::path::{Path, PathBuf};

use tokio::process::Command;

use super::{Error, Result};

/// The directory that contains `kv-operator` and `kv-node`.
#[derive(Clone, Debug)]
pub struct Programs(pub(crate) PathBuf);

impl Programs {
    /// Uses `KV_BIN_DIR` if set, or else the build directory of the running binary.
    ///
    /// # Errors
    /// If a binary is missing or stale.
    pub fn find() -> Result<Self> {
        kv_testkit::binaries::find(&["kv-operator", "kv-node"]).map(Self).map_err(Error::Unexpected)
    }

    /// Builds the binaries of an earlier release from the repository's history, unless they are cached.
    ///
    /// # Errors
    /// If the build fails.
    pub async fn of_commit(commit: &str) -> Result<Self> {
        Self::build(commit, &["kv-operator", "kv-node", "kv-proxy", "kv-backup"]).await
    }

    /// Like [`Programs::of_commit`], but builds only `kv-node`, and returns its path.
    ///
    /// # Errors
    /// If the build fails.
    pub async fn node_of_commit(commit: &str) -> Result<PathBuf> {
        Ok(Self::build(commit, &["kv-node"]).await?.path("kv-node"))
    }

    async fn build(commit: &str, binaries: &[&str]) -> Result<Self> {
        let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/build/earlier"));
        command.arg(commit).args(binaries);
        Ok(Self(Path::new(super::local::output(command).await?.trim()).join("built/out")))
    }

    /// The path to a binary.
    #[must_use]
    pub fn path(&self, program: &str) -> PathBuf {
        self.0.join(program)
    }
}
