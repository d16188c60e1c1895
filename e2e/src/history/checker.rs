//! Runs the Go program in `e2e/checker`, which checks a history with Porcupine.

use std::path::Path;

use tokio::process::Command;

use crate::cluster::Result;
use crate::cluster::local::output;

/// Whether Go 1.24 or later is installed, as the checker's `go.mod` requires.
#[must_use]
pub fn is_available() -> bool {
    let releases =
        std::process::Command::new("go").args(["list", "-f", "{{context.ReleaseTags}}", "unsafe"]).output();
    releases.is_ok_and(|output| String::from_utf8_lossy(&output.stdout).contains("go1.24"))
}

/// Checks that the history in a file is linearizable, and returns the checker's summary.
///
/// # Errors
/// If the history is not linearizable, or the checker cannot be built.
pub async fn check(history: &Path) -> Result<String> {
    let mut command = Command::new("go");
    command.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/checker"));
    // Use the same flags as `e2e/clients/install`, so that the standard library is compiled only once.
    command.args(["run", "-mod=readonly", "-gcflags=all=-N -l -dwarf=false", "."]);
    command.arg(std::path::absolute(history)?);
    Ok(output(command).await?.trim_end().to_owned())
}
