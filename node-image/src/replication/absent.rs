//! Retains extra backlog for temporarily disconnected replicas, which are usually just restarting.

use std::time::{Duration, Instant};

use kv_types::id::NodeId;

/// How long to wait for a replica, excluding the time it needs to load its data.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A loading speed that even a slow host achieves.
const BYTES_A_SECOND: u64 = 16 * 1024 * 1024;

/// Recently connected replicas and their acknowledged positions.
#[derive(Debug, Default)]
pub struct Absent(Vec<Fed>);

#[derive(Debug)]
struct Fed {
    node: NodeId,
    position: u64,
    seen: Instant,
}

impl Absent {
    /// Records that a replica is connected and has acknowledged the stream up to `position`.
    pub fn note(&mut self, node: NodeId, position: u64, now: Instant) {
        match self.0.iter_mut().find(|fed| fed.node == node) {
            Some(fed) => (fed.position, fed.seen) = (position, now),
            None => self.0.push(Fed { node, position, seen: now }),
        }
    }

    /// Whether no node's position is recorded.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Forgets nodes that had enough time to restart with `data` bytes of data, and nodes for which `is_wanted` returns
    /// false. Returns the lowest position that the others need.
    pub fn needed(
        &mut self,
        now: Instant,
        data: u64,
        is_wanted: impl Fn(NodeId, u64) -> bool,
    ) -> Option<u64> {
        let timeout = TIMEOUT + Duration::from_secs(data / BYTES_A_SECOND);
        self.0.retain(|fed| {
            now.saturating_duration_since(fed.seen) < timeout && is_wanted(fed.node, fed.position)
        });
        self.0.iter().filter(|fed| fed.seen != now).map(|fed| fed.position).min()
    }

    /// Forgets all currently disconnected replicas. Returns whether there were any.
    pub fn give_up(&mut self, now: Instant) -> bool {
        let before = self.0.len();
        self.0.retain(|fed| fed.seen == now);
        self.0.len() < before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_replica_lacks_is_kept_for_a_while() {
        let (one, two) = (NodeId::from_bytes([1; 20]), NodeId::from_bytes([2; 20]));
        let (mut absent, start) = (Absent::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        absent.note(one, 100, at(0));
        absent.note(two, 200, at(0));
        assert_eq!(absent.needed(at(0), 0, |_, _| true), None, "both are there");
        absent.note(two, 300, at(5));
        assert_eq!(absent.needed(at(5), 0, |_, _| true), Some(100));
        assert_eq!(absent.needed(at(59), 0, |_, _| true), Some(100));
        assert_eq!(absent.needed(at(90), 1 << 30, |_, _| true), Some(100), "it loads a gigabyte");
        assert_eq!(absent.needed(at(60), 0, |_, _| true), Some(300), "the first was waited for long enough");
        assert_eq!(absent.needed(at(61), 0, |_, position| position > 300), None, "too far behind");
        assert_eq!(absent.needed(at(62), 0, |_, _| true), None);
        absent.note(one, 400, at(62));
        absent.note(two, 500, at(63));
        assert!(absent.give_up(at(63)) && !absent.give_up(at(63)));
        absent.note(one, 600, at(64));
        assert_eq!(
            absent.needed(at(64), 0, |_, _| true),
            Some(500),
            "one that was there is waited for again"
        );
    }
}
