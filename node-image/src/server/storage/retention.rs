//! Limits the memory that a snapshot retains for flushed databases and deleted values. Retained data may use the part
//! of `maxmemory` that the live data leaves free. It does not count towards `maxmemory`, because it is written to
//! disk when the live data needs the memory.

use super::Storage;
use super::footprint::Footprint;
use crate::config::Tunables;
use crate::keyspace::{Keyspace, Urgency};
use crate::server::Clients;
use crate::server::write_log::Log;

/// Retaining this many bytes is always allowed.
const NEGLIGIBLE: u64 = 1 << 20;

/// Memory beyond 1/`EARLY_DIVISOR` of the limit is released before it is needed, without pausing writes, because a
/// single large write cannot wait for it.
const EARLY_DIVISOR: u64 = 8;

/// How many bytes are released between two measurements of a nearly full container.
const WHEN_CROWDED: u64 = 8 << 20;

/// How many of the `retained` bytes must be released if the live data takes `counted` bytes. Blocking the node is the
/// last resort, for writes that cannot be paused, so it has the higher threshold.
fn surplus(retained: u64, counted: u64, limit: Option<u64>, is_crowded: bool, urgency: Urgency) -> u64 {
    let divisor = if urgency == Urgency::Immediate { 16 } else { 32 };
    let allowed =
        limit.map_or(u64::MAX, |limit| limit.saturating_sub(counted).saturating_add(limit / divisor));
    let allowed = if is_crowded { allowed.min(retained.saturating_sub(WHEN_CROWDED)) } else { allowed };
    retained.saturating_sub(allowed.max(NEGLIGIBLE))
}

impl Storage {
    /// Releases retained memory that the live data needs. Returns whether more must be released, in which case writes
    /// should wait.
    #[inline]
    pub(in crate::server) fn limit_retained(
        &self,
        keyspace: &mut Keyspace,
        (clients, log): (&Clients, &Log),
        tunables: &Tunables,
        urgency: Urgency,
    ) -> bool {
        let retained = keyspace.observer_memory().retained;
        if retained == 0 {
            return false;
        }
        let counted = Footprint { keyspace, clients, log, spills: self.spills() }.counted();
        let (limit, is_crowded) = (self.memory_limit(tunables), self.compaction.is_crowded);
        let bytes = surplus(retained as u64, counted, limit, is_crowded, urgency) as usize;
        let early = limit
            .filter(|_| urgency == Urgency::Background)
            .map_or(0, |limit| retained.saturating_sub((limit / EARLY_DIVISOR) as usize));
        keyspace.release_retained(bytes.max(early), urgency);
        bytes > 0 && keyspace.observer_memory().retained > retained - bytes
    }
}
