//! The KvBackup controller. Passes the names of requested backups to each cluster's engine and updates their
//! status. Deleting a KvBackup cancels the request but deletes nothing from the store.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, future};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, Patch, PatchParams};
use kube::core::DeserializeGuard;
use kube::runtime::reflector::store::Writer;
use kube::runtime::reflector::{ObjectRef, Store};
use kube::runtime::{WatchStreamExt, reflector, watcher};
use kube::{Resource, ResourceExt};
use kv_api::kv_backup::{KvBackup, KvBackupStatus, Phase};
use kv_api::{KvCluster, WantedState};
use kv_engine::lock;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::Operator;
use crate::stores::{Key, watch_config};
use crate::{KubernetesProvider, explain, names};

mod status;

use status::Target;

/// A KvBackup that fails to deserialize, for example after a rollback, must not break the watch for the
/// others.
type Watched = DeserializeGuard<KvBackup>;

/// How often the KvBackups are compared with the reports from `kv-backup`.
const PERIOD: Duration = Duration::from_millis(250);

/// Minimum interval between status updates of a KvBackup within the same phase.
const CALM: Duration = Duration::from_secs(2);

/// Maximum number of outstanding backup requests per cluster. Further backups wait.
const MAX_ORDERS: usize = 16;

impl Operator {
    /// Reconciles the KvBackups in one namespace or in all namespaces. Never returns, even if the CRD is not
    /// installed.
    pub(super) async fn keep_backups(&self, namespace: Option<&str>, clusters: &Store<KvCluster>) {
        let (backups, writer) = reflector::store();
        let maintain = async {
            let mut written = BTreeMap::new();
            loop {
                sleep(PERIOD).await;
                let all = backups.state();
                let all: Vec<&KvBackup> =
                    all.iter().filter_map(|one: &Arc<Watched>| one.0.as_ref().ok()).collect();
                self.order_backups(&all);
                self.publish_backups(&all, clusters, &mut written).await;
            }
        };
        future::join(self.watch_backups(namespace, writer), maintain).await;
    }

    async fn watch_backups(&self, namespace: Option<&str>, writer: Writer<Watched>) {
        let api: Api<Watched> = match namespace {
            Some(namespace) => Api::namespaced(self.client.clone(), namespace),
            None => Api::all(self.client.clone()),
        };
        let mut reported = String::new();
        let events = watcher(api, watch_config()).default_backoff();
        let events = events.modify(|object| object.meta_mut().managed_fields = None).reflect(writer);
        let publish_events = events.for_each(|event| {
            // Log each error once: it repeats indefinitely if the CRD or the RBAC permission is missing.
            if let Err(error) = event
                && std::mem::replace(&mut reported, error.to_string()) != reported
            {
                tracing::warn!(%error, "cannot watch KvBackups; scheduled backups are not affected");
            }
            future::ready(())
        });
        publish_events.await;
    }

    fn provider(&self, key: &Key) -> Option<Arc<KubernetesProvider>> {
        lock(&self.engines).get(key).map(|running| Arc::clone(&running.provider))
    }

    /// Tells each engine the names of its cluster's running KvBackups, the oldest first.
    fn order_backups(&self, backups: &[&KvBackup]) {
        let mut running: Vec<_> = backups.iter().filter(|backup| phase(backup) == Phase::Running).collect();
        running.sort_by_key(|backup| (backup.creation_timestamp(), backup.name_any()));
        let mut orders = BTreeMap::<Key, Vec<String>>::new();
        for backup in running {
            let key = cluster_of(backup);
            let state = self.provider(&key).and_then(|provider| provider.backup_state());
            let begun = backup.status.as_ref().and_then(|status| status.cluster.as_ref());
            if state.is_some_and(|state| Some(&state.cluster) == begun) {
                orders.entry(key).or_default().push(backup.name_any());
            }
        }
        for (key, engine) in lock(&self.engines).iter() {
            let mut names = orders.remove(key).unwrap_or_default();
            names.truncate(MAX_ORDERS);
            engine.provider.request_backups(names);
        }
    }

    /// Writes the statuses that have changed. `written` has the phase and time of recent attempts, by UID.
    async fn publish_backups(
        &self,
        backups: &[&KvBackup],
        clusters: &Store<KvCluster>,
        written: &mut BTreeMap<String, (Phase, Instant)>,
    ) {
        written.retain(|_, (_, time)| time.elapsed() < CALM);
        for backup in backups {
            let Some(target) = self.target(&cluster_of(backup), clusters) else { continue };
            let Some(status) = status::next(backup, &target, Timestamp::now()) else { continue };
            let uid = backup.uid().unwrap_or_default();
            if written.get(&uid).is_some_and(|(phase, _)| *phase == status.phase) {
                continue;
            }
            if let Err(error) = self.write_backup(backup, &target, &status).await {
                let (namespace, cluster) = cluster_of(backup);
                let (backup, error) = (backup.name_any(), explain(&error));
                tracing::warn!(
                    namespace,
                    cluster,
                    backup,
                    error,
                    "the status of a KvBackup could not be written"
                );
            }
            written.insert(uid, (status.phase, Instant::now()));
        }
    }

    /// Returns `None` if the cluster exists but has no engine in this process, because the engine is about to
    /// start or another operator manages the cluster.
    fn target(&self, key: &Key, clusters: &Store<KvCluster>) -> Option<Target> {
        let Some(provider) = self.provider(key) else {
            return clusters.get(&ObjectRef::new(&key.1).within(&key.0)).is_none().then_some(Target::Missing);
        };
        Some(match provider.backup_state() {
            Some(state) => Target::Archived(Box::new(state)),
            None if provider.desired().spec.state == WantedState::Hibernated => Target::Hibernated,
            None => match provider.backup_work() {
                Some(work) if work.restore.is_some() => Target::Restoring,
                // The cluster was paused while hibernated.
                Some(work) if work.backup.is_some() => Target::Hibernated,
                _ => Target::WithoutStore,
            },
        })
    }

    async fn write_backup(
        &self,
        backup: &KvBackup,
        target: &Target,
        status: &KvBackupStatus,
    ) -> kube::Result<()> {
        let (namespace, cluster) = cluster_of(backup);
        let clusters: Api<KvCluster> = Api::namespaced(self.client.clone(), &namespace);
        // The KvCluster cache may be stale.
        if matches!(target, Target::Missing) && clusters.get_metadata_opt(&cluster).await?.is_some() {
            return Ok(());
        }
        let patch = json!({
            "apiVersion": KvBackup::api_version(&()),
            "kind": KvBackup::kind(&()),
            // The resourceVersion prevents writing a status that was derived from a stale object.
            "metadata": { "name": backup.name_any(), "resourceVersion": backup.resource_version() },
            "status": status,
        });
        let api: Api<KvBackup> = Api::namespaced(self.client.clone(), &namespace);
        let params = PatchParams::apply(names::MANAGER).force();
        match api.patch_status(&backup.name_any(), &params, &Patch::Apply(patch)).await {
            Ok(_) => self.metrics.wrote("KvBackup"),
            Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Updates the backup and site metrics of all clusters.
    pub(super) fn show_backups(&self) {
        let engines = lock(&self.engines);
        let known =
            engines.iter().filter_map(|(key, engine)| Some((key.clone(), engine.provider.backup_state()?)));
        self.metrics.show_backups(known.collect());
        let sites =
            engines.iter().filter_map(|(key, engine)| Some((key.clone(), engine.provider.site_state()?)));
        self.metrics.show_sites(sites.collect());
    }
}

fn cluster_of(backup: &KvBackup) -> Key {
    (backup.namespace().unwrap_or_default(), backup.spec.cluster.clone())
}

fn phase(backup: &KvBackup) -> Phase {
    backup.status.as_ref().map(|status| status.phase).unwrap_or_default()
}
