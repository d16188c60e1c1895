//! Predicts whether the namespace's ResourceQuotas and LimitRanges admit a cluster's pods and PVCs.
//!
//! A server-side dry run cannot answer this, because it checks one object at a time, and the quota must have free space
//! for all of them.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use futures::future::try_join;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{Container, LimitRange, LimitRangeItem, Pod, PodSpec, ResourceQuota};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, ListParams};
use kube::{Client, Resource, ResourceExt};
use kv_api::template::NODE;
use kv_api::{Resources, quantity};
use kv_plan::Workload;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::time::timeout;

use crate::apply::ApplyError;
use crate::build::DesiredCluster;
use crate::stores::{Key, Stores, containers};
use crate::{deployed, explain, memory, names, volumes};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A node's shard and ordinal.
type Node = (u16, u16);

/// Tolerance for rounding errors in sums of CPU quantities.
const EPSILON: f64 = 1e-6;

/// Amounts, keyed by the resource names that a quota uses.
#[derive(Clone, Debug, Default, PartialEq)]
struct Usage(BTreeMap<String, f64>);

impl Usage {
    fn of_container(resources: &Resources) -> Self {
        // A missing request defaults to the limit.
        let parts = [
            ("limits", &resources.limits),
            ("requests", &resources.limits),
            ("requests", &resources.requests),
        ];
        let all = parts.into_iter().flat_map(|(part, values)| values.iter().map(move |value| (part, value)));
        Self(
            all.filter_map(|(part, (name, value))| Some((format!("{part}.{name}"), quantity(&value.0)?)))
                .collect(),
        )
    }

    fn of_live(container: &Container) -> Self {
        Self::of_container(&container.resources.clone().and_then(memory::convert).unwrap_or_default())
    }

    fn of_pod(containers: impl IntoIterator<Item = Self>) -> Self {
        containers.into_iter().fold(Self([("pods".to_owned(), 1.0)].into()), Self::plus)
    }

    fn of_claim(size: &str, class: Option<&str>) -> Self {
        let amounts = [("persistentvolumeclaims", 1.0), ("requests.storage", quantity(size).unwrap_or(0.0))];
        let prefixes = class
            .map(|class| format!("{class}.storageclass.storage.k8s.io/"))
            .into_iter()
            .chain([String::new()]);
        Self(
            prefixes
                .flat_map(|prefix| amounts.map(|(name, amount)| (format!("{prefix}{name}"), amount)))
                .collect(),
        )
    }

    fn plus(mut self, other: Self) -> Self {
        other.0.into_iter().for_each(|(name, amount)| *self.0.entry(name).or_default() += amount);
        self
    }

    /// Replaces the amounts that `other` has.
    fn overlay(&mut self, other: &Self) {
        self.0.extend(other.0.clone());
    }

    fn get(&self, name: &str) -> f64 {
        let name = match name {
            "cpu" => "requests.cpu",
            "memory" => "requests.memory",
            "ephemeral-storage" => "requests.ephemeral-storage",
            name => name.strip_prefix("count/").unwrap_or(name),
        };
        self.0.get(name).copied().unwrap_or(0.0)
    }
}

/// Whether a container with the `present` resources has every amount of the `wanted` ones.
pub(super) fn has_amounts_of(present: Option<&Resources>, wanted: &Resources) -> bool {
    let present = present.map(Usage::of_container).unwrap_or_default();
    Usage::of_container(wanted).0.iter().all(|(name, amount)| (present.get(name) - amount).abs() < EPSILON)
}

/// What the long-running containers of a pod and its runtime use. `rest` is the remainder of the pod's spec.
fn by_container(containers: &[Container], rest: Option<&PodSpec>) -> BTreeMap<String, Usage> {
    let sidecars = rest.iter().flat_map(|pod| &pod.init_containers).flatten();
    let sidecars = sidecars.filter(|one| one.restart_policy.as_deref() == Some("Always"));
    let overhead = rest.and_then(|pod| pod.overhead.clone()).map(|limits| {
        ("pod overhead".to_owned(), Usage::of_container(&Resources { limits, ..Resources::default() }))
    });
    containers
        .iter()
        .chain(sidecars)
        .map(|one| (one.name.clone(), Usage::of_live(one)))
        .chain(overhead)
        .collect()
}

fn by_name(pod: &Pod) -> BTreeMap<String, Usage> {
    by_container(&containers(pod), pod.spec.as_ref())
}

/// The number of proxies, and the resources of each.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Proxies {
    count: u16,
    container: Usage,
}

impl Proxies {
    pub fn of(cluster: &DesiredCluster) -> Self {
        let Some(proxy) = cluster.proxy() else { return Self::default() };
        let resources = cluster.resources(proxy.resources.as_ref().map(|given| json!(given)));
        let resources = resources.and_then(|resources| serde_json::from_value(resources).ok());
        Self {
            count: proxy.replicas,
            container: Usage::of_live(&Container { resources, ..Container::default() }),
        }
    }

    /// Whether these proxies are more or larger than the `other` ones.
    pub fn exceeds(&self, other: &Self) -> bool {
        let is_larger = |(name, amount): (&String, &f64)| *amount > other.container.get(name) + EPSILON;
        self.count > other.count || (self.count > 0 && self.container.0.iter().any(is_larger))
    }
}

/// The pods and PVCs that a cluster asks for.
#[derive(Debug)]
pub(super) struct Footprint {
    /// The number of nodes in each shard.
    shards: BTreeMap<u16, u16>,
    /// The amounts that the spec sets for each container of a node's pod.
    containers: BTreeMap<String, Usage>,
    /// The size and the storage class of a node's PVC.
    claim: Option<(String, Option<String>)>,
    proxies: Proxies,
}

impl Footprint {
    pub fn of(cluster: &DesiredCluster, workloads: &[Workload]) -> Self {
        let node = cluster.spec.resources.as_ref().map(Usage::of_container).unwrap_or_default();
        let mut containers = BTreeMap::from([(NODE.to_owned(), node)]);
        let list = |name: &str| -> Option<Vec<Container>> {
            serde_json::from_value(cluster.spec.pod_template.as_ref()?.spec.get(name)?.clone()).ok()
        };
        let added = PodSpec { init_containers: list("initContainers"), ..PodSpec::default() };
        for (name, usage) in by_container(&list("containers").unwrap_or_default(), Some(&added)) {
            containers.entry(name).or_default().overlay(&usage);
        }
        Self {
            shards: workloads.iter().map(|workload| (workload.shard, workload.nodes)).collect(),
            containers,
            claim: cluster.volume().map(|volume| (volume.size.clone(), volume.storage_class_name.clone())),
            proxies: Proxies::of(cluster),
        }
    }

    fn nodes(&self) -> f64 {
        self.shards.values().copied().map(f64::from).sum()
    }

    fn contains(&self, (shard, ordinal): Node) -> bool {
        self.shards.get(&shard).is_some_and(|nodes| ordinal < *nodes)
    }
}

/// What the objects of a [`Footprint`] use after admission, which may add defaults and sidecars.
struct Demand<'a> {
    footprint: &'a Footprint,
    container: Usage,
    pod: Usage,
    claim: Usage,
    proxy: Usage,
}

impl Demand<'_> {
    /// The objects that a LimitRange entry of this type applies to, each with their number.
    fn of_kind(&self, kind: &str) -> Vec<(f64, &Usage)> {
        let (nodes, proxies) = (self.footprint.nodes(), f64::from(self.footprint.proxies.count));
        match kind {
            "Container" => vec![(nodes, &self.container), (proxies, &self.footprint.proxies.container)],
            "Pod" => vec![(nodes, &self.pod), (proxies, &self.proxy)],
            "PersistentVolumeClaim" => vec![(nodes, &self.claim)],
            _ => Vec::new(),
        }
    }
}

/// A limit that a spec exceeds.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Exceeded {
    #[error("the ResourceQuota {quota} limits {resource} to {hard}")]
    Quota { quota: String, resource: String, hard: String },
    #[error("the LimitRange {range} sets the {bound} {resource} of a {kind} to {value}")]
    Range { range: String, kind: String, bound: &'static str, resource: String, value: String },
}

/// A namespace's limits, and the cluster's objects at the time when they were read.
#[derive(Debug, Default)]
pub(super) struct NamespaceLimits {
    quotas: Vec<ResourceQuota>,
    ranges: Vec<LimitRange>,
    own: Own,
}

/// The cluster's share of the quotas' usage.
#[derive(Debug, Default)]
struct Own {
    /// What each node's pod and PVC use. This includes the PVCs that removed nodes have left behind.
    nodes: BTreeMap<Node, Usage>,
    proxies: Usage,
    /// The containers of one node and of one proxy, by name.
    node_containers: BTreeMap<String, Usage>,
    proxy_containers: BTreeMap<String, Usage>,
    /// The storage class of one PVC, which is the default class if the spec names none.
    storage_class: Option<String>,
    priority_class: Option<String>,
    /// Whether a quota may count a pod that is missing from `nodes` and `proxies`.
    has_terminating_pods: bool,
}

/// Whether a pod is terminating and still counted by quotas. They release a pod on an unresponsive host one grace period
/// after its deletion timestamp.
fn is_terminating(pod: &Pod) -> bool {
    let grace = pod.metadata.deletion_grace_period_seconds.unwrap_or(0);
    let deadline = pod.metadata.deletion_timestamp.as_ref();
    deadline.is_some_and(|deadline| Timestamp::now().as_second() - deadline.0.as_second() < grace)
}

impl Own {
    fn of(cluster: &DesiredCluster, stores: &Stores) -> Self {
        let key: Key = (cluster.namespace.clone(), cluster.name.clone());
        let (mut pods, claims, mut proxies) =
            (stores.pods_of(&key), stores.claims_of(&key), stores.proxies.of(&key));
        let has_terminating_pods = pods.iter().chain(&proxies).any(|pod| is_terminating(pod));
        // A quota releases a terminating pod at some point before the pod is gone, so that share cannot be relied on.
        for pods in [&mut pods, &mut proxies] {
            pods.retain(|pod| pod.metadata.deletion_timestamp.is_none() && !deployed::has_ended(pod));
        }
        let of_pod = |pod: &Pod| Usage::of_pod(by_name(pod).into_values());
        let of_pods = pods
            .iter()
            .filter_map(|pod| Some((names::node_of(&cluster.name, &pod.name_any())?, of_pod(pod))));
        let of_claims = claims.iter().filter_map(|claim| {
            let class = claim.spec.as_ref()?.storage_class_name.as_deref();
            let node = names::node_of_claim(&cluster.name, &claim.name_any())?;
            Some((node, Usage::of_claim(volumes::requested(claim)?, class)))
        });
        let mut nodes = BTreeMap::<Node, Usage>::new();
        for (node, usage) in of_pods.chain(of_claims) {
            let sum = nodes.remove(&node).unwrap_or_default().plus(usage);
            nodes.insert(node, sum);
        }
        Self {
            nodes,
            proxies: proxies.iter().map(|pod| of_pod(pod)).fold(Usage::default(), Usage::plus),
            node_containers: pods.first().map(|pod| by_name(pod)).unwrap_or_default(),
            proxy_containers: proxies.first().map(|pod| by_name(pod)).unwrap_or_default(),
            storage_class: claims.iter().find_map(|claim| claim.spec.as_ref()?.storage_class_name.clone()),
            priority_class: pods.first().and_then(|pod| pod.spec.as_ref()?.priority_class_name.clone()),
            has_terminating_pods,
        }
    }

    /// Whether a quota counts the cluster's pods. Quotas with unknown scopes are left to the API server.
    fn is_counted_by(&self, quota: &ResourceQuota) -> bool {
        let Some(spec) = &quota.spec else { return false };
        let matches = |scope: &str, operator: &str, values: &[String]| {
            let is_listed = self.priority_class.as_ref().is_some_and(|class| values.contains(class));
            match (scope, operator) {
                ("NotTerminating" | "NotBestEffort", _) => true,
                ("PriorityClass", "In") => is_listed,
                ("PriorityClass", "NotIn") => !is_listed,
                ("PriorityClass", _) => self.priority_class.is_some() == (operator == "Exists"),
                _ => false,
            }
        };
        let mut rules = spec.scope_selector.iter().flat_map(|selector| &selector.match_expressions).flatten();
        spec.scopes.iter().flatten().all(|scope| matches(scope, "Exists", &[]))
            && rules.all(|rule| {
                matches(&rule.scope_name, &rule.operator, rule.values.as_deref().unwrap_or_default())
            })
    }
}

async fn list<K>(client: &Client, namespace: &str) -> Result<Vec<K>, ApplyError>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + Debug + DeserializeOwned,
{
    let api = Api::<K>::namespaced(client.clone(), namespace);
    let why = match timeout(REQUEST_TIMEOUT, api.list(&ListParams::default())).await {
        Ok(Ok(list)) => return Ok(list.items),
        // Older Helm charts do not permit listing ResourceQuotas.
        Ok(Err(kube::Error::Api(status))) if matches!(status.code, 403 | 404) => return Ok(Vec::new()),
        Ok(Err(error)) => explain(&error),
        Err(_) => "the API server did not respond".to_owned(),
    };
    Err(ApplyError::Api { verb: "read the limits of", kind: "Namespace", name: namespace.to_owned(), why })
}

impl NamespaceLimits {
    /// Limits that the caller may not read do not restrict anything.
    pub async fn read(
        client: &Client,
        cluster: &DesiredCluster,
        stores: &Stores,
    ) -> Result<Self, ApplyError> {
        // A quota counts a new object before the watches show it, so this order never underestimates the usage by others.
        let own = Own::of(cluster, stores);
        let (mut quotas, ranges) =
            try_join(list(client, &cluster.namespace), list(client, &cluster.namespace)).await?;
        quotas.retain(|quota| own.is_counted_by(quota));
        let limits = Self { quotas, ranges, own };
        Ok(if limits.is_empty() { Self::default() } else { limits })
    }

    pub fn is_empty(&self) -> bool {
        self.quotas.is_empty() && self.ranges.is_empty()
    }

    /// Whether the checks may count one of the cluster's pods twice, and thus refuse a change that fits.
    pub fn may_count_removed_pods(&self) -> bool {
        self.own.has_terminating_pods && !self.quotas.is_empty()
    }

    /// Checks the change from `before` to `after`. A limit that the change does not affect is ignored even if it is exceeded,
    /// so that a memory quota cannot stop volumes from growing, for example.
    pub fn check(&self, after: &Footprint, before: &Footprint) -> Result<(), Exceeded> {
        let (after, before) = (self.demand(after), self.demand(before));
        self.check_ranges(&after, &before)?;
        self.check_quotas(|resource| {
            Some(self.missing(&after, resource))
                .filter(|missing| *missing > self.missing(&before, resource) + EPSILON)
        })
    }

    /// Checks that the quotas admit `pod` once the node's present pod is gone.
    pub fn check_replacement(&self, pod: &Pod, node: Node) -> Result<(), Exceeded> {
        let (pod, own) = (
            Usage::of_pod(self.admitted(&self.own.node_containers, &by_name(pod)).into_values()),
            self.own.nodes.get(&node),
        );
        self.check_quotas(|resource| {
            let needed = Some(pod.get(resource)).filter(|needed| *needed > 0.0)?;
            Some(needed - own.map_or(0.0, |own| own.get(resource)))
        })
    }

    fn demand<'a>(&self, footprint: &'a Footprint) -> Demand<'a> {
        let node = self.admitted(&self.own.node_containers, &footprint.containers);
        let proxy = [(names::PROXY.to_owned(), footprint.proxies.container.clone())].into();
        let proxy = self.admitted(&self.own.proxy_containers, &proxy);
        let claim = footprint.claim.as_ref().map(|(size, class)| {
            Usage::of_claim(size, class.as_deref().or(self.own.storage_class.as_deref()))
        });
        Demand {
            footprint,
            container: node.get(NODE).cloned().unwrap_or_default(),
            pod: Usage::of_pod(node.into_values()),
            claim: claim.unwrap_or_default(),
            proxy: Usage::of_pod(proxy.into_values()),
        }
    }

    /// The containers of a pod with the `given` amounts, if admission treats the pod as it did the `sample`.
    fn admitted(
        &self,
        sample: &BTreeMap<String, Usage>,
        given: &BTreeMap<String, Usage>,
    ) -> BTreeMap<String, Usage> {
        let mut containers = sample.clone();
        for (name, usage) in given {
            containers.entry(name.clone()).or_insert_with(|| self.defaults()).overlay(usage);
        }
        containers
    }

    /// The resources that the LimitRanges give to a container without any.
    fn defaults(&self) -> Usage {
        let items = self.ranges.iter().flat_map(|range| &range.spec).flat_map(|spec| &spec.limits);
        let mut resources = Resources::default();
        for item in items.filter(|item| item.type_ == "Container") {
            resources.limits.extend(item.default.clone().unwrap_or_default());
            resources.requests.extend(item.default_request.clone().unwrap_or_default());
        }
        Usage::of_container(&resources)
    }

    /// How much more of a resource the cluster needs than it has. What a node will release does not count, because the
    /// node may be the last one to change.
    fn missing(&self, demand: &Demand<'_>, resource: &str) -> f64 {
        let (footprint, each) = (demand.footprint, demand.pod.get(resource) + demand.claim.get(resource));
        let nodes = self.own.nodes.iter().filter(|(node, _)| footprint.contains(**node));
        let present: f64 = nodes.map(|(_, usage)| usage.get(resource).min(each)).sum();
        let of_proxies = demand.proxy.get(resource) * f64::from(footprint.proxies.count);
        each * footprint.nodes() - present + (of_proxies - self.own.proxies.get(resource)).max(0.0)
    }

    /// `increase` returns the change in the usage of a resource, or `None` if that resource does not matter.
    fn check_quotas(&self, increase: impl Fn(&str) -> Option<f64>) -> Result<(), Exceeded> {
        for quota in &self.quotas {
            let used = quota.status.as_ref().and_then(|status| status.used.as_ref());
            for (resource, hard) in quota.spec.iter().flat_map(|spec| &spec.hard).flatten() {
                let Some(increase) = increase(resource) else { continue };
                let own =
                    || self.own.nodes.values().chain([&self.own.proxies]).map(|one| one.get(resource)).sum();
                let used = used.and_then(|used| quantity(&used.get(resource)?.0)).unwrap_or_else(own);
                if quantity(&hard.0).is_some_and(|hard| used + increase > hard + EPSILON) {
                    return Err(Exceeded::Quota {
                        quota: quota.name_any(),
                        resource: resource.clone(),
                        hard: hard.0.clone(),
                    });
                }
            }
        }
        Ok(())
    }

    fn check_ranges(&self, demand: &Demand<'_>, before: &Demand<'_>) -> Result<(), Exceeded> {
        for range in &self.ranges {
            for item in range.spec.iter().flat_map(|spec| &spec.limits) {
                let (new, old) = (demand.of_kind(&item.type_), before.of_kind(&item.type_));
                let mut changed = new
                    .into_iter()
                    .zip(old)
                    .filter(|(new, old)| new.0 > 0.0 && (new.0 > old.0 || new.1 != old.1));
                if let Some((bound, resource, value)) =
                    changed.find_map(|((_, usage), _)| violation(item, usage))
                {
                    let (range, kind) = (range.name_any(), item.type_.clone());
                    return Err(Exceeded::Range {
                        range,
                        kind,
                        bound,
                        resource: resource.clone(),
                        value: value.0.clone(),
                    });
                }
            }
        }
        Ok(())
    }
}

/// The first bound of a LimitRange that an object violates. Values that the object leaves to defaults are not checked.
fn violation<'a>(
    item: &'a LimitRangeItem,
    usage: &Usage,
) -> Option<(&'static str, &'a String, &'a Quantity)> {
    type Violates = fn(f64, f64, f64) -> bool;
    let bounds: [(_, _, Violates); 3] = [
        ("maximum", &item.max, |request, limit, max| request.max(limit) > max + EPSILON),
        ("minimum", &item.min, |request, _, min| request > 0.0 && request < min - EPSILON),
        ("maximum limit-to-request ratio for the", &item.max_limit_request_ratio, |request, limit, ratio| {
            limit > request * ratio + EPSILON
        }),
    ];
    bounds.into_iter().find_map(|(bound, values, violates)| {
        let (resource, value) = values.iter().flatten().find(|(resource, value)| {
            let [request, limit] =
                ["requests", "limits"].map(|part| usage.get(&format!("{part}.{resource}")));
            quantity(&value.0).is_some_and(|value| violates(request, limit, value))
        })?;
        Some((bound, resource, value))
    })
}
