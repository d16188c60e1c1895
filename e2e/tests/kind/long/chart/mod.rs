//! The chart across releases, and KvClusters under Helm, Flux and Argo CD.

mod cluster;
mod exclusive;
mod gitops;
mod old_image;
pub mod release;
mod typos;
mod values;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use k8s_openapi::api::core::v1::Event;
use kube::api::ListParams;
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::{Error, Result, eventually};
use kv_e2e::scenario::SETTLE_WITHIN;
use tempfile::TempDir;

pub const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../charts/kvcluster");

/// Runs a command and returns its standard output, or an error with its standard error.
pub fn run(command: &mut Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).output()?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        return Err(Error::Command { command: format!("{command:?}"), output: said });
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Loads an earlier release's images into the kind nodes, tagged with the commit. Returns its chart
/// directory.
pub fn earlier(commit: &str, images: &[&str]) -> Result<PathBuf> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/kind/earlier");
    Ok(run(Command::new(script).arg(commit).args(images))?.trim().into())
}

/// A copy of the chart in which one file is changed.
fn changed_chart(file: &str, change: impl FnOnce(String) -> String) -> Result<TempDir> {
    let copy = TempDir::new()?;
    run(Command::new("cp").arg("-r").arg(format!("{CHART}/.")).arg(copy.path()))?;
    let text = std::fs::read_to_string(Path::new(CHART).join(file))?;
    std::fs::write(copy.path().join(file), change(text))?;
    Ok(copy)
}

/// Waits for a Warning with this reason.
async fn warned(kind: &Kind, reason: &str) -> Result<()> {
    let only = ListParams::default().fields(&format!("type=Warning,reason={reason}"));
    eventually(&format!("the Warning {reason}"), SETTLE_WITHIN, async || {
        let events = kind.api::<Event>().list(&only).await?;
        Ok(if events.items.is_empty() { Err("none".to_owned()) } else { Ok(()) })
    })
    .await
}
