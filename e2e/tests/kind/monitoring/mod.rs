//! The chart's PodMonitors, alerts and dashboards, with a real Prometheus that scrapes a KvCluster on kind.

mod chart;
mod prometheus;
mod targets;
mod values;

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime};

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Secret};
use kube::api::{ListParams, PostParams};
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::kind::absent::NoOperator;
use kv_e2e::cluster::kind::faults::{Fault, Process};
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result, eventually, manifest};
use kv_e2e::scenario::SETTLE_WITHIN;
use serde_json::{Value, json};

use crate::long::tiering;
use prometheus::Prometheus;

const NAME: &str = "shop";

/// A cluster of two nodes, and the Prometheus that watches it.
struct Watched {
    prometheus: Prometheus,
    kind: Kind,
    /// The alerts that were waited for so far.
    fired: BTreeSet<&'static str>,
    began: Instant,
}

impl Watched {
    /// Applies the healthy spec with these fields overridden.
    async fn apply(&mut self, fields: Value) -> Result<()> {
        let mut spec = json!({
            "storage": {},
            // Override the standard labels, as a chart's common labels would.
            "podTemplate": {"metadata": {"labels": {"app.kubernetes.io/name": "shop", "app.kubernetes.io/component": "cache"}}},
            "config": {"maxmemory": "30mb"},
            "replication": {"acknowledge": {"mode": "SemiSync", "replicas": 1, "timeout": "500ms"}},
        });
        spec.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        self.kind.apply(&manifest(NAME, 1, 1, &spec)).await
    }

    /// Waits until these alerts fire, and no others.
    async fn firing(&mut self, alerts: &[&'static str]) -> Result<()> {
        let wanted: BTreeSet<_> = alerts.iter().map(ToString::to_string).collect();
        eventually(&format!("the alerts {alerts:?}"), SETTLE_WITHIN, async || {
            let firing = self.prometheus.firing().await?;
            Ok(if firing == wanted { Ok(()) } else { Err(format!("{firing:?}")) })
        })
        .await?;
        println!("{:3} s: {alerts:?}", self.began.elapsed().as_secs());
        self.fired.extend(alerts);
        Ok(())
    }

    /// Waits until the cluster is as specified and no alert fires. Returns the names of master and replica.
    async fn healthy(&mut self) -> Result<(String, String)> {
        let well = |view: &View| view.settled(1, 2) && view.holds("UpToDate");
        self.kind.wait("the cluster is as specified", SETTLE_WITHIN, well).await?;
        self.firing(&[]).await?;
        let view = self.kind.wait("the cluster is as specified", SETTLE_WITHIN, well).await?;
        let master = view.master(0).unwrap().to_owned();
        let replica = view.nodes().find(|node| node.name != master).unwrap().name.clone();
        Ok((master, replica))
    }

    async fn nodes_share_a_machine(&mut self) -> Result<()> {
        let active = async || Ok(Ok(self.kind.active_operator().await?));
        let (_, machine) = eventually("an operator acts", SETTLE_WITHIN, active).await?;
        self.apply(json!({"scheduling": {"nodeSelector": {"kubernetes.io/hostname": machine}}})).await?;
        self.firing(&["KvShardNotSpread"]).await?;
        self.apply(json!({})).await
    }

    async fn a_directive_is_misspelt(&mut self) -> Result<()> {
        self.healthy().await?;
        self.apply(json!({"config": {"maxmemroy": "1gb"}})).await?;
        self.firing(&["KvSpecInvalid", "KvClusterDegraded"]).await?;
        self.apply(json!({})).await
    }

    async fn limits_are_reached(&mut self) -> Result<()> {
        let (master, _) = self.healthy().await?;
        let ledger = self.kind.ledger().await?;
        self.apply(json!({"config": {"maxclients": 2}})).await?;
        self.firing(&["KvClientsNearLimit"]).await?;
        drop(ledger);
        self.apply(json!({})).await?;
        self.firing(&[]).await?;

        self.kind.query(&master, &["SETRANGE", "ballast", "28500000", "x"]).await?;
        self.firing(&["KvMemoryNearlyFull"]).await?;
        self.apply(json!({"autoscaling": {"shards": {"min": 1, "max": 1}}})).await?;
        self.firing(&["KvMemoryNearlyFull", "KvAutoscalingBlocked"]).await?;
        // A full cache must not trigger an alert.
        self.apply(json!({"config": {"maxmemory": "30mb", "maxmemory-policy": "allkeys-lru"}})).await?;
        let (master, _) = self.healthy().await?;
        self.kind.query(&master, &["FLUSHALL"]).await.map(drop)
    }

    async fn a_snapshot_cannot_be_written(&mut self) -> Result<()> {
        let (_, replica) = self.healthy().await?;
        let process = Process::of(&self.kind.pod(&replica).await?).await?;
        process.on_file("mkdir", "/data/dump.rdb").await?;
        self.kind.query(&replica, &["BGSAVE"]).await?;
        self.firing(&["KvDiskFailing"]).await?;
        process.on_file("rmdir", "/data/dump.rdb").await?;
        self.kind.query(&replica, &["BGSAVE"]).await.map(drop)
    }

    async fn nodes_freeze(&mut self) -> Result<()> {
        let (master, replica) = self.healthy().await?;
        let one = ["KvNodeDown", "KvClusterDegraded", "KvClusterNotReady", "KvWritesNotDurable"];
        self.kind.freeze(&replica).await?;
        self.kind.query(&master, &["SET", "unconfirmed", "1"]).await?;
        self.firing(&one).await?;
        self.kind.freeze(&master).await?;
        self.firing(&[&one[..], &["KvShardDown"]].concat()).await?;
        self.kind.thaw(&master).await?;
        self.kind.thaw(&replica).await
    }

    async fn a_replica_accepts_no_connections(&mut self) -> Result<()> {
        let (_, replica) = self.healthy().await?;
        let _fault = Fault::no_new_connections(&self.kind.pod(&replica).await?).await?;
        self.has_values("ALERTS{alertname=\"KvNodeUnhealthy\", reason=\"ReplicaUnhealthy\"}").await?;
        self.fired.insert("KvNodeUnhealthy");
        self.prometheus.firing().await.map(drop) // checks the alert's text
    }

    async fn the_master_is_killed(&mut self) -> Result<()> {
        let (master, _) = self.healthy().await?;
        self.kind.kill(&master).await?;
        // This alert resolves automatically, on a slow host even before the others do.
        self.has_values("max_over_time(ALERTS{alertname=\"KvMasterLost\"}[10s])").await?;
        self.fired.insert("KvMasterLost");
        Ok(())
    }

    async fn all_nodes_are_killed(&mut self) -> Result<()> {
        let (master, replica) = self.healthy().await?;
        self.kind.freeze(&replica).await?;
        self.kind.kill(&master).await?;
        self.kind.kill(&replica).await?;
        self.has_values("max_over_time(ALERTS{alertname=\"KvDataLost\"}[10s])").await?;
        self.fired.insert("KvDataLost");
        Ok(())
    }

    async fn nobody_replaces_a_frozen_master(&mut self) -> Result<()> {
        let (master, _) = self.healthy().await?;
        let absent = NoOperator::begin(&self.kind).await?;
        self.kind.freeze(&master).await?;
        self.firing(&["KvOperatorDown", "KvNodeDown", "KvReplicaLagging"]).await?;
        self.kind.thaw(&master).await?;
        absent.end().await
    }

    async fn kv_backup_freezes(&mut self) -> Result<()> {
        self.healthy().await?;
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
        let claim = serde_json::from_value(json!({"metadata": {"name": "backups"}, "spec": spec})).unwrap();
        self.kind.api::<PersistentVolumeClaim>().create(&PostParams::default(), &claim).await?;
        let (store, times) =
            (json!({"url": "file:///kv", "claimName": "backups"}), json!({"cron": "* * * * *"}));
        self.apply(json!({"backup": {"store": store, "schedule": times, "drill": times}})).await?;
        self.has_values("kv_backup_lag_seconds and kv_backup_drill_due_timestamp_seconds").await?;
        self.firing(&[]).await?;
        let pods =
            self.kind.api::<Pod>().list(&ListParams::default().labels("kvcluster.io/backup-of")).await?;
        let process = Process::of(&pods.items[0]).await?;
        process.signal("STOP").await?;
        // Backups that keep failing for a minute also make the cluster Degraded.
        self.firing(&[
            "KvBackupFailing",
            "KvBackupLagging",
            "KvBackupOverdue",
            "KvDrillFailing",
            "KvClusterDegraded",
        ])
        .await?;
        process.signal("CONT").await?;
        self.firing(&[]).await?;
        self.apply(json!({})).await
    }

    async fn the_other_site_is_missing(&mut self) -> Result<()> {
        self.healthy().await?;
        let peers = [json!({"name": "us", "address": "127.0.0.1:1", "secretRef": {"name": "us"}})];
        self.apply(json!({"sites": {"self": "eu", "primary": "eu", "peers": peers}})).await?;
        self.has_values("kv_site_link_up == 1").await?;
        self.firing(&["KvSitesNotInSync"]).await?;
        self.apply(json!({})).await
    }

    async fn the_certificate_ends_soon(&mut self) -> Result<()> {
        self.healthy().await?;
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
        let (key, mut params) = (rcgen::KeyPair::generate().unwrap(), rcgen::CertificateParams::default());
        params.not_after = rcgen::date_time_ymd(1970, 1, 1) + now + Duration::from_hours(1);
        let values =
            json!({"tls.crt": params.self_signed(&key).unwrap().pem(), "tls.key": key.serialize_pem()});
        let secret =
            serde_json::from_value(json!({"metadata": {"name": "old"}, "stringData": values})).unwrap();
        self.kind.api::<Secret>().create(&PostParams::default(), &secret).await?;
        self.apply(json!({"tls": {"secretRef": {"name": "old"}}})).await?;
        self.firing(&["KvCertificateExpiring"]).await?;
        // A short certificate lifetime must not trigger an alert.
        self.apply(json!({"tls": {"certificateLifetime": "2h", "caGracePeriod": "0s"}})).await?;
        self.has_values("min(kv_tls_certificate_expiry_timestamp_seconds) > time() + 3600").await
    }

    /// Replaces the cluster with a tiered one, where full memory must not trigger an alert.
    async fn tiering_begins(&mut self) -> Result<()> {
        self.kind.delete(SETTLE_WITHIN).await?;
        // This pod has the password of the old cluster.
        self.kind.delete_pod("kv-e2e-client", Some(0)).await?;
        let volume = json!({"size": "512Mi", "retention": "Delete"});
        self.apply(json!({"storage": {"volume": volume, "tiering": {}}})).await?;
        let (master, _) = self.healthy().await?;
        tiering::fill(&self.kind, &master, 3000).await?;
        self.has_values("min(kv_tiering_cold_keys) > 0").await?;
        self.kind.query(&master, &["GET", "cold:0"]).await?;
        self.firing(&[]).await
    }

    /// Volumes on kind share the host's file system, whose usage the test does not control. So this evaluates the
    /// alert's expression with a threshold that any usage exceeds.
    async fn the_volume_is_measured(&self) -> Result<()> {
        let rules = json!({"enabled": true, "overrides": {"KvVolumeNearlyFull": {"threshold": 0.0001}}});
        let objects = chart::render(&json!({"monitoring": {"rules": rules}})).unwrap();
        let rule = chart::rules(&objects).find(|rule| rule["alert"] == "KvVolumeNearlyFull").unwrap();
        self.has_values(rule["expr"].as_str().unwrap()).await
    }

    /// The shared operator watches all namespaces, so this only checks that the alert selects a series. The tests of
    /// `watchNamespaces` check the metric's value.
    async fn unmanaged_namespaces_are_counted(&self) -> Result<()> {
        let objects = chart::render(&json!({"monitoring": {"rules": {"enabled": true}}})).unwrap();
        let rule = chart::rules(&objects).find(|rule| rule["alert"] == "KvNamespaceUnmanaged").unwrap();
        self.has_values(&rule["expr"].as_str().unwrap().replace("> 0", "== 0")).await
    }

    async fn the_volume_fills_up_and_is_damaged(&mut self) -> Result<()> {
        let (master, _) = self.healthy().await?;
        tiering::fill(&self.kind, &master, 10_000).await?;
        self.firing(&["KvTieringNearlyFull"]).await?;
        Process::of(&self.kind.pod(&master).await?).await?.empty_files("/data/values").await?;
        let keys: Vec<_> = (0..20).map(|key| format!("cold:{key}")).collect();
        let read: Vec<_> = std::iter::once("MGET").chain(keys.iter().map(String::as_str)).collect();
        assert!(self.kind.query(&master, &read).await.is_err());
        // The master switches over and does a full resync, which triggers other alerts too.
        self.has_values("max_over_time(ALERTS{alertname=\"KvValuesUnreadable\"}[10s])").await?;
        self.fired.insert("KvValuesUnreadable");
        self.firing(&["KvTieringNearlyFull"]).await?;
        let view = self.kind.wait("the shard is whole", SETTLE_WITHIN, |view| view.settled(1, 2)).await?;
        self.kind.query(view.master(0).unwrap(), &["FLUSHALL"]).await.map(drop)
    }

    /// This step must be last, because its alerts resolve only after several minutes.
    async fn clients_of_a_proxy_get_errors(&mut self, panels: &[&String]) -> Result<()> {
        let volume = json!({"size": "512Mi", "retention": "Delete"});
        self.apply(json!({"storage": {"volume": volume, "tiering": {}}, "proxy": {"replicas": 1}})).await?;
        let view =
            self.kind.wait("the proxy is ready", SETTLE_WITHIN, |view| view.proxy(1).is_some()).await?;
        let proxy = view.status.proxy.unwrap().instances.remove(0).name;
        self.has_values("kv_proxy_ready == 1").await?;
        self.firing(&[]).await?;
        for error in ["CROSSSLOT test", "UNCERTAIN test", "EVICTED test", "OOM test"] {
            let script = ["EVAL", "return redis.error_reply(ARGV[1])", "1", "key", error];
            assert!(self.kind.query(&proxy, &script).await.is_err());
        }
        self.firing(&[
            "KvProxyCrossSlot",
            "KvProxyTimeouts",
            "KvProxyDroppingClients",
            "KvProxyErrors",
            "KvProxySlow",
        ])
        .await?;
        for expression in panels {
            self.has_values(expression).await?;
        }
        let process = Process::of(&self.kind.pod(&proxy).await?).await?;
        process.signal("STOP").await?;
        self.has_values("ALERTS{alertname=\"KvProxyDown\"}").await?;
        self.fired.insert("KvProxyDown");
        process.signal("CONT").await?;
        Ok(())
    }

    /// Waits until an expression returns a number. Dashboard variables are set to this cluster.
    async fn has_values(&self, expression: &str) -> Result<()> {
        let variables = [
            ("$namespace", self.kind.namespace()),
            ("$kvcluster", NAME),
            ("$shard", "0"),
            ("$__rate_interval", "1m"),
        ];
        let expression =
            variables.iter().fold(expression.to_owned(), |text, (name, value)| text.replace(name, value));
        eventually(&expression, SETTLE_WITHIN, async || {
            let values = self.prometheus.values(&expression).await?;
            Ok(if values.iter().any(|value| value.is_finite()) { Ok(()) } else { Err(format!("{values:?}")) })
        })
        .await
    }
}

mod long {
    use super::*;

    mod exclusive {
        use super::*;

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn each_alert_fires_at_its_fault_and_ends_and_each_panel_has_data() -> Result<()> {
            let kind = Kind::new("monitoring").await?;
            let shorter = json!({
                "KvMasterLost": {"threshold": 15},
                "KvDataLost": {"threshold": 15},
                "KvReplicaLagging": {"threshold": 3},
                "KvProxyErrors": {"threshold": 0.0001},
                "KvProxySlow": {"threshold": 0.00001},
                "KvBackupLagging": {"threshold": 15},
                "KvBackupOverdue": {"threshold": 15},
                "KvDrillFailing": {"threshold": 15},
                "KvTieringNearlyFull": {"threshold": 0.3},
                "KvValuesUnreadable": {"threshold": 15},
                "KvVolumeNearlyFull": {"enabled": false}, // see `the_volume_is_measured`
                "KvNamespaceUnmanaged": {"enabled": false}, // see `unmanaged_namespaces_are_counted`
            });
            let monitoring = json!({
                "podMonitor": {"enabled": true},
                "rules": {"enabled": true, "overrides": shorter},
                "dashboards": {"enabled": true},
            });
            let objects =
                chart::render(&json!({"watchNamespace": kind.namespace(), "monitoring": monitoring}))
                    .unwrap();
            let prometheus = Prometheus::start(&kind.client(), &objects).await?;
            let mut watched = Watched { prometheus, kind, fired: BTreeSet::new(), began: Instant::now() };

            // Each step clears its fault, and the next starts once no alerts are firing.
            watched.nodes_share_a_machine().await?;
            watched.a_directive_is_misspelt().await?;
            watched.limits_are_reached().await?;
            watched.a_snapshot_cannot_be_written().await?;
            watched.unmanaged_namespaces_are_counted().await?;
            watched.a_replica_accepts_no_connections().await?;
            watched.nodes_freeze().await?;
            watched.the_master_is_killed().await?;
            let expressions = chart::expressions(&objects);
            assert!(!expressions.is_empty());
            let (of_tiering, others): (Vec<_>, Vec<_>) =
                expressions.iter().partition(|one| one.contains("kv_tiering"));
            let (of_proxies, others): (Vec<_>, Vec<_>) =
                others.into_iter().partition(|one| one.contains("kv_proxy"));
            for expression in others {
                watched.has_values(expression).await?;
            }
            watched.all_nodes_are_killed().await?;
            watched.nobody_replaces_a_frozen_master().await?;
            watched.kv_backup_freezes().await?;
            watched.the_other_site_is_missing().await?;
            watched.the_certificate_ends_soon().await?;
            watched.healthy().await?;
            watched.tiering_begins().await?;
            for expression in of_tiering {
                watched.has_values(expression).await?;
            }
            println!("{} expressions of dashboards have values", expressions.len());
            watched.the_volume_is_measured().await?;
            watched.the_volume_fills_up_and_is_damaged().await?;
            watched.healthy().await?;
            watched.clients_of_a_proxy_get_errors(&of_proxies).await?;

            let all: BTreeSet<_> =
                chart::rules(&objects).map(|rule| rule["alert"].as_str().unwrap()).collect();
            assert_eq!(watched.fired, all, "every alert needs a fault in this test");
            Ok(())
        }
    }
}
