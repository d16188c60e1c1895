//! Decides which writes a peer omits from its stream. Does no I/O.
//!
//! A peer's stream has the writes of all sites, in causal order. This site never needs its own writes, and needs those of
//! a third site only while it does not receive them directly. Without them, a write can arrive before one that it
//! depends on. The follower then waits, and has the peer relay everything if that takes too long.

use std::time::{Duration, Instant};

use kv_crdt::Origin;
use kv_types::slot::SlotSet;

use super::checks::Progress;

/// A shard's writes count as arriving directly if its replication lag is below this.
const MAX_LAG: Duration = Duration::from_secs(3);

/// How long a write may wait for the writes that it depends on.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(2);

/// How long a peer relays all writes after such a wait has timed out.
pub(super) const RELAY_TIME: Duration = Duration::from_secs(60);

/// How often the omitted origins are reviewed.
pub(super) const REVIEW_INTERVAL: Duration = Duration::from_millis(200);

/// The masters whose writes are omitted.
#[derive(Debug, Default)]
pub(super) struct Omitted {
    pub own: Vec<Origin>,
    /// The masters of third sites.
    pub direct: Vec<Origin>,
}

impl Omitted {
    pub(super) fn origins(&self) -> Vec<Origin> {
        [self.own.as_slice(), &self.direct].concat()
    }

    /// Whether writes that were omitted may never arrive, because `next` no longer expects them directly.
    pub(super) fn is_outdated_by(&self, next: &Self) -> bool {
        self.direct.iter().any(|origin| !next.direct.contains(origin))
    }
}

/// The masters among a third site's `shards` that have some of `slots`, and whose writes arrive directly.
pub(super) fn direct_origins<'a>(
    shards: impl Iterator<Item = &'a Progress>,
    slots: &SlotSet,
    now: Instant,
) -> Vec<Origin> {
    let is_recent =
        |shard: &Progress| shard.reached.is_some_and(|reached| now < reached.requested_at + MAX_LAG);
    let direct =
        shards.filter(|shard| shard.behind == 0 && is_recent(shard) && !shard.slots.is_disjoint(slots));
    direct.filter_map(|shard| shard.origin).collect()
}

#[cfg(test)]
mod tests {
    use kv_types::slot::even_share;

    use super::super::checks::Reached;
    use super::*;

    #[test]
    fn only_shards_that_are_in_sync_count_as_direct() {
        let requested_at = Instant::now();
        let shard = |origin, index, behind| Progress {
            behind,
            reached: Some(Reached { requested_at, now_ms: 0 }),
            slots: even_share(index, 2),
            origin: Some(origin),
            ..Progress::default()
        };
        let shards = [shard(1, 0, 0), shard(2, 0, 5), shard(3, 1, 0)];
        let omitted =
            |now| Omitted { own: vec![9], direct: direct_origins(shards.iter(), &even_share(0, 2), now) };
        let (before, after) = (omitted(requested_at), omitted(requested_at + MAX_LAG));
        assert_eq!((before.origins(), after.origins()), (vec![9, 1], vec![9]));
        assert!(before.is_outdated_by(&after) && !after.is_outdated_by(&before));
    }
}
