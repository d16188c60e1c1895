//! Exports KvCluster statuses as Prometheus gauges. The values are read from the objects, so they also cover
//! clusters without a running engine, and survive a change of operator. Backup gauges come from `kv-backup`
//! reports.

use std::collections::BTreeMap;

use kv_api::annotations::restarts::{self, Extent};
use kv_api::{KvCluster, KvClusterStatus, ReceiptKind, Stream};
use kv_protocol::sites::SiteRole;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge;
use prometheus_client::registry::Registry;

use super::backup::{BackupState, SiteState};
use super::stores::Key;

/// A gauge's name and help text.
type Gauge = (&'static str, &'static str);

/// A label's name and value.
type Label = (&'static str, String);

const CONDITION: Gauge = ("kv_cluster_condition", "Whether a condition of the KvCluster is true");
const SHARDS: Gauge = ("kv_cluster_shards", "Desired number of shards");
const SERVING: Gauge = ("kv_cluster_shards_serving", "Number of shards that accept writes");
const NODES: Gauge = ("kv_cluster_nodes", "Desired number of nodes");
const READY: Gauge =
    ("kv_cluster_nodes_ready", "Number of nodes that are serving or replicating as expected");
const UNHEALTHY: Gauge = (
    "kv_cluster_unhealthy",
    "Present while a running node fails a health check, with the reason of the Ready condition",
);
const FAILOVER: Gauge =
    ("kv_cluster_last_failover_timestamp_seconds", "When the latest master failure was detected");
const LAST_LOSS: Gauge = (
    "kv_cluster_last_data_loss_timestamp_seconds",
    "When the latest restart of a shard with missing data was reported",
);

/// The values of the `extent` label, which describes how much data was lost.
const EXTENTS: [(Extent, &str); 3] =
    [(Extent::All, "all"), (Extent::Partial, "partial"), (Extent::Unknown, "unknown")];

const BACKUP_UP: Gauge = ("kv_backup_up", "Whether the operator can reach kv-backup");
const PROBLEMS: Gauge = (
    "kv_backup_problems",
    "Number of failing backup tasks: store, backup, retention, marks, and one per shard",
);
const STREAMS: Gauge = ("kv_backup_continuous", "Whether writes are archived between backups");
const LAG: Gauge =
    ("kv_backup_lag_seconds", "Seconds of writes that would be unrecoverable if the cluster were lost now");
const BACKUPS: Gauge = ("kv_backup_backups", "Backups in the store");
const FROM: Gauge = ("kv_backup_restorable_from_timestamp_seconds", "The earliest time that can be restored");
const LAST_BACKUP: Gauge = ("kv_backup_last_timestamp_seconds", "Recovery point of the newest backup");
const NEXT_BACKUP: Gauge =
    ("kv_backup_due_timestamp_seconds", "When the next backup is due; in the past if overdue");
const DRILL_FAILED: Gauge = ("kv_backup_drill_failed", "Whether the last drill has failed");
const GOOD_DRILL: Gauge =
    ("kv_backup_drill_passed_timestamp_seconds", "Start time of the last successful drill");
const NEXT_DRILL: Gauge =
    ("kv_backup_drill_due_timestamp_seconds", "When the next drill is due; in the past if overdue");

const LINK_UP: Gauge = ("kv_site_link_up", "Whether the operator can reach the cross-site replicator");
const PRIMARY: Gauge = ("kv_site_primary", "Whether this site accepts writes");
const SITE_EPOCH: Gauge = ("kv_site_epoch", "The site epoch, which increases with each promotion");
const SITE_LAG: Gauge = (
    "kv_site_lag_seconds",
    "Seconds by which the standby may lag the primary, or an active-active site may lag its peer",
);
const SLOTS_TO_COPY: Gauge =
    ("kv_site_slots_to_copy", "Slots not yet copied by the standby or merged by an active-active site");
const CONFLICTS: Gauge =
    ("kv_site_conflicts", "Conflicts seen by the masters of an active-active site since they started");

/// Registers the cluster, backup and site gauges.
pub(super) fn register<'a>(
    registry: &mut Registry,
    clusters: impl IntoIterator<Item = &'a KvCluster>,
    backups: &[(Key, BackupState)],
    sites: &[(Key, SiteState)],
) {
    let mut families: BTreeMap<Gauge, Family<Vec<Label>, gauge::Gauge>> = BTreeMap::new();
    let mut losses: Option<Family<Vec<Label>, Counter>> = None;
    for KvCluster { metadata, status, .. } in clusters {
        let (Some(namespace), Some(name), Some(status)) = (&metadata.namespace, &metadata.name, status)
        else {
            continue;
        };
        let labels = |label: Option<Label>| -> Vec<Label> {
            [("namespace", namespace.clone()), ("kvcluster", name.clone())].into_iter().chain(label).collect()
        };
        for (gauge, label, value) in samples(status) {
            families.entry(gauge).or_default().get_or_create(&labels(label)).set(value);
        }
        let Some(record) = metadata.annotations.as_ref().and_then(restarts::Record::read) else { continue };
        for (extent, value) in EXTENTS {
            let (labels, known) = (labels(Some(("extent", value.to_owned()))), record.losses.get(&extent));
            // A series that begins at 0 lets `increase` see the first loss, too.
            losses
                .get_or_insert_default()
                .get_or_create(&labels)
                .inc_by(known.map_or(0, |known| known.count));
            if let Some(known) = known {
                families.entry(LAST_LOSS).or_default().get_or_create(&labels).set(known.last);
            }
        }
    }
    if let Some(losses) = losses {
        registry.register("kv_cluster_data_losses", "Shard restarts that lost or may have lost data", losses);
    }
    let backups = backups.iter().map(|(key, state)| (key, None, backup_samples(state)));
    let peers = sites.iter().flat_map(|(key, state)| {
        peer_samples(state).map(move |(peer, samples)| (key, Some(("peer", peer.clone())), samples))
    });
    let sites = sites.iter().map(|(key, state)| (key, None, site_samples(state)));
    for ((namespace, name), label, samples) in backups.chain(sites).chain(peers) {
        let mut labels = vec![("namespace", namespace.clone()), ("kvcluster", name.clone())];
        labels.extend(label);
        for (gauge, value) in samples {
            families
                .entry(gauge)
                .or_default()
                .get_or_create(&labels)
                .set(value.try_into().unwrap_or(i64::MAX));
        }
    }
    for ((name, help), family) in families {
        registry.register(name, help, family);
    }
}

/// The samples for one cluster, each with an optional extra label.
fn samples(status: &KvClusterStatus) -> Vec<(Gauge, Option<Label>, i64)> {
    // Other controllers may add conditions. Only export those with alphanumeric names.
    let conditions = status.conditions.iter().filter(|one| one.type_.chars().all(char::is_alphanumeric));
    let mut samples: Vec<_> = conditions
        .map(|one| (CONDITION, Some(("condition", one.type_.clone())), i64::from(one.status == "True")))
        .collect();
    for (gauges, fraction) in [([SERVING, SHARDS], &status.masters), ([READY, NODES], &status.ready)] {
        let numbers = fraction.split('/').map_while(|number| number.parse().ok());
        samples.extend(gauges.into_iter().zip(numbers).map(|(gauge, number)| (gauge, None, number)));
    }
    let ready = status.conditions.iter().filter(|one| one.type_ == "Ready");
    let unhealthy = ready.filter(|one| kv_plan::HEALTH_REASONS.contains(&one.reason.as_str()));
    samples.extend(unhealthy.map(|one| (UNHEALTHY, Some(("reason", one.reason.clone())), 1)));
    let losses = status.failovers.iter().filter(|receipt| receipt.kind != ReceiptKind::Planned);
    let latest = losses.map(|receipt| receipt.detected.0.as_second()).max();
    samples.extend(latest.map(|time| (FAILOVER, None, time)));
    samples
}

/// The backup samples for one cluster. While `kv-backup` is unresponsive, they come from its last report, and
/// the lag keeps growing.
fn backup_samples(state: &BackupState) -> Vec<(Gauge, u64)> {
    let spec = &state.spec;
    let mut samples = vec![
        (BACKUP_UP, u64::from(state.present().is_ok())),
        (STREAMS, u64::from(spec.stream == Stream::Continuous)),
    ];
    let Some((report, came)) = &state.report else { return samples };
    let (archive, drill) = (report.archive.as_ref(), report.drill.as_ref());
    let backups = archive.map(|archive| archive.backups.as_slice()).unwrap_or_default();
    let [oldest, newest] =
        [backups.first(), backups.last()].map(|backup| backup.map(|backup| backup.time_ms));
    let last_drill = drill.map(|drill| drill.time_ms).or(oldest);
    let times = [
        (FROM, archive.and_then(|archive| archive.span).map(|(from, _)| from)),
        (LAST_BACKUP, newest),
        (NEXT_BACKUP, newest.and_then(|time| spec.schedule.after(time))),
        (GOOD_DRILL, drill.and_then(|drill| drill.passed_ms)),
        (NEXT_DRILL, spec.drill.as_ref().zip(last_drill).and_then(|(times, last)| times.after(last))),
    ];
    let others = [
        (PROBLEMS, Some(report.problems.len() as u64)),
        (BACKUPS, archive.map(|_| backups.len() as u64)),
        (LAG, report.lag_ms.map(|ms| ms.div_ceil(1000).saturating_add(came.elapsed().as_secs()))),
        (
            DRILL_FAILED,
            drill.filter(|_| spec.drill.is_some()).map(|drill| u64::from(drill.problem.is_some())),
        ),
    ];
    samples.extend(times.into_iter().filter_map(|(gauge, ms)| Some((gauge, ms? / 1000))));
    samples.extend(others.into_iter().filter_map(|(gauge, value)| Some((gauge, value?))));
    samples
}

/// The samples for one site. While its cross-site replicator is unresponsive, they come from the last report,
/// and the lag keeps growing.
fn site_samples(state: &SiteState) -> Vec<(Gauge, u64)> {
    let mut samples = vec![(LINK_UP, u64::from(state.answers))];
    let Some((report, _)) = &state.report else { return samples };
    if let Some(stage) = &report.stage {
        samples.extend([(PRIMARY, u64::from(stage.role == SiteRole::Primary)), (SITE_EPOCH, stage.epoch)]);
    }
    match report.conflicts {
        Some(conflicts) => samples.push((CONFLICTS, conflicts)),
        None => samples.extend(lag_samples(state, report.lag_ms, report.slots_to_copy)),
    }
    samples
}

/// The samples for each peer of an active-active site.
fn peer_samples(state: &SiteState) -> impl Iterator<Item = (&String, Vec<(Gauge, u64)>)> {
    let peers = state.report.iter().flat_map(|(report, _)| &report.peers);
    peers.map(|(name, peer)| (name, lag_samples(state, peer.lag_ms, peer.slots_to_copy)))
}

fn lag_samples(state: &SiteState, lag_ms: Option<u64>, slots_to_copy: usize) -> Vec<(Gauge, u64)> {
    let silent = state.report.as_ref().filter(|_| !state.answers);
    let silence = silent.map_or(0, |(_, came)| came.elapsed().as_secs());
    let lag = lag_ms.map(|ms| (SITE_LAG, ms.div_ceil(1000).saturating_add(silence)));
    lag.into_iter().chain([(SLOTS_TO_COPY, slots_to_copy as u64)]).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::{Duration, Instant};

    use kv_api::testing;
    use kv_protocol::backup::catalog::Manifest;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_failing_health_check_is_exported_with_its_reason() {
        for (reason, is_exported) in [("ReplicationStalled", true), ("NodesNotReady", false)] {
            let ready = json!({
                "type": "Ready", "status": "False", "reason": reason, "message": "",
                "lastTransitionTime": "2027-01-01T00:00:00Z",
            });
            let conditions = vec![serde_json::from_value(ready).unwrap()];
            let samples = samples(&KvClusterStatus { conditions, ..KvClusterStatus::default() });
            assert_eq!(samples.contains(&(UNHEALTHY, Some(("reason", reason.to_owned())), 1)), is_exported);
        }
    }

    #[test]
    fn the_lag_of_a_silent_link_grows() {
        let report = json!({ "stage": { "epoch": 3, "role": "Primary" }, "lagMs": 200 });
        let report =
            Some((serde_json::from_value(report).unwrap(), Instant::now() - Duration::from_secs(10)));
        let samples =
            |answers| BTreeMap::from_iter(site_samples(&SiteState { report: report.clone(), answers }));
        assert_eq!([LINK_UP, PRIMARY, SITE_EPOCH, SITE_LAG].map(|one| samples(true)[&one]), [1, 1, 3, 1]);
        assert!(samples(false)[&LINK_UP] == 0 && samples(false)[&SITE_LAG] >= 11);
    }

    #[test]
    fn an_active_active_site_has_a_lag_for_each_peer() {
        let report =
            json!({ "conflicts": 7, "peers": { "ap": { "slotsToCopy": 9 }, "us": { "lagMs": 2500 } } });
        let report = Some((serde_json::from_value(report).unwrap(), Instant::now()));
        let (mut registry, mut page) = (Registry::default(), String::new());
        register(&mut registry, [], &[], &[(("n".into(), "c".into()), SiteState { report, answers: true })]);
        prometheus_client::encoding::text::encode(&mut page, &registry).unwrap();
        let page = page.replace(r#"namespace="n",kvcluster="c""#, "");
        let mut lines: Vec<_> = page.lines().filter(|line| !line.starts_with('#')).collect();
        lines.sort_unstable();
        let wanted = [
            "kv_site_conflicts{} 7",
            r#"kv_site_lag_seconds{,peer="us"} 3"#,
            "kv_site_link_up{} 1",
            r#"kv_site_slots_to_copy{,peer="ap"} 9"#,
            r#"kv_site_slots_to_copy{,peer="us"} 0"#,
        ];
        assert_eq!(lines, wanted);
    }

    #[test]
    fn the_lag_of_a_silent_kv_backup_grows_and_its_times_stay() {
        let spec = "backup: {store: {url: 'file:///b'}, drill: {cron: '0 4 * * *'}}";
        let backup = Manifest { time_ms: 5000, ..Manifest::default() };
        let report =
            serde_json::from_value(json!({ "archive": { "backups": [backup] }, "lagMs": 1200 })).unwrap();
        let samples = BTreeMap::from_iter(backup_samples(&BackupState {
            cluster: "shop/1".into(),
            spec: testing::cluster(spec).spec.backup.unwrap(),
            report: Some((Arc::new(report), Instant::now() - Duration::from_secs(10))),
            silence: Some("no answer".into()),
            recently_requested: Vec::new(),
        }));
        assert!(samples[&LAG] >= 12);
        let found = [BACKUP_UP, LAST_BACKUP, NEXT_BACKUP, NEXT_DRILL, GOOD_DRILL]
            .map(|one| samples.get(&one).copied());
        assert_eq!(found, [Some(0), Some(5), Some(2 * 3600), Some(4 * 3600), None]);
    }
}
