//! The released provider trait, and its implementation for the built-in providers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kv_api::annotations::{Annotations, consent};
use kv_api::compat::convert::same_json;
use kv_engine::provider::tenure::Tenure;
use kv_engine::provider::{
    AnnotationStore, Applied, BackupHost, Capacity, LifecycleControl, Login, MemoryLimits, SecretStore,
    SecretValues, SightedBackup, TlsProvider, VoteStore, Workloads,
};
use kv_plan::{Template, Vote, Workload};
use kv_protocol::backup::orders::Report;
use kv_types::id::Epoch;
use kv_types::source::Source;

use crate::compat::sighting::Sighting;

/// Runs the nodes of one cluster.
pub trait Provider: TlsProvider {
    /// The provider's error type. Its message names the affected object.
    type Error: std::error::Error + Send + Sync + 'static;

    /// Returns the current state without contacting any node.
    ///
    /// # Errors
    /// Fails if the provider's backend does not respond.
    fn sight(&self) -> impl Future<Output = Result<Sighting, Self::Error>> + Send;

    /// Creates and updates workloads to match `wanted`, and deletes those of other shards. Writes nothing if
    /// they already match. A failed write does not block the others, and is retried by a later call.
    fn apply(&self, wanted: &[Workload]) -> impl Future<Output = Applied<Self::Error>> + Send;

    /// Stores the operator's vote for a shard, so that later observations include it. The vote must not be
    /// acted on until this succeeds.
    ///
    /// # Errors
    /// Fails if the vote cannot be stored, or another operator has voted in this or a later epoch.
    fn vote(&self, shard: u16, vote: Vote) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Removes the switchover request for `node` after it was completed or rejected. A newer request for
    /// another node is kept.
    ///
    /// # Errors
    /// Fails if the request cannot be removed.
    fn end_wish(&self, shard: u16, node: &str) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Reads the Secrets referenced by `spec.source`.
    ///
    /// # Errors
    /// Fails if the Secrets are unreadable or incomplete.
    fn login(&self, source: &Source) -> impl Future<Output = Result<Login, Self::Error>> + Send;

    /// Reads a Secret that the spec names; `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the Secret cannot be read.
    fn secret(&self, name: &str) -> impl Future<Output = Result<Option<SecretValues>, Self::Error>> + Send;

    /// Reads the Secret that cert-manager issued for the cluster's current certificate request, or returns
    /// `None` if it has not been issued yet.
    ///
    /// # Errors
    /// Fails if the Secret cannot be read.
    fn issued(&self, name: &str) -> impl Future<Output = Result<Option<SecretValues>, Self::Error>> + Send {
        self.secret(name)
    }

    /// Returns the nodes whose external address may not be reachable yet.
    fn settling_nodes(&self) -> BTreeSet<String> {
        BTreeSet::new()
    }

    /// Records which shards have used the permission to fail over without a quorum ([`kv_api::annotations::force`]), or
    /// removes the record if `text` is `None`. Does nothing if the stored record does not match `before`.
    ///
    /// # Errors
    /// Fails if the record cannot be stored.
    fn keep_force(
        &self,
        text: Option<&str>,
        before: Option<&BTreeMap<u16, Epoch>>,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Returns the current control protocol password, or `None` if it never changes.
    fn control_password(&self) -> Option<String> {
        None
    }

    /// Returns the current proxy password, if there is one.
    fn proxy_password(&self) -> Option<String>;

    /// Whether proxy health affects the cluster's conditions.
    fn needs_proxies(&self) -> bool {
        false
    }

    /// Records that all responding nodes accept a password for the `default` user. `hash` is its SHA-256 in
    /// hex.
    fn note_password(&self, _hash: &str) {}

    /// Returns the operator's leadership term, or `None` without leader election.
    fn tenure(&self) -> Option<Arc<Tenure>> {
        None
    }

    /// Sets whether the nodes of a cluster in the Hibernated state may stop. Until then, and while the state
    /// is Paused, [`Provider::apply`] leaves workloads unchanged.
    fn stop_nodes(&self, _may: bool) {}

    /// Whether all workloads have been told to stop for hibernation, by this or a previous operator. The
    /// observed state reports the node counts that the workloads will resume with.
    fn has_stopped_nodes(&self) -> bool {
        false
    }

    /// Whether a user has requested a restart of this node. If so, the node is reported as outdated.
    fn is_restart_due(&self, _node: &str) -> bool {
        false
    }

    /// Whether a proxy update is waiting for an update window.
    fn has_outdated_proxies(&self) -> bool {
        false
    }

    /// Restarts a node with the current desired settings. The node keeps its volume.
    ///
    /// Does nothing if the node has been replaced since it was observed, or its template state is no longer
    /// `seen` (a stuck node may have become ready). Returns false if the shard cannot afford to lose a node
    /// right now. The caller should then retry later; retrying too early is harmless.
    ///
    /// # Errors
    /// Fails if the provider rejects the request.
    fn replace(&self, node: &str, seen: Template) -> impl Future<Output = Result<bool, Self::Error>> + Send;

    /// Returns the KvCluster annotations that confirm data loss, request rebuilds, record a restore, and
    /// record which shards have data. Returns `None` if the provider does not store annotations, in which
    /// case a shard that has lost its volumes starts empty.
    fn annotations(&self) -> Option<Annotations> {
        None
    }

    /// Sets or removes a KvCluster annotation with compare-and-swap. Returns false if its value is no longer
    /// `before`.
    ///
    /// # Errors
    /// Fails if the annotation cannot be written.
    fn swap_annotation(
        &self,
        _name: &str,
        _before: Option<&str>,
        _value: Option<&str>,
    ) -> impl Future<Output = Result<bool, Self::Error>> + Send {
        async { Ok(false) }
    }

    /// Returns the command that a user runs to let a shard start empty. `value` is the annotation value.
    fn consent_command(&self, shard: u16, value: &str) -> String {
        format!("{}={value}", consent::annotation(shard))
    }

    /// Restarts a node with an empty volume.
    ///
    /// # Errors
    /// Fails if the provider rejects the request.
    fn wipe(&self, _node: &str) -> impl Future<Output = Result<(), Self::Error>> + Send {
        async { Ok(()) }
    }

    /// Records the memory needed by the largest shard's data, and returns the resulting node limits. From
    /// then on, [`Provider::apply`] will not lower the memory limit below what that data needs.
    fn limit_memory(&self, _used: u64) -> MemoryLimits {
        MemoryLimits::default()
    }

    /// Returns each node's volume size in bytes, keyed by node name and capped at the spec's size. Uses only
    /// cached state.
    fn volume_sizes(&self) -> BTreeMap<String, u64> {
        BTreeMap::new()
    }

    /// Returns the observed state of `kv-backup`, using only cached state. Called at least once a second
    /// while `kv-backup` should be running.
    fn sight_backup(&self) -> SightedBackup {
        SightedBackup::default()
    }

    /// Returns the names of requested backups that are not known to be complete.
    fn requested_backups(&self) -> Vec<String> {
        Vec::new()
    }

    /// Called about once a second with the report from `kv-backup`, or the error from fetching it. Not called
    /// for clusters without `kv-backup`. Must not block.
    fn note_backups(&self, _report: Result<&Report, &str>) {}
}

macro_rules! impl_provider {
    ($provider:ty, $error:ty) => {
        impl Provider for $provider {
            type Error = $error;

            async fn sight(&self) -> Result<Sighting, Self::Error> {
                Workloads::observe(self).await.map(Into::into)
            }

            async fn apply(&self, wanted: &[Workload]) -> Applied<Self::Error> {
                Workloads::apply(self, wanted).await
            }

            async fn replace(&self, node: &str, seen: Template) -> Result<bool, Self::Error> {
                Workloads::replace(self, node, seen).await
            }

            async fn wipe(&self, node: &str) -> Result<(), Self::Error> {
                Workloads::wipe(self, node).await
            }

            fn settling_nodes(&self) -> BTreeSet<String> {
                Workloads::settling_nodes(self)
            }

            fn needs_proxies(&self) -> bool {
                Workloads::needs_proxies(self)
            }

            fn limit_memory(&self, used: u64) -> MemoryLimits {
                Capacity::limit_memory(self, used)
            }

            fn volume_sizes(&self) -> BTreeMap<String, u64> {
                Capacity::volume_sizes(self)
            }

            async fn vote(&self, shard: u16, vote: Vote) -> Result<(), Self::Error> {
                VoteStore::vote(self, shard, vote).await
            }

            fn tenure(&self) -> Option<Arc<Tenure>> {
                VoteStore::leadership_term(self)
            }

            fn annotations(&self) -> Option<Annotations> {
                AnnotationStore::annotations(self)
            }

            async fn swap_annotation(
                &self,
                name: &str,
                before: Option<&str>,
                value: Option<&str>,
            ) -> Result<bool, Self::Error> {
                AnnotationStore::swap_annotation(self, name, before, value).await
            }

            async fn end_wish(&self, shard: u16, node: &str) -> Result<(), Self::Error> {
                AnnotationStore::remove_switchover_request(self, shard, node).await
            }

            async fn keep_force(
                &self,
                text: Option<&str>,
                before: Option<&BTreeMap<u16, Epoch>>,
            ) -> Result<(), Self::Error> {
                AnnotationStore::record_forced_failover(self, text, before).await
            }

            fn consent_command(&self, shard: u16, value: &str) -> String {
                AnnotationStore::start_empty_command(self, shard, value)
            }

            async fn secret(&self, name: &str) -> Result<Option<SecretValues>, Self::Error> {
                SecretStore::secret(self, name).await
            }

            async fn issued(&self, name: &str) -> Result<Option<SecretValues>, Self::Error> {
                SecretStore::issued_certificate(self, name).await
            }

            async fn login(&self, source: &Source) -> Result<Login, Self::Error> {
                SecretStore::source_credentials(self, source).await
            }

            fn control_password(&self) -> Option<String> {
                SecretStore::control_password(self)
            }

            fn proxy_password(&self) -> Option<String> {
                SecretStore::proxy_password(self)
            }

            fn note_password(&self, hash: &str) {
                SecretStore::note_password(self, hash)
            }

            fn stop_nodes(&self, may: bool) {
                LifecycleControl::stop_nodes(self, may)
            }

            fn has_stopped_nodes(&self) -> bool {
                LifecycleControl::has_stopped_nodes(self)
            }

            fn is_restart_due(&self, node: &str) -> bool {
                LifecycleControl::is_restart_due(self, node)
            }

            fn has_outdated_proxies(&self) -> bool {
                LifecycleControl::has_outdated_proxies(self)
            }

            fn sight_backup(&self) -> SightedBackup {
                BackupHost::observe_backup(self)
            }

            fn requested_backups(&self) -> Vec<String> {
                BackupHost::requested_backups(self)
            }

            fn note_backups(&self, report: Result<&Report, &str>) {
                match report.map(same_json) {
                    Ok(current) => BackupHost::note_backups(self, Ok(&current)),
                    Err(why) => BackupHost::note_backups(self, Err(why)),
                }
                let current: Option<kv_archive::Report> = report.ok().map(same_json);
                BackupHost::note_sites(self, current.as_ref().and_then(|current| current.sites.as_ref()));
            }
        }
    };
}

#[cfg(target_os = "linux")]
impl_provider!(kv_local::LocalProvider, kv_local::LocalError);
#[cfg(feature = "kubernetes")]
impl_provider!(kv_kubernetes::KubernetesProvider, kv_kubernetes::Error);
