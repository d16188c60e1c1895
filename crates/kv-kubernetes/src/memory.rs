//! Pure functions that read the pods' actual memory limits and decide whether the spec's limit is safe to
//! apply.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};
use kube::ResourceExt;
use kv_api::template::NODE;
use kv_api::{Resources, memory};
use kv_engine::provider::MemoryLimits;
use kv_plan::Problem;

use super::build::DesiredCluster;
use super::names;
use super::resize::{Resize, State};
use super::stores::{containers, unfolded};

/// Resources in the spec that cannot be applied.
pub(super) struct Refused {
    /// The previous resources, which the pods keep.
    pub kept: Option<Resources>,
    pub problem: Problem,
}

/// The resources of the node container.
pub(super) fn resources(containers: Vec<Container>) -> Option<Resources> {
    convert(containers.into_iter().find(|container| container.name == NODE)?.resources?)
}

pub(super) fn convert(given: ResourceRequirements) -> Option<Resources> {
    let (limits, requests) = (given.limits.unwrap_or_default(), given.requests.unwrap_or_default());
    Some(Resources { limits, requests }).filter(|resources| *resources != Resources::default())
}

/// Rejects a lower limit if the largest shard's `used` bytes do not fit. An update in progress is rolled back
/// if the data outgrows the new limit. Likewise, the template follows pods that were resized by others once their
/// data needs that size.
pub(super) fn refused(
    cluster: &DesiredCluster,
    sets: &[Arc<StatefulSet>],
    pods: &[Arc<Pod>],
    used: u64,
) -> Option<Refused> {
    let wanted = cluster.spec.resources.as_ref();
    if memory::fits(wanted, used) {
        return None;
    }
    // Allow the new limit if the masters' current limits are no higher, so that an unschedulable increase can
    // be reverted.
    let is_master = |pod: &&Arc<Pod>| pod.labels().get(names::ROLE).is_some_and(|role| role == "master");
    let has_more = |pod: &Arc<Pod>| memory::is_lower(wanted, resources(containers(pod)).as_ref());
    let masters = || pods.iter().filter(is_master);
    if masters().count() >= sets.len() && !masters().any(has_more) {
        return None;
    }
    let of_set = |set: &Arc<StatefulSet>| Some(resources(unfolded(set).spec?.template.spec?.containers));
    let of_sets = memory::highest(sets.iter().filter_map(of_set))?;
    let has_begun = !memory::is_lower(wanted, of_sets.as_ref());
    let of_pods = || memory::highest(pods.iter().map(|pod| resources(containers(pod))));
    let kept = if has_begun { of_pods()? } else { of_sets };
    let problem = memory::refusal(wanted, kept.as_ref(), used, has_begun)?;
    Some(Refused { kept, problem })
}

/// Derives each pod's `maxmemory` from its own limit, unless the spec sets `maxmemory`. A limit that comes
/// only from a LimitRange is ignored.
///
/// During a resize, all nodes of a shard get the lowest value that applies before or after it, so that the master
/// never holds more than a replica can.
pub(super) fn limits(
    cluster: &DesiredCluster,
    pods: &[Arc<Pod>],
    resizes: &[Resize],
    refused: Option<Refused>,
) -> MemoryLimits {
    let has_limit = memory::maxmemory(cluster.spec.resources.as_ref()).is_some();
    let derives = memory::is_derived(&cluster.spec) && (has_limit || !cluster.is_limited);
    let lower = |one: Option<Resources>, other: Option<Resources>| {
        if memory::is_lower(other.as_ref(), one.as_ref()) { other } else { one }
    };
    let own: BTreeMap<_, _> =
        pods.iter().filter(|_| derives).map(|pod| (pod.name_any(), resources(containers(pod)))).collect();
    let mut of_shards: BTreeMap<u16, Option<Resources>> = BTreeMap::new();
    for resize in resizes {
        let lowest = of_shards.entry(resize.shard).or_default();
        *lowest = lower(
            lower(lowest.take(), convert(resize.target.clone())),
            own.get(&resize.pod).cloned().flatten(),
        );
    }
    let maxmemory = |(name, own): (String, Option<Resources>)| {
        let of_shard =
            names::node_of(&cluster.name, &name).and_then(|(shard, _)| of_shards.get(&shard)?.clone());
        (name, memory::maxmemory(lower(own, of_shard).as_ref()))
    };
    let shrinking = resizes
        .iter()
        .filter(|resize| resize.shrinks && matches!(resize.state, State::Due | State::InProgress));
    MemoryLimits {
        maxmemory: own.into_iter().map(maxmemory).collect(),
        refusal: refused.map(|refused| refused.problem),
        shrinking: shrinking.map(|resize| resize.pod.clone()).collect(),
    }
}
