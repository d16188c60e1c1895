//! Runs the dashboard tests, which drive Chromium from Node.js; see `e2e/browser`.

use std::ffi::OsStr;
use std::path::Path;

use tokio::process::Command;

use crate::cluster::{Error, Programs, Result};

/// Exit code of `install` when Node.js or Chromium is missing.
const MISSING: i32 = 3;

/// Runs a test script from `e2e/browser` with one argument. Skips it with a warning if Node.js or Chromium is
/// missing.
///
/// # Errors
/// If the test fails.
pub async fn test(program: &str, argument: impl AsRef<OsStr>) -> Result<()> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("browser");
    let installed = Command::new(folder.join("install")).arg("--browser").status().await?;
    if installed.code() == Some(MISSING) {
        kv_testkit::skip_outside_ci(&format!("{program} needs Node.js and Chromium"));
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
