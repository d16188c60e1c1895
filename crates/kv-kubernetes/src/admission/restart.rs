//! Stops a rolling update before it removes a pod that could not be created again, for example because a quota has been
//! lowered or a PriorityClass has been deleted.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use kube::Client;
use kv_engine::lock;
use kv_engine::provider::{Inventory, SightedNode};
use kv_plan::{Problem, Template};

use super::RECHECK;
use super::dry_run::{self, Outcome};
use super::quota::NamespaceLimits;
use crate::apply::ApplyError;
use crate::build::DesiredCluster;
use crate::storage::new_pod;
use crate::stores::Stores;
use crate::{names, trouble};

/// How long checks must keep failing before the cluster is `Degraded`.
const ERROR_GRACE: Duration = Duration::from_secs(10);

/// The obstacle that the last check of a cluster has found.
#[derive(Debug, Default)]
pub(crate) struct Restarts(Mutex<Option<Obstacle>>);

#[derive(Debug)]
struct Obstacle {
    node: SightedNode,
    /// The cause, or the error if the API server has not decided.
    why: Result<String, ApplyError>,
    since: Instant,
    checked_at: Instant,
}

impl Restarts {
    /// Returns whether a node's pod may be removed.
    pub async fn check(
        &self,
        client: &Client,
        cluster: &DesiredCluster,
        stores: &Stores,
        node: &SightedNode,
    ) -> bool {
        if lock(&self.0).as_ref().is_some_and(|obstacle| obstacle.checked_at.elapsed() < RECHECK) {
            return false;
        }
        let why = obstacle(client, cluster, stores, node).await.transpose();
        let is_clear = why.is_none();
        let (mut obstacle, checked_at) = (lock(&self.0), Instant::now());
        let since = obstacle.as_ref().map_or(checked_at, |obstacle| obstacle.since);
        *obstacle = why.map(|why| Obstacle { node: node.clone(), why, since, checked_at });
        is_clear
    }

    /// Finds out whether the obstacle is gone.
    pub async fn refresh(&self, client: &Client, cluster: &DesiredCluster, stores: &Stores) {
        let node = lock(&self.0).as_ref().map(|obstacle| obstacle.node.clone());
        if let Some(node) = node {
            self.check(client, cluster, stores, &node).await;
        }
    }

    /// Reports the obstacle, and hides the outdated nodes from the planner, which may pause writes for each attempt.
    pub fn defer(&self, cluster: &DesiredCluster, inventory: &mut Inventory) {
        let mut obstacle = lock(&self.0);
        // Outdated nodes seem to be current while their StatefulSet is changing.
        let has_outdated = inventory.nodes.iter().any(|node| node.template == Template::Outdated);
        obstacle.take_if(|_| !has_outdated && inventory.settling.is_empty());
        let Some(Obstacle { node, why, since, .. }) = &*obstacle else { return };
        let is_lasting = why.is_ok() || since.elapsed() >= ERROR_GRACE;
        let message = match why {
            Ok(why) => format!(
                "the rolling update waits, because the pod {} could not be created again: {why}",
                node.name
            ),
            Err(error) => format!("the rolling update waits: {error}"),
        };
        // The planner would discard a shard's temporary node, which is too costly for an error that may be brief.
        let temporary = inventory.nodes.iter().filter(|node| node.ordinal > cluster.spec.replicas_per_shard);
        let exempt: BTreeSet<_> = temporary.filter(|_| why.is_err()).map(|node| node.shard).collect();
        drop(obstacle);
        for node in inventory.nodes.iter_mut().filter(|node| !exempt.contains(&node.shard)) {
            if node.template == Template::Outdated {
                node.template = Template::Current;
            }
        }
        let problem = Problem { reason: "RestartRefused".to_owned(), message };
        inventory.problems.extend(is_lasting.then(|| problem.clone()));
        inventory.update = Some(problem);
    }
}

async fn obstacle(
    client: &Client,
    cluster: &DesiredCluster,
    stores: &Stores,
    node: &SightedNode,
) -> Result<Option<String>, ApplyError> {
    let set = stores.set(&cluster.namespace, &names::shard(&cluster.name, node.shard));
    let Some(pod) = set.and_then(|set| new_pod(&set, node.ordinal)) else { return Ok(None) };
    Ok(match dry_run::create(client, cluster, &pod).await? {
        Outcome::Admitted => None,
        Outcome::Rejected(why) => Some(trouble::with_advice(&why)),
        // The dry run asks for an additional pod, whereas the new pod takes the place of the old one.
        Outcome::QuotaFull => {
            let limits = NamespaceLimits::read(client, cluster, stores).await?;
            let exceeded = limits.check_replacement(&pod, (node.shard, node.ordinal)).err();
            exceeded.map(|exceeded| format!("{exceeded}; raise that limit"))
        }
    })
}
