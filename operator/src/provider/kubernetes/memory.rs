//! Pure functions that read the pods' actual memory limits and decide whether the spec's limit is safe to
//! apply.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Container, Pod};
use kube::ResourceExt;
use kv_core::plan::{Problem, Template};

use super::build::DesiredCluster;
use super::stores::{containers, unfolded};
use super::{names, view};
use crate::api::template::NODE;
use crate::api::{Resources, memory};
use crate::provider::MemoryLimits;

/// A memory limit that was rejected because the data does not fit.
pub(super) struct Refused {
    /// The previous resources, which the pods keep.
    pub kept: Option<Resources>,
    pub problem: Problem,
}

fn resources(containers: Vec<Container>) -> Option<Resources> {
    let given = containers.into_iter().find(|container| container.name == NODE)?.resources?;
    let (limits, requests) = (given.limits.unwrap_or_default(), given.requests.unwrap_or_default());
    Some(Resources { limits, requests }).filter(|resources| *resources != Resources::default())
}

/// Rejects a lower limit if the largest shard's `used` bytes do not fit. An update in progress is rolled back
/// if the data outgrows the new limit.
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
    let is_outdated = |pod: &&Arc<Pod>| {
        view::node(&cluster.name, &cluster.namespace, pod, sets)
            .is_some_and(|node| node.template != Template::Current)
    };
    let of_pods = || memory::highest(pods.iter().filter(is_outdated).map(|pod| resources(containers(pod))));
    let kept = if has_begun { of_pods()? } else { of_sets };
    let problem = memory::refusal(wanted, kept.as_ref(), used, has_begun)?;
    Some(Refused { kept, problem })
}

/// Derives each pod's `maxmemory` from its own limit, unless the spec sets `maxmemory`. A limit that comes
/// only from a LimitRange is ignored.
pub(super) fn limits(cluster: &DesiredCluster, pods: &[Arc<Pod>], refused: Option<Refused>) -> MemoryLimits {
    let has_limit = memory::maxmemory(cluster.spec.resources.as_ref()).is_some();
    let derives = memory::is_derived(&cluster.spec) && (has_limit || !cluster.is_limited);
    let of = |pod: &Arc<Pod>| (pod.name_any(), memory::maxmemory(resources(containers(pod)).as_ref()));
    MemoryLimits {
        maxmemory: pods.iter().filter(|_| derives).map(of).collect(),
        refusal: refused.map(|refused| refused.problem),
    }
}
