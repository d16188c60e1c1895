//! A bounded record of the keys that scripts use together successfully, so that no suggested group separates them.
//! Only nodes can keep this record, because a proxy sees only the declared keys.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::{LONGEST_PREFIX, is_tagged, prefix, tag_dependent_prefix};
use crate::key_groups::KeyGroups;
use crate::slot::hash_tag;

/// Maximum number of prefixes, and of pairs. The least recently recorded entry is replaced.
const MAX_ENTRIES: usize = 256;

/// How long an entry is reported after its last use.
const REMEMBERED: Duration = Duration::from_secs(24 * 3600);

/// How often an entry that is in constant use is recorded again.
const REFRESH: Duration = Duration::from_secs(60);

/// The prefixes of two keys that are in different slots of one shard. `None` means that no group fits the key.
pub(super) type Pair = [Option<String>; 2];

/// The reply to `KV COMBINED constraints`. The fields are those of [`Constraints`](super::Constraints).
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ScriptReport {
    pub tag_dependent: BTreeSet<String>,
    pub colocated: BTreeSet<Pair>,
}

/// The key placement that working scripts rely on.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct ScriptRecord {
    tag_dependent: BTreeMap<String, Instant>,
    colocated: BTreeMap<Pair, Instant>,
    /// A direct-mapped cache of fingerprints and their expiry times, which spares most accesses any further work.
    seen: Vec<(u64, Instant)>,
}

impl ScriptRecord {
    /// Records that a script with the first key `first` has accessed `key`.
    pub fn note(&mut self, first: &[u8], key: &[u8], groups: &KeyGroups, now: Instant) {
        let keys = [first, key];
        if first == key || !self.is_unseen(fingerprint(keys, groups), now) {
            return;
        }
        for name in keys.into_iter().filter(|key| is_tagged(groups, key)).filter_map(tag_dependent_prefix) {
            remember(&mut self.tag_dependent, name.to_owned(), now);
        }
        if groups.slot(first) != groups.slot(key) {
            let pair = keys.map(|key| match groups.group(key) {
                Some(group) => Some(group.prefix.clone()),
                None => prefix(hash_tag(key)).map(str::to_owned),
            });
            remember(&mut self.colocated, pair, now);
        }
    }

    fn is_unseen(&mut self, fingerprint: u64, now: Instant) -> bool {
        self.seen.resize(usize::from(u8::MAX) + 1, (0, now));
        let [index, ..] = fingerprint.to_be_bytes();
        let entry = self.seen.get_mut(usize::from(index));
        let Some(entry) = entry.filter(|(known, expiry)| *known != fingerprint || *expiry <= now) else {
            return false;
        };
        *entry = (fingerprint, now + REFRESH);
        true
    }

    #[must_use]
    pub fn report(&self, now: Instant) -> ScriptReport {
        ScriptReport {
            tag_dependent: recent(&self.tag_dependent, now),
            colocated: recent(&self.colocated, now),
        }
    }
}

/// A cheap hash that is usually equal for accesses that differ only in their IDs.
fn fingerprint(keys: [&[u8]; 2], groups: &KeyGroups) -> u64 {
    let mix =
        |hash: u64, byte: &u8| (hash.rotate_left(5) ^ u64::from(*byte)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let tags @ [one, other] = keys.map(hash_tag);
    let is_same_tag = one == other;
    keys.into_iter().zip(tags).fold(u64::from(is_same_tag), |hash, (key, tag)| {
        let name = groups.group(key).map_or_else(|| first_segment(key), |group| group.prefix.as_bytes());
        let follows_name = tag.starts_with(name) && !name.is_empty();
        let tag_name = if is_same_tag || follows_name { &[] } else { first_segment(tag) };
        name.iter().chain(&[u8::from(follows_name)]).chain(tag_name).fold(hash, mix)
    })
}

fn first_segment(key: &[u8]) -> &[u8] {
    let key = key.get(..LONGEST_PREFIX).unwrap_or(key);
    let end = key.iter().enumerate().position(|(at, byte)| *byte == b'{' || (*byte == b':' && at > 0));
    end.and_then(|end| key.get(..end)).unwrap_or(key)
}

fn remember<T: Ord + Clone>(entries: &mut BTreeMap<T, Instant>, entry: T, now: Instant) {
    entries.insert(entry, now);
    if entries.len() > MAX_ENTRIES
        && let Some(oldest) = entries.iter().min_by_key(|(_, last)| **last).map(|(it, _)| it.clone())
    {
        entries.remove(&oldest);
    }
}

fn recent<T: Ord + Clone>(entries: &BTreeMap<T, Instant>, now: Instant) -> BTreeSet<T> {
    let recent = entries.iter().filter(|(_, last)| now.saturating_duration_since(**last) < REMEMBERED);
    recent.map(|(it, _)| it.clone()).collect()
}
