//! Destroys data in several ways and restores it. The model is not told about these losses, so everything that was
//! acknowledged must come back.

use k8s_openapi::jiff::Timestamp;
use serde_json::json;

use super::{MAIN, Trial};
use crate::cluster::restore::Restore;
use crate::cluster::view::View;
use crate::swarm::checks;
use crate::swarm::client::{Client, Route};
use crate::swarm::failure::{Result, eventually, pending};
use crate::swarm::feature::Feature;
use crate::swarm::plan::merge;
use crate::swarm::site::Site;

impl Trial<'_> {
    /// Runs the plan's restores. The cluster may be gone afterwards.
    pub(super) async fn recover(&mut self) -> Result<()> {
        self.restorable().await?;
        if self.plan.has(Feature::KeyRestore) {
            self.restore_keys().await?;
        }
        if self.plan.has(Feature::ShardRestore) {
            self.restore_shard().await?;
        }
        self.restore_to_a_time().await?;
        if self.plan.has(Feature::Drill) {
            self.note("waiting for a drill");
            let has_passed =
                |view: &View| view.condition("Restorable").is_some_and(|one| one.reason == "DrillPassed");
            self.main.wait("a successful drill", has_passed).await?;
            self.exercised.insert(Feature::Drill);
        }
        if self.plan.has(Feature::ClusterLoss) {
            self.lose_cluster().await?;
        }
        Ok(())
    }

    /// Waits until all writes so far can be restored, and returns the time of that recovery point.
    async fn restorable(&mut self) -> Result<u64> {
        self.note("waiting for a recovery point");
        self.main.wait("Restorable", |view| view.holds("Restorable")).await?;
        Ok(self.main.local.archived().await?)
    }

    async fn restore_keys(&mut self) -> Result<()> {
        let time_ms = self.restorable().await?;
        self.note("deleting and restoring all keys");
        let mut client = Client::new(&self.main.endpoint, Route::Masters);
        for port in client.discover()? {
            eventually("FLUSHALL", async || client.query::<()>(port, 0, &["FLUSHALL"]).await).await?;
        }
        self.main.local.restore_keys("*", Some(time_ms), false).await?;
        self.verify().await?;
        self.exercised.insert(Feature::KeyRestore);
        Ok(())
    }

    async fn restore_shard(&mut self) -> Result<()> {
        self.restorable().await?;
        self.note("losing and restoring the first shard");
        self.main.local.lose_volumes(0, "").await?;
        let is_lost = |view: &View| view.condition("Degraded").is_some_and(|one| one.reason == "VolumesLost");
        self.main.wait("VolumesLost", is_lost).await?;
        self.main.local.restore_shard(0, None).await?;
        self.verify().await?;
        self.exercised.insert(Feature::ShardRestore);
        Ok(())
    }

    /// Restores a recovery point that has writes before and after it into a new cluster.
    async fn restore_to_a_time(&mut self) -> Result<()> {
        self.restorable().await?;
        let damages = self.plan.has(Feature::ArchiveDamage);
        if damages {
            self.main.local.cli(&["backup", "damaged"]).await?;
        }
        let archived = async { Ok(self.main.local.archived().await?) };
        let time_ms =
            self.workload.during(std::slice::from_ref(&self.main.endpoint), false, archived).await?;
        if damages {
            self.delete_newest_snapshot()?;
        }
        let time = Timestamp::from_millisecond(time_ms.cast_signed()).map_err(pending)?.to_string();
        self.note(&format!("restoring to {time}"));
        let mut spec = self.plan.spec(self.plan.other_shards, 0);
        merge(&mut spec, json!({"restore": {"store": self.store_spec(), "cluster": MAIN, "time": time}}));
        let restored = self.restored.insert(Site::start("restored", spec, None, self.containers)?);
        checks::restored(self.workload, restored, time_ms).await?;
        if damages {
            self.note("waiting for the repair of the archive");
            eventually("the damaged backup to leave the list", async || {
                let listed = self.main.local.cli(&["backups"]).await?;
                if listed.contains("damaged") { Err(pending(listed)) } else { Ok(()) }
            })
            .await?;
            self.restorable().await?;
            self.exercised.insert(Feature::ArchiveDamage);
        }
        Ok(())
    }

    /// Deletes a snapshot of the backup `damaged`.
    fn delete_newest_snapshot(&self) -> Result<()> {
        for archive in std::fs::read_dir(self.store.path().join(MAIN))? {
            let archive = archive?.path();
            let manifest: serde_json::Value =
                serde_json::from_slice(&std::fs::read(archive.join("backups/damaged.json"))?)
                    .map_err(pending)?;
            let first = manifest.get("firstSegment").and_then(serde_json::Value::as_u64).unwrap_or(0);
            let mut snapshots = std::fs::read_dir(archive.join("snapshots"))?.flatten();
            let snapshot =
                snapshots.find(|one| one.file_name().to_string_lossy().starts_with(&format!("{first:012}-")));
            std::fs::remove_dir_all(snapshot.ok_or_else(|| pending("the backup has no snapshot"))?.path())?;
        }
        Ok(())
    }

    /// Kills all processes, and starts a new cluster of the same name that restores itself.
    async fn lose_cluster(&mut self) -> Result<()> {
        let time_ms = self.restorable().await?;
        self.note("losing the cluster");
        for site in std::iter::once(&mut self.main).chain(&mut self.peer).chain(&mut self.restored) {
            site.local.kill_operator().await?;
            site.local.kill_all();
        }
        let mut spec = self.plan.spec(self.plan.other_shards, 0);
        merge(
            &mut spec,
            json!({"backup": {"store": self.store_spec()}, "restore": {"policy": "IfArchiveExists"}}),
        );
        let successor = self.successor.insert(Site::start(MAIN, spec, None, self.containers)?);
        checks::restored(self.workload, successor, time_ms).await?;
        self.exercised.insert(Feature::ClusterLoss);
        Ok(())
    }
}
