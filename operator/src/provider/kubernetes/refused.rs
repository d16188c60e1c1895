//! Pods that the API server refuses, for example because of a ResourceQuota. The StatefulSet controller waits for up to
//! 17 minutes before it tries again, but it looks at once at a StatefulSet that has changed. So the operator changes an
//! annotation once a minute.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::jiff::Timestamp;
use kube::Client;
use kube::api::{Api, Patch, PatchParams};
use serde_json::json;

use super::{lock, names};

/// The time between two attempts.
const EVERY: Duration = Duration::from_secs(60);

/// When the controller was last made to try again, by name of the StatefulSet.
#[derive(Debug, Default)]
pub struct Attempts(Mutex<BTreeMap<String, Instant>>);

impl Attempts {
    /// The StatefulSets whose next attempt is due. The controller makes the first attempts by itself.
    fn due(&self, refused: &[String], now: Instant) -> Vec<String> {
        let mut last = lock(&self.0);
        last.retain(|set, _| refused.contains(set));
        let due = refused.iter().filter(|set| {
            let then = last.entry((*set).clone()).or_insert(now);
            let is_due = now.saturating_duration_since(*then) >= EVERY;
            if is_due {
                *then = now;
            }
            is_due
        });
        due.cloned().collect()
    }

    /// Makes the controller try again for those of these StatefulSets that are due. After a failed write, the next
    /// attempt is a minute later.
    pub async fn renew(&self, client: &Client, namespace: &str, refused: &[String], now: Instant) {
        let sets: Api<StatefulSet> = Api::namespaced(client.clone(), namespace);
        for set in self.due(refused, now) {
            let patch =
                json!({ "metadata": { "annotations": { names::TRIED: Timestamp::now().to_string() } } });
            if let Err(error) = sets.patch_metadata(&set, &PatchParams::default(), &Patch::Merge(patch)).await
            {
                tracing::warn!(namespace, set, %error, "cannot make Kubernetes try refused pods again");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_pods_are_tried_again_once_a_minute() {
        let (attempts, start) = (Attempts::default(), Instant::now());
        let refused = ["shop-0".to_owned(), "shop-1".to_owned()];
        let due = |refused: &[String], seconds| attempts.due(refused, start + Duration::from_secs(seconds));
        assert_eq!(due(&refused[..1], 0), [""; 0]);
        assert_eq!(due(&refused, 59), [""; 0]);
        assert_eq!(due(&refused, 60), ["shop-0"]);
        assert_eq!(due(&refused, 119), ["shop-1"]);
        assert_eq!(due(&[], 180), [""; 0]);
        assert_eq!(due(&refused, 200), [""; 0], "they were made meanwhile");
    }
}
