//! Simulates the StatefulSet and disruption controllers and the kubelets for a Kubernetes cluster that has only an API server.
//! Creates the pods for each StatefulSet, marks them as running, and starts a simulated node at each pod's
//! address.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};

use futures::{Stream, StreamExt, future};
use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetStatus};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::api::{Api, DeleteParams, Patch, PatchParams, PostParams};
use kube::core::PartialObjectMeta;
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Client, ResourceExt};
use kv_types::digest::digest;
use kv_types::id::ClusterUid;
use serde_json::json;

use super::node::Identity;
use super::{Fleet, address};

/// The label on StatefulSets that belong to a KvCluster.
const CLUSTER: &str = "kvcluster.io/cluster";

/// The port on which the operator probes nodes.
const PORT: u16 = 6379;

/// Number of StatefulSets reconciled concurrently.
const AT_ONCE: usize = 16;

/// The kubelets.
pub struct Kubelet {
    client: Client,
    fleet: Fleet,
    pods: AtomicU32,
}

impl Kubelet {
    /// Creates simulated kubelets that start their nodes in `fleet`.
    #[must_use]
    pub const fn new(client: Client, fleet: Fleet) -> Self {
        Self { client, fleet, pods: AtomicU32::new(0) }
    }

    /// Runs forever.
    pub async fn run(&self) {
        tokio::join!(self.follow_sets(), self.replace_deleted_pods(), self.allow_evictions());
    }

    /// Gives every budget a status that allows evictions, so that rolling updates proceed.
    async fn allow_evictions(&self) {
        let budgets: Api<PodDisruptionBudget> = Api::all(self.client.clone());
        let changes = watcher(budgets, watcher::Config::default().labels(CLUSTER)).default_backoff();
        let allow = |budget: PodDisruptionBudget| async move {
            let (name, generation) = (budget.name_any(), budget.metadata.generation);
            if budget.status.as_ref().and_then(|status| status.observed_generation) != generation {
                let namespace = budget.namespace().unwrap_or_default();
                let api = Api::<PodDisruptionBudget>::namespaced(self.client.clone(), &namespace);
                let status =
                    json!({ "status": { "observedGeneration": generation, "disruptionsAllowed": 100 } });
                if let Err(error) =
                    api.patch_status(&name, &PatchParams::default(), &Patch::Merge(status)).await
                {
                    eprintln!("{name}: {error}");
                }
            }
        };
        skip_errors(changes.applied_objects()).for_each_concurrent(AT_ONCE, allow).await;
    }

    async fn replace_deleted_pods(&self) {
        let pods: Api<PartialObjectMeta<Pod>> = Api::all(self.client.clone());
        let events = watcher(pods, watcher::Config::default().labels(CLUSTER)).default_backoff();
        let replace = |event| async move {
            if let watcher::Event::Delete(pod) = event
                && let Err(error) = self.replace(&pod).await
            {
                eprintln!("{}: {error}", pod.name_any());
            }
        };
        skip_errors(events).for_each_concurrent(AT_ONCE, replace).await;
    }

    async fn replace(&self, pod: &PartialObjectMeta<Pod>) -> Result<(), kube::Error> {
        let (name, namespace) = (pod.name_any(), pod.namespace().unwrap_or_default());
        self.fleet.end(&name);
        let Some((set, ordinal)) = name.rsplit_once('-') else { return Ok(()) };
        let set = Api::<StatefulSet>::namespaced(self.client.clone(), &namespace).get(set).await?;
        if ordinal.parse().ok() < set.spec.as_ref().and_then(|spec| spec.replicas) {
            self.start(&Api::namespaced(self.client.clone(), &namespace), &set, &name, &revision(&set))
                .await?;
        }
        Ok(())
    }

    async fn follow_sets(&self) {
        let sets: Api<StatefulSet> = Api::all(self.client.clone());
        let changes = watcher(sets, watcher::Config::default().labels(CLUSTER)).default_backoff();
        let reconcile = |set: StatefulSet| async move {
            if let Err(error) = self.reconcile(&set).await {
                eprintln!("{}: {error}", set.name_any());
            }
        };
        skip_errors(changes.applied_objects()).for_each_concurrent(AT_ONCE, reconcile).await;
    }

    async fn reconcile(&self, set: &StatefulSet) -> Result<(), kube::Error> {
        let Some(spec) = &set.spec else { return Ok(()) };
        let (name, namespace) = (set.name_any(), set.namespace().unwrap_or_default());
        let replicas = spec.replicas.unwrap_or(1);
        let revision = revision(set);
        let status = StatefulSetStatus {
            replicas,
            ready_replicas: Some(replicas),
            available_replicas: Some(replicas),
            current_revision: Some(revision.clone()),
            update_revision: Some(revision.clone()),
            observed_generation: set.metadata.generation,
            ..StatefulSetStatus::default()
        };
        if set.status.as_ref() == Some(&status) {
            return Ok(());
        }
        let pods: Api<Pod> = Api::namespaced(self.client.clone(), &namespace);
        for ordinal in 0..replicas {
            self.start(&pods, set, &format!("{name}-{ordinal}"), &revision).await?;
        }
        let before = set.status.as_ref().map_or(0, |status| status.replicas);
        for ordinal in replicas..before {
            pods.delete(&format!("{name}-{ordinal}"), &DeleteParams::default().grace_period(0)).await?;
        }
        let sets: Api<StatefulSet> = Api::namespaced(self.client.clone(), &namespace);
        sets.patch_status(&name, &PatchParams::default(), &Patch::Merge(json!({ "status": status }))).await?;
        Ok(())
    }

    /// Creates a pod and starts its node, unless the pod already exists.
    async fn start(
        &self,
        pods: &Api<Pod>,
        set: &StatefulSet,
        name: &str,
        revision: &str,
    ) -> Result<(), kube::Error> {
        let Some(template) = set.spec.as_ref().map(|spec| &spec.template) else { return Ok(()) };
        let mut pod = Pod { spec: template.spec.clone(), ..Pod::default() };
        pod.metadata.name = Some(name.to_owned());
        let labels = template.metadata.as_ref().and_then(|meta| meta.labels.clone()).unwrap_or_default();
        let own = [("controller-revision-hash", revision), ("statefulset.kubernetes.io/pod-name", name)];
        let own = own.map(|(key, value)| (key.to_owned(), value.to_owned()));
        pod.metadata.labels = Some(labels.into_iter().chain(own).collect::<BTreeMap<_, _>>());
        pod.metadata.owner_references = set
            .uid()
            .map(|uid| vec![serde_json::from_value(owner(&set.name_any(), &uid)).unwrap_or_default()]);
        match pods.create(&PostParams::default(), &pod).await {
            Ok(_) => {}
            Err(kube::Error::Api(status)) if status.code == 409 => return Ok(()),
            Err(error) => return Err(error),
        }
        let place = address(self.pods.fetch_add(1, Ordering::Relaxed), PORT);
        if let Some(identity) = identity(&pod, name)
            && let Err(error) = self.fleet.start(identity, place).await
        {
            eprintln!("{name} cannot listen at {place}: {error}");
        }
        let now = k8s_openapi::jiff::Timestamp::now().to_string();
        let ready = json!([{ "type": "Ready", "status": "True", "lastTransitionTime": now }]);
        let container = json!({
            "name": "node", "image": "fleet", "imageID": "fleet", "ready": true, "started": true, "restartCount": 0,
            "state": { "running": { "startedAt": now } },
        });
        let ip = place.ip().to_string();
        let status = json!({
            "phase": "Running", "podIP": ip, "podIPs": [{ "ip": ip }], "startTime": now, "conditions": ready,
            "containerStatuses": [container],
        });
        pods.patch_status(name, &PatchParams::default(), &Patch::Merge(json!({ "status": status }))).await?;
        Ok(())
    }
}

/// Logs the errors of a watch, which restarts automatically.
fn skip_errors<T>(watch: impl Stream<Item = watcher::Result<T>>) -> impl Stream<Item = T> {
    watch.filter_map(|item| future::ready(item.inspect_err(|error| eprintln!("{error}")).ok()))
}

fn revision(set: &StatefulSet) -> String {
    digest(&serde_json::to_vec(&set.spec.as_ref().map(|spec| &spec.template)).unwrap_or_default())
}

fn owner(name: &str, uid: &str) -> serde_json::Value {
    json!({ "apiVersion": "apps/v1", "kind": "StatefulSet", "name": name, "uid": uid, "controller": true })
}

/// Derives a node's identity from its pod's arguments.
fn identity(pod: &Pod, name: &str) -> Option<Identity> {
    let arguments = pod.spec.as_ref()?.containers.first()?.args.as_ref()?;
    let value = |flag: &str| {
        let at = arguments.iter().position(|argument| argument == flag)?;
        arguments.get(at + 1).cloned()
    };
    let (uid, shard) = (ClusterUid(value("--kv-cluster-uid")?), value("--kv-shard")?.parse().ok()?);
    Some(Identity { name: name.to_owned(), uid, shard })
}
