//! Decides which settings let the observed requests run without breaking other requests.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::families::{needed, overlap};
use super::scripts::Pair;
use super::{Observation, REDISSON_PROBE, Sender, Way, prefix};
use crate::key_groups::{KeyGroup, KeyGroups};

/// The clients whose cross-slot transactions and blocking pops a proxy splits.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SplitScope {
    pub everyone: bool,
    pub users: BTreeSet<String>,
    pub databases: BTreeSet<u64>,
}

impl SplitScope {
    /// The blocking commands that a proxy can split.
    pub const POPS: [&str; 6] = ["blpop", "brpop", "bzpopmin", "bzpopmax", "blmpop", "bzmpop"];

    #[inline]
    #[must_use]
    pub fn includes(&self, user: &[u8], database: u64) -> bool {
        self.everyone
            || self.databases.contains(&database)
            || self.users.iter().any(|it| it.as_bytes() == user)
    }

    /// Returns this scope, extended by the users or databases that identify `senders`.
    pub(super) fn with<'a>(&self, senders: impl IntoIterator<Item = &'a Sender>) -> Self {
        let mut scope = self.clone();
        for Sender { user, database } in senders {
            match (user.as_str(), database) {
                _ if self.includes(user.as_bytes(), *database) => {}
                ("default", 0) if *self == Self::default() => scope.everyone = true,
                ("default", 1..) => _ = scope.databases.insert(*database),
                _ => _ = scope.users.insert(user.clone()),
            }
        }
        scope
    }
}

/// What a suggestion must respect. The operator sends this as the argument of `PROXY ADVICE` and `KV COMBINED`.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Constraints {
    /// The groups in the spec, if known. They may not be in effect yet.
    pub groups: Option<KeyGroups>,
    /// The prefixes of keys that rely on a hash tag, which a group would override.
    pub tag_dependent: BTreeSet<String>,
    /// The number of stored keys whose hash tag a group would override, by the group's prefix.
    pub stored_tags: BTreeMap<String, u64>,
    /// The prefixes that working scripts use together because their slots happen to be on one shard.
    pub colocated: BTreeSet<Pair>,
}

/// The reply to `PROXY ADVICE`.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ProxyReport {
    pub refusals: Vec<Observation>,
    /// See [`Constraints::tag_dependent`].
    pub tag_dependent: BTreeSet<String>,
    pub split: SplitScope,
}

/// Why no group is suggested for a combination.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Exclusion {
    Probe,
    NoTagMatching,
    ScansAllKeys,
    Overridden,
    Tagged,
    HostName,
    NoPrefix,
    Separates,
    BreaksScript,
    StoredTags,
    HidesCluster,
    TooMany,
    WholeCache,
    Rare,
    ProxySplits,
}

/// The settings that a set of requests needs.
#[doc(hidden)]
#[derive(Clone, Debug, Default)]
pub struct Suggestion {
    /// The complete list for the spec.
    pub(super) groups: Vec<KeyGroup>,
    /// The groups that are new or have a new hash tag.
    pub(super) changed: Vec<KeyGroup>,
    /// The new scope, if it must grow.
    pub(super) split: Option<SplitScope>,
    /// The prefixes in `changed` for which `Split` is an alternative.
    pub(super) splittable: BTreeSet<String>,
    pub(super) excluded: BTreeMap<Exclusion, BTreeSet<String>>,
    /// The entries of [`Constraints::stored_tags`] that prevent a group.
    pub(super) stored_tags: BTreeMap<String, u64>,
}

/// Whether Redisson 4 would mistake a cluster with these groups for a single server.
#[doc(hidden)]
#[must_use]
pub fn hides_cluster(groups: &KeyGroups) -> bool {
    let [one, other] = REDISSON_PROBE.map(|key| groups.slot(key.as_bytes()));
    one == other
}

/// Checks that replacing `old` with `list` breaks no request that works today.
fn check(old: &KeyGroups, list: Vec<KeyGroup>, constraints: &Constraints) -> Result<(), Exclusion> {
    let Constraints { tag_dependent, stored_tags, .. } = constraints;
    let new = KeyGroups::try_from(list).map_err(|_| Exclusion::TooMany)?.with_tag_matching();
    let added =
        || new.iter().map(|group| &group.prefix).filter(|it| old.iter().all(|old| old.prefix != **it));
    let overrides_tags = |added: &String| {
        tag_dependent.range(added.clone()..).next().is_some_and(|it| it.starts_with(added))
            || prefix(added.as_bytes()).is_some_and(|it| tag_dependent.contains(it))
    };
    let leaves_its_tag = |group: &KeyGroup| {
        let tag = group.hash_tag.as_ref().unwrap_or(&group.prefix);
        let tagged = if tag.is_empty() { String::new() } else { format!("{{{tag}}}") };
        let joins =
            |groups: &KeyGroups| groups.slot(tagged.as_bytes()) == groups.slot(group.prefix.as_bytes());
        joins(old) && !joins(&new)
    };
    if added().any(overrides_tags) || old.iter().any(leaves_its_tag) {
        Err(Exclusion::Separates)
    } else if added().any(|it| stored_tags.contains_key(it)) {
        Err(Exclusion::StoredTags)
    } else if hides_cluster(&new) && !hides_cluster(old) {
        Err(Exclusion::HidesCluster)
    } else {
        Ok(())
    }
}

/// The prefixes that must share a slot for an observation, or why a group is not the answer.
fn candidate(one: &Observation) -> Result<Vec<&str>, Exclusion> {
    match &one.combination {
        it if it.way == Way::Split => Err(Exclusion::ProxySplits),
        _ if one.is_probe => Err(Exclusion::Probe),
        _ if one.needs_tag_matching => Err(Exclusion::NoTagMatching),
        _ if one.scans_all_keys => Err(Exclusion::ScansAllKeys),
        _ if one.overriding_group.is_some() => Err(Exclusion::Overridden),
        it if it.tagged => Err(Exclusion::Tagged),
        _ if one.suspected_host.is_some() => Err(Exclusion::HostName),
        it if it.is_whole_cache() => Err(Exclusion::WholeCache),
        it => it.both().ok_or(Exclusion::NoPrefix),
    }
}

/// Prefixes that must share a slot.
type Set<'a> = Vec<&'a str>;

/// Extends `sets` by the prefixes of the working scripts whose keys would move, and checks the resulting groups.
fn complete<'a>(
    old: &'a KeyGroups,
    mut sets: Vec<Set<'a>>,
    constraints: &'a Constraints,
) -> Result<Vec<Set<'a>>, Exclusion> {
    let mut pairs: Vec<_> = constraints.colocated.iter().collect();
    loop {
        let list = needed(old, sets.iter().cloned());
        let changed: Vec<_> = list.iter().filter(|new| old.iter().all(|old| old != *new)).cloned().collect();
        check(old, list, constraints)?;
        let moves = |prefix: &String| match old.group_by_prefix(prefix.as_bytes()) {
            Some(group) => changed.iter().any(|it| it.prefix == group.prefix),
            None => changed.iter().any(|it| overlap(&it.prefix, prefix)),
        };
        let before = sets.len();
        for pair in pairs.extract_if(.., |pair| pair.iter().flatten().any(moves)) {
            let set =
                pair.iter().map(Option::as_deref).collect::<Option<_>>().ok_or(Exclusion::BreaksScript)?;
            if !sets.contains(&set) {
                sets.push(set);
            }
            // This runs for each refused request, and merging the sets takes quadratic time.
            if sets.len() - before > 2 * crate::key_groups::MOST_GROUPS {
                return Err(Exclusion::TooMany);
            }
        }
        if sets.len() == before {
            return Ok(sets);
        }
    }
}

/// Returns the groups for the repeated requests, and the reason for each set that gets no group.
fn choose<'a>(
    old: &'a KeyGroups,
    observations: &'a [Observation],
    constraints: &'a Constraints,
    split: &SplitScope,
) -> (Vec<KeyGroup>, BTreeMap<Set<'a>, Exclusion>) {
    let repeated = observations.iter().filter(|one| !one.is_rare);
    // Requests that cannot be split sort first, because they have no alternative to a group.
    let candidates: BTreeSet<_> =
        repeated.filter_map(|one| Some((one.splittable_for.as_ref(), candidate(one).ok()?))).collect();
    let select = |omitted: &SplitScope| {
        let (mut accepted, mut rejected) = (Vec::new(), BTreeMap::new());
        for (sender, set) in &candidates {
            let outcome = match sender {
                Some(it) if omitted.includes(it.user.as_bytes(), it.database) => Err(Exclusion::TooMany),
                _ => complete(old, accepted.iter().chain([set]).cloned().collect(), constraints),
            };
            match outcome {
                Ok(sets) => accepted = sets,
                Err(why) => _ = rejected.entry(set.clone()).or_insert(why),
            }
        }
        (needed(old, accepted), rejected)
    };
    let (groups, rejected) = select(&SplitScope::default());
    let overflow = candidates.iter().filter(|(_, set)| rejected.get(set) == Some(&Exclusion::TooMany));
    let senders: Vec<_> = overflow.filter_map(|(sender, _)| *sender).collect();
    // These clients need Split in any case, so their groups would only use up the limit.
    if senders.is_empty() { (groups, rejected) } else { select(&split.with(senders)) }
}

/// The reason to report for an observation, with its prefixes. A rare prefix may be a user name or a token, so it
/// is only passed on for counting.
fn reported(one: &Observation, why: Exclusion) -> (Exclusion, Vec<String>) {
    use Exclusion::{
        HostName, NoPrefix, NoTagMatching, Overridden, Probe, ProxySplits, Rare, ScansAllKeys, Tagged,
    };
    let prefixes = one.combination.prefixes.iter().flatten().cloned().collect();
    match why {
        Overridden => (why, one.overriding_group.iter().cloned().collect()),
        NoTagMatching => (why, prefixes),
        Probe | ScansAllKeys | Tagged | NoPrefix | ProxySplits if one.is_rare => (why, Vec::new()),
        _ if one.is_rare => (Rare, prefixes),
        HostName => (why, one.suspected_host.iter().cloned().collect()),
        _ => (why, prefixes),
    }
}

impl Suggestion {
    /// Prefers key groups, which preserve atomicity, and extends `split` only for requests that no safe group fits.
    #[must_use]
    pub fn new(observations: &[Observation], constraints: &Constraints, split: &SplitScope) -> Self {
        Self::replacing(&constraints.groups.clone().unwrap_or_default(), observations, constraints, split)
    }

    /// Like [`Self::new`], but starts from `old` instead of the groups in `constraints`.
    pub(super) fn replacing(
        old: &KeyGroups,
        observations: &[Observation],
        constraints: &Constraints,
        split: &SplitScope,
    ) -> Self {
        let (groups, rejected) = choose(old, observations, constraints, split);
        let changed = groups.iter().filter(|new| old.iter().all(|old| old != *new)).cloned().collect();
        let mut suggestion = Self { groups, changed, ..Self::default() };
        let new = KeyGroups::try_from(suggestion.groups.clone()).unwrap_or_default();
        let is_joined = |set: &[&str]| {
            let slot = |it: &&str| {
                if it.is_empty() { Some(new.slot(b"")) } else { new.group(it.as_bytes()).map(KeyGroup::slot) }
            };
            set.iter().all(|it| slot(it).is_some() && slot(it) == set.first().and_then(slot))
        };

        // Nodes of earlier releases do not report who sent a pipeline.
        let unknown = Sender { user: "default".into(), database: 0 };
        let (mut senders, mut atomic) = (Vec::new(), BTreeSet::new());
        for one in observations {
            let prefixes = one.combination.prefixes.iter().flatten().cloned();
            let sender =
                one.splittable_for.as_ref().or((one.combination.way == Way::Pipeline).then_some(&unknown));
            let exclusion = match candidate(one) {
                Ok(set) if is_joined(&set) => None,
                Ok(set) => Some(rejected.get(&set).copied().unwrap_or(Exclusion::Rare)),
                Err(why) => Some(why),
            };
            match exclusion {
                None if sender.is_some() => suggestion.splittable.extend(prefixes),
                None => atomic.extend(prefixes),
                Some(Exclusion::ProxySplits)
                    if prefixes.clone().all(|it| new.group(it.as_bytes()).is_some()) => {}
                Some(why) => {
                    let unsplit = sender.filter(|it| !split.includes(it.user.as_bytes(), it.database));
                    let why = if one.is_rare && unsplit.is_some() { Exclusion::Rare } else { why };
                    senders.extend(unsplit.filter(|_| !one.is_rare));
                    let (why, prefixes) = reported(one, why);
                    suggestion.excluded.entry(why).or_default().extend(prefixes);
                }
            }
        }
        let Self { splittable, changed, excluded, stored_tags, .. } = &mut suggestion;
        splittable.retain(|it| !atomic.contains(it) && changed.iter().any(|group| group.prefix == *it));
        if let Some(prefixes) = excluded.get_mut(&Exclusion::ProxySplits) {
            prefixes.retain(|it| new.group(it.as_bytes()).is_none());
        }
        if excluded.contains_key(&Exclusion::StoredTags) {
            stored_tags.clone_from(&constraints.stored_tags);
            stored_tags.retain(|prefix, _| old.iter().all(|old| old.prefix != *prefix));
        }
        suggestion.split = Some(split.with(senders)).filter(|scope| scope != split);
        suggestion
    }

    /// The suggested groups, or `None` if the groups in the spec need no change.
    #[must_use]
    pub fn groups(&self) -> Option<KeyGroups> {
        let groups = KeyGroups::try_from(self.groups.clone()).ok().filter(|_| !self.changed.is_empty())?;
        Some(groups.with_tag_matching())
    }
}
