//! Restarts pods by evicting rather than deleting them. Rolling updates and Kubernetes node drains thus share
//! one disruption budget, and never take down two nodes of a shard between them.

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
use kv_engine::lock;
use kv_plan::Problem;
use kv_protocol::addresses::DNS_CACHING;

/// Delay before retrying a rejected eviction, unless the disruption budget changes first. It is shorter than
/// the maximum interval between reconciliation passes.
const AGAIN: Duration = Duration::from_secs(4);

/// How long a rejection is remembered if it is not repeated.
const FRESH: Duration = Duration::from_secs(20);

/// How long a pod's eviction must keep being rejected before that is reported. Disruption budgets lag behind
/// their pods, and the operator's own budget refuses evictions while a replaced pod's hostname does not resolve.
const TIMEOUT: Duration = DNS_CACHING.saturating_add(Duration::from_secs(15));

/// The result of an eviction.
#[derive(Debug)]
pub enum Outcome {
    /// The pod is being deleted, or is gone.
    Evicted,
    /// The shard must not lose a node at the moment, or the pod has changed since it was seen.
    Later,
    /// The pod cannot be evicted by anyone.
    Impossible,
}

/// Evicts the pods of a cluster.
pub struct Evictions {
    client: Client,
    refused: Mutex<BTreeMap<String, Refused>>,
    /// Whether the fallback to deleting pods has already been logged.
    warned: AtomicBool,
}

/// A pod whose eviction was refused.
#[derive(Clone, Debug, PartialEq)]
struct Refused {
    /// UID of the pod.
    uid: Option<String>,
    /// Resource version of the disruption budget when the eviction was rejected.
    budget: Option<String>,
    since: Instant,
    requested_at: Instant,
    why: String,
}

impl Refused {
    fn next(before: Option<&Self>, pod: &Pod, budget: Option<String>, why: String, now: Instant) -> Self {
        let same = |before: &&Self| before.uid == pod.uid() && now < before.requested_at + FRESH;
        let since = before.filter(same).map_or(now, |before| before.since);
        Self { uid: pod.uid(), budget, since, requested_at: now, why }
    }

    fn holds(&self, pod: &Pod, budget: Option<&String>, now: Instant) -> bool {
        self.uid == pod.uid() && self.budget.as_ref() == budget && now < self.requested_at + AGAIN
    }

    fn is_worth_reporting(&self, now: Instant) -> bool {
        now < self.requested_at + FRESH && now >= self.since + TIMEOUT
    }
}

impl Evictions {
    /// `client` must not retry rejected requests automatically, because [`Evictions::evict`] decides when to
    /// retry.
    #[must_use]
    pub fn new(client: Client) -> Self {
        Self { client, refused: Mutex::default(), warned: AtomicBool::new(false) }
    }

    /// Evicts a pod unless it has changed since it was observed. `budget` is the resource version of its
    /// disruption budget. After a rejection, retries are delayed while that version stays the same.
    ///
    /// # Errors
    /// Fails if the API server does not respond or returns a non-transient error.
    pub async fn evict(&self, pod: &Pod, budget: Option<String>) -> Result<Outcome, kube::Error> {
        let name = pod.name_any();
        let before = lock(&self.refused).get(&name).cloned();
        if before.as_ref().is_some_and(|before| before.holds(pod, budget.as_ref(), Instant::now())) {
            return Ok(Outcome::Later);
        }
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &pod.namespace().unwrap_or_default());
        // The API server charges an eviction to the budget before checking preconditions, and only refunds it
        // after two minutes, so compare the version here. The precondition only protects a recreated pod with
        // the same name.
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
                    tracing::warn!(pod = %name, %why, "this cluster's pods cannot be evicted; deleting them instead");
                }
                Outcome::Impossible
            }
            Err(error) => return Err(error),
        };
        lock(&self.refused).remove(&name);
        Ok(outcome)
    }

    /// Returns a problem for each pod whose eviction has been blocked for too long.
    pub fn problems(&self) -> Vec<Problem> {
        let now = Instant::now();
        let mut refused = lock(&self.refused);
        refused.retain(|_, refused| now < refused.requested_at + FRESH);
        let long = refused.iter().filter(|(_, refused)| refused.is_worth_reporting(now));
        long.map(|(pod, refused)| Problem {
            reason: "EvictionRefused".into(),
            message: format!(
                "pod {pod} needs a restart, but cannot be evicted: {}; if other pods of its shard are not ready, correct \
                 the cause, such as a readiness gate in spec.podTemplate",
                refused.why
            ),
        })
        .collect()
    }
}

/// Formats the API server's response, including the budget that blocks the eviction.
fn reasons(status: &Status) -> String {
    let causes = status.details.iter().flat_map(|details| &details.causes);
    let texts = std::iter::once(&status.message).chain(causes.map(|cause| &cause.message));
    let texts: Vec<_> =
        texts.map(|text| text.trim_end_matches('.')).filter(|text| !text.is_empty()).collect();
    texts.join(": ")
}

/// Whether eviction is impossible, making it safe to delete the pod instead: an older chart's role lacks the
/// permission, or several disruption budgets select the pod. A rejection by an admission webhook does not
/// count, because it may apply only to this eviction.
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
        for seconds in (2..=47).step_by(5) {
            assert!(!last.is_worth_reporting(at(seconds - 1)));
            last = refused(Some(&last), &pod, seconds);
        }
        assert!(last.is_worth_reporting(at(47)));
        assert!(!last.is_worth_reporting(at(67)), "nobody has asked since");
        assert!(!refused(Some(&last), &pod, 67).is_worth_reporting(at(67)), "it is another story");
        assert!(!refused(Some(&last), &other, 48).is_worth_reporting(at(48)));
    }
}
