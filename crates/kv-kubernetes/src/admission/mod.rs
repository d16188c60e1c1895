//! Checks every change that needs new pods or volumes against the namespace's admission control, before the change is made.
//!
//! A refused change is withheld and reported, and is checked again every few seconds. A StatefulSet therefore never gets a
//! template from which a deleted pod could not be recreated, and never has a missing pod that could take the share of a
//! quota that a deleted pod has released.
//!
//! - `changes` compares the desired cluster with the existing objects.
//! - `review` decides which of the changes are admitted, with `quota` and `dry_run`.
//! - This module caches the decision.
//! - `restart` keeps a rolling update from removing a pod that could not return.

mod changes;
mod dry_run;
mod quota;
mod restart;
mod review;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kube::Client;
use kv_engine::lock;
use kv_engine::provider::Refusal;
use kv_plan::Workload;
use kv_sizing::Size;

use self::changes::Changes;
pub(crate) use self::changes::with_applied_host_ports;
use self::quota::{Footprint, NamespaceLimits};
pub(crate) use self::restart::Restarts;
pub(crate) use self::review::Permitted;
use crate::apply::ApplyError;
use crate::build::DesiredCluster;
use crate::storage::Storage;
use crate::stores::Stores;

/// How long the autoscaler works with the same limits.
const LIMITS_CACHED: Duration = Duration::from_secs(30);

/// Delay before a withheld change is checked again.
const RECHECK: Duration = Duration::from_secs(4);

/// How long a quota may count a pod or PVC after its removal.
const QUOTA_LAG: Duration = Duration::from_secs(10);

/// The state of one cluster's checks.
#[derive(Debug, Default)]
pub(crate) struct Admission(Mutex<Cached>);

#[derive(Debug, Default)]
struct Cached {
    limits: Arc<NamespaceLimits>,
    limits_read_at: Option<Instant>,
    /// `None` while nothing changes.
    decision: Option<Box<Decision>>,
    /// When the decision's provisional refusals are reported.
    report_at: Option<Instant>,
}

impl Cached {
    fn store(&mut self, decision: Option<Decision>, now: Instant) {
        let reported = self.refusals(now);
        let is_reported = |new: &Decision| {
            self.decision.as_ref().is_some_and(|old| old.changes == new.changes)
                && new.admitted.provisional.iter().all(|refusal| reported.contains(refusal))
        };
        let refused = decision.as_ref().filter(|new| !new.admitted.provisional.is_empty());
        self.report_at = refused.map(|new| match self.report_at {
            _ if is_reported(new) => now,
            Some(at) if !self.limits.may_count_removed_pods() => at,
            _ => now + QUOTA_LAG,
        });
        self.decision = decision.map(Box::new);
    }

    fn refusals(&self, now: Instant) -> Vec<Refusal> {
        let Some(Decision { admitted, .. }) = self.decision.as_deref() else { return Vec::new() };
        let is_due = self.report_at.is_some_and(|at| now >= at);
        admitted.refusals.iter().chain(admitted.provisional.iter().filter(|_| is_due)).cloned().collect()
    }
}

#[derive(Debug)]
struct Decision {
    changes: Changes,
    admitted: Permitted,
    at: Instant,
}

impl Admission {
    /// Returns the part of the desired state that may be applied.
    pub async fn admit(
        &self,
        client: &Client,
        cluster: Arc<DesiredCluster>,
        workloads: &[Workload],
        stores: &Stores,
    ) -> Permitted {
        let changes = Changes::find(cluster, workloads, stores);
        let is_current = |decision: &&Decision| {
            decision.changes == changes
                && (decision.admitted.is_complete() || decision.at.elapsed() < RECHECK)
        };
        let (cached, are_limits_old) = {
            let cached = lock(&self.0);
            (
                cached.decision.as_deref().filter(is_current).map(|decision| decision.admitted.clone()),
                cached.limits_read_at.is_none_or(|at| at.elapsed() >= LIMITS_CACHED),
            )
        };
        if changes.is_empty() || cached.is_some() {
            if are_limits_old && changes.cluster.spec.sizing.is_some() {
                // After a failure, the autoscaler keeps the old limits. Its steps are checked again before they are applied.
                let _kept = self.read_limits(client, &changes.cluster, stores).await;
            }
            return cached.unwrap_or_else(|| {
                lock(&self.0).store(None, Instant::now());
                Permitted::all(&changes)
            });
        }
        let reviewed = match self.read_limits(client, &changes.cluster, stores).await {
            Ok(limits) => review::review(client, &changes, &limits, stores).await,
            Err(error) => Err(error),
        };
        let admitted = reviewed.unwrap_or_else(|error| Permitted::nothing(&changes, error));
        let now = Instant::now();
        lock(&self.0).store(Some(Decision { changes, admitted: admitted.clone(), at: now }), now);
        admitted
    }

    async fn read_limits(
        &self,
        client: &Client,
        cluster: &DesiredCluster,
        stores: &Stores,
    ) -> Result<Arc<NamespaceLimits>, ApplyError> {
        lock(&self.0).limits_read_at = Some(Instant::now());
        let limits = Arc::new(NamespaceLimits::read(client, cluster, stores).await?);
        lock(&self.0).limits = Arc::clone(&limits);
        Ok(limits)
    }

    /// The reasons for the withheld changes.
    pub fn refusals(&self) -> Vec<Refusal> {
        lock(&self.0).refusals(Instant::now())
    }

    /// Whether new pod settings are withheld, even if no refusal is reported yet.
    pub fn withholds_pod_settings(&self) -> bool {
        let is_withheld = |Decision { changes, admitted, .. }: &Decision| {
            !changes::pod_fields(&changes.cluster, &admitted.cluster).is_empty()
        };
        lock(&self.0).decision.as_deref().is_some_and(is_withheld)
    }

    /// Returns the cluster with its present storage if new storage has not been admitted.
    pub fn with_admitted_storage(
        &self,
        cluster: Arc<DesiredCluster>,
        stores: &Stores,
    ) -> Arc<DesiredCluster> {
        let is_admitted = |decision: &Decision| decision.admitted.cluster.volume() == cluster.volume();
        if lock(&self.0).decision.as_deref().is_some_and(is_admitted) {
            return cluster;
        }
        Storage::of(&cluster, stores).before_change().map_or(cluster, Arc::new)
    }

    /// Returns a description of the limit that the cluster would exceed with this size.
    pub fn check_size(&self, cluster: &DesiredCluster, size: &Size) -> Result<(), String> {
        let limits = Arc::clone(&lock(&self.0).limits);
        if limits.is_empty() {
            return Ok(());
        }
        let resized = DesiredCluster { spec: cluster.spec.with_size(size), ..cluster.clone() };
        let [after, before] =
            [&resized, cluster].map(|cluster| Footprint::of(cluster, &changes::specified_workloads(cluster)));
        limits.check(&after, &before).map_err(|exceeded| exceeded.to_string())
    }
}

/// Like [`Admission::admit`] for the workloads of the spec, without a cache.
pub(crate) async fn preview(client: &Client, cluster: DesiredCluster, stores: &Stores) -> Permitted {
    let workloads = changes::specified_workloads(&cluster);
    Admission::default().admit(client, Arc::new(cluster), &workloads, stores).await
}

#[cfg(test)]
impl Admission {
    /// Behaves as if `time` had passed since the last decision.
    pub fn advance(&self, time: Duration) {
        let cached = &mut *lock(&self.0);
        let decided_at = cached.decision.as_mut().map(|decision| &mut decision.at);
        for at in decided_at.into_iter().chain(&mut cached.report_at) {
            *at = at.checked_sub(time).unwrap();
        }
    }
}
