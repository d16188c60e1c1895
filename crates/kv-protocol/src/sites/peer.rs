//! What the replicator observes about other sites, in addition to their replication status.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use kv_types::key_groups::KeyGroups;
use serde::{Deserialize, Serialize};

use super::{Status, is_whole};

/// Whether the other site of a primary and standby pair has data.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerData {
    /// The replicator is still connecting.
    #[default]
    Unknown,
    /// The site cannot be read. It may not exist yet.
    Unreadable,
    /// The site has no keys, or has never been paired.
    Absent,
    /// The site has keys, and has been paired with a cluster.
    Present,
}

impl PeerData {
    /// `peer` contains the masters that replied. `is_failing` says whether the others have been failing for a while.
    #[must_use]
    pub fn of(peer: &[Status], is_failing: bool) -> Self {
        if peer.iter().any(|master| master.record.is_some() && master.keys > 0) {
            Self::Present
        } else if is_whole(peer) {
            Self::Absent
        } else if is_failing {
            Self::Unreadable
        } else {
            Self::Unknown
        }
    }
}

/// The replicator's observations. They are not part of the released [`SiteReport`](super::SiteReport).
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PeerObservations {
    /// Always `Unknown` in active-active mode.
    pub data: PeerData,
    /// The [`clock_skew_ms`] of each peer, by name.
    pub clock_skew_ms: BTreeMap<String, i64>,
    /// See [`groups_to_adopt`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_groups: Option<KeyGroups>,
    /// The active-active peers that have an eviction policy, if this site has none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub evicting: Vec<String>,
    /// The Unix time of a recent resync that may have needed tombstones which an active-active peer had purged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uncertain_merge_ms: Option<u64>,
}

/// Returns the peer's key groups if they differ only in whether they match hash tags, and this is the site
/// that must change. The same spec can lead to either rule, depending on the release that applied it.
#[doc(hidden)]
#[must_use]
pub fn groups_to_adopt(own: &[Status], peer: &[Status]) -> Option<KeyGroups> {
    let (own, peer) = (own.first()?, peer.first()?);
    let is_standby = |master: &Status| {
        master
            .stage()
            .map_or(master.wish.site != master.wish.primary, |stage| stage.role == super::SiteRole::Standby)
    };
    let theirs = peer.groups.after_migration();
    let differs = own.groups.iter().eq(theirs.iter()) && own.groups.matches_tags() != theirs.matches_tags();
    (differs && is_standby(own) && !is_standby(peer)).then_some(theirs)
}

/// How far the worst of a peer's clocks is ahead of the local clock, or behind it if negative. `readings` were taken
/// during the local Unix times `interval`. The result is a lower bound, so network delay never looks like skew.
#[doc(hidden)]
#[must_use]
pub fn clock_skew_ms(readings: impl Iterator<Item = u64>, interval: &RangeInclusive<u64>) -> Option<i64> {
    let skew = |reading: u64| {
        let nearest = reading.max(*interval.start()).min(*interval.end());
        reading.checked_signed_diff(nearest).unwrap_or(i64::MAX)
    };
    readings.map(skew).max_by_key(|skew| skew.unsigned_abs())
}

#[cfg(test)]
mod tests {
    use kv_types::slot::even_share;

    use super::*;
    use crate::sites::Record;

    #[test]
    fn network_delay_is_not_clock_skew() {
        let skew = |readings: &[u64]| clock_skew_ms(readings.iter().copied(), &(10_000..=14_000));
        assert_eq!(skew(&[10_000, 12_000, 14_000]), Some(0));
        assert_eq!(skew(&[14_500, 20_000]), Some(6000));
        assert_eq!(skew(&[14_500, 7000]), Some(-3000));
        assert_eq!(skew(&[]), None);
    }

    #[test]
    fn one_master_proves_that_a_peer_has_data_but_not_that_it_has_none() {
        let master = |shard, keys, is_paired: bool| Status {
            slots: even_share(shard, 2),
            keys,
            record: is_paired.then(Record::default),
            ..Status::default()
        };
        for (peer, is_failing, expected) in [
            (vec![master(0, 1, true)], true, PeerData::Present),
            (vec![master(0, 0, true)], false, PeerData::Unknown),
            (vec![master(0, 0, true)], true, PeerData::Unreadable),
            (vec![master(0, 0, true), master(1, 0, true)], false, PeerData::Absent),
            (vec![master(0, 1, false), master(1, 1, false)], false, PeerData::Absent),
        ] {
            assert_eq!(PeerData::of(&peer, is_failing), expected, "{peer:?}");
        }
    }
}
