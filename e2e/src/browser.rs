//! Runs the tests of the dashboard, which drive Chromium from Node.js; see `e2e/browser`.

use std::ffi::OsStr;
use std::path::Path;

use tokio::process::Command;

use crate::cluster::{Error, Programs, Result};

/// What `install` ends with where Node.js or Chromium is missing.
const MISSING: i32 = 3;

/// Runs a test program of `e2e/browser` with one argument. Without Node.js or Chromium it says that nothing was tested.
///
/// # Errors
/// If the test fails; where CI is set, also if it cannot run.
pub async fn test(program: &str, argument: impl AsRef<OsStr>) -> Result<()> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("browser");
    let installed = Command::new(folder.join("install")).arg("--browser").status().await?;
    if installed.code() == Some(MISSING) && std::env::var_os("CI").is_none() {
        eprintln!("*** NOT TESTED: Node.js or Chromium is not installed, so {program} was not run ***");
        return Ok(());
    }
    if !installed.success() {
        return Err(Error::Unexpected(format!("e2e/browser/install has failed: {installed}")));
    }
    let mut node = Command::new("node");
    node.arg(folder.join(program)).arg(argument).env("KV_BIN_DIR", Programs::find()?.path(""));
    let status = node.kill_on_drop(true).status().await?;
    if status.success() { Ok(()) } else { Err(Error::Unexpected(format!("{program} has failed: {status}"))) }
}
