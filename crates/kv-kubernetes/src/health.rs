//! Health and metrics of the operator itself, over HTTP.

use std::collections::BTreeSet;
use std::future::ready;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use kv_api::{KvCluster, ReceiptKind};
use kv_engine::lock;
use kv_wire::health::{self, verdict};
use prometheus_client::encoding::prometheus_text;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;

use super::backup::{BackupState, SiteState};
use super::gauges;
use super::stores::Key;

/// The counters behind `/metrics`.
#[derive(Debug)]
pub struct Metrics {
    leads: Gauge,
    clusters: Gauge,
    objects: Mutex<Option<Lister>>,
    backups: Mutex<Vec<(Key, BackupState)>>,
    sites: Mutex<Vec<(Key, SiteState)>>,
    writes: Family<Kind, Counter>,
    changes: Family<Kind, Histogram>,
    parts: Mutex<Vec<Weak<Self>>>,
    unmanaged_namespaces: Mutex<BTreeSet<String>>,
}

/// Lists the cached KvClusters.
struct Lister(Box<dyn Fn() -> Vec<Arc<KvCluster>> + Send>);

impl std::fmt::Debug for Lister {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("..")
    }
}

/// The label `kind`, and its value.
type Kind = [(&'static str, &'static str); 1];

/// Upper bounds of the histogram's buckets, in milliseconds.
const BOUNDS_MS: [u64; 10] = [50, 100, 250, 500, 1000, 2000, 5000, 10_000, 30_000, 60_000];

fn label(kind: ReceiptKind) -> &'static str {
    match kind {
        ReceiptKind::Planned => "planned",
        ReceiptKind::Unplanned => "unplanned",
        ReceiptKind::Unknown => "unknown",
    }
}

fn seconds(ms: u64) -> f64 {
    Duration::from_millis(ms).as_secs_f64()
}

impl Default for Metrics {
    fn default() -> Self {
        let changes = Family::<Kind, Histogram>::new_with_constructor(|| {
            Histogram::new(BOUNDS_MS.into_iter().map(seconds))
        });
        // Initialize each series to 0 so that `increase` also sees the first event.
        for kind in [ReceiptKind::Planned, ReceiptKind::Unplanned, ReceiptKind::Unknown] {
            drop(changes.get_or_create(&[("kind", label(kind))]));
        }
        Self {
            leads: Gauge::default(),
            clusters: Gauge::default(),
            objects: Mutex::default(),
            backups: Mutex::default(),
            sites: Mutex::default(),
            writes: Family::default(),
            changes,
            parts: Mutex::default(),
            unmanaged_namespaces: Mutex::default(),
        }
    }
}

impl Metrics {
    /// Returns the metrics for one of several controllers. The counters are shared, and the controller's clusters
    /// are exported with those of the others until the result is dropped.
    #[doc(hidden)]
    pub fn part(&self) -> Arc<Self> {
        let part =
            Arc::new(Self { writes: self.writes.clone(), changes: self.changes.clone(), ..Self::default() });
        let mut parts = lock(&self.parts);
        parts.retain(|part| part.strong_count() > 0);
        parts.push(Arc::downgrade(&part));
        part
    }

    /// Records that this operator has become the leader.
    pub fn lead(&self) {
        self.leads.set(1);
    }

    /// Records that this operator is no longer the leader, and stops exporting cluster metrics.
    #[doc(hidden)]
    pub fn step_down(&self) {
        self.leads.set(0);
        self.clusters.set(0);
        *lock(&self.objects) = None;
        lock(&self.backups).clear();
        lock(&self.sites).clear();
        lock(&self.parts).clear();
        lock(&self.unmanaged_namespaces).clear();
    }

    /// Records whether the operator has access to one of the namespaces in its list.
    #[doc(hidden)]
    pub fn set_managed(&self, namespace: &str, is_managed: bool) {
        let mut unmanaged = lock(&self.unmanaged_namespaces);
        match is_managed {
            true => unmanaged.remove(namespace),
            false => unmanaged.insert(namespace.to_owned()),
        };
    }

    /// Sets the number of clusters that have an engine.
    pub fn clusters(&self, number: usize) {
        self.clusters.set(i64::try_from(number).unwrap_or(i64::MAX));
    }

    /// Starts exporting status metrics for the KvClusters that `list` returns.
    pub(crate) fn export(&self, list: impl Fn() -> Vec<Arc<KvCluster>> + Send + 'static) {
        *lock(&self.objects) = Some(Lister(Box::new(list)));
    }

    /// Replaces the exported backup states.
    pub(crate) fn show_backups(&self, backups: Vec<(Key, BackupState)>) {
        *lock(&self.backups) = backups;
    }

    /// Replaces the exported site states.
    pub(crate) fn show_sites(&self, sites: Vec<(Key, SiteState)>) {
        *lock(&self.sites) = sites;
    }

    /// Counts a write of an object of this kind to the API server.
    pub fn wrote(&self, kind: &'static str) {
        self.writes.get_or_create(&[("kind", kind)]).inc();
    }

    /// Records a failover or switchover. `ms` is the observed write downtime.
    pub fn changed_master(&self, kind: ReceiptKind, ms: u64) {
        self.changes.get_or_create(&[("kind", label(kind))]).observe(seconds(ms));
    }

    fn text(&self) -> String {
        let parts: Vec<_> = lock(&self.parts).iter().filter_map(Weak::upgrade).collect();
        let (clusters, mut objects, mut backups, mut sites) =
            (Gauge::<i64>::default(), Vec::new(), Vec::new(), Vec::new());
        for part in parts.iter().map(AsRef::as_ref).chain([self]) {
            clusters.inc_by(part.clusters.get());
            objects.extend(lock(&part.objects).iter().flat_map(|Lister(list)| list()));
            backups.extend_from_slice(&lock(&part.backups));
            sites.extend_from_slice(&lock(&part.sites));
        }
        let mut registry = Registry::default();
        // The library appends the suffixes, for `kv_operator_info` and `kv_operator_api_writes_total`.
        registry.register(
            "kv_operator",
            "Version of the running operator",
            Info::new([("version", kv_types::VERSION)]),
        );
        registry.register("kv_operator_leader", "Whether this operator is the leader", self.leads.clone());
        registry.register("kv_operator_clusters", "Number of clusters that this operator manages", clusters);
        let unmanaged = Gauge::<i64>::default();
        unmanaged.set(i64::try_from(lock(&self.unmanaged_namespaces).len()).unwrap_or(i64::MAX));
        registry.register(
            "kv_operator_unmanaged_namespaces",
            "Number of listed namespaces that the operator cannot access",
            unmanaged,
        );
        registry.register("kv_operator_api_writes", "Writes to the API server, by kind", self.writes.clone());
        registry.register(
            "kv_operator_master_change_seconds",
            "Time from when the old master was last seen accepting writes until the new master was first \
             seen accepting them",
            self.changes.clone(),
        );
        gauges::register(&mut registry, objects.iter().map(AsRef::as_ref), &backups, &sites);
        let mut text = String::new();
        // Writing to a String cannot fail.
        let _ = prometheus_text::encode(&mut text, &registry);
        text
    }
}

/// Serves `/healthz`, `/readyz` and `/metrics` until the process exits. The probes do not depend on the API
/// server, because restarting the operator would not fix it. On a host without IPv6, `[::]` falls back to all
/// IPv4 addresses.
///
/// # Errors
/// Fails if the address cannot be bound.
pub async fn serve(address: SocketAddr, metrics: Arc<Metrics>) -> std::io::Result<()> {
    let instead = SocketAddr::from((Ipv4Addr::UNSPECIFIED, address.port()));
    let addresses =
        if address.ip() == Ipv6Addr::UNSPECIFIED { vec![address, instead] } else { vec![address] };
    let listener = TcpListener::bind(&addresses[..]).await?;
    let answer = move |path: String| {
        ready(match path.as_str() {
            "/healthz" | "/readyz" => verdict(None),
            "/metrics" => (200, metrics.text()),
            _ => (404, "try /healthz, /readyz or /metrics\n".to_owned()),
        })
    };
    tokio::spawn(health::serve(listener, answer, |text| tracing::warn!("{text}")));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_have_the_form_of_prometheus() {
        let metrics = Metrics::default();
        metrics.lead();
        metrics.wrote("Service");
        metrics.wrote("Service");
        let text = metrics.text();
        assert!(text.contains("# TYPE kv_operator_leader gauge\nkv_operator_leader 1\n"), "{text}");
        assert!(text.contains("\nkv_operator_api_writes_total{kind=\"Service\"} 2\n"), "{text}");
        metrics.step_down();
        assert!(metrics.text().contains("\nkv_operator_leader 0\n"));
    }

    #[test]
    fn the_parts_of_several_namespaces_add_up_while_they_exist() {
        let metrics = Metrics::default();
        let [first, second] = [2, 3].map(|clusters| {
            let part = metrics.part();
            part.clusters(clusters);
            part.wrote("Service");
            part
        });
        assert!(metrics.text().contains("\nkv_operator_clusters 5\n"));
        drop(first);
        let text = metrics.text();
        assert!(text.contains("\nkv_operator_clusters 3\n"), "{text}");
        assert!(text.contains("\nkv_operator_api_writes_total{kind=\"Service\"} 2\n"), "{text}");
        metrics.step_down();
        second.clusters(4);
        assert!(metrics.text().contains("\nkv_operator_clusters 0\n"));
    }

    #[test]
    fn changes_of_master_are_counted_by_how_long_they_took() {
        let metrics = Metrics::default();
        for ms in [80, 100, 412, 90_000] {
            metrics.changed_master(ReceiptKind::Unplanned, ms);
        }
        metrics.changed_master(ReceiptKind::Planned, 10);
        let text = metrics.text();
        for line in [
            "# TYPE kv_operator_master_change_seconds histogram",
            "kv_operator_master_change_seconds_bucket{kind=\"unplanned\",le=\"0.05\"} 0",
            "kv_operator_master_change_seconds_bucket{kind=\"unplanned\",le=\"0.1\"} 2",
            "kv_operator_master_change_seconds_bucket{kind=\"unplanned\",le=\"60\"} 3",
            "kv_operator_master_change_seconds_bucket{kind=\"unplanned\",le=\"+Inf\"} 4",
            "kv_operator_master_change_seconds_sum{kind=\"unplanned\"} 90.592",
            "kv_operator_master_change_seconds_count{kind=\"planned\"} 1",
        ] {
            assert!(text.lines().any(|one| one == line), "{line}: {text}");
        }
    }
}
