//! Remembers recent events, so that a repeated event updates its first occurrence.
//!
//! Each message needs its own recorder, because a recorder treats events with the same reason as repeats and shows only
//! the first message. A recorder takes about 7 kB, so all clusters share a limited number.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kube::runtime::events::Recorder;
use kv_engine::lock;
use tokio::time::Instant;

/// Maximum number of recorders.
const CAPACITY: usize = 256;

/// After this time, a repeated event is recorded as a new one.
const REPEATED: Duration = Duration::from_secs(60);

/// The recorders of all clusters, least recently used first.
#[derive(Clone)]
pub(super) struct Recorders<R = Recorder>(Arc<Mutex<VecDeque<Used<R>>>>);

struct Used<R> {
    uid: String,
    text: String,
    recorder: R,
    at: Instant,
}

impl<R> Default for Recorders<R> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<R: Clone> Recorders<R> {
    /// Returns the recorder for a message about the KvCluster with this UID.
    pub fn get(&self, uid: &str, text: &str, new: impl FnOnce() -> R) -> R {
        let mut all = lock(&self.0);
        all.retain(|used| used.at.elapsed() < REPEATED);
        let known = all.iter().position(|used| used.uid == uid && used.text == text);
        let recorder = known.and_then(|index| all.remove(index)).map_or_else(new, |used| used.recorder);
        if all.len() >= CAPACITY {
            all.pop_front();
        }
        all.push_back(Used {
            uid: uid.into(),
            text: text.into(),
            recorder: recorder.clone(),
            at: Instant::now(),
        });
        recorder
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_recent_event_of_the_same_cluster_is_a_repeat() {
        let recorders = Recorders::default();
        assert_eq!(recorders.get("a", "down", || 1), 1);
        assert_eq!(recorders.get("b", "down", || 2), 2);
        assert_eq!(recorders.get("a", "up", || 3), 3);
        assert_eq!(recorders.get("a", "down", || 4), 1);
        for number in 1..CAPACITY {
            recorders.get("c", &number.to_string(), || 0);
        }
        assert_eq!(recorders.get("a", "down", || 5), 1);
        assert_eq!(recorders.get("a", "up", || 6), 6);
        tokio::time::advance(REPEATED).await;
        assert_eq!(recorders.get("a", "down", || 7), 7);
    }
}
