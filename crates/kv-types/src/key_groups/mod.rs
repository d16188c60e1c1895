//! Key groups (`spec.keyGroups`): keys with a given prefix share a slot, as if they had a hash tag.
//!
//! [`protocol`] says how the nodes change from one list of groups to another, and [`advice`] finds the groups that clients need.

pub mod advice;
mod encoding;
#[doc(hidden)]
pub mod migration;
pub mod protocol;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use self::encoding::Encoded;
use self::migration::{Migration, Ownership};
use crate::capacity::SlotBytes;
use crate::slot::{Slot, SlotSet, hash_tag, key_slot, tag_slot};

/// The field's path in a KvCluster.
pub const FIELD: &str = "spec.keyGroups";

/// Maximum number of groups per cluster.
pub const MOST_GROUPS: usize = 64;

/// Maximum length of a prefix or hash tag, in characters.
pub const LONGEST: usize = 128;

/// The keys that begin with a prefix.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct KeyGroup {
    /// The key prefix.
    pub prefix: String,
    /// The hash tag that determines the group's slot. Defaults to the prefix. An empty tag selects the slot
    /// of the empty key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hash_tag: Option<String>,
}

impl KeyGroup {
    /// Creates a group in the slot of `hash_tag`, which defaults to `prefix`.
    #[must_use]
    pub fn new(prefix: &str, hash_tag: Option<&str>) -> Self {
        Self { prefix: prefix.to_owned(), hash_tag: hash_tag.map(str::to_owned) }
    }

    fn slot(&self) -> Slot {
        key_slot(self.hash_tag.as_ref().unwrap_or(&self.prefix).as_bytes())
    }
}

/// Why a list of groups is not valid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidGroups {
    /// There are more than [`MOST_GROUPS`].
    #[error("must have at most {MOST_GROUPS} groups, not {0}")]
    TooMany(usize),
    /// A prefix is empty.
    #[error(
        "must not have an empty prefix, which would put all keys on one shard: set spec.shards to 1 for that"
    )]
    EmptyPrefix,
    /// A prefix or a hash tag is longer than [`LONGEST`].
    #[error("must have prefixes and hash tags of at most {LONGEST} characters, not {0:?}")]
    Length(String),
    /// Two groups have the same prefix.
    #[error("must not have the prefix {0:?} twice")]
    Twice(String),
}

/// A cluster's key groups. Independent of input order, and cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "Encoded", into = "Encoded")]
pub struct KeyGroups(Option<Arc<Table>>);

#[derive(Debug, PartialEq, Eq, Hash)]
struct Table {
    /// The groups with their slots, the longest prefix first.
    groups: Vec<(KeyGroup, Slot)>,
    /// For each byte, whether any prefix starts with it. Quickly rules out most ungrouped keys.
    first_bytes: [bool; 256],
    /// Whether a key also belongs to a group if its hash tag has the group's prefix.
    matches_tags: bool,
    migration: Option<Migration>,
}

impl Table {
    fn find(&self, key: &[u8]) -> Option<&(KeyGroup, Slot)> {
        key.first().filter(|first| self.first_bytes.get(usize::from(**first)) == Some(&true))?;
        self.groups.iter().find(|(group, _)| key.starts_with(group.prefix.as_bytes()))
    }

    fn find_by_tag(&self, tag: &[u8]) -> Option<&(KeyGroup, Slot)> {
        self.matches_tags.then(|| self.find(tag))?
    }

    fn slot_of_tag(&self, tag: &[u8]) -> Slot {
        self.find_by_tag(tag).map_or_else(|| tag_slot(tag), |(_, slot)| *slot)
    }

    #[inline(never)]
    fn slot(&self, key: &[u8]) -> Slot {
        let slot = self.find(key).map_or_else(|| self.slot_of_tag(hash_tag(key)), |(_, slot)| *slot);
        self.migration.as_ref().map_or(slot, |migration| migration.slot(slot, migration.to.slot(key)))
    }
}

impl KeyGroups {
    /// `groups` must be valid and sorted.
    fn build(groups: Vec<KeyGroup>, matches_tags: bool, migration: Option<Migration>) -> Self {
        if groups.is_empty() && migration.is_none() {
            return Self(None);
        }
        let firsts: BTreeSet<_> = groups.iter().filter_map(|group| group.prefix.bytes().next()).collect();
        let first_bytes = std::array::from_fn(|byte| u8::try_from(byte).is_ok_and(|it| firsts.contains(&it)));
        let groups = groups.into_iter().map(|group| (group.clone(), group.slot())).collect();
        Self(Some(Arc::new(Table { groups, first_bytes, matches_tags, migration })))
    }

    /// The same groups, which also contain the keys whose hash tag has a group's prefix.
    #[must_use]
    #[doc(hidden)]
    pub fn with_tag_matching(&self) -> Self {
        Self::build(self.clone().into(), true, None)
    }

    /// The list of groups alone, as in the spec and as release 0.2.0 applies it.
    #[must_use]
    #[doc(hidden)]
    pub fn list(&self) -> Self {
        Self::build(self.clone().into(), false, None)
    }

    /// Whether the groups contain the keys whose hash tag has a group's prefix.
    #[must_use]
    #[doc(hidden)]
    pub fn matches_tags(&self) -> bool {
        self.0.as_ref().is_some_and(|table| table.matches_tags)
    }

    /// The intermediate placement for a change to the groups `to`, or `None` if a shard has too few slots.
    #[doc(hidden)]
    pub fn staged_for(&self, to: &Self, owned: &Ownership, sizes: &SlotBytes) -> Option<Self> {
        let migration = Migration::plan(self, to, owned, sizes)?;
        Some(Self::build(self.clone().into(), self.matches_tags(), Some(migration)))
    }

    #[doc(hidden)]
    pub fn migration(&self) -> Option<&Migration> {
        self.0.as_ref()?.migration.as_ref()
    }

    /// While keys are migrating for a change of groups, the new groups.
    #[must_use]
    #[doc(hidden)]
    pub fn migrating_to(&self) -> Option<&Self> {
        self.migration().map(|migration| &migration.to)
    }

    /// The groups that are in effect if any key migration is undone.
    #[doc(hidden)]
    pub fn before_migration(&self) -> Self {
        Self::build(self.clone().into(), self.matches_tags(), None)
    }

    /// The groups that are in effect once any key migration has finished.
    #[must_use]
    #[doc(hidden)]
    pub fn after_migration(&self) -> Self {
        self.migrating_to().unwrap_or(self).clone()
    }

    /// Whether there are no groups, and no keys are migrating into one.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// The groups, the longest prefix first.
    pub fn iter(&self) -> impl Iterator<Item = &KeyGroup> {
        self.0.iter().flat_map(|table| &table.groups).map(|(group, _)| group)
    }

    /// Returns the group with the longest prefix that matches `key`, or otherwise its hash tag if the groups
    /// match tags.
    #[must_use]
    pub fn group(&self, key: &[u8]) -> Option<&KeyGroup> {
        let table = self.0.as_ref()?;
        table.find(key).or_else(|| table.find_by_tag(hash_tag(key))).map(|(group, _)| group)
    }

    fn group_by_prefix(&self, key: &[u8]) -> Option<&KeyGroup> {
        self.0.as_ref()?.find(key).map(|(group, _)| group)
    }

    /// The slot of the keys that have this hash tag and no group's prefix, regardless of any key migration.
    #[must_use]
    #[doc(hidden)]
    pub fn slot_of_tag(&self, tag: &[u8]) -> Slot {
        self.0.as_ref().map_or_else(|| tag_slot(tag), |table| table.slot_of_tag(tag))
    }

    /// Returns the slot of the key's group, even if the key has a hash tag. Falls back to [`key_slot`] for
    /// ungrouped keys.
    #[inline]
    #[must_use]
    pub fn slot(&self, key: &[u8]) -> Slot {
        match &self.0 {
            None => key_slot(key),
            Some(table) => table.slot(key),
        }
    }

    /// Returns the slot of all keys that start with `head`, if they are guaranteed to share one.
    #[must_use]
    pub fn slot_of_all(&self, head: &[u8]) -> Option<Slot> {
        if let Some(migration) = self.migration() {
            return Some(
                migration.slot(self.before_migration().slot_of_all(head)?, migration.to.slot_of_all(head)?),
            );
        }
        let is_decided = self.group(head).is_some() || hash_tag(head).len() < head.len();
        let slot = is_decided.then(|| self.slot(head))?;
        let mut longer = self.iter().filter(|group| group.prefix.as_bytes().starts_with(head));
        longer.all(|group| group.slot() == slot).then_some(slot)
    }

    /// Whether a key conflicts with a change to the groups `other`, meaning that it would enter or leave the
    /// shard that owns `slots`.
    #[must_use]
    pub fn is_in_the_way(&self, other: &Self, slots: &SlotSet, key: &[u8]) -> bool {
        slots.contains(self.slot(key)) != slots.contains(other.slot(key))
    }
}

impl TryFrom<Vec<KeyGroup>> for KeyGroups {
    type Error = InvalidGroups;

    fn try_from(mut groups: Vec<KeyGroup>) -> Result<Self, InvalidGroups> {
        if groups.len() > MOST_GROUPS {
            return Err(InvalidGroups::TooMany(groups.len()));
        }
        if groups.iter().any(|group| group.prefix.is_empty()) {
            return Err(InvalidGroups::EmptyPrefix);
        }
        let mut texts = groups.iter().flat_map(|group| std::iter::once(&group.prefix).chain(&group.hash_tag));
        if let Some(text) = texts.find(|text| text.chars().count() > LONGEST) {
            return Err(InvalidGroups::Length(text.clone()));
        }
        let mut seen = BTreeSet::new();
        if let Some(group) = groups.iter().find(|group| !seen.insert(&group.prefix)) {
            return Err(InvalidGroups::Twice(group.prefix.clone()));
        }
        for KeyGroup { prefix, hash_tag } in &mut groups {
            hash_tag.take_if(|tag| tag == prefix);
        }
        groups.sort_by_key(|group| (Reverse(group.prefix.len()), group.prefix.clone()));
        Ok(Self::build(groups, false, None))
    }
}

impl From<KeyGroups> for Vec<KeyGroup> {
    fn from(groups: KeyGroups) -> Self {
        groups.iter().cloned().collect()
    }
}

/// The groups as JSON, on one line.
impl fmt::Display for KeyGroups {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&serde_json::to_string(self).map_err(|_| fmt::Error)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn groups(list: &[(&str, Option<&str>)]) -> Result<KeyGroups, InvalidGroups> {
        list.iter().map(|(prefix, tag)| KeyGroup::new(prefix, *tag)).collect::<Vec<_>>().try_into()
    }

    #[test]
    fn the_longest_prefix_wins_also_over_a_hash_tag() {
        let groups = groups(&[("rq:", None), ("rq:log:", Some("log")), ("_rq", Some("rq:"))]).unwrap();
        for (key, like) in [
            ("rq:", "{rq:}"),
            ("rq:job:{a}", "{rq:}"),
            ("_rq1", "{rq:}"),
            ("rq:log:1", "{log}"),
            ("rq", "rq"),
            ("x{a}rq:", "a"),
            ("", ""),
        ] {
            assert_eq!(groups.slot(key.as_bytes()), key_slot(like.as_bytes()), "{key}");
        }
    }

    #[test]
    fn a_hash_tag_with_the_prefix_joins_the_group_unless_it_was_stored_as_a_list() {
        let released: KeyGroups = serde_json::from_str(r#"[{"prefix":"order:"}]"#).unwrap();
        let (current, key) = (released.with_tag_matching(), b"channel:{order:1}");
        assert_eq!((released.slot(key), current.slot(key)), (key_slot(key), current.slot(b"order:1")));
        assert_eq!(released.to_string(), r#"[{"prefix":"order:"}]"#);
        assert!(serde_json::from_str::<Vec<KeyGroup>>(&current.to_string()).is_err());
    }

    #[test]
    fn a_beginning_has_a_slot_only_if_no_longer_prefix_leads_elsewhere() {
        let groups = groups(&[("a:", None), ("a:b:", None), ("{t}x", Some("other"))]).unwrap();
        for (head, like) in [
            ("a", None),
            ("a:", None),
            ("a:c", Some("a:")),
            ("a:b:{t}", Some("a:b:")),
            ("{t}", None),
            ("{t}y", Some("t")),
            ("z{}", None),
        ] {
            assert_eq!(groups.slot_of_all(head.as_bytes()), like.map(|it| key_slot(it.as_bytes())), "{head}");
        }
    }

    #[test]
    fn the_same_groups_are_equal_however_they_are_written() {
        let one = groups(&[("a", None), ("b", Some("a"))]).unwrap();
        assert_eq!(one, groups(&[("b", Some("a")), ("a", Some("a"))]).unwrap());
        assert_eq!(serde_json::from_str::<KeyGroups>(&one.to_string()).unwrap(), one);
        assert_eq!(groups(&[]).unwrap(), KeyGroups::default());
    }

    #[test]
    fn wrong_groups_are_refused() {
        let long = "x".repeat(LONGEST + 1);
        assert_eq!(groups(&[("", None)]), Err(InvalidGroups::EmptyPrefix));
        assert_eq!(groups(&[("a", Some(&long))]), Err(InvalidGroups::Length(long.clone())));
        assert_eq!(groups(&[("a", None), ("a", Some("b"))]), Err(InvalidGroups::Twice("a".into())));
        assert_eq!(groups(&[("a", None); 65]), Err(InvalidGroups::TooMany(65)));
    }
}
