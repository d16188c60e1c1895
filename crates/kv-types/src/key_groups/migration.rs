//! The intermediate key placement through which keys change shard when the key groups change.
//!
//! Keys are transferred by ordinary slot migrations, in three steps:
//!
//! 1. Each shard assigns its departing keys to *staging slots* that it owns, one for each target shard.
//! 2. The staging slots migrate to their targets.
//! 3. Each shard assigns the keys that have arrived to their final slots.
//!
//! No key changes shard in steps 1 and 3, so both use the usual [`protocol`](super::protocol). To undo the
//! change, the staging slots migrate back before step 3.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{KeyGroup, KeyGroups};
use crate::capacity::SlotBytes;
use crate::slot::{SLOT_COUNT, Slot, SlotSet};

/// The slots of each shard.
pub type Ownership = BTreeMap<u16, SlotSet>;

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Migration {
    /// The groups that take effect afterwards.
    pub(super) to: KeyGroups,
    /// The first slot and the shard of each slot range when the migration began, in ascending order.
    owners: Vec<(Slot, u16)>,
    /// The source shard, target shard and number of each staging slot, in ascending order.
    staging: Vec<(u16, u16, Slot)>,
}

impl Migration {
    /// Chooses the staging slots, preferring those with little data. `owned` must cover all slots.
    /// Returns `None` if a shard has too few slots.
    pub(super) fn plan(
        from: &KeyGroups,
        to: &KeyGroups,
        owned: &Ownership,
        sizes: &SlotBytes,
    ) -> Option<Self> {
        let mut owners: Vec<_> =
            owned.iter().flat_map(|(shard, slots)| slots.iter().map(|slot| (slot, *shard))).collect();
        owners.sort_unstable();
        owners.dedup_by_key(|(_, shard)| *shard);
        let mut migration = Self { to: to.clone(), owners, staging: Vec::new() };
        let reserved: SlotSet = from.iter().chain(to.iter()).map(KeyGroup::slot).collect();
        for (source, targets) in migration.targets(from) {
            let mut free: Vec<_> = owned.get(&source)?.clone().without(&reserved).iter().collect();
            // A shard must keep a slot, or it could be removed before the migration is undone.
            if free.len() <= targets.len() {
                return None;
            }
            free.sort_by_key(|slot| (sizes.get(*slot) >> 20, Reverse(*slot)));
            migration
                .staging
                .extend(targets.into_iter().zip(free).map(|(target, slot)| (source, target, slot)));
        }
        Some(migration)
    }

    /// The shards to which each shard may have to send keys, including keys that do not exist yet.
    fn targets(&self, from: &KeyGroups) -> BTreeMap<u16, BTreeSet<u16>> {
        let all: BTreeSet<_> = self.owners.iter().map(|(_, shard)| *shard).collect();
        // Ungrouped keys can be on any shard.
        let shards = |group: Option<&KeyGroup>| {
            group.map_or_else(|| all.clone(), |group| self.owner_before(group.slot()).into_iter().collect())
        };
        let mut targets = BTreeMap::<u16, BTreeSet<u16>>::new();
        for prefix in from.iter().chain(self.to.iter()).map(|group| group.prefix.as_bytes()) {
            let (old, new) = (from.group_by_prefix(prefix), self.to.group_by_prefix(prefix));
            let by_tag = (old.filter(|_| from.matches_tags()), new.filter(|_| self.to.matches_tags()));
            for (old, new) in [(old, new), by_tag].into_iter().filter(|(old, new)| old != new) {
                let possible = shards(new);
                for source in shards(old) {
                    targets.entry(source).or_default().extend(possible.iter().filter(|it| **it != source));
                }
            }
        }
        targets.retain(|_, targets| !targets.is_empty());
        targets
    }

    fn owner_before(&self, slot: Slot) -> Option<u16> {
        let index = self.owners.partition_point(|(first, _)| *first <= slot).checked_sub(1)?;
        self.owners.get(index).map(|(_, shard)| *shard)
    }

    fn owner_after(&self, slot: Slot) -> Option<u16> {
        let owner = self.owner_before(slot)?;
        Some(self.staging_of(owner).find(|(_, own)| *own == slot).map_or(owner, |(target, _)| target))
    }

    /// A shard's staging slots, each with its target.
    fn staging_of(&self, shard: u16) -> impl Iterator<Item = (u16, Slot)> {
        let rest = self.staging.iter().skip(self.staging.partition_point(|(source, ..)| *source < shard));
        rest.take_while(move |(source, ..)| *source == shard).map(|(_, target, slot)| (*target, *slot))
    }

    /// The intermediate slot of a key whose slot changes from `old` to `new`. The result is on the shard of
    /// `old` before the staging slots migrate, and on the shard of `new` afterwards.
    pub(super) fn slot(&self, old: Slot, new: Slot) -> Slot {
        if old == new {
            return old;
        }
        let Some((source, target)) = self.owner_before(old).zip(self.owner_after(new)) else { return old };
        if source != target {
            return self.staging_of(source).find(|(to, _)| *to == target).map_or(old, |(_, slot)| slot);
        }
        // One of the two is the slot of a group, which is never a staging slot.
        if self.owner_after(old) == Some(source) { old } else { new }
    }

    /// The ownership under which the previous groups place each key on the same shard as this migration.
    pub fn ownership_before(&self) -> Ownership {
        ownership(|slot| self.owner_before(slot))
    }

    /// The ownership under which the new groups place each key on the same shard as this migration.
    pub fn ownership_after(&self) -> Ownership {
        ownership(|slot| self.owner_after(slot))
    }
}

fn ownership(owner: impl Fn(Slot) -> Option<u16>) -> Ownership {
    let mut owned = Ownership::new();
    for (shard, slot) in (0..SLOT_COUNT).filter_map(|slot| Some((owner(slot)?, slot))) {
        owned.entry(shard).or_default().insert(slot);
    }
    owned
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slot::{even_share, key_slot};

    fn even(shards: u16) -> Ownership {
        (0..shards).map(|shard| (shard, even_share(shard, shards))).collect()
    }

    fn owner(owned: &Ownership, slot: Slot) -> u16 {
        *owned.iter().find(|(_, slots)| slots.contains(slot)).unwrap().0
    }

    fn one_group() -> KeyGroups {
        KeyGroups::try_from(vec![KeyGroup::new("a", None)]).unwrap()
    }

    fn random_groups(random: &mut fastrand::Rng) -> KeyGroups {
        let group = |prefix| {
            let tag = random.choice([None, None, Some("x"), Some("y")]).flatten();
            random.bool().then(|| KeyGroup::new(prefix, tag))
        };
        let list: Vec<_> = ["a", "ab", "b", "{a"].into_iter().filter_map(group).collect();
        let groups = KeyGroups::try_from(list).unwrap();
        if random.bool() { groups.with_tag_matching() } else { groups }
    }

    #[test]
    fn keys_change_shard_only_when_the_staging_slots_migrate() {
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..80 {
            let (from, to) = (random_groups(&mut random), random_groups(&mut random));
            let before = even(random.u16(2..8));
            let staged = from.staged_for(&to, &before, &SlotBytes::default()).unwrap();
            assert_eq!(serde_json::from_str::<KeyGroups>(&staged.to_string()).unwrap(), staged);
            let after = staged.migration().unwrap().ownership_after();
            for number in 0..500 {
                let [head, tag] = [(); 2].map(|()| random.choice(["", "a", "ab", "b", "c"]).unwrap());
                for key in [format!("{head}{number}"), format!("{head}{{{tag}{number}}}")] {
                    let [old, between, new] = [&from, &staged, &to].map(|groups| groups.slot(key.as_bytes()));
                    assert_eq!(owner(&before, old), owner(&before, between), "{key} in {staged}");
                    assert_eq!(owner(&after, new), owner(&after, between), "{key} in {staged}");
                }
            }
        }
    }

    #[test]
    fn keys_that_hash_to_a_staging_slot_reach_their_shard_too() {
        let (grouped, plain, before) = (one_group(), KeyGroups::default(), even(4));
        for (from, to) in [(&plain, &grouped), (&grouped, &plain)] {
            let migration = Migration::plan(from, to, &before, &SlotBytes::default()).unwrap();
            assert_eq!((migration.staging.len(), migration.ownership_before()), (3, before.clone()));
            let after = migration.ownership_after();
            for slot in 0..SLOT_COUNT {
                let (old, new) =
                    if from.is_empty() { (slot, key_slot(b"a")) } else { (key_slot(b"a"), slot) };
                assert_eq!(owner(&before, old), owner(&before, migration.slot(old, new)));
                assert_eq!(owner(&after, new), owner(&after, migration.slot(old, new)));
            }
        }
    }

    #[test]
    fn a_large_slot_is_not_used_for_staging() {
        let mut sizes = SlotBytes::default();
        sizes.add(8191, 1 << 30);
        let migration = Migration::plan(&KeyGroups::default(), &one_group(), &even(2), &sizes).unwrap();
        assert_eq!(migration.staging, [(0, 1, 8190)]);
    }

    #[test]
    fn removing_a_group_needs_a_slot_for_each_other_shard() {
        let plan = |shards| {
            Migration::plan(&one_group(), &KeyGroups::default(), &even(shards), &SlotBytes::default())
        };
        assert!(plan(127).is_some() && plan(129).is_none());
    }
}
