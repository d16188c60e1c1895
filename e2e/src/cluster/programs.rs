//! Locates the binaries under test.

use std::path::{Path, PathBuf};

use tokio::process::Command;

use super::{Error, Result};

/// The directory that contains `kv-operator` and `kv-node`.
#[derive(Clone, Debug)]
pub struct Programs(pub(super) PathBuf);

impl Programs {
    /// Uses `KV_BIN_DIR` if set, or else the build directory of the running binary.
    ///
    /// # Errors
    /// If a required binary is missing.
    pub fn find() -> Result<Self> {
        let folder = match std::env::var_os("KV_BIN_DIR") {
            Some(folder) => PathBuf::from(folder),
            None => built_into()?,
        };
        let folder = std::path::absolute(folder)?;
        for program in ["kv-operator", "kv-node"] {
            if !folder.join(program).is_file() {
                return Err(Error::NoProgram {
                    program: program.into(),
                    folder: folder.display().to_string(),
                });
            }
        }
        Ok(Self(folder))
    }

    /// Builds the binaries of an earlier release from the repository's history, unless they are cached.
    ///
    /// # Errors
    /// If the build fails.
    pub async fn of_commit(commit: &str) -> Result<Self> {
        let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/build/earlier"));
        command.args([commit, "kv-operator", "kv-node", "kv-proxy", "kv-backup"]);
        Ok(Self(Path::new(super::local::output(command).await?.trim()).join("built/out")))
    }

    /// The path to a binary.
    #[must_use]
    pub fn path(&self, program: &str) -> PathBuf {
        self.0.join(program)
    }
}

/// The build output directory. Test binaries are in its `deps` subdirectory.
fn built_into() -> Result<PathBuf> {
    let me = std::env::current_exe()?;
    let folder = me.parent().unwrap_or(Path::new("."));
    let up = folder.ends_with("deps").then(|| folder.parent()).flatten();
    Ok(up.unwrap_or(folder).to_owned())
}
