//! Migrates the cluster's data into a new cluster with the same features.

use serde_json::json;

use super::Trial;
use crate::cluster::view::View;
use crate::swarm::checks;
use crate::swarm::failure::Result;
use crate::swarm::feature::Feature;
use crate::swarm::plan::merge;
use crate::swarm::site::Site;

impl Trial<'_> {
    /// Scans the cluster under writes, cuts over, and releases the cluster for the remaining steps.
    pub(super) async fn migrate(&mut self) -> Result<()> {
        self.note("migrating into a new cluster");
        let (endpoint, mut spec) = (&self.main.endpoint, self.plan.spec(self.plan.other_shards, 0));
        let (ca, view) = (endpoint.ca()?, self.main.settled().await?);
        let (port, tls) = (
            endpoint.port(view.master(0).unwrap_or_default())?,
            ca.as_ref().map(|_| json!({"secretRef": {"name": "peer"}})),
        );
        merge(
            &mut spec,
            json!({"source": {"host": "127.0.0.1", "port": port, "method": "Scan", "tls": tls}}),
        );
        let migrated = self.restored.insert(Site::start("migrated", spec, ca, self.containers)?);
        let follows =
            |view: &View| view.condition("Adopting").is_some_and(|one| one.reason == "FollowingSource");
        migrated.wait("the initial copy", follows).await?;
        self.workload
            .during(std::slice::from_ref(endpoint), false, migrated.wait("the changes", follows))
            .await?;
        migrated.patch(json!({"source": null})).await?;
        migrated.wait("the cutover", |view| view.holds("SourceFenced")).await?;
        migrated.local.cli(&["source", "release"]).await?;
        migrated.settled().await?;
        checks::masters(self.workload, migrated, false).await?;
        self.restored = None;
        self.exercised.insert(Feature::Migration);
        Ok(())
    }
}
