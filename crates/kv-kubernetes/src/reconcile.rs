//! A reconciliation pass over a cluster's objects, which writes those that differ from the desired state.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kv_engine::lock;
use kv_engine::provider::Applied;
use kv_plan::Workload;
use kv_types::digest::digest;

use super::apply::{self, Change};
use super::build::{DesiredCluster, Kind};
use super::priority::VOTES;
use super::resize::{self, Resize};
use super::retries::Object;
use super::storage::{Operation, Storage};
use super::stores::Key;
use super::{
    Error, KubernetesProvider, WRITERS, endpoints, fit, hidden, memory, names, revisions, stranded, witness,
};

/// Everything that the desired objects depend on. While it stays the same, they are not compared again.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Fingerprint {
    cluster: Arc<DesiredCluster>,
    workloads: Vec<Workload>,
    versions: Vec<(Kind, String, String)>,
    claims: Vec<String>,
    unlabelled: Vec<String>,
    pods: usize,
    awaiting_dns: Vec<String>,
}

impl KubernetesProvider {
    /// Reconciles the objects with the spec and the `wanted` workloads.
    pub(super) async fn reconcile(&self, wanted: &[Workload]) -> Applied<Error> {
        // Each vote changes a StatefulSet, and comparing the objects again takes CPU time from the remaining failovers.
        VOTES.give_way().await;
        let admitted = self.admission.admit(&self.client, self.fitting(), wanted, &self.stores).await;
        let (cluster, wanted) = (admitted.cluster, admitted.workloads.as_slice());
        let secrets: Object = ("Secret", String::new());
        self.keep_secrets(&cluster, secrets.clone()).await;
        if self.leaves_objects(&cluster) {
            return self.apply_pause(&cluster, &secrets).await;
        }
        let rollout = self.proxy_rollout(&cluster, Timestamp::now());
        let hidden = lock(&self.memory).hidden.clone();
        let backup = self.backup_work();
        let fingerprint = (self.fingerprint(Arc::clone(&cluster), wanted, &hidden), backup.clone());
        let mut applied = Applied::default();
        let mut operations = Storage::of(&cluster, &self.stores).operations(wanted);
        operations.extend(stranded::zone_records(&cluster, &self.stores));
        let mut resizes = resize::find(&cluster, &self.stores, Timestamp::now());
        resizes.retain(|resize| resize.is_due(&lock(&self.memory).may_shrink));
        let has_other_work = !operations.is_empty() || !resizes.is_empty();
        if has_other_work || lock(&self.memory).clean.as_ref() != Some(&fingerprint) {
            self.write_storage(&cluster, &operations, &mut applied).await;
            self.write_resizes(&cluster, &resizes, &mut applied).await;
            // Inside a pod, the client's default namespace is the pod's namespace.
            let own_namespace = Some(self.client.default_namespace());
            let (changes, refused) = apply::changes_for(
                own_namespace,
                &cluster,
                &self.inheritance,
                wanted,
                &self.stores,
                &hidden,
                (&self.admitted, &rollout, backup.as_ref()),
            );
            let (orphans, adoption) =
                (self.inheritance.orphans(&cluster, &self.stores), ("Orphan", String::new()));
            self.attempt(adoption.clone(), String::new(), async || self.adopt(&cluster, &orphans).await)
                .await;
            let (passing, refused): (Vec<_>, Vec<_>) =
                refused.into_iter().map(Error::from).partition(Error::is_in_passing);
            // A change stays pending until the watches reflect it, even if it was just written.
            applied.pending = !(changes.iter().all(Change::is_courtesy)
                && passing.is_empty()
                && orphans.is_empty()
                && operations.is_empty());
            let own: Object = ("KvCluster", cluster.name.clone());
            let due = |change: &Change| {
                lock(&self.memory).retries.may_try(&change.object(), &change.digest(), Instant::now())
            };
            let sets_owner = |change: &Change| matches!(change, Change::Apply { .. });
            let may_own = changes.iter().any(|change| sets_owner(change) && due(change))
                && self.attempt(own.clone(), String::new(), async || Ok(self.stands(&cluster).await?)).await
                    == Some(true);
            let held = self.new_pods.held(&cluster, wanted, &self.stores, Timestamp::now());
            for change in changes.iter().filter(|change| may_own || !sets_owner(change)) {
                if let Change::Apply { built, .. } = change
                    && built.kind == Kind::StatefulSet
                    && held.contains(&built.name)
                {
                    continue;
                }
                self.write_object(&cluster, change, &mut applied).await;
            }
            let mut memory = lock(&self.memory);
            let needed = |object: &Object| {
                [&secrets, &own, &adoption].contains(&object)
                    || changes.iter().any(|change| change.object() == *object)
                    || operations.iter().any(|operation| operation.object() == *object)
                    || resizes.iter().any(|resize| resize.object() == *object)
            };
            memory.retries.keep(needed, Instant::now());
            memory.clean = (changes.is_empty()
                && passing.is_empty()
                && refused.is_empty()
                && orphans.is_empty()
                && !has_other_work)
                .then_some(fingerprint);
            applied.failures.extend(refused);
        } else {
            lock(&self.memory).retries.forget_settled(Instant::now());
        }
        let relabellings = lock(&self.memory).relabellings.clone();
        for change in &relabellings {
            let what = format!("{change:?}");
            let write = async || Ok(revisions::write(&self.client, &cluster, change).await?);
            if self.attempt(("Pod", change.pod.clone()), what, write).await == Some(true) {
                self.metrics.wrote("Pod");
                applied.changes.push(format!("label Pod {}", change.pod));
            }
        }
        self.inquiry.ask(&self.client, &cluster.namespace, Instant::now()).await;
        self.restarts.refresh(&self.client, &cluster, &self.stores).await;
        self.affinities.refresh(&self.client, &cluster, &self.stores).await;
        let refused = lock(&self.memory).refused.clone();
        self.attempts.renew(&self.client, &cluster.namespace, &refused, Instant::now()).await;
        applied.pending |= admitted.error.is_some();
        applied.failures.extend(admitted.error.map(Error::from));
        let memory = lock(&self.memory);
        applied.failures.extend(memory.retries.errors(Instant::now()));
        applied.retry = memory.retries.next();
        applied.pending |= self.is_pending(&cluster);
        applied
    }

    async fn write_object(&self, cluster: &DesiredCluster, change: &Change, applied: &mut Applied<Error>) {
        // Record the deletion before re-reading the spec, so that every pass with a newer spec sees
        // it.
        let retires = match change {
            Change::Delete { kind: Kind::StatefulSet, uid, .. } => self.retired.add(uid).then_some(uid),
            _ => None,
        };
        let stays = || retires.into_iter().for_each(|uid| self.retired.keep(uid));
        // The user may have scaled out again by now, in which case slots will be migrated to this
        // shard.
        if let Change::Delete { name, .. } = change
            && names::shard_of_set(&cluster.name, name)
                .is_some_and(|shard| shard < self.desired().spec.shards)
        {
            stays();
            return;
        }
        let write = async || {
            if let Change::Apply { built, field: Some(_) } = change
                && let Some(set) = self.stores.set(&cluster.namespace, &built.name)
                && built.kind == Kind::StatefulSet
            {
                witness::hold(&self.client, &set).await?;
            }
            let change = self.witness.with_vote(cluster, change).await;
            Ok(apply::write_change(&self.client, cluster, &change, &self.admitted).await?)
        };
        let what = change.digest();
        let Some(done) = self.attempt(change.object(), what.clone(), write).await else {
            stays();
            return;
        };
        if done || change.is_courtesy() {
            let contest = change.contest().map(Error::from);
            lock(&self.memory).retries.wrote(change.object(), what, contest, Instant::now());
        }
        if done {
            self.metrics.wrote(change.object().0);
            applied.changes.push(change.to_string());
        }
    }

    async fn write_storage(
        &self,
        cluster: &DesiredCluster,
        operations: &[Operation],
        applied: &mut Applied<Error>,
    ) {
        for operation in operations {
            let (object, what) = (operation.object(), digest(format!("{operation:?}").as_bytes()));
            let write = async || Ok(operation.write(&self.client, &cluster.namespace).await?);
            let Some(is_written) = self.attempt(object.clone(), what.clone(), write).await else { continue };
            if is_written {
                self.metrics.wrote(object.0);
                applied.changes.push(operation.to_string());
            }
            lock(&self.memory).retries.wrote(object, what, None, Instant::now());
        }
    }

    async fn write_resizes(
        &self,
        cluster: &DesiredCluster,
        resizes: &[Resize],
        applied: &mut Applied<Error>,
    ) {
        for resize in resizes {
            let what = digest(format!("{resize:?}").as_bytes());
            let write = async || Ok(resize.write(&self.client, &cluster.namespace).await?);
            if let Some(change) = self.attempt(resize.object(), what.clone(), write).await {
                self.metrics.wrote("Pod");
                applied.changes.extend(change);
                lock(&self.memory).retries.wrote(resize.object(), what, None, Instant::now());
            }
        }
    }

    /// Returns the desired cluster, with its present storage while the data does not fit in the new one.
    fn with_fitting_storage(&self) -> Arc<DesiredCluster> {
        let cluster = self.desired();
        let data = *lock(&self.data);
        let refused = Storage::of(&cluster, &self.stores).refused(data);
        refused.map_or(cluster, |(kept, _)| Arc::new(kept))
    }

    /// Returns the desired cluster, with its present storage while the new one is refused for any reason.
    pub(super) fn with_applicable_storage(&self) -> Arc<DesiredCluster> {
        self.admission.with_admitted_storage(self.with_fitting_storage(), &self.stores)
    }

    /// Returns the desired cluster without the sizes that are too small for the data or too large for the hosts.
    fn fitting(&self) -> Arc<DesiredCluster> {
        let mut cluster = self.with_fitting_storage();
        let key: Key = (cluster.namespace.clone(), cluster.name.clone());
        let (sets, pods) = (self.stores.sets_of(&key), self.stores.pods_of(&key));
        let too_small = memory::refused(&cluster, &sets, &pods, self.used.load(Ordering::Relaxed));
        if let Some(refused) = too_small.or_else(|| self.exceeds_hosts(&cluster)) {
            Arc::make_mut(&mut cluster).spec.resources = refused.kept;
        }
        cluster
    }

    /// Rejects resources that no Kubernetes node can provide.
    pub(super) fn exceeds_hosts(&self, cluster: &DesiredCluster) -> Option<memory::Refused> {
        let annotations = lock(&self.annotations).clone();
        fit::exceeds_hosts(cluster, &self.stores, &annotations)
    }

    fn fingerprint(
        &self,
        cluster: Arc<DesiredCluster>,
        wanted: &[Workload],
        hidden: &[Arc<Pod>],
    ) -> Fingerprint {
        let key: Key = (cluster.namespace.clone(), cluster.name.clone());
        let claims = self.stores.claims_of(&key);
        let claims = claims.iter().map(|claim| claim.resource_version().unwrap_or_default()).collect();
        let pods = self.stores.pods_of(&key);
        let of_nodes = self.inheritance.of_nodes(&cluster);
        let unlabelled =
            pods.iter().chain(hidden).filter(|pod| hidden::missing_labels(&of_nodes, pod).is_some());
        let unlabelled = unlabelled.map(|pod| pod.name_any()).collect();
        Fingerprint {
            awaiting_dns: endpoints::awaiting_dns(&cluster, &self.stores, Timestamp::now()),
            cluster,
            workloads: wanted.to_vec(),
            versions: self.stores.version_of(&key),
            claims,
            unlabelled,
            pods: pods.len(),
        }
    }

    /// Whether the StatefulSet controller has yet to observe a change.
    pub(super) fn is_pending(&self, cluster: &DesiredCluster) -> bool {
        let sets = self.stores.sets_of(&(cluster.namespace.clone(), cluster.name.clone()));
        let observed = |set: &StatefulSet| set.status.as_ref().and_then(|status| status.observed_generation);
        sets.iter().any(|set| observed(set) < set.metadata.generation)
    }

    /// Runs `work` for an object unless it is backing off. Returns the result if `work` ran and succeeded.
    pub(super) async fn attempt<T>(
        &self,
        object: Object,
        what: String,
        work: impl AsyncFnOnce() -> Result<T, Error>,
    ) -> Option<T> {
        if !lock(&self.memory).retries.may_try(&object, &what, Instant::now()) {
            return None;
        }
        let _turn = WRITERS.acquire().await;
        VOTES.give_way().await;
        let (outcome, done) = match work().await {
            Ok(done) => (Ok(()), Some(done)),
            Err(error) => (Err(error), None),
        };
        lock(&self.memory).retries.note(object, what, outcome, Instant::now());
        done
    }
}
