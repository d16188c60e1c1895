//! Diagnoses a pod from its container states.

use k8s_openapi::api::core::v1::{ContainerState, ContainerStateTerminated, ContainerStatus, Pod};
use kube::ResourceExt;
use kv_api::template::NODE;

use super::{Kind, Trouble, with_advice};
use crate::build::DesiredCluster;
use crate::stores::containers;

/// A container that ran for longer than this is not in a crash loop. The kubelet resets its back-off after the same time.
const LONG_SECONDS: i64 = 600;

/// Maximum number of characters quoted from a container's last line of output.
const LAST_WORDS: usize = 600;

/// Whether the node itself, as opposed to a sidecar, was OOM-killed and has not recovered.
pub(crate) fn is_node_out_of_memory(pod: &Pod) -> bool {
    all(pod).filter(|container| container.name == NODE && !container.ready).any(|node| {
        last_end(node).is_some_and(|ended| ended.reason.as_deref() == Some("OOMKilled"))
            && !has_been_ready(pod, node)
    })
}

/// Returns the problem indicated by a pod's container states, if any.
pub(super) fn trouble(cluster: &DesiredCluster, pod: &Pod) -> Option<Trouble> {
    let status = pod.status.as_ref()?;
    if let Some(why) = status.message.as_ref().filter(|_| status.phase.as_deref() == Some("Failed")) {
        // The kubelet refused or evicted the pod.
        return Some(Trouble::lasting(Kind::NotStarting, why.clone()));
    }
    all(pod).filter(|container| !container.ready).find_map(|container| {
        let waiting = container.state.as_ref().and_then(|state| state.waiting.as_ref());
        let reason = waiting.and_then(|waiting| waiting.reason.as_deref()).unwrap_or_default();
        if let Some(ended) = last_end(container).filter(|_| !has_been_ready(pod, container)) {
            if ended.reason.as_deref() == Some("OOMKilled") {
                return Some(Trouble::lasting(Kind::OutOfMemory, memory(cluster, pod, &container.name)));
            }
            if reason == "CrashLoopBackOff" || keeps_ending(container, ended) {
                let why = too_old(ended).unwrap_or_else(|| last_words(pod, container, ended));
                let origin = match container.name.as_str() {
                    name if name != NODE && is_in_template(cluster, name) => format!("; correct the container {name} in spec.podTemplate"),
                    NODE => String::new(),
                    name => format!(" (container {name})"),
                };
                return Some(Trouble::lasting(Kind::Ending, why + &origin));
            }
        }
        match reason {
            "" | "ContainerCreating" | "PodInitializing" => None,
            "CrashLoopBackOff" => {
                let why = format!("see `kubectl logs -p {}`", log_of(pod, container));
                Some(Trouble::lasting(Kind::Ending, why))
            }
            "ErrImagePull" | "ImagePullBackOff" | "ErrImageNeverPull" | "InvalidImageName"
            | "ImageInspectError" | "RegistryUnavailable" | "SignatureValidationFailed" => {
                let field = if container.name == NODE { "spec.image" } else { "spec.podTemplate" };
                let why = format!(
                    "its image {} cannot be pulled; correct {field}, or make the image available (a private registry also needs \
                     spec.imagePullSecrets)",
                    container.image
                );
                Some(Trouble::lasting(Kind::NoImage, why))
            }
            _ => {
                let message = waiting.and_then(|waiting| waiting.message.as_deref());
                let why = format!("{reason}: {}", message.unwrap_or("see `kubectl describe pod`"));
                Some(Trouble::lasting(Kind::NotStarting, with_advice(&why)))
            }
        }
    })
}

/// Whether any container of a pod has ever run.
pub(super) fn has_begun(pod: &Pod) -> bool {
    let began = |state: &ContainerState| state.running.is_some() || state.terminated.is_some();
    all(pod).any(|container| [&container.state, &container.last_state].into_iter().flatten().any(began))
}

/// Whether a sidecar comes from the spec. Otherwise, a webhook has injected it or it has been removed from the spec.
pub(super) fn is_in_template(cluster: &DesiredCluster, container: &str) -> bool {
    let list = |name| cluster.spec.pod_template.as_ref()?.spec.get(name)?.as_array();
    ["containers", "initContainers"]
        .into_iter()
        .filter_map(list)
        .flatten()
        .any(|one| one["name"] == container)
}

pub(super) fn all(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    let status = pod.status.as_ref();
    let first = status.and_then(|status| status.init_container_statuses.as_ref());
    let then = status.and_then(|status| status.container_statuses.as_ref());
    first.into_iter().chain(then).flatten()
}

/// Returns a container's most recent termination, from its current or previous state.
fn last_end(container: &ContainerStatus) -> Option<&ContainerStateTerminated> {
    let states = [&container.state, &container.last_state].into_iter().flatten();
    states.into_iter().find_map(|state| state.terminated.as_ref())
}

/// Whether a pod has been ready since its container restarted. If so, the last termination does not explain
/// why it is unready now.
fn has_been_ready(pod: &Pod, container: &ContainerStatus) -> bool {
    let running = container.state.as_ref().and_then(|state| state.running.as_ref());
    let started = running.and_then(|running| running.started_at.as_ref());
    let conditions = pod.status.as_ref().and_then(|status| status.conditions.as_ref());
    let ready = conditions.into_iter().flatten().find(|condition| condition.type_ == "Ready");
    let turned = ready.and_then(|ready| ready.last_transition_time.as_ref());
    started.zip(turned).is_some_and(|(started, turned)| turned.0 > started.0)
}

/// Whether a container has crashed several times in a row. Its state is `running` between two crashes.
fn keeps_ending(container: &ContainerStatus, ended: &ContainerStateTerminated) -> bool {
    let times = ended.started_at.as_ref().zip(ended.finished_at.as_ref());
    let lived = times.map(|(from, to)| to.0.as_second() - from.0.as_second());
    container.restart_count >= 2 && lived.is_some_and(|lived| lived < LONG_SECONDS)
}

/// Explains an OOM kill: the container's memory limit and the fields to change.
fn memory(cluster: &DesiredCluster, pod: &Pod, container: &str) -> String {
    if container != NODE {
        return format!("its container {container} needs more memory; raise its limit in spec.podTemplate");
    }
    let mut containers = containers(pod).into_iter().filter(|one| one.name == container);
    let limit = containers.find_map(|one| one.resources?.limits?.remove("memory"));
    let held = cluster.spec.config.get("maxmemory").map(ToString::to_string).filter(|max| max != "0");
    match (limit, held) {
        (Some(limit), Some(held)) => format!(
            "its limit is {}, with spec.config.maxmemory {held}; raise spec.resources.limits.memory, or lower maxmemory",
            limit.0
        ),
        (Some(limit), None) => format!(
            "its limit is {}; raise spec.resources.limits.memory, or set a lower spec.config.maxmemory",
            limit.0
        ),
        (None, _) => {
            "its Kubernetes node does not have enough memory; set spec.resources.requests.memory to what a \
             KV node needs, and spec.config.maxmemory below that"
                .to_owned()
        }
    }
}

/// Detects a node from the first release failing on an unknown flag, and names the spec field that added the
/// flag.
fn too_old(ended: &ContainerStateTerminated) -> Option<String> {
    let line = ended.message.as_deref()?.lines().find(|line| line.contains("is no directive"))?;
    let flags = [("--kv-tls-file", "spec.tls"), ("--kv-external-", "spec.service.external")];
    let (_, field) = flags.into_iter().find(|(flag, _)| line.contains(flag))?;
    Some(format!("the image is too old for {field}; update spec.image, or remove {field}"))
}

/// The arguments of `kubectl logs` for a container.
fn log_of(pod: &Pod, container: &ContainerStatus) -> String {
    if container.name == NODE { pod.name_any() } else { format!("{} -c {}", pod.name_any(), container.name) }
}

/// The exit code of a container, and its last line of output.
fn last_words(pod: &Pod, container: &ContainerStatus, ended: &ContainerStateTerminated) -> String {
    let how = match (ended.exit_code, ended.reason.as_deref()) {
        (_, Some(reason)) if !matches!(reason, "Error" | "Completed") => reason.to_owned(),
        (code @ 129..=192, _) => format!("signal {}", code - 128),
        (code, _) => format!("exit code {code}"),
    };
    match ended.message.as_deref().and_then(|text| text.trim().lines().last()) {
        Some(line) if line.chars().count() <= LAST_WORDS => format!("{how}: {line}"),
        Some(line) => {
            let start: String = line.chars().take(LAST_WORDS).collect();
            format!("{how}: {start} ... (`kubectl logs -p {}` has the rest)", log_of(pod, container))
        }
        None => format!("{how}; see `kubectl logs -p {}`", log_of(pod, container)),
    }
}
