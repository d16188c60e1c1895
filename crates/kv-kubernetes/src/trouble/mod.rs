//! Diagnoses pods that are not created, fail to start or keep crashing. Each message gives the cause and the
//! fix.
//!
//! This module is pure and only reads watched objects. If a cause is only visible in events or a Secret, it
//! produces a [`Question`], which `inquiry` sends to the API server.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kv_engine::provider::{
    CRASH_LOOP, IMAGE_NOT_PULLED, OOM_KILLED, SECRET_MISSING, StuckNode, UNSCHEDULABLE, VOLUME_NOT_BOUND,
};
use kv_plan::Problem;
use kv_sizing::withdrawal::TIMEOUT_MS;

use super::build::DesiredCluster;
use super::names;
use super::stores::{Key, Stores};

mod containers;
pub mod inquiry;
mod sidecars;
#[cfg(test)]
mod tests;

pub(super) use containers::is_node_out_of_memory;
use inquiry::{About, Answer, Answers, Question};
pub(super) use sidecars::UnreadySidecars;

/// Startup grace period. Until then, a pod may be unscheduled or lack a volume or container without being
/// reported as a problem.
const TIMEOUT_SECONDS: i64 = 30;

/// A provisioner that is not running causes no warning, so a PVC that stays unbound for this long is a problem.
const PROVISIONING_SECONDS: i64 = 90;

/// Most pods have a running container by this age, so only older pods trigger queries.
const PROMPT_SECONDS: i64 = 5;

/// Limit on pods listed per message, on the number of messages, and on pods queried at a time.
const SHOWN: usize = 3;

/// Whether the scheduler's message has a volume node affinity conflict, as older or newer releases of Kubernetes word it.
fn blames_volume(message: &str) -> bool {
    ["volume node affinity conflict", "PersistentVolume's node affinity"]
        .iter()
        .any(|text| message.contains(text))
}

/// The diagnosis of a cluster.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// Problems that will not resolve on their own.
    pub problems: Vec<Problem>,
    /// Delays that are still normal during startup.
    pub waits: Vec<Problem>,
    /// Queries needed for the next diagnosis. Answered queries stay in the list as long as their pod has a
    /// problem.
    pub questions: Vec<Question>,
    /// The StatefulSets whose pods the API server refuses.
    pub refused: Vec<String>,
}

/// A cluster's objects and the results of earlier queries.
struct Scene<'a> {
    cluster: &'a DesiredCluster,
    pods: Vec<Arc<Pod>>,
    sets: Vec<Arc<StatefulSet>>,
    claims: Vec<Arc<PersistentVolumeClaim>>,
    without_volume_access: &'a BTreeSet<String>,
    answers: &'a Answers,
    now: Timestamp,
}

/// Diagnoses a cluster. `hidden` lists its pods that are missing from the watches, and `without_volume_access` those
/// whose volumes are known to be inaccessible from all eligible hosts.
#[must_use]
pub fn diagnose(
    cluster: &DesiredCluster,
    stores: &Stores,
    hidden: &[Arc<Pod>],
    without_volume_access: &BTreeSet<String>,
    answers: &Answers,
    now: Timestamp,
) -> Findings {
    let key: Key = (cluster.namespace.clone(), cluster.name.clone());
    let pods = crate::hidden::merge(stores.pods_of(&key), hidden);
    let (sets, claims) = (stores.sets_of(&key), stores.claims_of(&key));
    Scene { cluster, pods, sets, claims, without_volume_access, answers, now }.findings()
}

/// Returns the nodes whose pods have been waiting for a host or a volume for longer than an autoscaling step may take.
pub(super) fn stuck_nodes(
    cluster: &DesiredCluster,
    stores: &Stores,
    without_volume_access: &BTreeSet<String>,
    now: Timestamp,
) -> Vec<StuckNode> {
    let describe = |pod: &Arc<Pod>| {
        let created_ms: u64 = pod.metadata.creation_timestamp.as_ref()?.0.as_millisecond().try_into().ok()?;
        let has_host = pod.spec.as_ref().is_some_and(|spec| spec.node_name.is_some());
        if has_host || now.as_millisecond() < (created_ms + TIMEOUT_MS).cast_signed() {
            return None;
        }
        let (shard, ordinal) = names::node_of(&cluster.name, &pod.name_any())?;
        let mut conditions = pod.status.iter().flat_map(|status| &status.conditions).flatten();
        let lacks_memory = !without_volume_access.contains(&pod.name_any())
            && conditions
                .any(|one| one.message.as_ref().is_some_and(|why| why.contains("Insufficient memory")));
        Some(StuckNode { shard, ordinal, created_ms, lacks_memory })
    };
    stores.pods_of(&(cluster.namespace.clone(), cluster.name.clone())).iter().filter_map(describe).collect()
}

/// Kinds of pod problems. Each has a machine-readable reason and a phrase that goes between the pod name and
/// the cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Refused,
    NoMachine,
    NoVolume,
    NoSecret,
    NotMounted,
    NoImage,
    Pulling,
    NotStarting,
    Ending,
    OutOfMemory,
}

impl Kind {
    /// Returns the reason and the singular and plural phrases.
    fn words(self) -> (&'static str, &'static str, &'static str) {
        let start = ("cannot start", "cannot start");
        let (reason, (one, many)) = match self {
            Self::Refused => ("PodRefused", ("cannot be created", "cannot be created")),
            Self::NoMachine => (UNSCHEDULABLE, ("cannot be scheduled", "cannot be scheduled")),
            Self::NoVolume => {
                (VOLUME_NOT_BOUND, ("is waiting for its volume", "are waiting for their volumes"))
            }
            Self::NoSecret => (SECRET_MISSING, start),
            Self::NotMounted => ("MountFailed", start),
            Self::NoImage => (IMAGE_NOT_PULLED, start),
            Self::Pulling => ("PullingImage", ("is pulling its image", "are pulling their image")),
            Self::NotStarting => ("PodNotStarting", start),
            Self::Ending => (CRASH_LOOP, ("keeps crashing", "keep crashing")),
            Self::OutOfMemory => (OOM_KILLED, ("ran out of memory", "ran out of memory")),
        };
        (reason, one, many)
    }
}

/// A problem with one pod.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Trouble {
    kind: Kind,
    /// The cause and the fix. The text is identical for pods with the same problem, so that one message can
    /// list them all. Unlike the kubelet's messages, it does not change between retries.
    why: String,
    /// Whether this is still a normal startup delay.
    passing: bool,
}

impl Trouble {
    fn lasting(kind: Kind, why: impl Into<String>) -> Self {
        Self { kind, why: why.into(), passing: false }
    }

    /// Formats the problem as a message that lists the first few pods and counts the rest.
    fn problem(&self, pods: &[String]) -> Problem {
        let (reason, one, many) = self.kind.words();
        let shown = pods.iter().take(SHOWN).cloned().collect::<Vec<_>>().join(", ");
        let why = if self.why.is_empty() { String::new() } else { format!(": {}", self.why) };
        let message = match pods.len() {
            1 => format!("pod {shown} {one}{why}"),
            2..=SHOWN => format!("pods {shown} {many}{why}"),
            all => format!("pods {shown} and {} more {many}{why}", all - SHOWN),
        };
        Problem { reason: reason.into(), message }
    }
}

/// The diagnosis of one pod.
#[derive(Default)]
struct Known {
    trouble: Option<Trouble>,
    /// The queries that the diagnosis is based on or is waiting for.
    questions: Vec<Question>,
}

impl From<Trouble> for Known {
    fn from(trouble: Trouble) -> Self {
        Self { trouble: Some(trouble), questions: Vec::new() }
    }
}

impl Scene<'_> {
    fn findings(&self) -> Findings {
        let mut groups: Vec<(Trouble, Vec<String>)> = Vec::new();
        let (mut questions, mut pending, mut unknown) = (BTreeSet::new(), 0, 0);
        let troubled = self.pods.iter().filter_map(|pod| Some((pod.name_any(), self.of_pod(pod)?)));
        let mut refused = BTreeSet::new();
        let missing = self.missing().into_iter().map(|(pod, set)| {
            let known = self.of_missing(&pod, set);
            if known.trouble.is_some() {
                refused.insert(set.name_any());
            }
            (pod, known)
        });
        for (pod, known) in troubled.chain(missing) {
            if !known.questions.is_empty() && pending < SHOWN {
                pending += 1;
                questions.extend(known.questions);
            }
            match known.trouble {
                None => unknown += 1,
                Some(trouble) => match groups.iter_mut().find(|(known, _)| *known == trouble) {
                    Some((_, pods)) => pods.push(pod),
                    None => groups.push((trouble, vec![pod])),
                },
            }
        }
        let (waits, lasting): (Vec<_>, Vec<_>) = groups.into_iter().partition(|(trouble, _)| trouble.passing);
        let (problems, waits) = (problems_of(&lasting, unknown), problems_of(&waits, 0));
        let (questions, refused) = (questions.into_iter().collect(), refused.into_iter().collect());
        Findings { problems, waits, questions, refused }
    }

    /// Returns the pods that a StatefulSet should have created but that do not exist.
    fn missing(&self) -> Vec<(String, &StatefulSet)> {
        let shown: BTreeSet<String> = self.pods.iter().map(|pod| pod.name_any()).collect();
        let alive = self.sets.iter().filter(|set| set.metadata.deletion_timestamp.is_none());
        let wanted = alive.flat_map(|set| {
            let (name, replicas) = (set.name_any(), set.spec.as_ref().and_then(|spec| spec.replicas));
            (0..replicas.unwrap_or(0)).map(move |ordinal| (format!("{name}-{ordinal}"), &**set))
        });
        wanted.filter(|(pod, _)| !shown.contains(pod)).collect()
    }

    /// Diagnoses a missing pod. The StatefulSet controller only reports the cause in events, not in a
    /// condition.
    fn of_missing(&self, pod: &str, set: &StatefulSet) -> Known {
        let question = Question::of(About::Set, &set.metadata, pod);
        let why = match self.answers.get(&question) {
            Some(Answer::Wrong(why)) => Some(with_advice(why)),
            Some(Answer::Hidden) => Some(format!("see `kubectl describe statefulset {}`", set.name_any())),
            Some(Answer::Fine | Answer::Pulling) | None => None,
        };
        let trouble = why.map(|why| Trouble::lasting(Kind::Refused, why));
        Known { trouble, questions: vec![question] }
    }

    fn of_pod(&self, pod: &Pod) -> Option<Known> {
        let status = pod.status.as_ref()?;
        let conditions = status.conditions.as_deref().unwrap_or_default();
        let is_ready = conditions.iter().any(|one| one.type_ == "Ready" && one.status == "True");
        if is_ready || pod.metadata.deletion_timestamp.is_some() {
            return None;
        }
        if let Some(trouble) = containers::trouble(self.cluster, pod) {
            return Some(trouble.into());
        }
        let since = pod.metadata.creation_timestamp.as_ref();
        let age = since.map_or(i64::MAX, |since| self.now.as_second() - since.0.as_second());
        let scheduled = conditions.iter().find(|condition| condition.type_ == "PodScheduled");
        let refused = scheduled
            .filter(|one| one.status == "False" && one.reason.as_deref() == Some("Unschedulable"))
            .and_then(|one| one.message.as_deref());
        if let Some(refused) = refused {
            return Some(self.of_unscheduled(pod, refused, age));
        }
        // A gated pod is being held back deliberately. For a node that is running but unready, the shard's
        // plan gives the reason.
        let is_gated = scheduled.is_some_and(|one| one.reason.as_deref() == Some("SchedulingGated"));
        if age < PROMPT_SECONDS || is_gated || containers::has_begun(pod) {
            return None;
        }
        let mut known = self.of_waiting(pod, age);
        known.trouble.iter_mut().for_each(|trouble| trouble.passing |= age < TIMEOUT_SECONDS);
        Some(known)
    }

    /// Diagnoses an unschedulable pod. If its PVC is unbound, the cause is in the PVC's events.
    fn of_unscheduled(&self, pod: &Pod, refused: &str, age: i64) -> Known {
        // Drop the scheduler's notes on what else it tried, which are not helpful.
        let rest = [" no new claims to deallocate", " preemption: "];
        let refused = rest.iter().fold(refused, |text, rest| text.split(rest).next().unwrap_or(text));
        let question = self.unbound_claim(pod).filter(|_| age >= PROMPT_SECONDS);
        let passing = age < TIMEOUT_SECONDS;
        let trouble = match question.as_ref().and_then(|question| self.answers.get(question)) {
            Some(Answer::Wrong(why)) => Trouble { kind: Kind::NoVolume, why: with_advice(why), passing },
            _ => {
                let has_full_hosts = refused.contains("Insufficient");
                // If the affinity is unknown, a full host may be the one that has the volume.
                let is_tied = self.without_volume_access.contains(&pod.name_any())
                    || (blames_volume(refused) && !has_full_hosts);
                let mut why = refused.to_owned() + &self.scheduling_advice(refused, is_tied);
                why.extend(is_tied.then(|| self.volume_advice(pod, has_full_hosts)));
                Trouble { kind: Kind::NoMachine, why, passing }
            }
        };
        Known { trouble: Some(trouble), questions: question.into_iter().collect() }
    }

    /// Names the spec field that makes the pod unschedulable, if any.
    fn scheduling_advice(&self, refused: &str, is_tied_by_volume: bool) -> String {
        let spec = &self.cluster.spec;
        let scheduling = spec.scheduling.as_ref();
        let has_requests = spec.resources.is_some() && !is_tied_by_volume;
        let selects = scheduling.is_some_and(|scheduling| !scheduling.node_selector.is_empty());
        let fields = [
            ("node affinity/selector", selects, "spec.scheduling.nodeSelector"),
            ("Insufficient", has_requests, "spec.resources.requests"),
        ];
        let named = fields.into_iter().find(|(words, is_set, _)| *is_set && refused.contains(words));
        named.map_or_else(String::new, |(_, _, field)| format!(" ({field})"))
    }

    /// Explains how to free a pod that its volume ties to a Kubernetes node or zone where it cannot run.
    fn volume_advice(&self, pod: &Pod, has_full_hosts: bool) -> String {
        let alternative = if self.cluster.spec.replicas_per_shard == 0 {
            "The volume has the shard's only copy of the data".to_owned()
        } else {
            let (namespace, pod) = (&self.cluster.namespace, pod.name_any());
            let first =
                if has_full_hosts { "make sure that another Kubernetes node has capacity, and " } else { "" };
            format!(
                "Otherwise, {first}resync the pod to a new volume with `kubectl kv rebuild -n {namespace} {pod}`"
            )
        };
        format!(" Make the Kubernetes node or zone of the pod's volume available again. {alternative}")
    }

    /// Diagnoses a pod whose containers have not been created because a Secret, volume, mount or image is
    /// missing.
    fn of_waiting(&self, pod: &Pod, age: i64) -> Known {
        let secret = self.cluster.spec.password_secret();
        let of_secret = secret.map(|name| Question::secret(name).with_key(self.cluster.spec.password_key()));
        let claim = self.unbound_claim(pod);
        let kind = if claim.is_some() { Kind::NoVolume } else { Kind::NotMounted };
        let of_pod = claim.unwrap_or_else(|| Question::of(About::Pod, &pod.metadata, &pod.name_any()));
        let found = of_secret.as_ref().and_then(|question| self.answers.get(question));
        let trouble = match (found, secret, self.answers.get(&of_pod)) {
            (Some(Answer::Wrong(why)), Some(name), _) => {
                let why = format!("Secret {name} (spec.auth.secretRef) {why}");
                Some(Trouble::lasting(Kind::NoSecret, why))
            }
            // The event predates the Secret. The kubelet retries a failed mount within two minutes.
            (Some(Answer::Fine), Some(name), Some(Answer::Wrong(why))) if names_secret(why, name) => {
                let why =
                    format!("Secret {name} is correct now, and the kubelet will retry within two minutes");
                Some(Trouble { kind: Kind::NoSecret, why, passing: true })
            }
            (_, _, Some(Answer::Wrong(why))) => Some(Trouble::lasting(kind, with_advice(why))),
            (_, _, Some(Answer::Pulling)) => {
                Some(Trouble { kind: Kind::Pulling, why: String::new(), passing: true })
            }
            (_, _, Some(Answer::Hidden)) => {
                let why = format!("see `kubectl describe pod {}`", pod.name_any());
                Some(Trouble::lasting(Kind::NotStarting, why))
            }
            (_, _, Some(Answer::Fine)) if kind == Kind::NoVolume && age >= PROVISIONING_SECONDS => {
                Some(Trouble::lasting(kind, "check that the provisioner of the StorageClass is running"))
            }
            (_, _, Some(Answer::Fine) | None) => None,
        };
        Known { trouble, questions: of_secret.into_iter().chain([of_pod]).collect() }
    }

    /// Returns a query for the pod's PVC if it is not bound.
    fn unbound_claim(&self, pod: &Pod) -> Option<Question> {
        let name = format!("{}-{}", names::VOLUME, pod.name_any());
        let claim = self.claims.iter().find(|claim| claim.name_any() == name)?;
        let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref());
        (phase != Some("Bound")).then(|| Question::of(About::Claim, &claim.metadata, &pod.name_any()))
    }
}

/// Whether a kubelet's message says that the Secret or its key is missing.
fn names_secret(why: &str, name: &str) -> bool {
    why.contains(&format!("secret \"{name}\" not found"))
        || why.contains("references non-existent secret key")
}

/// Returns one message for each of the first few problems, plus one that counts the remaining pods and the
/// `unknown` (undiagnosed) ones.
fn problems_of(groups: &[(Trouble, Vec<String>)], unknown: usize) -> Vec<Problem> {
    let mut problem: Vec<_> =
        groups.iter().take(SHOWN).map(|(trouble, pods)| trouble.problem(pods)).collect();
    let more = groups.iter().skip(SHOWN).map(|(_, pods)| pods.len()).sum::<usize>() + unknown;
    if more > 0 && !problem.is_empty() {
        let message = match more {
            1 => "1 more pod is not running".to_owned(),
            more => format!("{more} more pods are not running"),
        };
        problem.push(Problem { reason: "PodNotStarting".into(), message });
    }
    problem
}

/// Suggested fixes, keyed by substrings of messages from Kubernetes 1.30 to 1.36.
const ADVICE: [(&str, &str); 15] = [
    ("pods=", "raise the ResourceQuota, or lower spec.shards or spec.replicasPerShard"),
    ("persistentvolumeclaims=", "raise the ResourceQuota, or lower spec.shards or spec.replicasPerShard"),
    ("requests.storage=", "raise the ResourceQuota, or lower spec.storage.volume.size"),
    ("per PersistentVolumeClaim is", "correct spec.storage.volume.size, or change the LimitRange"),
    (" per Container is", "correct spec.resources, or change the LimitRange"),
    ("exceeded quota", "lower these values in spec.resources, or raise the ResourceQuota"),
    ("failed quota: ", "the ResourceQuota requires these values: set them in spec.resources"),
    ("no PriorityClass with name", "correct spec.scheduling.priorityClassName, or create the class"),
    (
        "uses hostPort",
        "Pod Security forbids host ports: choose a spec.service.external.type other than HostPort, or \
         remove them from spec.podTemplate",
    ),
    ("violates PodSecurity", "fix this in spec.podTemplate; the rest of the pod meets the restricted level"),
    ("security context constraint", "allow the pods' service account to use the SCC nonroot-v2"),
    (
        "storageclass.storage.k8s.io",
        "create that StorageClass, or change spec.storage.volume.storageClassName",
    ),
    ("no storage class is set", "set a default StorageClass, or set spec.storage.volume.storageClassName"),
    (
        "Multi-Attach error",
        "the volume will be detached a few minutes after its previous Kubernetes node is known to be down",
    ),
    ("configmap \"", "create that ConfigMap, or correct spec.podTemplate"),
];

pub(super) fn with_advice(why: &str) -> String {
    match ADVICE.iter().find(|(words, _)| why.contains(words)) {
        Some((_, advice)) => format!("{why}; {advice}"),
        None => why.to_owned(),
    }
}
