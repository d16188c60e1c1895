//! Speeds up retries for pods that the API server rejects, for example because of a ResourceQuota. The
//! StatefulSet controller backs off for up to 17 minutes, but reacts immediately when a StatefulSet changes,
//! so the operator updates an annotation once a minute.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::jiff::Timestamp;
use kube::Client;
use kube::api::{Api, Patch, PatchParams};
use kv_engine::lock;
use serde_json::json;

use super::names;

/// Interval between retries.
const EVERY: Duration = Duration::from_secs(60);

/// When a retry was last triggered, keyed by StatefulSet name.
#[derive(Debug, Default)]
pub struct Attempts(Mutex<BTreeMap<String, Instant>>);

impl Attempts {
    /// Returns the StatefulSets that are due for a retry. The first retries are left to the controller.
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

    /// Triggers a retry for each StatefulSet in `refused` that is due. If the write fails, the next attempt
    /// is a minute later.
    pub async fn renew(&self, client: &Client, namespace: &str, refused: &[String], now: Instant) {
        let sets: Api<StatefulSet> = Api::namespaced(client.clone(), namespace);
        for set in self.due(refused, now) {
            let patch =
                json!({ "metadata": { "annotations": { names::TRIED: Timestamp::now().to_string() } } });
            if let Err(error) = sets.patch_metadata(&set, &PatchParams::default(), &Patch::Merge(patch)).await
            {
                tracing::warn!(namespace, set, %error, "cannot trigger a retry of the rejected pods");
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
