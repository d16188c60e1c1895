//! Methods of current types that are kept for backward compatibility.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;
use kube::Client;
use kube::runtime::reflector::Store;
use kv_api::compat::resource::KvCluster;
use kv_engine::lock;
use kv_engine::provider::SightedNode;
use kv_plan::Vote;

use crate::KubernetesProvider;
use crate::apply::Change;
use crate::compat::cluster::Cluster;
use crate::controller::publish::KubernetesPublisher;
use crate::health::Metrics;
use crate::hidden::Hidden;
use crate::hook::Hook;
use crate::revisions::{Relabelling, Revisions};
use crate::secrets::Passwords;
use crate::stores::Stores;
use crate::witness::{Witness, WitnessError};

impl KubernetesProvider {
    /// A provider for a cluster whose Secrets exist.
    #[must_use]
    pub fn new(
        client: Client,
        stores: Stores,
        metrics: Arc<Metrics>,
        cluster: Cluster,
        passwords: Passwords,
    ) -> Self {
        Self::for_cluster(client, stores, metrics, cluster.into(), passwords)
    }

    /// Returns the current desired cluster.
    #[must_use]
    pub fn cluster(&self) -> Arc<Cluster> {
        Arc::new(Arc::unwrap_or_clone(self.desired()).into())
    }

    /// Replaces the desired cluster, but keeps `has_tls`, which the engine controls.
    pub fn set_cluster(&self, cluster: Cluster) {
        self.set_desired(cluster.into())
    }
}

impl Hidden {
    /// Returns the cluster's pods that are missing from the watches. A pod that does not exist is only looked
    /// up once, because a recreated pod has its labels and appears in the watches.
    pub async fn find(&self, client: &Client, cluster: &Cluster, stores: &Stores) -> Vec<Arc<Pod>> {
        self.find_pods(client, &cluster.clone().into(), stores).await
    }
}

impl Revisions {
    /// Marks nodes as current if their pods only need new labels and annotations, and returns those changes.
    /// A pod stays outdated until its revisions have been compared.
    pub async fn settle(
        &self,
        client: &Client,
        cluster: &Cluster,
        stores: &Stores,
        nodes: &mut [SightedNode],
    ) -> Vec<Relabelling> {
        self.plan_relabelling(client, &cluster.clone().into(), stores, nodes).await
    }
}

impl Witness {
    /// Returns all votes. The first call reads them from the API server. Later calls merge in the votes from
    /// `sets`, in case another operator has voted or the response to a write was lost.
    ///
    /// # Errors
    /// Fails if the votes cannot be read.
    pub async fn votes(
        &self,
        client: &Client,
        cluster: &Cluster,
        sets: &[Arc<StatefulSet>],
    ) -> Result<BTreeMap<u16, Vote>, WitnessError> {
        self.load_votes(client, &cluster.clone().into(), sets, Vec::new).await
    }

    /// Adds the shard's vote to a change that creates a StatefulSet, in case the StatefulSet that stored it
    /// was deleted.
    pub async fn endow(&self, cluster: &Cluster, change: &Change) -> Change {
        self.with_vote(&cluster.clone().into(), change).await
    }

    /// Stores a vote and confirms that this operator is still the leader.
    ///
    /// # Errors
    /// Fails if the vote cannot be stored, or if another operator has voted in this or a later epoch or has
    /// become the leader.
    pub async fn vote(
        &self,
        client: &Client,
        cluster: &Cluster,
        shard: u16,
        vote: Vote,
    ) -> Result<(), WitnessError> {
        self.store_vote(client, &cluster.clone().into(), shard, vote, None).await
    }
}

impl Metrics {
    /// Starts exporting status metrics for these KvClusters.
    pub fn show(&self, objects: &Store<KvCluster>) {
        let objects = objects.clone();
        self.export(move || objects.state().iter().map(|object| current(object)).collect());
    }
}

impl KubernetesPublisher {
    /// A publisher for a KvCluster. `object` always holds its newest version.
    #[must_use]
    pub fn new(
        client: Client,
        provider: Arc<KubernetesProvider>,
        object: Arc<Mutex<Arc<KvCluster>>>,
        instance: String,
        hook: Option<Hook>,
    ) -> Self {
        Self::for_object(client, provider, move || current(&lock(&object)), instance, hook)
    }
}

fn current(object: &KvCluster) -> Arc<kv_api::KvCluster> {
    Arc::new(object.clone().into())
}
