//! Implements the engine's provider traits for local processes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use kv_api::annotations::switchover_request::{annotation, pending};
use kv_api::annotations::{Annotations, force};
use kv_archive::Report;
use kv_engine::provider::tenure::Tenure;
use kv_engine::provider::{
    AnnotationStore, Applied, BackupHost, Capacity, ClientRoute, ErrorType, Inventory, LifecycleControl,
    Login, MemoryLimits, SecretStore, SecretValues, SightedAddresses, SightedBackup, VoteStore, Workloads,
};
use kv_engine::quote::quoted_path;
use kv_plan::{Problem, Template, Vote, Workload};
use kv_protocol::sites::SiteReport;
use kv_sizing::volume::DataSize;
use kv_types::id::Epoch;
use kv_types::source::Source;

use crate::keeper::ProgramSupervisor;
use crate::{
    Inner, LocalError, LocalProvider, RETRY, admit, backup, files, lifecycle, mark_update, proxy, secrets,
    sighted,
};

impl ErrorType for LocalProvider {
    type Error = LocalError;
}

impl Workloads for LocalProvider {
    async fn observe(&self) -> Result<Inventory, LocalError> {
        let mut inner = self.inner();
        let votes = inner.votes.clone();
        let workloads = inner.settings.workloads.clone();
        let mut inventory = Inventory { workloads, votes, ..Inventory::default() };
        let launch = self.launch_config();
        let keeper = inner.proxy.as_ref().filter(|_| launch.proxy.is_some());
        inventory.proxies =
            keeper.map(|keeper| proxy::sighted(&self.name, inner.settings.base_port, keeper.state()));
        let start_failure = keeper.map(ProgramSupervisor::state).filter(|state| state.is_unstartable);
        inventory.addresses = Some(SightedAddresses {
            routes_to_proxies: inner.routes_to_proxy,
            announced: Some(proxy::addresses_of(inner.settings.base_port)),
            is_forbidden: launch.proxy.is_none(),
            obstacle: (inner.object.proxy_obstacle.map(str::to_owned))
                .or_else(|| Some(format!("the proxy cannot start: {}", start_failure?.problem?))),
            proxy_secret: None,
        });
        for (name, node) in &inner.nodes {
            let state = node.state();
            let mut seen = sighted(name, node.seat, node.ports, &state);
            mark_update(&self.layout, &launch, state.record.as_ref(), &mut seen, &mut inventory.replacements);
            inventory.nodes.push(seen);
            if let Some(message) = state.problem {
                inventory.problems.push(Problem { reason: "NodeNotStarted".into(), message });
            }
        }
        let outdated = &inventory.replacements.outdated;
        let involved = inner
            .nodes
            .iter()
            .filter(|(name, node)| outdated.contains(*name) || inner.is_temporary(node.seat));
        inner.replacing = involved.map(|(_, node)| node.seat.shard).collect();
        inventory.lacks_volumes = launch.durable && !outdated.is_empty();
        let temporary = inner.nodes.values().filter(|node| inner.is_temporary(node.seat));
        inventory.replacements.in_progress = temporary.map(|node| node.seat.shard).collect();
        Ok(inventory)
    }

    async fn apply(&self, wanted: &[Workload]) -> Applied<LocalError> {
        let runs = self.follow_state().await;
        match runs.and_then(|runs| if runs { self.make(wanted) } else { Ok(Vec::new()) }) {
            Ok(changes) => Applied { changes, ..Applied::default() },
            Err(error) => {
                Applied { failures: vec![error], retry: Some(Instant::now() + RETRY), ..Applied::default() }
            }
        }
    }

    async fn replace(&self, name: &str, seen: Template) -> Result<bool, LocalError> {
        self.restart(name, seen, false);
        Ok(true)
    }

    async fn replace_storage(&self, name: &str, seen: Template) -> Result<bool, LocalError> {
        self.restart(name, seen, true);
        Ok(true)
    }

    async fn wipe(&self, node: &str) -> Result<(), LocalError> {
        self.inner().nodes.get(node).iter().for_each(|node| node.wipe.notify_one());
        Ok(())
    }

    /// Local nodes have no external addresses.
    fn settling_nodes(&self) -> BTreeSet<String> {
        BTreeSet::new()
    }

    /// The local proxy is optional, so it does not affect the cluster's conditions.
    fn needs_proxies(&self) -> bool {
        false
    }

    /// The proxy runs on every route, and there are no Services.
    fn route_clients(&self, route: ClientRoute) {
        self.inner().routes_to_proxy = route == ClientRoute::Proxies;
    }
}

impl Capacity for LocalProvider {
    fn limit_memory(&self, used: u64) -> MemoryLimits {
        let Inner { object, nodes, .. } = &mut *self.inner();
        object.limit_memory(nodes.keys(), used)
    }

    /// Local processes have no enforced memory limit.
    fn allow_shrinking(&self, _: BTreeSet<String>) {}

    fn limit_volumes(&self, data: DataSize) -> Option<Problem> {
        self.inner().object.limit_volumes(&self.layout, data.bytes)
    }

    fn check_size(&self, _: &kv_sizing::Size) -> Result<(), String> {
        Ok(())
    }

    fn volume_sizes(&self) -> BTreeMap<String, u64> {
        let inner = self.inner();
        inner.nodes.keys().filter_map(|node| Some((node.clone(), inner.object.volume_size?))).collect()
    }
}

impl VoteStore for LocalProvider {
    async fn vote(&self, shard: u16, vote: Vote) -> Result<(), LocalError> {
        let mut inner = self.inner();
        let mut votes = inner.votes.clone();
        votes.insert(shard, vote);
        files::write_json(&self.layout.votes(), &votes)?;
        inner.votes = votes;
        Ok(())
    }

    /// The directory lock takes the place of leader election.
    fn leadership_term(&self) -> Option<Arc<Tenure>> {
        None
    }
}

impl AnnotationStore for LocalProvider {
    fn annotations(&self) -> Option<Annotations> {
        Some(self.inner().object.annotations.clone())
    }

    async fn swap_annotation(
        &self,
        name: &str,
        before: Option<&str>,
        value: Option<&str>,
    ) -> Result<bool, LocalError> {
        let mut stood = false;
        admit::annotate(&self.layout, name, |meta| {
            stood = meta.annotations.as_ref().and_then(|all| all.get(name)).map(String::as_str) == before;
            stood.then(|| value.map(str::to_owned))
        })?;
        if stood {
            // Update the cached copy now, so that the next change does not have to wait for the file to be
            // re-read.
            self.inner().object.annotate(name, value);
            self.wake.notify_one();
        }
        Ok(stood)
    }

    async fn remove_switchover_request(&self, shard: u16, node: &str) -> Result<(), LocalError> {
        Ok(admit::annotate(&self.layout, &annotation(shard), |meta| {
            pending(meta).get(&shard).is_some_and(|target| target == node).then_some(None)
        })?)
    }

    async fn record_forced_failover(
        &self,
        text: Option<&str>,
        before: Option<&BTreeMap<u16, Epoch>>,
    ) -> Result<(), LocalError> {
        Ok(admit::annotate(&self.layout, force::ANNOTATION, |meta| {
            force::is_due(meta, text, before).then(|| text.map(str::to_owned))
        })?)
    }

    fn restore_command(&self, shard: u16) -> String {
        format!("kv-operator local restore --shard {shard} --dir {}", quoted_path(self.layout.dir()))
    }

    fn start_cluster_empty_command(&self) -> String {
        format!("kv-operator local start-empty --dir {}", quoted_path(self.layout.dir()))
    }

    fn start_empty_command(&self, shard: u16, _: &str) -> String {
        format!("kv-operator local start-empty --shard {shard} --dir {}", quoted_path(self.layout.dir()))
    }
}

impl SecretStore for LocalProvider {
    async fn secret(&self, name: &str) -> Result<Option<SecretValues>, LocalError> {
        Ok(secrets::values(&self.layout, name)?)
    }

    async fn issued_certificate(&self, name: &str) -> Result<Option<SecretValues>, LocalError> {
        self.secret(name).await
    }

    async fn source_credentials(&self, source: &Source) -> Result<Login, LocalError> {
        let mut login = Login::default();
        if let Some(name) = &source.secret {
            let path = self.layout.secret(name, "password");
            let trimmed = |text: String| text.trim().to_owned();
            login.password = Some(files::password(&path)?.map(trimmed).ok_or(LocalError::NoSecret(path))?);
            login.username = files::password(&self.layout.secret(name, "username"))?.map(trimmed);
        }
        if let Some(name) = source.tls.as_ref().and_then(|tls| tls.secret.as_ref()) {
            let with = login.with_secret(&secrets::values(&self.layout, name)?.unwrap_or_default());
            login = with.ok_or_else(|| LocalError::NoCertificates(self.layout.secret(name, "ca.crt")))?;
        }
        Ok(login)
    }

    /// The control password of a local cluster never changes.
    fn control_password(&self) -> Option<String> {
        None
    }

    fn proxy_password(&self) -> Option<String> {
        // The proxy's supervisor reports an unreadable password.
        proxy::password(&self.layout).ok().flatten()
    }

    /// A local cluster has no connection Secret to update.
    fn note_password(&self, _hash: &str) {}
}

impl LifecycleControl for LocalProvider {
    fn stop_nodes(&self, may: bool) {
        self.inner().stops_nodes = may;
    }

    fn has_stopped_nodes(&self) -> bool {
        self.layout.hibernated().exists()
    }

    fn is_restart_due(&self, node: &str) -> bool {
        lifecycle::is_restart_due(&self.layout, &self.launch.borrow(), node)
    }

    fn has_outdated_proxies(&self) -> bool {
        let base_port = self.inner().settings.base_port;
        proxy::is_outdated(&self.layout, &self.launch.borrow(), base_port)
    }
}

impl BackupHost for LocalProvider {
    fn observe_backup(&self) -> SightedBackup {
        let inner = self.inner();
        backup::sighted(inner.settings.base_port, inner.backup.as_ref().map(ProgramSupervisor::state))
    }

    fn requested_backups(&self) -> Vec<String> {
        backup::requested(&self.layout)
    }

    fn note_backups(&self, report: Result<&Report, &str>) {
        report.iter().for_each(|report| backup::end_requests(&self.layout, report));
    }

    fn note_sites(&self, _: Option<&SiteReport>) {}
}
