//! Evicts pods that are to be restarted, instead of deleting them. So a rolling update and a drain of machines share
//! one disruption budget, and together never take two nodes of a shard.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::Eviction;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{DeleteOptions, ObjectMeta, Preconditions};
use kube::api::{Api, PostParams};
use kube::core::Status;
use kube::{Client, ResourceExt};
use kv_core::plan::Problem;

use super::lock;

/// When to try again to evict a pod after a refusal, unless its disruption budget changes before. It is less than the
/// longest time between two passes.
const AGAIN: Duration = Duration::from_secs(4);

/// How long a refusal counts that was not repeated.
const FRESH: Duration = Duration::from_secs(20);

/// For how long evictions of a pod must have been refused before users are told. Disruption budgets follow pods with a
/// delay.
const PATIENCE: Duration = Duration::from_secs(30);

/// The result of an eviction.
#[derive(Debug)]
pub enum Outcome {
    /// The pod is being deleted, or is gone.
    Evicted,
    /// The shard must not lose a node at the moment, or the pod has changed since it was seen.
    Later,
    /// Kubernetes cannot evict the pod, whoever asks.
    Impossible,
}

/// Evicts the pods of a cluster.
pub struct Evictions {
    client: Client,
    refused: Mutex<BTreeMap<String, Refused>>,
    /// Whether the log says already that pods are deleted instead.
    warned: AtomicBool,
}

/// A pod whose eviction was refused.
#[derive(Clone, Debug, PartialEq)]
struct Refused {
    /// UID of the pod.
    uid: Option<String>,
    /// The version of its disruption budget at that time.
    budget: Option<String>,
    since: Instant,
    asked: Instant,
    why: String,
}

impl Refused {
    fn next(before: Option<&Self>, pod: &Pod, budget: Option<String>, why: String, now: Instant) -> Self {
        let same = |before: &&Self| before.uid == pod.uid() && now < before.asked + FRESH;
        let since = before.filter(same).map_or(now, |before| before.since);
        Self { uid: pod.uid(), budget, since, asked: now, why }
    }

    fn holds(&self, pod: &Pod, budget: Option<&String>, now: Instant) -> bool {
        self.uid == pod.uid() && self.budget.as_ref() == budget && now < self.asked + AGAIN
    }

    fn is_worth_telling(&self, now: Instant) -> bool {
        now < self.asked + FRESH && now >= self.since + PATIENCE
    }
}

impl Evictions {
    /// `client` must not repeat refused requests by itself: [`Evictions::evict`] decides when to try again.
    #[must_use]
    pub fn new(client: Client) -> Self {
        Self { client, refused: Mutex::default(), warned: AtomicBool::new(false) }
    }

    /// Evicts a pod, unless it has changed since it was seen. `budget` is the version of its disruption budget: after a
    /// refusal, the API server is not asked again at once while the version is the same.
    ///
    /// # Errors
    /// If the API server does not answer, or refuses for a reason that does not pass by itself.
    pub async fn evict(&self, pod: &Pod, budget: Option<String>) -> Result<Outcome, kube::Error> {
        let name = pod.name_any();
        let before = lock(&self.refused).get(&name).cloned();
        if before.as_ref().is_some_and(|before| before.holds(pod, budget.as_ref(), Instant::now())) {
            return Ok(Outcome::Later);
        }
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &pod.namespace().unwrap_or_default());
        // The API server takes an eviction from the budget before it checks preconditions, and gives it back only after
        // two minutes. So the version is compared here. The precondition only protects another pod of the same name.
        match api.get_metadata(&name).await {
            Ok(now) if now.uid() == pod.uid() && now.resource_version() == pod.resource_version() => {}
            Ok(_) => return Ok(Outcome::Later),
            Err(kube::Error::Api(status)) if status.code == 404 => return Ok(Outcome::Evicted),
            Err(error) => return Err(error),
        }
        let only = Preconditions { uid: pod.uid(), resource_version: None };
        let eviction = Eviction {
            metadata: ObjectMeta { name: Some(name.clone()), ..ObjectMeta::default() },
            delete_options: Some(DeleteOptions { preconditions: Some(only), ..DeleteOptions::default() }),
        };
        let answer: Result<Status, _> =
            api.create_subresource("eviction", &name, &PostParams::default(), &eviction).await;
        let outcome = match answer {
            Ok(_) => Outcome::Evicted,
            Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => Outcome::Evicted,
            Err(kube::Error::Api(status)) if status.code == 429 => {
                let next = Refused::next(before.as_ref(), pod, budget, reasons(&status), Instant::now());
                lock(&self.refused).insert(name, next);
                return Ok(Outcome::Later);
            }
            Err(kube::Error::Api(status)) if is_impossible(&status) => {
                if !self.warned.swap(true, Ordering::Relaxed) {
                    let why = status.message;
                    tracing::warn!(pod = %name, %why, "pods of this cluster cannot be evicted; they are deleted instead");
                }
                Outcome::Impossible
            }
            Err(error) => return Err(error),
        };
        lock(&self.refused).remove(&name);
        Ok(outcome)
    }

    /// A problem for each pod whose eviction has been refused for long.
    pub fn problems(&self) -> Vec<Problem> {
        let now = Instant::now();
        let mut refused = lock(&self.refused);
        refused.retain(|_, refused| now < refused.asked + FRESH);
        let long = refused.iter().filter(|(_, refused)| refused.is_worth_telling(now));
        long.map(|(pod, refused)| Problem {
            reason: "EvictionRefused".into(),
            message: format!(
                "pod {pod} is to be started anew, and may not be evicted: {}; see kubectl get pdb",
                refused.why
            ),
        })
        .collect()
    }
}

/// The answer of the API server, with the budget that forbids the eviction.
fn reasons(status: &Status) -> String {
    let causes = status.details.iter().flat_map(|details| &details.causes);
    let texts = std::iter::once(&status.message).chain(causes.map(|cause| &cause.message));
    let texts: Vec<_> =
        texts.map(|text| text.trim_end_matches('.')).filter(|text| !text.is_empty()).collect();
    texts.join(": ")
}

/// Whether nobody can evict the pod, so that it is safe to delete it: the role in an older chart lacks the right, or
/// several disruption budgets select the pod. A refusal by an admission webhook does not count: it may concern only
/// this eviction.
fn is_impossible(status: &Status) -> bool {
    let says = |text| status.message.contains(text);
    (status.code == 403 && says("cannot create resource \"pods/eviction\""))
        || (status.code == 500 && says("more than one PodDisruptionBudget"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_refusal_is_told_once_it_has_lasted() {
        let pod = |uid: &str| {
            serde_json::from_value::<Pod>(json!({ "metadata": { "name": "shop-0-1", "uid": uid } })).unwrap()
        };
        let (pod, other, start) = (pod("a"), pod("b"), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let refused = |before: Option<&Refused>, pod, seconds| {
            Refused::next(before, pod, Some("7".into()), "why".into(), at(seconds))
        };
        let mut last = refused(None, &pod, 0);
        assert!(last.holds(&pod, Some(&"7".into()), at(3)));
        assert!(!last.holds(&pod, Some(&"8".into()), at(0)), "its budget has changed");
        assert!(!last.holds(&other, Some(&"7".into()), at(0)), "it is another pod");
        assert!(!last.holds(&pod, Some(&"7".into()), at(4)));
        for seconds in (5..=30).step_by(5) {
            assert!(!last.is_worth_telling(at(seconds - 1)));
            last = refused(Some(&last), &pod, seconds);
        }
        assert!(last.is_worth_telling(at(30)));
        assert!(!last.is_worth_telling(at(50)), "nobody has asked since");
        assert!(!refused(Some(&last), &pod, 50).is_worth_telling(at(50)), "it is another story");
        assert!(!refused(Some(&last), &other, 31).is_worth_telling(at(31)));
    }
}
