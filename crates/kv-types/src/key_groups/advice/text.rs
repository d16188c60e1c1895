//! Formats a suggestion as YAML for the status, or as a hint in an error reply.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::suggestion::Exclusion;
use super::{Constraints, MOST_PREFIXES, Observation, Occasion, Record, Sender, SplitScope, Suggestion, Way};
use crate::key_groups::{KeyGroup, KeyGroups};

const SAME_TAG: &str = "the same hash tag, as in {user1}:a and {user1}:b";
const SPLIT_PRICE: &str = "atomic only within each shard";
const NO_TAG_MATCHING: &str = "the key groups were applied by an earlier release, so they exclude keys that have a \
    group's prefix in their hash tag. Any change to the list in spec.keyGroups includes such keys";

/// Quotes `text` as a single-line YAML string.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

fn as_yaml(group: &KeyGroup) -> String {
    let tag = group.hash_tag.as_ref().map(|tag| format!(", hashTag: {}", quoted(tag)));
    format!("{{prefix: {}{}}}", quoted(&group.prefix), tag.unwrap_or_default())
}

fn joined(items: impl Iterator<Item = String>) -> String {
    items.collect::<Vec<_>>().join(", ")
}

fn listed(prefixes: &BTreeSet<String>) -> String {
    let more =
        (prefixes.len() > MOST_PREFIXES).then(|| format!("and {} more", prefixes.len() - MOST_PREFIXES));
    joined(prefixes.iter().take(MOST_PREFIXES).map(|it| quoted(it)).chain(more))
}

/// The line in `spec.proxy` that selects `scope`.
fn split_setting(scope: &SplitScope) -> String {
    if scope.everyone {
        return "transactionsAcrossShards: Split".into();
    }
    let lists = [
        ("users", joined(scope.users.iter().map(|it| quoted(it)))),
        ("databases", joined(scope.databases.iter().map(u64::to_string))),
    ];
    let lists =
        lists.iter().filter(|(_, list)| !list.is_empty()).map(|(name, list)| format!("{name}: [{list}]"));
    format!("splitTransactionsFor: {{{}}}", joined(lists))
}

fn overridden(groups: &str) -> String {
    format!(
        "have the same hash tag, but the key group for {groups} overrides the tag. Remove that group from \
         spec.keyGroups, or lengthen its prefix to exclude these keys"
    )
}

fn host_alternative(names: &str) -> String {
    format!(
        "No group is suggested for what looks like a host name: {names}. If such a prefix never changes, you can \
         instead add groups with the same hashTag for that prefix and for the request's other keys"
    )
}

/// Says how many keys with `prefix` have a hash tag, and how to list them.
fn tagged_keys((prefix, count): (&String, &u64)) -> String {
    let escaped =
        ['\\', '*', '?', '['].iter().fold(prefix.clone(), |text, it| text.replace(*it, &format!("\\{it}")));
    let keys = if *count == 1 { "key" } else { "keys" };
    format!("{count} {keys} matching {}", quoted(&format!("{escaped}*{{*}}*")))
}

fn explain(why: Exclusion, prefixes: &BTreeSet<String>, stored_tags: &BTreeMap<String, u64>) -> String {
    let names = listed(prefixes);
    let which = if names.is_empty() { String::new() } else { format!(" ({names})") };
    match why {
        Exclusion::Probe => {
            "Redisson 4 detects a cluster only at startup. Before scaling out, put all of its locks in one \
            key group, or stop its clients. Otherwise, locks expire while they are held."
                .into()
        }
        Exclusion::NoTagMatching => format!("For {names}, {NO_TAG_MATCHING}."),
        Exclusion::ScansAllKeys => {
            "A script calls KEYS or SCAN without a fixed prefix in its pattern, which fails with several shards. \
            Send the command outside the script, or begin the pattern with a group's prefix or a hash tag."
                .into()
        }
        Exclusion::Overridden => format!("Some keys {}.", overridden(&names)),
        Exclusion::HostName => format!("{}.", host_alternative(&names)),
        Exclusion::BreaksScript => format!(
            "A group for {names} would separate keys that a script uses together today, and no group fits the \
             script's other keys. Give the script's keys the same hash tag, or use a longer prefix that excludes them."
        ),
        Exclusion::StoredTags => format!(
            "A group for {names} would separate stored keys from their hash tags: {}. List them with SCAN and MATCH. \
             You can still add the group if no request combines these keys with keys outside the group, for example \
             if the braces are only JSON. Otherwise, use a longer prefix that excludes them.",
            joined(stored_tags.iter().take(MOST_PREFIXES).map(tagged_keys))
        ),
        Exclusion::Tagged => format!(
            "Some keys{which} have different hash tags, or only some have one. A group would override their tags, so \
             atomic requests need the same tag."
        ),
        Exclusion::NoPrefix => {
            "Some keys begin with an ID or a host name, or are very short, so no group fits them. \
            Atomic requests need a hash tag, but Split is enough for other transactions without WATCH."
                .into()
        }
        Exclusion::Separates => format!(
            "A group for {names} would separate keys that share a hash tag today. Use a longer prefix that excludes \
             those keys, or a hash tag."
        ),
        Exclusion::HidesCluster => format!(
            "A group for {names} would hide the cluster from Redisson 4 and break its locks. Use a hash tag."
        ),
        Exclusion::TooMany => {
            format!("Groups for {names} would exceed the limit per cluster. Use hash tags or, for transactions without WATCH, Split.")
        }
        Exclusion::WholeCache => {
            format!("A group for {names} would put a whole cache on one shard. Split avoids this.")
        }
        Exclusion::Rare => format!(
            "Some keys{} were used together too rarely for a suggestion. If the application has just started, \
             check again in a minute. An infrequent job needs a group or, for transactions without WATCH, Split.",
            match prefixes.len() {
                0 => String::new(),
                1 => " (1 prefix)".into(),
                count => format!(" ({count} prefixes)"),
            }
        ),
        Exclusion::ProxySplits if names.is_empty() => "No group is needed for commands that the proxy splits.".into(),
        Exclusion::ProxySplits => format!("No group is needed for {names}: the proxy splits these commands."),
    }
}

impl Suggestion {
    /// Returns YAML lines to merge into a manifest, followed by comments. The list of groups includes the existing
    /// ones. `size` describes the data of a new or changed group, given its prefix.
    #[must_use]
    pub fn yaml(&self, size: impl Fn(&str) -> Option<String>) -> Vec<String> {
        let (mut lines, mut notes) = (Vec::new(), Vec::new());
        if !self.changed.is_empty() {
            lines.push("  keyGroups:".into());
            lines.extend(self.groups.iter().map(|group| {
                let size = size(&group.prefix).filter(|_| self.changed.contains(group));
                format!("    - {}{}", as_yaml(group), size.map(|it| format!("  # {it}")).unwrap_or_default())
            }));
            notes.push(
                "Groups with the same hash tag share one shard, and all their clients must use the proxy."
                    .into(),
            );
        }
        if let Some(scope) = &self.split {
            lines.extend(["  proxy:".into(), format!("    {}", split_setting(scope))]);
            notes.push(match scope.everyone {
                true => format!(
                    "With Split, every client's transactions without WATCH are {SPLIT_PRICE}. To limit Split to some \
                     users or databases, set proxy.splitTransactionsFor instead."
                ),
                false => format!("With Split, these clients' transactions without WATCH are {SPLIT_PRICE}."),
            });
        }
        if !lines.is_empty() {
            lines.insert(0, "spec:".into());
        }
        if !self.splittable.is_empty() {
            notes.push(format!(
                "With proxy.transactionsAcrossShards: Split, you can omit the groups for {}. Their keys then stay \
                 spread across shards, but their transactions are {SPLIT_PRICE}.",
                listed(&self.splittable)
            ));
        }
        notes.extend(self.excluded.iter().map(|(why, prefixes)| explain(*why, prefixes, &self.stored_tags)));
        lines.extend(notes.iter().map(|note| format!("# {note}")));
        lines
    }
}

/// Returns advice on how to use `keys` together, to be appended to an error. `groups` are the groups in effect, or
/// `None` if groups do not apply to these keys.
#[doc(hidden)]
#[must_use]
pub fn error_hint(
    groups: Option<&KeyGroups>,
    constraints: &Constraints,
    split: &SplitScope,
    keys: &[&[u8]],
    occasion: Occasion<'_>,
) -> String {
    let mut record = Record::default();
    record.note(keys.iter().copied(), groups.unwrap_or(&KeyGroups::default()), occasion);
    let mut observations = record.list(occasion.now, Duration::MAX);
    observations.iter_mut().for_each(|one| one.is_rare = false);
    let atomic = atomic_hint(groups, constraints, keys, &observations);
    let Some((user, database)) = occasion.splittable_for else { return atomic };
    let scope = split.with([&Sender { user: user.into(), database }]);
    let split = format!(
        "set {{{}}} in {}. With Split, {} transactions without WATCH are {SPLIT_PRICE}",
        split_setting(&scope),
        if groups.is_some() { "spec.proxy" } else { "the proxy's configuration" },
        if scope.everyone { "every client's" } else { "these clients'" },
    );
    match occasion.way {
        Way::Pipeline => format!("if the transaction is only a pipeline, {split}. Otherwise, {atomic}"),
        _ => format!("{atomic}. If the request need not be atomic, {split}"),
    }
}

/// Returns advice on how to give `keys` one slot.
fn atomic_hint(
    groups: Option<&KeyGroups>,
    constraints: &Constraints,
    keys: &[&[u8]],
    observations: &[Observation],
) -> String {
    let coming = groups.map(|groups| constraints.groups.as_ref().or(groups.migrating_to()).unwrap_or(groups));
    let prefixes: BTreeSet<_> =
        observations.iter().flat_map(|one| one.combination.prefixes.clone()).flatten().collect();
    let old = coming.cloned().unwrap_or_default();
    let suggestion = Suggestion::replacing(&old, observations, constraints, &SplitScope::default());
    let names = suggestion.excluded.values().next().map(listed).unwrap_or_default();
    let joins =
        |groups: &KeyGroups| keys.iter().map(|key| groups.slot(key)).collect::<BTreeSet<_>>().len() == 1;
    let is_known =
        |new: &KeyGroup| prefixes.contains(&new.prefix) || old.iter().any(|old| old.prefix == new.prefix);
    let (why, changed) = (suggestion.excluded.keys().next(), suggestion.changed.as_slice());
    match why {
        Some(Exclusion::NoTagMatching) => NO_TAG_MATCHING.into(),
        _ if !observations.is_empty() && coming.is_some_and(joins) => {
            "spec.keyGroups already has a group for these keys, but it is not in effect yet. The cluster's status \
             shows the progress, or what the change is waiting for"
                .into()
        }
        Some(Exclusion::Probe) => {
            format!("Redisson expects this error when it detects a cluster. In other clients, give the keys {SAME_TAG}")
        }
        Some(Exclusion::ScansAllKeys) => "no key group can help, because it has no fixed prefix".into(),
        Some(Exclusion::Overridden) => format!("the keys {}", overridden(&names)),
        Some(Exclusion::HostName) if groups.is_some() => {
            format!("give the keys {SAME_TAG}. {}", host_alternative(&names))
        }
        Some(Exclusion::BreaksScript) if groups.is_some() => {
            format!("a key group would separate keys that a script uses together today; give the keys {SAME_TAG}")
        }
        Some(Exclusion::StoredTags) if groups.is_some() => format!(
            "a key group would separate stored keys from their hash tags; see the cluster's status for when the \
             group is still safe, or give the keys {SAME_TAG}"
        ),
        Some(Exclusion::Tagged) => {
            format!("the keys have different hash tags, or only some have one; give the keys {SAME_TAG}")
        }
        Some(Exclusion::Separates) if groups.is_some() => {
            format!("a key group would separate other keys that share a hash tag today; give the keys {SAME_TAG}")
        }
        None if groups.is_none() && !prefixes.is_empty() => {
            format!("give the keys that begin with {} {SAME_TAG}", listed(&prefixes))
        }
        // The client may not be allowed to see the key names that other clients' scripts use.
        None if !changed.iter().all(is_known) => {
            format!("add the key groups that the cluster's status lists for repeated errors, or give the keys {SAME_TAG}")
        }
        None if suggestion.groups().as_ref().is_some_and(joins) => {
            let list = joined(changed.iter().map(as_yaml));
            let list = if changed.len() == 1 { list } else { format!("the entries of [{list}]") };
            let replaces = old.iter().any(|old| changed.iter().any(|new| new.prefix == old.prefix));
            format!(
                "add {list} to spec.keyGroups{}, or give the keys {SAME_TAG}. A group puts all its keys on one \
                 shard, so first check the cluster's status, which lists the safe groups for repeated errors, with \
                 their sizes",
                if replaces { ", replacing entries with the same prefix" } else { "" }
            )
        }
        _ => format!("give the keys {SAME_TAG}"),
    }
}
