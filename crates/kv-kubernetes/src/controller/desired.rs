//! Derives the engine's desired state from a KvCluster, and describes a spec that is not valid.

use kube::ResourceExt;
use kv_api::annotations::force::Force;
use kv_api::annotations::switchover_request::pending;
use kv_api::archiving::Archiving;
use kv_api::lifecycle::Lifecycle;
use kv_api::{InvalidField, KvCluster};
use kv_engine::certificates::DesiredTls;
use kv_engine::{DesiredState, INVALID_SPEC};
use kv_plan::Problem;
use kv_plan::spec::PlannerSpec;
use serde_json::json;

use super::{kept, unknown};
use crate::stores::Stores;
use crate::{endpoints, names};

/// Builds the engine's desired state from a valid KvCluster.
pub(super) fn wanted(object: &KvCluster, mut spec: PlannerSpec, stores: &Stores) -> DesiredState {
    let key = (object.namespace().unwrap_or_default(), object.name_any());
    if endpoints::defaults_to_hostnames(stores, &key, object.spec.tls.is_some()) {
        spec.config.entry(endpoints::DIRECTIVE.to_owned()).or_insert_with(|| endpoints::HOSTNAME.to_owned());
    }
    let is_balanced =
        |template: &kv_api::ServiceTemplate| template.spec.get("type") == Some(&json!("LoadBalancer"));
    let mut services = object.spec.service.iter().flat_map(kv_api::Service::templates);
    if object.spec.external().is_some() || services.any(|(_, template)| is_balanced(template)) {
        // Load balancers drop idle connections. Azure's does so after 4 minutes.
        spec.config.entry("tcp-keepalive".to_owned()).or_insert_with(|| "60".to_owned());
    }
    let mut access = object.access(Some(names::auth(&object.name_any())));
    if object.spec.proxy.is_some() {
        access.admit_proxies(names::proxy(&object.name_any()));
    }
    DesiredState {
        spec,
        lifecycle: Lifecycle::of(object),
        archiving: Archiving::of(object),
        access,
        tls: DesiredTls::of(object),
        generation: object.metadata.generation.unwrap_or_default(),
        problems: kept::problem(object).into_iter().chain(unknown::problem(object)).collect(),
        switchover_requests: pending(&object.metadata),
        force: Force::requested_by(object),
        sizing: object.spec.sizing.clone(),
        risks: object.risks(),
    }
}

/// The generation of the last valid spec, read from the status when the latest spec is invalid. Always lower
/// than the latest generation.
pub(super) fn valid_generation(object: &KvCluster) -> i64 {
    let older = object.metadata.generation.unwrap_or_default() - 1;
    let observed = object.status.as_ref().and_then(|status| {
        let ready = status.conditions.iter().find(|condition| condition.type_ == "Ready");
        ready.and_then(|ready| ready.observed_generation).or(status.observed_generation)
    });
    observed.map_or(older, |observed| observed.min(older))
}

/// The message names the generation, so that the status changes with each invalid spec.
pub(super) fn invalid(object: &KvCluster, fields: &[InvalidField]) -> Problem {
    let generation = object.metadata.generation.unwrap_or_default();
    let message = format!("generation {generation} of the spec is not valid: {}", kv_api::describe(fields));
    Problem { reason: INVALID_SPEC.into(), message }
}

/// The problem to report for a running cluster whose latest spec is invalid.
pub(super) fn not_applied(object: &KvCluster, fields: &[InvalidField]) -> Problem {
    let Problem { reason, message } = invalid(object, fields);
    Problem { reason, message: format!("{message}; the cluster keeps running with its last valid spec") }
}
