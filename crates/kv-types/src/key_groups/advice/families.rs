//! Computes the key groups that give sets of prefixes a common slot.

use std::collections::{BTreeMap, BTreeSet};

use crate::key_groups::{KeyGroup, KeyGroups};
use crate::slot::Slot;

/// Prefixes that must share a slot.
#[derive(Default)]
struct Family<'a> {
    /// The cluster's existing groups in this family.
    groups: Vec<&'a KeyGroup>,
    prefixes: BTreeSet<&'a str>,
}

impl<'a> Family<'a> {
    fn all(&self) -> impl Iterator<Item = &'a str> {
        self.groups.iter().map(|group| group.prefix.as_str()).chain(self.prefixes.iter().copied())
    }

    /// Whether a key with this prefix may belong to the family. The longest prefix wins, so an existing group is
    /// independent of any shorter prefix.
    fn meets(&self, prefix: &str, existing: &KeyGroups) -> bool {
        let group = |prefix: &str| existing.group_by_prefix(prefix.as_bytes());
        match group(prefix) {
            Some(group) => self.groups.contains(&group),
            None => self.prefixes.iter().any(|own| overlap(own, prefix) && group(own).is_none()),
        }
    }

    fn into_groups(self) -> Vec<KeyGroup> {
        if self.prefixes.is_empty() {
            return self.groups.into_iter().cloned().collect();
        }
        let is_needed = |new: &&str| {
            !new.is_empty()
                && !self.all().any(|other| covers(other, new))
                && self.groups.iter().all(|group| group.prefix != *new)
        };
        let old = self.groups.iter().map(|group| group.prefix.as_str());
        let prefixes: Vec<_> = old.chain(self.prefixes.iter().copied().filter(is_needed)).collect();
        // Other keys may rely on an explicit hash tag, so prefer to keep it.
        let tag = match self.groups.iter().min_by_key(|group| group.hash_tag.is_none()) {
            _ if self.prefixes.contains("") => Some(""), // no group can hold the empty key
            Some(group) => group.hash_tag.as_deref().or(Some(&group.prefix)),
            None => prefixes.first().copied(),
        };
        prefixes.iter().map(|prefix| KeyGroup::new(prefix, tag.filter(|tag| tag != prefix))).collect()
    }
}

/// Whether a group with the prefix `short` includes the keys with the longer prefix `long`.
fn covers(short: &str, long: &str) -> bool {
    !short.is_empty() && short.len() < long.len() && long.starts_with(short)
}

/// Whether a key can have both prefixes.
pub(super) fn overlap(one: &str, other: &str) -> bool {
    one == other || covers(one, other) || covers(other, one)
}

/// Returns the existing groups plus those needed to put each set of prefixes in a single slot.
pub(super) fn needed<'a>(
    groups: &'a KeyGroups,
    sets: impl IntoIterator<Item = Vec<&'a str>>,
) -> Vec<KeyGroup> {
    let mut by_slot = BTreeMap::<Slot, Family<'_>>::new();
    groups.iter().for_each(|group| by_slot.entry(group.slot()).or_default().groups.push(group));
    let mut families: Vec<_> = by_slot.into_values().collect();
    for set in sets {
        let mut joined = Family::default();
        for family in families.extract_if(.., |family| set.iter().any(|prefix| family.meets(prefix, groups)))
        {
            joined.groups.extend(family.groups);
            joined.prefixes.extend(family.prefixes);
        }
        joined.prefixes.extend(set);
        families.push(joined);
    }
    let mut families: Vec<_> = families.into_iter().map(Family::into_groups).collect();
    families.sort_by_key(|groups| groups.first().map(|group| group.prefix.clone()));
    families.concat()
}
