//! Pure functions that diagnose why the pods of the proxy or `kv-backup` Deployment are not running.

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;

/// How long a pod may be unschedulable before that is reported. An autoscaler may be adding a Kubernetes
/// node.
const TIMEOUT: SignedDuration = SignedDuration::from_secs(60);

/// Maximum number of characters copied into the status from a Kubernetes or container message.
const LONGEST: usize = 300;

/// A container's binary, and the spec fields to mention in error messages.
pub(super) struct Program {
    pub path: &'static str,
    /// The component's own image field, followed by all fields that can set its image.
    pub image_field: &'static str,
    pub image_fields: &'static str,
    pub memory_field: &'static str,
}

/// Whether a pod has terminated permanently. Evicted pods remain until they are garbage collected.
pub(super) fn has_ended(pod: &Pod) -> bool {
    matches!(pod.status.as_ref().and_then(|status| status.phase.as_deref()), Some("Failed" | "Succeeded"))
}

/// The state of the container with this name.
pub fn container<'a>(pod: &'a Pod, name: &str) -> Option<&'a ContainerStatus> {
    pod.status.as_ref()?.container_statuses.iter().flatten().find(|container| container.name == name)
}

/// Returns the reason if the API server rejects a Deployment's pods, or its rollout has stalled for minutes.
pub(super) fn refusal(deployment: &Deployment) -> Option<String> {
    let mut conditions = deployment.status.as_ref()?.conditions.iter().flatten();
    let failed = conditions.find(|one| {
        matches!(
            (one.type_.as_str(), one.status.as_str()),
            ("ReplicaFailure", "True") | ("Progressing", "False")
        )
    })?;
    Some(format!("Deployment {}: {}", deployment.name_any(), short(failed.message.as_deref()?)))
}

/// Returns the reason if a pod has been unschedulable for too long.
pub(super) fn no_machine(pod: &Pod, now: Timestamp) -> Option<String> {
    let mut conditions = pod.status.as_ref()?.conditions.iter().flatten();
    let waits = conditions.find(|one| one.type_ == "PodScheduled" && one.status == "False")?;
    let is_late = now.duration_since(waits.last_transition_time.as_ref()?.0) >= TIMEOUT;
    is_late
        .then(|| format!("it cannot be scheduled: {}", short(waits.message.as_deref().unwrap_or_default())))
}

impl Program {
    /// Explains why a container is not running, unless it is just starting.
    pub(super) fn trouble(&self, container: &ContainerStatus) -> Option<String> {
        let Self { path, image_field, image_fields, memory_field } = self;
        let image = &container.image;
        let waiting = container.state.as_ref().and_then(|state| state.waiting.as_ref());
        let reason = waiting.and_then(|waiting| waiting.reason.as_deref()).unwrap_or_default();
        let mut states = [&container.state, &container.last_state].into_iter().flatten();
        let ended = states.find_map(|state| state.terminated.as_ref());
        let message = ended.and_then(|ended| ended.message.as_deref());
        let message = message.or(waiting.and_then(|waiting| waiting.message.as_deref())).unwrap_or_default();
        let how = ended.and_then(|ended| ended.reason.as_deref()).unwrap_or(reason);
        if message.contains(*path) && message.to_lowercase().contains("no such file") {
            Some(format!(
                "its image {image} does not contain {path}; specify a newer release in {image_fields}"
            ))
        } else if reason.contains("Image") {
            Some(format!(
                "its image {image} cannot be pulled ({reason}); check {image_field} and spec.imagePullSecrets"
            ))
        } else if how == "OOMKilled" {
            Some(format!("it ran out of memory; raise {memory_field}"))
        } else if reason == "CrashLoopBackOff" || reason.ends_with("Error") || container.restart_count >= 2 {
            Some(format!(
                "it keeps failing ({how}): {}",
                short(message.trim().lines().last().unwrap_or("see its log"))
            ))
        } else {
            None
        }
    }
}

pub(super) fn short(text: &str) -> String {
    text.chars().take(LONGEST).collect()
}
