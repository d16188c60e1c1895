//! Stores the operator's witness votes, which it casts in shards with an even number of nodes and when a
//! shard is bootstrapped. Each vote is stored in an annotation on the shard's StatefulSet so that the next
//! operator sees it. Writes use optimistic concurrency.
//!
//! An operator that was suspended may vote before noticing that another operator has replaced it and granted
//! a lease. A vote therefore only counts if the operator still holds its Lease after storing it. Any later
//! Lease holder is then guaranteed to read the vote.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::api::{Api, ListParams, Patch, PatchParams};
use kube::{Client, ResourceExt};
use kv_plan::Vote;
use serde_json::json;
use tokio::sync::Mutex;

use super::apply::Change;
use super::build::{Built, DesiredCluster, Kind};
use super::lease::Held;
use super::{apply, names};

/// The annotation that stores the vote.
const VOTE: &str = "kvcluster.io/witness-vote";

/// The field manager that preserves the vote on a new StatefulSet. See [`hold`].
const KEEPER: &str = "kv-operator-votes";

/// Maximum number of attempts to store a vote when writes conflict.
const TRIES: usize = 5;

/// Why a vote was not stored.
#[derive(Clone, Debug, thiserror::Error)]
pub enum WitnessError {
    /// The object could not be read or written.
    #[error(transparent)]
    Apply(#[from] apply::ApplyError),
    /// Another operator has voted in the meantime.
    #[error("another operator has already voted in shard {shard} for epoch {}", .vote.epoch)]
    Outvoted {
        /// The shard.
        shard: u16,
        /// The other operator's vote.
        vote: Vote,
    },
    /// Another operator has become the leader.
    #[error("another operator is now the leader, so the vote in shard {shard} does not count")]
    Replaced {
        /// The shard.
        shard: u16,
    },
    /// Every attempt conflicted with another write.
    #[error("cannot store the vote in shard {shard}: StatefulSet {name} keeps changing")]
    Busy {
        /// The shard.
        shard: u16,
        /// Name of the StatefulSet.
        name: String,
    },
}

/// The votes cast by this operator and its predecessors.
pub struct Witness {
    /// The last known vote in each shard, or `None` until the votes are first read.
    votes: Mutex<Option<BTreeMap<u16, Vote>>>,
    /// The operator's Lease; `None` if there is only one operator.
    pub lease: Option<Held>,
}

impl Witness {
    /// Creates the witness for an operator that is the leader while it holds `lease`.
    #[must_use]
    pub fn new(lease: Option<Held>) -> Self {
        Self { votes: Mutex::default(), lease }
    }

    /// Returns all votes. The first call reads them from the API server. Later calls merge in the votes from
    /// `sets`, in case another operator has voted or the response to a write was lost. `budgets` are the cluster's
    /// disruption budgets; see [`save`].
    ///
    /// # Errors
    /// Fails if the votes cannot be read.
    pub(crate) async fn load_votes(
        &self,
        client: &Client,
        cluster: &DesiredCluster,
        sets: &[Arc<StatefulSet>],
        budgets: impl FnOnce() -> Vec<Arc<PodDisruptionBudget>>,
    ) -> Result<BTreeMap<u16, Vote>, WitnessError> {
        let mut votes = self.votes.lock().await;
        if let Some(votes) = votes.as_mut() {
            for set in sets {
                let shard = names::shard_of_set(&cluster.name, &set.name_any());
                if let Some((shard, vote)) = shard.zip(vote_of(&**set)) {
                    let kept = votes.entry(shard).or_insert(vote);
                    *kept = if vote.epoch > kept.epoch { vote } else { *kept };
                }
            }
            return Ok(votes.clone());
        }
        let api: Api<StatefulSet> = Api::namespaced(client.clone(), &cluster.namespace);
        let of_cluster = ListParams::default().labels(&format!("kvcluster.io/cluster={}", cluster.name));
        let sets = api.list(&of_cluster).await;
        let sets = sets.map_err(|source| apply::failed("list", "StatefulSet", &cluster.name, source))?;
        let kept =
            |set: &StatefulSet| Some((names::shard_of_set(&cluster.name, &set.name_any())?, vote_of(set)?));
        let mut found: BTreeMap<u16, Vote> = sets.iter().filter_map(kept).collect();
        let api: Api<PodDisruptionBudget> = Api::namespaced(client.clone(), &cluster.namespace);
        for name in budgets().iter().map(|budget| budget.name_any()) {
            let shard = names::shard_of_set(&cluster.name, &name);
            if let Some(shard) = shard.filter(|_| sets.iter().all(|set| set.name_any() != name)) {
                let budget = api.get_opt(&name).await;
                let budget =
                    budget.map_err(|source| apply::failed("get", "PodDisruptionBudget", &name, source))?;
                found.extend(budget.as_ref().and_then(vote_of).map(|vote| (shard, vote)));
            }
        }
        *votes = Some(found.clone());
        Ok(found)
    }

    /// Adds the shard's vote to a change that creates a StatefulSet, in case the StatefulSet that stored it
    /// was deleted.
    pub(crate) async fn with_vote(&self, cluster: &DesiredCluster, change: &Change) -> Change {
        let mut change = change.clone();
        if let Change::Apply { built, field: None } = &mut change
            && let Some(shard) = shard_of(cluster, built)
            && let Some(vote) = self.votes.lock().await.as_ref().and_then(|votes| votes.get(&shard))
            && let Some(annotations) = built.object.pointer_mut("/metadata/annotations")
        {
            names::merge(annotations, json!({ VOTE: json!(vote).to_string() }));
        }
        change
    }

    /// Stores a vote and confirms that this operator is still the leader. `cached` is the shard's StatefulSet from
    /// the watch, which saves a request unless it is stale.
    ///
    /// # Errors
    /// Fails if the vote cannot be stored, or if another operator has voted in this or a later epoch or has
    /// become the leader.
    pub(crate) async fn store_vote(
        &self,
        client: &Client,
        cluster: &DesiredCluster,
        shard: u16,
        vote: Vote,
        cached: Option<Arc<StatefulSet>>,
    ) -> Result<(), WitnessError> {
        self.keep(client, cluster, shard, vote, cached).await?;
        // The next plan must see the vote, even if an earlier attempt stored it and the watch is lagging.
        self.votes.lock().await.get_or_insert_default().insert(shard, vote);
        let Some(lease) = &self.lease else { return Ok(()) };
        let held = lease.confirm().await;
        let held = held.map_err(|source| apply::failed("get", "Lease", &lease.name, source))?;
        if held { Ok(()) } else { Err(WitnessError::Replaced { shard }) }
    }

    async fn keep(
        &self,
        client: &Client,
        cluster: &DesiredCluster,
        shard: u16,
        vote: Vote,
        cached: Option<Arc<StatefulSet>>,
    ) -> Result<(), WitnessError> {
        let api: Api<StatefulSet> = Api::namespaced(client.clone(), &cluster.namespace);
        let name = names::shard(&cluster.name, shard);
        let fail = |verb| {
            let name = name.clone();
            move |source| apply::failed(verb, "StatefulSet", &name, source)
        };
        // The cache may only lead to a write, because the API server then checks the version.
        let mut cached = cached.filter(|set| {
            set.metadata.resource_version.is_some()
                && set.metadata.deletion_timestamp.is_none()
                && vote_of(&**set).is_none_or(|kept| kept.epoch < vote.epoch)
        });
        for _ in 0..TRIES {
            let set = match cached.take() {
                Some(set) => set,
                None => Arc::new(api.get(&name).await.map_err(fail("get"))?),
            };
            match vote_of(&*set) {
                // The vote would be deleted with the StatefulSet.
                _ if set.metadata.deletion_timestamp.is_some() => break,
                Some(kept) if kept == vote => return Ok(()),
                Some(kept) if kept.epoch >= vote.epoch => {
                    return Err(WitnessError::Outvoted { shard, vote: kept });
                }
                _ => {}
            }
            // The API server refuses the patch if the object has changed since this version.
            let text = json!(vote).to_string();
            let version = set.resource_version();
            let patch = json!({ "metadata": { "resourceVersion": version, "annotations": { VOTE: text } } });
            let params = PatchParams { field_manager: Some(names::MANAGER.into()), ..PatchParams::default() };
            match api.patch_metadata(&name, &params, &Patch::Merge(patch)).await {
                Ok(_) => return Ok(()),
                Err(kube::Error::Api(status)) if status.code == 409 => {}
                Err(source) => return Err(fail("annotate")(source).into()),
            }
        }
        Err(WitnessError::Busy { shard, name })
    }
}

fn shard_of(cluster: &DesiredCluster, built: &Built) -> Option<u16> {
    (built.kind == Kind::StatefulSet).then(|| names::shard_of_set(&cluster.name, &built.name))?
}

/// Preserves the vote that a StatefulSet was created with by making a second field manager own the
/// annotation. Otherwise the next apply, which omits the vote, would remove it. Fails if the API server does
/// not respond.
pub(super) async fn hold(client: &Client, set: &StatefulSet) -> Result<(), apply::ApplyError> {
    let Some(vote) = set.annotations().get(VOTE) else { return Ok(()) };
    let (name, namespace) = (set.name_any(), set.namespace().unwrap_or_default());
    let api: Api<StatefulSet> = Api::namespaced(client.clone(), &namespace);
    let metadata = json!({ "name": name, "uid": set.uid(), "annotations": { VOTE: vote } });
    let patch = json!({ "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": metadata });
    match api.patch_metadata(&name, &PatchParams::apply(KEEPER), &Patch::Apply(patch)).await {
        Ok(_) => Ok(()),
        // Either there is a newer vote, which an apply does not remove, or the StatefulSet was recreated,
        // which the next pass will see.
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
        Err(source) => Err(apply::failed("annotate", "StatefulSet", &name, source)),
    }
}

/// Copies a StatefulSet's vote to the shard's disruption budget, where an operator finds it if it starts while the
/// StatefulSet is being recreated.
pub(super) async fn save(client: &Client, set: &StatefulSet) -> Result<(), kube::Error> {
    let Some(vote) = set.annotations().get(VOTE) else { return Ok(()) };
    let api: Api<PodDisruptionBudget> = Api::namespaced(client.clone(), &set.namespace().unwrap_or_default());
    let params = PatchParams { field_manager: Some(KEEPER.into()), ..PatchParams::default() };
    let patch = Patch::Merge(json!({ "metadata": { "annotations": { VOTE: vote } } }));
    api.patch_metadata(&set.name_any(), &params, &patch).await.map(drop)
}

fn vote_of(object: &impl ResourceExt) -> Option<Vote> {
    serde_json::from_str(object.annotations().get(VOTE)?).ok()
}
