//! Observes a cluster's state on Kubernetes (an "inventory"), including problems and advice.

use std::time::Instant;

use k8s_openapi::jiff::Timestamp;
use kv_engine::lock;
use kv_engine::provider::Inventory;
use kv_plan::Problem;

use super::build::DesiredCluster;
use super::external::ExternalAccess;
use super::stores::Key;
use super::{Error, KubernetesProvider, claims, proxies, trouble, view, volumes};

impl KubernetesProvider {
    /// Returns the cluster's current state.
    pub(super) async fn read_inventory(&self) -> Result<Inventory, Error> {
        let cluster = self.with_applicable_storage();
        let hidden =
            self.hidden.find_pods(&self.client, &self.inheritance.of_nodes(&cluster), &self.stores).await;
        let mut inventory = view::inventory(&self.stores, &cluster.namespace, &cluster.name, &hidden);
        self.retired.mark(&cluster, &self.stores, &mut inventory.nodes);
        let relabellings =
            self.revisions.plan_relabelling(&self.client, &cluster, &self.stores, &mut inventory.nodes).await;
        let key: Key = (cluster.namespace.clone(), cluster.name.clone());
        let (sets, budgets) = (self.stores.sets_of(&key), || self.stores.budgets_of(&key));
        inventory.votes = self.witness.load_votes(&self.client, &cluster, &sets, budgets).await?;
        let without_access = self.affinities.without_volume_access(&cluster, &self.stores);
        let answers = self.inquiry.answers();
        let mut found =
            trouble::diagnose(&cluster, &self.stores, &hidden, &without_access, &answers, Timestamp::now());
        found.questions.extend(self.backup_question(Timestamp::now()));
        self.inquiry.want(found.questions, Instant::now());
        (inventory.problems, inventory.waits) = (found.problems, found.waits);
        inventory.problems.extend(self.sidecars.problem(
            &cluster,
            &self.stores.pods_of(&key),
            Instant::now(),
        ));
        inventory.problems.extend(claims::deleted_in_use(&cluster, &self.stores));
        inventory.problems.extend(self.zones_unknown(&cluster));
        inventory.problems.extend(self.evictions.problems());
        let claims = self.stores.claims_of(&key);
        inventory.problems.extend(volumes::problems(&cluster, &claims, Timestamp::now()));
        inventory.has_expanded_disk = claims.iter().any(|claim| volumes::awaits_file_system(claim));
        if let Some(exposure) = ExternalAccess::of(&self.exposed(), &self.stores) {
            exposure.add_to(&mut inventory, &hidden);
        }
        proxies::add_to(&mut inventory, &cluster, &self.stores, Timestamp::now());
        inventory.conditions.extend(self.free_hosts.remedy(&cluster, &self.stores, &inventory.nodes));
        inventory.stuck = trouble::stuck_nodes(&cluster, &self.stores, &without_access, Timestamp::now());
        inventory.addresses = Some(cluster.sighted_addresses(&self.stores));
        self.affinities.add_to(&mut inventory, &cluster, &self.stores, Timestamp::now());
        self.see_updates(&cluster, &mut inventory);
        self.see_lifecycle(&cluster, &mut inventory);
        self.restarts.defer(&cluster, &mut inventory);
        let advice = cluster.spec.proxy_advice();
        inventory
            .advice
            .extend(advice.map(|message| Problem { reason: "ProxyNeedsPasswords".into(), message }));
        let advice = cluster.spec.network_advice();
        inventory
            .advice
            .extend(advice.map(|message| Problem { reason: "ExternalPortsOpen".into(), message }));
        let advice = cluster.spec.memory_advice();
        inventory
            .advice
            .extend(advice.map(|message| Problem { reason: "MemoryLimitTooLow".into(), message }));
        let advice = lock(&self.keys_without_value).clone().into_iter();
        inventory.advice.extend(advice.map(|message| Problem { reason: "KeyWithoutValue".into(), message }));
        inventory.advice.extend(lock(&self.secrets).advice());
        let mut memory = lock(&self.memory);
        (memory.hidden, memory.refused, memory.relabellings) = (hidden, found.refused, relabellings);
        drop(memory);
        Ok(inventory)
    }

    /// Reports a problem if the spec has a preferred zone but the zones of Kubernetes nodes are unknown.
    fn zones_unknown(&self, cluster: &DesiredCluster) -> Option<Problem> {
        cluster.spec.failover.preferred.as_ref()?.zone.as_ref()?;
        let error = self.stores.machines.lasting_error()?;
        let message = format!(
            "spec.failover.preferred.zone has no effect because the zones of Kubernetes nodes are \
             unknown: {error}; allow the operator to list and watch nodes (chart value watchNodes)"
        );
        Some(Problem { reason: "ZonesUnknown".into(), message })
    }
}
