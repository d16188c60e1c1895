//! Tracks the `kv-backup` pod: its assigned work, its address or the reason it is not running, and its latest
//! report.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kv_api::archiving::BackupWork;
use kv_api::{Backup, KvCluster, WantedState};
use kv_archive::Report;
use kv_engine::lock;
use kv_engine::provider::SightedBackup;
use kv_plan::Presence;
use kv_protocol::sites::SiteReport;

use super::deployed::{self, Program};
use super::stores::{Objects, containers};
use super::trouble::inquiry::{About, Answer, Question};
use super::{KubernetesProvider, names, view};

const PROGRAM: Program = Program {
    path: names::BACKUP_PROGRAM,
    image_fields: "spec.image",
    image_field: "spec.image",
    memory_field: "resources.limits.memory in spec.backup, spec.restore or spec.source",
};

const REPLICATOR: Program = Program { memory_field: "spec.sites.resources.limits.memory", ..PROGRAM };

/// Seconds that a pod may wait for its volumes before the operator looks up the cause.
const TIMEOUT_SECONDS: i64 = 30;

/// How long `kv-backup` may take to report a backup that it started just before the request was withdrawn.
const REPORT_DELAY: Duration = Duration::from_secs(2);

/// The provider's state for `kv-backup`.
#[derive(Default)]
pub(super) struct Backups {
    /// The `kv-backup` pods of all clusters.
    pods: Option<Objects<Pod>>,
    work: Option<BackupWork>,
    /// The names of the KvBackups that are running.
    pub requested: Vec<String>,
    /// When each earlier request was withdrawn, until a report is certain to show its result.
    withdrawn: BTreeMap<String, Instant>,
    /// The latest report and when it was received.
    report: Option<(Arc<Report>, Instant)>,
    /// The error from the last attempt to fetch a report, if it failed.
    silence: Option<String>,
    /// The cross-site replicator's latest report and when it was received, and whether the last request succeeded.
    sites: (Option<(SiteReport, Instant)>, bool),
}

impl Backups {
    pub(super) fn note_sites(&mut self, report: Option<&SiteReport>) {
        let last = report.map(|report| (report.clone(), Instant::now())).or(self.sites.0.take());
        self.sites = (last, report.is_some());
    }

    pub(super) fn note(&mut self, report: Result<&Report, &str>) {
        self.silence = report.err().map(str::to_owned);
        if let Ok(report) = report {
            self.report = Some((Arc::new(report.clone()), Instant::now()));
            self.withdrawn.retain(|_, time| time.elapsed() < REPORT_DELAY);
        }
    }

    fn request(&mut self, names: Vec<String>) {
        let earlier = std::mem::replace(&mut self.requested, names);
        let withdrawn = earlier.into_iter().filter(|name| !self.requested.contains(name));
        self.withdrawn.extend(withdrawn.map(|name| (name, Instant::now())));
    }

    fn recently_requested(&self) -> Vec<String> {
        self.requested.iter().chain(self.withdrawn.keys()).cloned().collect()
    }
}

/// The last known backup state of a cluster with `spec.backup`.
#[derive(Clone, Debug)]
pub(crate) struct BackupState {
    /// `NAME/UID`, as in the store.
    pub cluster: String,
    pub spec: Backup,
    /// The latest report and when it was received.
    pub report: Option<(Arc<Report>, Instant)>,
    /// The error from the last attempt to fetch a report, if it failed.
    pub silence: Option<String>,
    /// Backups that were requested so recently that the report may not show them yet.
    pub recently_requested: Vec<String>,
}

/// The state reported by the cross-site replicator of a cluster with `spec.sites`.
#[derive(Clone, Debug)]
pub(crate) struct SiteState {
    /// The latest report and when it was received.
    pub report: Option<(SiteReport, Instant)>,
    pub answers: bool,
}

/// Rounds an age so coarsely that the status of a healthy cluster does not change.
fn rounded_age(seconds: u64) -> String {
    match seconds {
        0..10 => "<10s".to_owned(),
        10..60 => "<1m".to_owned(),
        60..600 => "<10m".to_owned(),
        600..3600 => "<1h".to_owned(),
        3600..172_800 => format!("{}h", seconds / 3600),
        _ => format!("{}d", seconds / 86_400),
    }
}

impl BackupState {
    /// The value of `status.recoveryPointAge`. It keeps growing while `kv-backup` is unreachable.
    pub(crate) fn recovery_point_age(&self) -> Option<String> {
        let (report, received) = self.report.as_ref()?;
        Some(rounded_age((report.lag_ms? / 1000).saturating_add(received.elapsed().as_secs())))
    }

    /// Returns the current report, or the reason why none is available.
    pub(crate) fn present(&self) -> Result<&Report, &str> {
        match (&self.silence, &self.report) {
            (Some(why), _) => Err(why),
            (None, Some((report, _))) => Ok(report),
            (None, None) => Err("kv-backup has not responded yet"),
        }
    }
}

impl KubernetesProvider {
    /// Sets the watch that is used to find the `kv-backup` pod.
    pub(crate) fn watching_backups(self, pods: Option<Objects<Pod>>) -> Self {
        lock(&self.backups).pods = pods;
        self
    }

    /// Recomputes the work for `kv-backup` from the last valid spec and the latest annotations.
    pub(super) fn renew_backup_work(&self) {
        let cluster = self.desired();
        let metadata = ObjectMeta {
            name: Some(cluster.name.clone()),
            uid: Some(cluster.uid.clone()),
            annotations: Some(lock(&self.annotations).clone()),
            ..ObjectMeta::default()
        };
        let work =
            BackupWork::until_nodes_stop(&KvCluster { metadata, spec: cluster.spec.clone(), status: None });
        let store = |work: &Option<BackupWork>| Some(work.as_ref()?.backup.as_ref()?.store.clone());
        let mut backups = lock(&self.backups);
        if store(&backups.work) != store(&work) {
            (backups.report, backups.silence) = (None, None);
        }
        backups.work = work;
    }

    /// Returns the work for `kv-backup`, or `None` if it should not run.
    pub(crate) fn backup_work(&self) -> Option<BackupWork> {
        let is_awake = self.desired().spec.state != WantedState::Hibernated;
        lock(&self.backups).work.clone().filter(|_| is_awake)
    }

    /// Returns `None` if `spec.backup` is unset, or while the cluster is hibernated or being restored.
    pub(crate) fn backup_state(&self) -> Option<BackupState> {
        let cluster = self.desired();
        let is_awake = !lock(&self.orders).stops_nodes;
        let backups = lock(&self.backups);
        let spec = backups.work.as_ref().filter(|_| is_awake)?.backup.clone()?;
        // Until it has restarted, an adopted `kv-backup` reports the archive of the previous KvCluster.
        let report = backups.report.clone();
        let report =
            report.filter(|(report, _)| report.archive_uid.as_ref().is_none_or(|uid| uid.0 == cluster.uid));
        let reported = report.as_ref().and_then(|(report, _)| report.archive_uid.clone());
        let uid = reported.map_or_else(|| self.inheritance.of_nodes(&cluster).uid.clone(), |uid| uid.0);
        Some(BackupState {
            cluster: format!("{}/{uid}", cluster.name),
            spec,
            report,
            silence: backups.silence.clone(),
            recently_requested: backups.recently_requested(),
        })
    }

    /// Returns `None` if `spec.sites` is unset, or while the cluster is hibernated.
    pub(crate) fn site_state(&self) -> Option<SiteState> {
        self.backup_work()?.link?;
        let (report, answers) = lock(&self.backups).sites.clone();
        Some(SiteState { report, answers })
    }

    /// Replaces the list of requested backups.
    pub(crate) fn request_backups(&self, names: Vec<String>) {
        lock(&self.backups).request(names);
    }

    /// Returns the `kv-backup` pods that are not being deleted, newest first. Empty if `kv-backup` should not
    /// run.
    fn backup_pods(&self) -> Vec<Arc<Pod>> {
        let cluster = self.desired();
        let backups = lock(&self.backups);
        let Some(watch) = backups.pods.as_ref().filter(|_| backups.work.is_some()) else { return Vec::new() };
        let mut pods = watch.of(&(cluster.namespace.clone(), cluster.name.clone()));
        pods.retain(|pod| pod.metadata.deletion_timestamp.is_none());
        pods.sort_by_key(|pod| std::cmp::Reverse(pod.creation_timestamp()));
        pods
    }

    fn backup_pod(&self) -> Option<Arc<Pod>> {
        self.backup_pods().into_iter().find(|pod| !deployed::has_ended(pod))
    }

    /// Returns a diagnostic query for the pod if it is scheduled but has been starting for too long.
    pub(super) fn backup_question(&self, now: Timestamp) -> Option<Question> {
        let pod = self.backup_pod()?;
        let age = now.as_second() - pod.metadata.creation_timestamp.as_ref()?.0.as_second();
        let container = deployed::container(&pod, names::BACKUP);
        let waits = container.is_some() && view::presence(&pod, container) == Presence::Starting;
        (waits && age >= TIMEOUT_SECONDS).then(|| Question::of(About::Pod, &pod.metadata, &pod.name_any()))
    }

    pub(super) fn observe_backup_pod(&self, now: Timestamp) -> SightedBackup {
        let cluster = self.desired();
        let name = names::backup(&cluster.name);
        let source = Some((format!("{name}.{}.svc", cluster.namespace), names::CLIENT_PORT));
        let Some(pod) = self.backup_pod() else {
            let deployment = self.stores.deployments.get(&cluster.namespace, &name);
            let problem = deployment.as_deref().and_then(deployed::refusal);
            let missing = SightedBackup { source, problem, ..SightedBackup::default() };
            let is_separate = self.backup_work().is_some_and(|work| work.has_separate_replicator());
            return SightedBackup { replicator: is_separate.then(|| Box::new(missing.clone())), ..missing };
        };
        let archives =
            self.backup_work().is_none_or(|work| work.stores().next().is_some() || work.link.is_none());
        let program = if archives { &PROGRAM } else { &REPLICATOR };
        let mut seen = self.check_container(&pod, (names::BACKUP, names::CLIENT_PORT), program, now);
        if seen.address.is_some() {
            seen.restore_id = pod.annotations().get(names::RESTORE_ID).cloned();
            seen.problem = eviction(&self.backup_pods());
            let has_empty_dir = self.backup_work().is_some_and(|work| work.scratch().is_none());
            seen.scratch_limit = ephemeral_storage_limit(&pod).filter(|_| has_empty_dir);
        }
        let replicator = (names::REPLICATOR, names::REPLICATOR_PORT);
        let is_separate = pod.annotations().contains_key(names::REPLICATOR_CONFIG);
        let replicator =
            is_separate.then(|| Box::new(self.check_container(&pod, replicator, &REPLICATOR, now)));
        SightedBackup { source, replicator, ..seen }
    }

    /// The address of a container, or the reason why it is not running.
    fn check_container(
        &self,
        pod: &Pod,
        (name, port): (&str, u16),
        program: &Program,
        now: Timestamp,
    ) -> SightedBackup {
        let container = deployed::container(pod, name);
        if view::presence(pod, container) == Presence::Running {
            let ip = pod.status.as_ref().and_then(|status| status.pod_ip.clone()).filter(|ip| !ip.is_empty());
            return SightedBackup { address: ip.map(|ip| (ip, port)), ..SightedBackup::default() };
        }
        let reported = || match self.inquiry.answers().remove(&self.backup_question(now)?)? {
            Answer::Wrong(why) => Some(why),
            Answer::Hidden => Some("it is not starting; see `kubectl describe pod`".to_owned()),
            Answer::Fine | Answer::Pulling => None,
        };
        let why = container.and_then(|container| program.trouble(container));
        let why = why.or_else(|| deployed::no_machine(pod, now)).or_else(reported);
        let problem = why.map(|why| format!("pod {}: {why}", pod.name_any()));
        SightedBackup { problem, ..SightedBackup::default() }
    }
}

/// The sum of the containers' limits, including those that admission has injected. The kubelet evicts a pod whose
/// `emptyDir` volumes exceed it.
fn ephemeral_storage_limit(pod: &Pod) -> Option<u64> {
    let limits = containers(pod).into_iter().filter_map(|container| container.resources?.limits);
    limits.filter_map(|limits| kv_api::bytes(&limits.get("ephemeral-storage")?.0)).reduce(u64::saturating_add)
}

/// Reports the eviction of a restore pod that had the same template as the newest pod. Each replacement
/// starts over and may be evicted for the same reason.
fn eviction(pods: &[Arc<Pod>]) -> Option<String> {
    let newest = pods.first().filter(|pod| pod.annotations().contains_key(names::RESTORE_ID))?;
    let template = newest.labels().get(names::TEMPLATE_HASH);
    pods.iter().filter(|pod| pod.labels().get(names::TEMPLATE_HASH) == template).find_map(|pod| {
        let status = pod.status.as_ref().filter(|status| status.reason.as_deref() == Some("Evicted"))?;
        let why = deployed::short(status.message.as_deref().unwrap_or_default());
        let remedy = "request enough ephemeral-storage and memory in spec.restore.resources, or set spec.restore.scratch";
        Some(format!("pod {} was evicted ({}); {remedy}", pod.name_any(), why.trim_end_matches([' ', '.'])))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_counts_as_requested_until_a_report_can_show_it() {
        let mut backups = Backups::default();
        let report_later = |backups: &mut Backups| {
            backups.withdrawn.values_mut().for_each(|time| *time -= REPORT_DELAY);
            backups.note(Ok(&Report::default()));
            backups.recently_requested()
        };
        backups.request(vec!["monday".into()]);
        assert_eq!(report_later(&mut backups), ["monday"]);
        backups.request(Vec::new());
        backups.note(Ok(&Report::default()));
        assert_eq!(backups.recently_requested(), ["monday"]);
        assert!(report_later(&mut backups).is_empty());
    }
}
