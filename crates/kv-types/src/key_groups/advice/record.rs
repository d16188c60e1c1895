//! A bounded record of the key prefixes that clients use together across slots.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::{Combination, MOST_PREFIXES, REDISSON_PROBE, Way, is_tagged, pattern_prefix, prefix};
use crate::key_groups::{KeyGroup, KeyGroups, LONGEST};
use crate::slot::{Slot, hash_tag};

/// Maximum number of entries in a record.
const MAX_ENTRIES: usize = 128;

/// How long after its last use an entry may be replaced.
const REPLACED: Duration = Duration::from_secs(600);

/// Number of requests from which traffic counts as repeated. Placeholder keys need more, because every process
/// of an application may send them at startup.
const REPEATED: u32 = 3;
const REPEATED_PLACEHOLDERS: u32 = 100;

/// The user and database of a client.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Sender {
    pub user: String,
    pub database: u64,
}

/// A reported combination. Earlier releases read and write its JSON as a plain [`Combination`].
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Observation {
    #[serde(flatten)]
    pub combination: Combination,
    /// The client, if `Split` would let its request run.
    #[serde(default)]
    pub splittable_for: Option<Sender>,
    /// Whether there were too few requests to justify a setting.
    #[serde(default)]
    pub is_rare: bool,
    /// Whether the request is Redisson's cluster detection.
    #[serde(default)]
    pub is_probe: bool,
    /// Whether the keys are apart only because the groups do not match hash tags yet.
    #[serde(default)]
    pub needs_tag_matching: bool,
    /// The prefix of the group that separates the keys although they have the same hash tag.
    #[serde(default)]
    pub overriding_group: Option<String>,
    /// A prefix that is omitted from the combination because it looks like a host name.
    #[serde(default)]
    pub suspected_host: Option<String>,
    /// Whether a script lists keys with a pattern that no group can cover.
    #[serde(default)]
    pub scans_all_keys: bool,
}

impl From<Combination> for Observation {
    fn from(combination: Combination) -> Self {
        Self {
            combination,
            splittable_for: None,
            is_rare: false,
            is_probe: false,
            needs_tag_matching: false,
            overriding_group: None,
            suspected_host: None,
            scans_all_keys: false,
        }
    }
}

/// The circumstances of a cross-slot request.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct Occasion<'a> {
    pub way: Way,
    /// Consecutive uses with the same time count as one request.
    pub now: Instant,
    /// Whether a multi-shard cluster rejects the request. If not, the request only loses atomicity.
    pub is_refused: bool,
    /// The client's user and database, if `Split` would let the request run.
    pub splittable_for: Option<(&'a str, u64)>,
    /// If a script lists keys, the part of its pattern before the first wildcard.
    pub pattern: Option<&'a [u8]>,
}

impl Occasion<'_> {
    /// A request that a multi-shard cluster rejects even with `Split`.
    #[must_use]
    pub fn new(way: Way, now: Instant) -> Self {
        Self { way, now, is_refused: true, splittable_for: None, pattern: None }
    }
}

/// The combinations that clients have used.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct Record {
    entries: Vec<Entry>,
    /// The time of the last refusal that has no entry.
    unlisted: Option<Instant>,
}

#[derive(Debug)]
struct Entry {
    observation: Observation,
    /// What the keys on each side have in common. These bytes never leave the process.
    keys: [Head; 2],
    requests: u32,
    last: Instant,
    last_refusal: Option<Instant>,
}

/// The common prefix of a set of keys.
#[derive(Debug)]
struct Head {
    bytes: Vec<u8>,
    /// Whether the prefix is a complete key, and the only key in the set.
    is_whole: bool,
}

impl Head {
    fn of(key: &[u8]) -> Self {
        Self { bytes: key.get(..LONGEST).unwrap_or(key).into(), is_whole: key.len() <= LONGEST }
    }

    fn add(&mut self, key: &[u8]) {
        self.is_whole &= self.bytes == key;
        self.bytes.truncate(self.bytes.iter().zip(key).take_while(|(one, other)| one == other).count());
    }

    /// The slot of these keys, if they are guaranteed to share a slot.
    fn slot(&self, groups: &KeyGroups) -> Option<Slot> {
        if self.is_whole { Some(groups.slot(&self.bytes)) } else { groups.slot_of_all(&self.bytes) }
    }

    /// Whether the only key consists of `prefix` and a number.
    fn has_fixed_number(&self, prefix: &str) -> bool {
        let rest = self.bytes.strip_prefix(prefix.as_bytes()).unwrap_or_default();
        self.is_whole && is_number(rest)
    }

    /// Whether the only key is a word with a digit, such as `probe1`.
    fn is_placeholder(&self) -> bool {
        let split = self.bytes.split_last().filter(|_| self.is_whole);
        split.is_some_and(|(last, word)| last.is_ascii_digit() && word.iter().all(u8::is_ascii_alphabetic))
    }
}

impl Entry {
    fn is_rare(&self) -> bool {
        let are_placeholders = self.keys.iter().all(Head::is_placeholder);
        self.requests < if are_placeholders { REPEATED_PLACEHOLDERS } else { REPEATED }
    }

    fn report(&self) -> Observation {
        let mut report = Observation { is_rare: self.is_rare(), ..self.observation.clone() };
        // A heartbeat updates a shared key together with HOST:PID. Unlike the ID of an entity, the PID never varies.
        let ([one, other], [ones, others]) = (&mut report.combination.prefixes, &self.keys);
        if report.splittable_for.is_some() && one != other {
            let is_fixed =
                |prefix: Option<&str>, head: &Head| prefix.is_some_and(|it| head.has_fixed_number(it));
            match (is_fixed(one.as_deref(), ones), is_fixed(other.as_deref(), others)) {
                (true, false) => report.suspected_host = one.take(),
                (false, true) => report.suspected_host = other.take(),
                _ => {}
            }
        }
        report
    }
}

fn is_number(text: &[u8]) -> bool {
    !text.is_empty() && text.iter().all(u8::is_ascii_digit)
}

/// Whether a key begins with a host name: `HOST:PID:NONCE`, or, if it is used with keys of another prefix, an IP
/// address or a local domain name. A name such as `worker-0` is ambiguous, so it counts only if `Split` would help.
fn begins_with_host(key: &[u8], is_mixed: bool, is_splittable: bool) -> bool {
    let mut parts = key.get(..LONGEST).unwrap_or(key).split(|byte| *byte == b':');
    let (Some(host), Some(pid)) = (parts.next(), parts.next()) else { return false };
    let is_nonce = |text: &[u8]| {
        let is_time_or_counter = is_number(text) && (!is_splittable || matches!(text, [b'0'..=b'2', ..]));
        text.len() == 12 && text.iter().all(u8::is_ascii_hexdigit) && !is_time_or_counter
    };
    let suffix = |separator: u8| {
        host.rsplit(move |byte| *byte == separator).next().filter(|it| is_mixed && it.len() < host.len())
    };
    (is_number(pid) && parts.next().is_some_and(is_nonce))
        || suffix(b'.').is_some_and(|it| is_number(it) || matches!(it, b"local" | b"internal" | b"lan"))
        || (is_splittable && suffix(b'-').is_some_and(is_number))
}

/// The group of a key once the groups match hash tags.
fn group_of<'a>(groups: &'a KeyGroups, key: &[u8]) -> Option<&'a KeyGroup> {
    groups.group(key).or_else(|| groups.group(hash_tag(key)))
}

/// Returns the key's prefix if a group with that prefix would separate the key from its hash tag.
#[doc(hidden)]
#[must_use]
pub fn tag_dependent_prefix(key: &[u8]) -> Option<&str> {
    prefix(key).filter(|prefix| !hash_tag(key).starts_with(prefix.as_bytes()))
}

impl Record {
    /// How long a multi-shard cluster reports a combination after its last refusal.
    pub const REFUSALS_LISTED: Duration = Duration::from_secs(3600);

    /// The time of the last request that a multi-shard cluster rejects.
    #[must_use]
    pub fn last_refusal(&self) -> Option<Instant> {
        self.entries.iter().filter_map(|one| one.last_refusal).max().max(self.unlisted)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Records a cross-slot request whose keys are not known.
    pub fn note_unlisted(&mut self, at: Option<Instant>) {
        self.unlisted = self.unlisted.max(at);
    }

    /// Records the keys that are in a different slot from the first key. Returns whether there are any such keys.
    pub fn note<'a>(
        &mut self,
        mut keys: impl Iterator<Item = &'a [u8]>,
        groups: &KeyGroups,
        occasion: Occasion<'_>,
    ) -> bool {
        let Some(first) = keys.next() else { return false };
        let slot = groups.slot(first);
        let (mut noted, mut last) = (Vec::new(), None::<(&str, Option<&KeyGroup>, Option<usize>)>);
        for key in keys {
            // Fast path: the keys of a long command usually share a prefix. A group for that prefix would also
            // include the keys whose hash tag begins with it.
            let name = if occasion.way == Way::Split { key } else { hash_tag(key) };
            if let Some((prefix, group, index)) = last
                && name.starts_with(prefix.as_bytes())
                && groups.group(key) == group
            {
                if let Some(Entry { keys: [_, head], .. }) =
                    index.and_then(|index| self.entries.get_mut(index))
                {
                    head.add(name);
                }
                continue;
            }
            if groups.slot(key) == slot {
                continue;
            }
            if noted.len() == MOST_PREFIXES {
                self.note_unlisted(occasion.is_refused.then_some(occasion.now));
                break;
            }
            let index = self.note_pair([first, key], groups, occasion);
            // Other requests are read to the end, since a missing prefix would make the advice incomplete.
            if index.is_none() || occasion.way == Way::Split || !noted.contains(&index) {
                noted.push(index);
            }
            last = prefix(key).filter(|it| !it.is_empty()).map(|it| (it, groups.group(key), index));
        }
        !noted.is_empty()
    }

    /// Returns the index of the pair's entry, or `None` if the record is full.
    fn note_pair(&mut self, keys: [&[u8]; 2], groups: &KeyGroups, occasion: Occasion<'_>) -> Option<usize> {
        let Occasion { way, now, is_refused, splittable_for, pattern } = occasion;
        let sides = keys.map(|key| (key, group_of(groups, key)));
        let mut prefixes =
            sides.map(|(key, group)| group.map_or_else(|| prefix(key), |it| Some(it.prefix.as_str())));
        let is_mixed = prefixes[0] != prefixes[1];
        let mut suspected_host = None;
        for (prefix, (key, _)) in prefixes.iter_mut().zip(sides).filter(|(_, (_, group))| group.is_none()) {
            if let Some(literal) = pattern.filter(|it| key.starts_with(it)) {
                *prefix = pattern_prefix(literal);
            } else if way != Way::Split && begins_with_host(key, is_mixed, splittable_for.is_some()) {
                suspected_host = prefix.take();
            }
        }
        let scans_all_keys =
            pattern.is_some_and(|it| pattern_prefix(it).is_none() && groups.slot_of_all(it).is_none());
        let tagged = sides.iter().any(|(key, group)| group.is_none() && is_tagged(groups, key));
        let overriding_group = sides
            .iter()
            .find_map(|(_, group)| group.map(|it| &it.prefix))
            .filter(|_| tagged && hash_tag(keys[0]) == hash_tag(keys[1]));
        let is_probe =
            way == Way::Atomic && splittable_for.is_none() && keys == REDISSON_PROBE.map(str::as_bytes);
        let last_refusal = is_refused.then_some(now);
        let is_same = |one: &Observation| {
            (one.combination.way, one.combination.tagged, one.is_probe) == (way, tagged, is_probe)
                && (one.overriding_group.as_ref(), one.scans_all_keys) == (overriding_group, scans_all_keys)
                && one.combination.prefixes.iter().map(Option::as_deref).eq(prefixes)
                && one.splittable_for.as_ref().map(|it| (it.user.as_str(), it.database)) == splittable_for
        };
        if let Some((index, known)) =
            self.entries.iter_mut().enumerate().find(|(_, one)| is_same(&one.observation))
        {
            known.requests = known.requests.saturating_add(u32::from(known.last != now));
            (known.last, known.last_refusal) = (now, last_refusal.or(known.last_refusal));
            known.keys.iter_mut().zip(keys).for_each(|(head, key)| head.add(key));
            return Some(index);
        }
        if self.entries.len() == MAX_ENTRIES && !self.evict(occasion) {
            self.note_unlisted(last_refusal);
            return None;
        }
        let observation = Observation {
            splittable_for: splittable_for.map(|(user, database)| Sender { user: user.into(), database }),
            is_probe,
            overriding_group: overriding_group.cloned(),
            suspected_host: suspected_host.map(str::to_owned),
            scans_all_keys,
            needs_tag_matching: matches!(sides, [(_, Some(one)), (_, Some(other))] if one.slot() == other.slot()),
            ..Combination { tagged, ..Combination::new(prefixes, way) }.into()
        };
        self.entries.push(Entry {
            observation,
            keys: keys.map(Head::of),
            requests: 1,
            last: now,
            last_refusal,
        });
        Some(self.entries.len() - 1)
    }

    /// Removes an entry that is idle, is rare, or needs a group less than the new request does. Rare entries are
    /// removed first, unless there are only a few. Returns whether an entry was removed.
    fn evict(&mut self, new: Occasion<'_>) -> bool {
        let new_need = (new.way != Way::Split, new.splittable_for.is_none());
        let need = |Entry { observation, .. }: &Entry| {
            (observation.combination.way != Way::Split, observation.splittable_for.is_none())
        };
        let is_dispensable = |one: &Entry| {
            new.now.saturating_duration_since(one.last) > REPLACED
                || need(one) < new_need
                || (new.way != Way::Split && one.last != new.now && one.is_rare())
        };
        let dispensable = self.entries.iter().enumerate().filter(|(_, one)| is_dispensable(one));
        // A few rare entries must be able to stay, or two new requests could keep replacing each other.
        let has_many_rare = self.entries.iter().filter(|one| one.is_rare()).count() > MOST_PREFIXES;
        let rank = |one: &Entry| (one.is_rare() != has_many_rare, one.last);
        let Some((index, _)) = dispensable.min_by_key(|(_, one)| rank(one)) else { return false };
        let removed = self.entries.swap_remove(index);
        self.note_unlisted(removed.last_refusal);
        true
    }

    /// Drops the combinations whose keys `groups` maps to the same slot.
    pub fn forget_grouped(&mut self, groups: &KeyGroups) {
        let is_grouped = |[one, other]: &[Head; 2]| {
            one.slot(groups).is_some_and(|slot| other.slot(groups) == Some(slot))
                && groups.group(&one.bytes).or(groups.group(&other.bytes)).is_some()
        };
        self.entries.retain(|one| match one.observation.needs_tag_matching {
            true => !groups.matches_tags(),
            false => !is_grouped(&one.keys),
        });
    }

    /// The combinations that were used within `period`, sorted.
    #[must_use]
    pub fn list(&self, now: Instant, period: Duration) -> Vec<Observation> {
        let recent = self.entries.iter().filter(|one| now.saturating_duration_since(one.last) < period);
        let mut list: Vec<_> = recent.map(Entry::report).collect();
        list.sort();
        list
    }
}
