//! Reports the hits that a cache would have with another `maxmemory`.

use crate::keyspace::{HitEstimates, Tracking};
use crate::server::Server;

/// The estimated number of hits with a multiple of `maxmemory`.
pub(crate) struct EstimatedHits {
    /// The multiple, as it appears in `INFO` fields and in metric labels.
    pub size: &'static str,
    pub hits: u64,
}

impl Server {
    /// Returns nothing unless this node is a master that can evict keys.
    pub(crate) fn estimated_hits(&self) -> Vec<EstimatedHits> {
        let estimates = self.keyspace.hit_estimates().filter(|_| self.replication.link().is_none());
        let Some(HitEstimates { lost_at_half, gained_at_double, gained_at_quadruple }) = estimates else {
            return Vec::new();
        };
        let (hits, misses) = (self.stats.lookups.hits, self.stats.lookups.misses);
        // Without access metadata, nothing shows which keys a smaller cache would have kept.
        let half = (self.keyspace.tracking() != Tracking::Off)
            .then_some(("half", hits.saturating_sub(lost_at_half)));
        let more = [("2x", gained_at_double), ("4x", gained_at_quadruple)]
            .map(|(size, more)| (size, hits + more.min(misses)));
        half.into_iter().chain(more).map(|(size, hits)| EstimatedHits { size, hits }).collect()
    }
}
