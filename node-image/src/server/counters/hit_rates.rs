//! Reports the hits that a cache would have with another `maxmemory`.

use super::stats::Stats;
use crate::config::Tunables;
use crate::keyspace::{HitEstimates, Keyspace, Tracking};

/// The estimated number of hits with a multiple of `maxmemory`.
pub(crate) struct EstimatedHits {
    /// The multiple, as it appears in `INFO` fields and in metric labels.
    pub size: &'static str,
    pub hits: u64,
}

/// Keeps the estimates current. Must be called periodically with the memory that counts towards `maxmemory`.
pub(in crate::server) fn tick(
    keyspace: &mut Keyspace,
    tunables: &Tunables,
    (counted, is_tiered): (u64, bool),
    now: u64,
) {
    // With tiering, `maxmemory` does not determine which keys are kept.
    let maxmemory = Some(tunables.maxmemory as usize).filter(|bytes| *bytes > 0 && !is_tiered);
    keyspace.estimate_hits(tunables.eviction_policy.zip(maxmemory));
    keyspace.review_hit_estimates(counted as usize, now);
}

/// Returns nothing unless this node is a master that can evict keys.
pub(crate) fn estimated_hits(keyspace: &Keyspace, stats: &Stats, is_master: bool) -> Vec<EstimatedHits> {
    let estimates = keyspace.hit_estimates().filter(|_| is_master);
    let Some(HitEstimates { lost_at_half, gained_at_double, gained_at_quadruple }) = estimates else {
        return Vec::new();
    };
    let (hits, misses) = (stats.lookups.hits, stats.lookups.misses);
    // Without access metadata, nothing shows which keys a smaller cache would have kept.
    let half = (keyspace.tracking() != Tracking::Off).then_some(("half", hits.saturating_sub(lost_at_half)));
    let more = [("2x", gained_at_double), ("4x", gained_at_quadruple)]
        .map(|(size, more)| (size, hits + more.min(misses)));
    half.into_iter().chain(more).map(|(size, hits)| EstimatedHits { size, hits }).collect()
}
