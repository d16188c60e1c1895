//! Upgrades and rolls back the operator with Helm.

use std::path::Path;
use std::process::Command;

use kv_e2e::cluster::Result;
use kv_e2e::cluster::kind::OPERATOR_NAMESPACE;
use serde_json::Value;

use super::run;

/// The Helm release installed by e2e/kind/deploy. It is rolled back to its first revision on drop.
pub struct Release {
    pub first: String,
}

impl Release {
    pub fn new() -> Result<Self> {
        Ok(Self { first: Self::revision()? })
    }

    fn helm(command: &str) -> Command {
        let mut helm = Command::new("helm");
        helm.args([command, "--namespace", OPERATOR_NAMESPACE, "kvcluster"]);
        helm
    }

    fn revision() -> Result<String> {
        let status: Value = serde_json::from_str(&run(Self::helm("status").arg("--output=json"))?).unwrap();
        Ok(status["version"].to_string())
    }

    /// Returns the new revision.
    pub fn upgrade(chart: &Path, values: &str, tag: &str) -> Result<String> {
        let tags = format!("--set-string=operator.image.tag={tag},node.image.tag={tag}");
        run(Self::helm("upgrade").arg(chart).args([values, &tags, "--wait"]))?;
        Self::revision()
    }

    pub fn roll_back(revision: &str) -> Result<()> {
        run(Self::helm("rollback").args([revision, "--wait"])).map(drop)
    }
}

impl Drop for Release {
    fn drop(&mut self) {
        if let Err(error) = Self::roll_back(&self.first) {
            eprintln!("{error}");
        }
    }
}
