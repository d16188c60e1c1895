//! Decides which settings let the observed requests run without breaking other requests.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::families::needed;
use super::{Observation, REDISSON_PROBE, Sender, Way};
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

/// What a suggestion must respect. The operator sends this as the argument of `PROXY ADVICE`.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Constraints {
    /// The groups in the spec, if known. They may not be in effect yet.
    pub groups: Option<KeyGroups>,
    /// The prefixes of keys that rely on a hash tag, which a group would override.
    pub tag_dependent: BTreeSet<String>,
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
    Tagged,
    NoPrefix,
    Separates,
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
}

/// Whether Redisson 4 would mistake a cluster with these groups for a single server.
#[doc(hidden)]
#[must_use]
pub fn hides_cluster(groups: &KeyGroups) -> bool {
    let [one, other] = REDISSON_PROBE.map(|key| groups.slot(key.as_bytes()));
    one == other
}

/// Checks that replacing `old` with `list` breaks no request that works today.
fn check(old: &KeyGroups, list: Vec<KeyGroup>, tag_dependent: &BTreeSet<String>) -> Result<(), Exclusion> {
    let new = KeyGroups::try_from(list).map_err(|_| Exclusion::TooMany)?.with_tag_matching();
    let overrides_tags = |group: &KeyGroup| {
        old.iter().all(|old| old.prefix != group.prefix)
            && tag_dependent
                .range(group.prefix.clone()..)
                .next()
                .is_some_and(|it| it.starts_with(&group.prefix))
    };
    let leaves_its_tag = |group: &KeyGroup| {
        let tag = group.hash_tag.as_ref().unwrap_or(&group.prefix);
        let tagged = if tag.is_empty() { String::new() } else { format!("{{{tag}}}") };
        let joins =
            |groups: &KeyGroups| groups.slot(tagged.as_bytes()) == groups.slot(group.prefix.as_bytes());
        joins(old) && !joins(&new)
    };
    if new.iter().any(overrides_tags) || old.iter().any(leaves_its_tag) {
        Err(Exclusion::Separates)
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
        it if it.tagged => Err(Exclusion::Tagged),
        it if it.is_whole_cache() => Err(Exclusion::WholeCache),
        it => it.both().ok_or(Exclusion::NoPrefix),
    }
}

impl Suggestion {
    /// Prefers key groups, which preserve atomicity, and extends `split` only for requests that no safe group fits.
    #[must_use]
    pub fn new(observations: &[Observation], constraints: &Constraints, split: &SplitScope) -> Self {
        let old = constraints.groups.clone().unwrap_or_default();
        let repeated = observations.iter().filter(|one| !one.is_rare);
        let (mut accepted, mut rejected) = (Vec::new(), BTreeMap::new());
        for set in repeated.filter_map(|one| candidate(one).ok()).collect::<BTreeSet<_>>() {
            let list = needed(&old, accepted.iter().chain([&set]).cloned());
            match check(&old, list, &constraints.tag_dependent) {
                Ok(()) => accepted.push(set),
                Err(why) => _ = rejected.insert(set, why),
            }
        }
        let groups = needed(&old, accepted);
        let changed = groups.iter().filter(|new| old.iter().all(|old| old != *new)).cloned().collect();
        let mut suggestion = Self { groups, changed, ..Self::default() };
        let new = KeyGroups::try_from(suggestion.groups.clone()).unwrap_or_default();
        let is_joined = |set: &[&str]| {
            let slot =
                |it: &&str| if it.is_empty() { Some(new.slot(b"")) } else { new.slot_of_all(it.as_bytes()) };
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
                Some(why) => {
                    let unsplit = sender.filter(|it| !split.includes(it.user.as_bytes(), it.database));
                    let why = if one.is_rare && unsplit.is_some() { Exclusion::Rare } else { why };
                    senders.extend(unsplit.filter(|_| !one.is_rare));
                    suggestion.excluded.entry(why).or_default().extend(prefixes);
                }
            }
        }
        let Self { splittable, changed, excluded, .. } = &mut suggestion;
        splittable.retain(|it| !atomic.contains(it) && changed.iter().any(|group| group.prefix == *it));
        excluded.retain(|why, prefixes| {
            prefixes.retain(|it| *why != Exclusion::ProxySplits || new.group(it.as_bytes()).is_none());
            *why != Exclusion::ProxySplits || !prefixes.is_empty()
        });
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
