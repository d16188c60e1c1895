//! What the local replicator has reported about the other active-active sites.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kv_crdt::protocol::Progress;
use kv_data::active::TOLERATED_SKEW_MS;

use crate::server::Clock;

/// A peer is out of contact if its progress has not advanced for this long.
const SILENCE: Duration = Duration::from_secs(10);

/// After this time in contact, a peer is assumed to have received this site's earlier writes too.
const CATCH_UP_TIME: Duration = Duration::from_secs(60);

/// How far the local clock may be ahead of a peer's before expirations are delayed, in milliseconds.
const IGNORED_SKEW_MS: u64 = TOLERATED_SKEW_MS - 2000;

#[derive(Debug, Default)]
pub(super) struct PeersProgress {
    peers: BTreeMap<String, Peer>,
    /// Whether all peers are [upgraded](kv_data::active::is_upgraded), if that is known.
    pub(super) are_upgraded: Option<bool>,
    pub(super) all_evict: bool,
    /// See [`Site::expiry_delay_ms`](kv_data::active::Site::expiry_delay_ms).
    pub(super) expiry_delay_ms: u64,
}

#[derive(Clone, Copy, Debug)]
struct Peer {
    /// The time up to which this site has the peer's writes, by the peer's clock.
    heard_ms: u64,
    /// When `heard_ms` last advanced.
    advanced: Instant,
    in_contact_since: Instant,
}

impl PeersProgress {
    pub(super) fn update(&mut self, progress: Progress, clock: Clock) {
        let update = |(name, heard_ms): (String, u64)| {
            let (old, now) = (self.peers.get(&name), clock.instant);
            let in_contact = old.filter(|old| now < old.advanced + SILENCE);
            let new = Peer {
                heard_ms,
                advanced: now,
                in_contact_since: in_contact.map_or(now, |old| old.in_contact_since),
            };
            (name, old.copied().filter(|old| old.heard_ms == heard_ms).unwrap_or(new))
        };
        self.peers = progress.heard.sites.into_iter().map(update).collect();
        self.are_upgraded = progress.are_upgraded.or(self.are_upgraded);
        // A replicator that has not reached every peer since it started does not know their policies.
        self.all_evict = progress.are_upgraded.map_or(self.all_evict, |_| progress.all_evict);
        let lead_ms = progress.earliest_clock_ms.map_or(0, |earliest| clock.unix_ms.saturating_sub(earliest));
        self.expiry_delay_ms = lead_ms.saturating_sub(IGNORED_SKEW_MS);
    }

    /// Forgets how far this site has caught up.
    pub(super) fn reset(&mut self) {
        self.peers.clear();
    }

    /// The time up to which this site has a peer's writes.
    pub(super) fn heard_ms(&self, peer: &str) -> Option<u64> {
        Some(self.peers.get(peer)?.heard_ms)
    }

    /// Whether a peer may not have received this site's earlier writes.
    pub(super) fn is_catching_up(&self, peer: &str, now: Instant) -> bool {
        self.peers
            .get(peer)
            .is_none_or(|it| now >= it.advanced + SILENCE || now < it.in_contact_since + CATCH_UP_TIME)
    }
}
