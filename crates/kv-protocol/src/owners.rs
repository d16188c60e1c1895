//! Slot ownership as seen by a node, and a master's validation of slot transfers.

use std::collections::BTreeMap;

use kv_types::slot::{Slot, SlotSet};

use crate::shard::{ClusterMap, ShardConfig, Transfer};

/// Each shard's slots, according to the node's own configuration and the cluster map.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Owners {
    shown: BTreeMap<u16, SlotSet>,
    between: SlotSet,
}

/// The configs of all shards as a node knows them. For its own shard the node trusts only the config that it accepted.
pub fn known_shards<'a>(
    own: Option<&'a ShardConfig>,
    map: Option<&'a ClusterMap>,
) -> impl Iterator<Item = &'a ShardConfig> + Clone {
    let others = map.into_iter().flat_map(|map| &map.shards);
    own.into_iter().chain(others.filter(move |shard| own.is_none_or(|own| own.shard != shard.shard)))
}

impl Owners {
    /// Derives slot ownership from the configurations. If two claim the same slot, the node's own wins,
    /// because the others may be stale.
    ///
    /// Slots that have been handed over are attributed to the source shard until the target is known to serve
    /// them. Until then, the source delays requests for them.
    #[must_use]
    pub fn of(own: Option<&ShardConfig>, map: Option<&ClusterMap>) -> Self {
        let shards = || known_shards(own, map);
        let served = shards().map(|config| (config.shard, &config.slots));
        let given = shards().flat_map(|config| config.given.iter().map(|given| (config.shard, &given.slots)));
        let left = shards().map(|config| (config.shard, &config.left));
        let (mut shown, mut all) = (BTreeMap::<u16, SlotSet>::new(), SlotSet::default());
        // The first shard to claim a slot wins.
        for (shard, slots) in served.chain(given).chain(left) {
            let free = slots.clone().without(&all);
            if !free.is_empty() {
                all = all.union(&free);
                let of_shard = shown.entry(shard).or_default();
                *of_shard = std::mem::take(of_shard).union(&free);
            }
        }
        let between = own.map(|own| between_masters(own, map, shown.get(&own.shard))).unwrap_or_default();
        Self { shown, between }
    }

    /// Each shard's slots as shown to clients: those that it serves, plus those that it has handed over to a
    /// target that is not serving them yet.
    #[must_use]
    pub fn shown(&self) -> &BTreeMap<u16, SlotSet> {
        &self.shown
    }

    /// Slots of the node's shard that are in mid-handover and temporarily not served by any shard.
    #[must_use]
    pub fn between(&self) -> &SlotSet {
        &self.between
    }

    /// The shard that owns a slot.
    #[must_use]
    pub fn owner(&self, slot: Slot) -> Option<u16> {
        self.shown.iter().find(|(_, slots)| slots.contains(slot)).map(|(shard, _)| *shard)
    }
}

/// The slots in `shown` that the node's shard does not serve.
///
/// These are slots that it has handed over to a target not yet known to serve them, and slots that it has
/// received but that are not yet in the map. The map reflects what a majority knows.
fn between_masters(own: &ShardConfig, map: Option<&ClusterMap>, shown: Option<&SlotSet>) -> SlotSet {
    let Some(shown) = shown else { return SlotSet::default() };
    let mapped = map.into_iter().flat_map(|map| &map.shards).find(|mapped| mapped.shard == own.shard);
    let is_mapped = |taken: &Transfer| {
        mapped.is_some_and(|mapped| mapped.taken.contains(taken) || mapped.epoch > own.epoch)
    };
    let unmapped = own.taken.iter().filter(|taken| !is_mapped(taken));
    unmapped.fold(shown.clone().without(&own.slots), |between, taken| between.union(&taken.slots))
}

/// Why a master rejects a configuration that transfers slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unmoved {
    /// The master is the source, but has not sent all writes for these slots or is no longer pausing writes.
    NotSent(SlotSet),
    /// The master is the target, but has not received all keys in these slots.
    NotArrived(SlotSet),
}

/// Validates the slot transfers when a serving master goes from the configuration `present` to `next`.
///
/// `has_sent` returns whether the master has sent all writes that precede a transfer's write pause and is
/// still paused. `has_all` returns whether all those writes have arrived at this node.
///
/// # Errors
/// If slots change owner too early or without a [`Transfer`] certificate.
pub fn check_transfers(
    present: &ShardConfig,
    next: &ShardConfig,
    has_sent: impl Fn(&Transfer) -> bool,
    has_all: impl Fn(&Transfer) -> bool,
) -> Result<(), Unmoved> {
    let mut kept = next.slots.clone();
    for given in &next.given {
        if !present.given.contains(given) && !has_sent(given) {
            return Err(Unmoved::NotSent(given.slots.clone()));
        }
        kept = kept.union(&given.slots);
    }
    let mut known = present.slots.clone();
    for taken in next.taken.iter().filter(|taken| !present.taken.contains(taken)) {
        if !has_all(taken) {
            return Err(Unmoved::NotArrived(taken.slots.clone()));
        }
        known = known.union(&taken.slots);
    }
    if !kept.is_superset(&present.slots) {
        return Err(Unmoved::NotSent(present.slots.clone().without(&kept)));
    }
    if !known.is_superset(&next.slots) {
        return Err(Unmoved::NotArrived(next.slots.clone().without(&known)));
    }
    Ok(())
}

/// The slots whose keys a master should delete because another shard owns them. `given_up` are the slots of
/// failed imports, and `importing` those of the current import.
#[must_use]
pub fn leftovers(config: &ShardConfig, given_up: &SlotSet, importing: Option<&SlotSet>) -> SlotSet {
    let given = config.given.iter().map(|given| &given.slots);
    let kept = std::iter::once(&config.slots).chain(given).chain(importing);
    kept.fold(config.left.clone().union(given_up), |left, kept| left.without(kept))
}

#[cfg(test)]
mod tests {
    use kv_types::id::{ClusterUid, Epoch, NodeId};

    use super::*;

    fn config(shard: u16, epoch: u64, slots: std::ops::Range<u16>) -> ShardConfig {
        ShardConfig::new(
            ClusterUid("u".into()),
            shard,
            Epoch(epoch),
            NodeId::from_bytes([0; 20]),
            Vec::new(),
            slots.collect(),
        )
    }

    fn map(shards: &[&ShardConfig]) -> ClusterMap {
        ClusterMap {
            uid: ClusterUid("u".into()),
            shards: shards.iter().map(|&shard| shard.clone()).collect(),
            ..ClusterMap::default()
        }
    }

    fn slots(range: std::ops::Range<u16>) -> SlotSet {
        range.collect()
    }

    #[test]
    fn slots_on_their_way_are_shown_as_the_sources_and_served_by_nobody() {
        let moved = Transfer { slots: slots(50..100), from: 0, to: 1, id: "x".into() };
        let (before, empty) = (config(0, 1, 0..100), config(1, 2, 100..200));
        let gives = ShardConfig { given: vec![moved.clone()], ..config(0, 17, 0..50) };
        let takes = ShardConfig { taken: vec![moved], ..config(1, 18, 50..200) };

        let source = Owners::of(Some(&gives), Some(&map(&[&before, &empty])));
        assert_eq!((source.owner(60), source.between()), (Some(0), &slots(50..100)));
        let target = Owners::of(Some(&takes), Some(&map(&[&gives, &empty])));
        assert_eq!(
            (target.owner(60), target.between()),
            (Some(1), &slots(50..100)),
            "the map does not say so yet"
        );

        let known = map(&[&gives, &takes]);
        let source = Owners::of(Some(&gives), Some(&known));
        assert_eq!((source.owner(60), source.between()), (Some(1), &slots(0..0)));
        let target = Owners::of(Some(&takes), Some(&known));
        assert_eq!((target.owner(60), target.between()), (Some(1), &slots(0..0)));
    }

    #[test]
    fn what_is_left_is_not_what_is_served_given_or_coming_in() {
        let moved = Transfer { slots: slots(50..100), from: 0, to: 1, id: "x".into() };
        let config = ShardConfig { given: vec![moved], left: slots(200..300), ..config(0, 1, 0..50) };
        let left = leftovers(&config, &slots(0..160), Some(&slots(150..250)));
        assert_eq!(left, slots(100..150).union(&slots(250..300)));
    }
}
