//! Suggests key groups that would keep clients' multi-key requests working across shards.
//!
//! Keys may contain secrets, so only their prefixes are ever shown.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{KeyGroup, KeyGroups, MOST_GROUPS};
use crate::slot::{Slot, hash_tag};

/// Maximum length of a detected prefix, in bytes.
const LONGEST_PREFIX: usize = 48;

/// Maximum number of prefixes considered per request.
pub const MOST_PREFIXES: usize = 16;

/// Minimum length of a prefix that does not end in a separator. A shorter one would match other applications'
/// keys.
const SHORTEST_NAME: usize = 4;

/// Typical cache commands. A transaction with only these is usually just a pipeline.
const OF_CACHES: [&str; 10] =
    ["get", "mget", "set", "mset", "setex", "psetex", "expire", "pexpire", "del", "unlink"];

/// How keys are used together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub enum Way {
    /// In a command that the proxy splits, such as `MGET`.
    Split,
    /// In a transaction that only gets, sets and deletes strings.
    Pipeline,
    /// In any other operation, which must be atomic.
    #[serde(other)]
    Atomic,
}

impl Way {
    /// Classifies a transaction without `WATCH` by its lower-case command names.
    pub fn of_transaction<'a>(mut commands: impl Iterator<Item = &'a str>) -> Self {
        if commands.all(|name| OF_CACHES.contains(&name)) { Self::Pipeline } else { Self::Atomic }
    }
}

/// Two keys of different slots that a client has used together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Combination {
    /// The [`prefix`] of each key.
    pub prefixes: [Option<String>; 2],
    /// How the keys were used together.
    pub way: Way,
    /// Whether one of the keys [`is_tagged`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tagged: bool,
}

impl Combination {
    /// The combination of keys with these prefixes.
    #[must_use]
    pub fn new(prefixes: [Option<&str>; 2], way: Way) -> Self {
        Self { prefixes: prefixes.map(|prefix| prefix.map(str::to_owned)), way, tagged: false }
    }

    /// Both prefixes, if groups can be suggested for them.
    fn both(&self) -> Option<Vec<&str>> {
        self.prefixes.iter().map(|prefix| prefix.as_deref().filter(|_| !self.tagged)).collect()
    }

    /// Whether a group would put a whole cache into one slot: Django begins each key with the version of its cache, as in `:1:`.
    fn is_whole_cache(&self) -> bool {
        let is_version = |prefix: &str| prefix.trim_matches(':').parse::<u8>().is_ok();
        self.way == Way::Pipeline && self.both().is_some_and(|both| both.into_iter().all(is_version))
    }
}

/// Whether a key's slot is determined by a hash tag. A group would override the tag and separate the key from
/// others with the same tag.
#[must_use]
pub fn is_tagged(groups: &KeyGroups, key: &[u8]) -> bool {
    hash_tag(key).len() < key.len() && groups.group(key).is_none()
}

/// Returns the part of a key that identifies its application: up to the first colon after a word or, if there
/// is no colon, up to the first other separator. Stops before a hash tag and before anything that looks like
/// an ID or a secret. Returns `None` if the result is too short. Only the empty key has an empty prefix.
#[must_use]
pub fn prefix(key: &[u8]) -> Option<&str> {
    let start = key.get(..LONGEST_PREFIX + LONGEST_WORD + 1).unwrap_or(key);
    let Some(chunk) = start.utf8_chunks().next() else { return Some("") };
    let (text, mut end, mut has_word) = (chunk.valid(), 0, false);
    let is_plain = !text.contains([':', '@']);
    while let Some(rest) = text.get(end..)
        && let Some(next) = rest.chars().next()
    {
        let word = rest.split(|letter: char| !letter.is_alphanumeric()).next().unwrap_or_default();
        let is_id = is_id(word) || (is_plain && word.ends_with(|letter: char| letter.is_ascii_digit()));
        let length = match word {
            "" if next == '@' && has_word => return None, // an email address
            "" if next.is_ascii_graphic() && next != '{' => 1,
            _ if is_id => name_before_number(word).len(),
            _ => word.len(),
        };
        if length == 0 || end + length > LONGEST_PREFIX {
            break;
        }
        end += length;
        has_word |= !word.is_empty();
        if is_id || (has_word && (next == ':' || (is_plain && word.is_empty()))) {
            break;
        }
    }
    let is_short = |name: &str| name.ends_with(char::is_alphanumeric) && name.chars().count() < SHORTEST_NAME;
    text.get(..end).filter(|name| has_word && !is_short(name))
}

/// Longer words are treated as IDs.
const LONGEST_WORD: usize = 24;

/// Whether a word looks like a number, a hash or a token. `n8n`, `v2` and `SocketIO` do not.
fn is_id(word: &str) -> bool {
    let digits = word.bytes().filter(u8::is_ascii_digit).count();
    let capitals = word.bytes().filter(u8::is_ascii_uppercase).count();
    let is_mixed = capitals > 3 && capitals < word.len();
    word.len() > LONGEST_WORD || digits > 2 || (word.len() >= 8 && (digits > 0 || is_mixed))
}

/// Returns `user` for `user1234`, and an empty string for other kinds of ID.
fn name_before_number(word: &str) -> &str {
    let name = word.trim_end_matches(|letter: char| letter.is_ascii_digit());
    if name.len() > 1 && !is_id(name) && name.chars().all(char::is_alphabetic) { name } else { "" }
}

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

    /// Whether a key with this prefix may belong to the family.
    fn meets(&self, prefix: &str) -> bool {
        self.all().any(|own| own == prefix || covers(own, prefix) || covers(prefix, own))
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
        let tag = match self.groups.first() {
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

/// Returns the existing groups plus those needed to put each set of prefixes in a single slot.
fn needed<'a>(groups: &'a KeyGroups, sets: impl IntoIterator<Item = Vec<&'a str>>) -> Vec<KeyGroup> {
    let mut by_slot = BTreeMap::<Slot, Family<'_>>::new();
    groups.iter().for_each(|group| by_slot.entry(group.slot()).or_default().groups.push(group));
    let mut families: Vec<_> = by_slot.into_values().collect();
    for set in sets {
        let mut joined = Family::default();
        for family in families.extract_if(.., |family| set.iter().any(|prefix| family.meets(prefix))) {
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

/// Quotes `text` as a single-line YAML string.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

fn as_yaml(group: &KeyGroup) -> String {
    let tag = group.hash_tag.as_ref().map(|tag| format!(", hashTag: {}", quoted(tag)));
    format!("{{prefix: {}{}}}", quoted(&group.prefix), tag.unwrap_or_default())
}

fn listed<'a>(prefixes: impl IntoIterator<Item = &'a str>) -> String {
    prefixes.into_iter().collect::<BTreeSet<_>>().into_iter().map(quoted).collect::<Vec<_>>().join(", ")
}

/// Returns advice on how to use these keys together, to be appended to an error. `groups` is `None` for
/// servers that do not support key groups.
#[must_use]
pub fn remedy<'a>(groups: Option<&KeyGroups>, keys: impl IntoIterator<Item = &'a [u8]>, way: Way) -> String {
    const TAG: &str = "the same hash tag, as in {user1}:a and {user1}:b";
    let (mut found, mut tagged, none) = (BTreeSet::new(), false, KeyGroups::default());
    for key in keys {
        tagged |= is_tagged(groups.unwrap_or(&none), key);
        found.insert(prefix(key));
        if found.len() > MOST_PREFIXES {
            break;
        }
    }
    let is_few = (1..=MOST_PREFIXES).contains(&found.len());
    let prefixes = found.into_iter().collect::<Option<Vec<_>>>().filter(|_| is_few);
    let remedy = match (prefixes, groups) {
        _ if tagged => {
            format!("the keys have different hash tags, or only some have one; give the keys {TAG}")
        }
        (Some(prefixes), Some(groups)) => {
            let mut new = needed(groups, [prefixes]);
            new.retain(|new| groups.iter().all(|old| old != new));
            let new = new.iter().map(as_yaml).collect::<Vec<_>>().join(", ");
            format!("add {new} to spec.keyGroups, or give the keys {TAG}")
        }
        (Some(prefixes), None) => format!("give the keys that begin with {} {TAG}", listed(prefixes)),
        (None, _) => format!("give the keys {TAG}"),
    };
    match way {
        Way::Pipeline => {
            format!(
                "if the transaction is only a pipeline, set the proxy's transactionsAcrossShards to Split; otherwise {remedy}"
            )
        }
        Way::Split | Way::Atomic => remedy,
    }
}

/// Returns the YAML lines that let proxy clients keep using these combinations with several shards. The
/// output includes the existing `groups`.
#[must_use]
pub fn yaml(groups: &KeyGroups, combinations: &[Combination]) -> Vec<String> {
    let of = |is: &dyn Fn(&Combination) -> bool| -> Vec<Vec<&str>> {
        combinations.iter().filter(|one| is(one)).filter_map(Combination::both).collect()
    };
    let grouped = of(&|one| one.way != Way::Split && !one.is_whole_cache());
    let atomic = of(&|one| one.way == Way::Atomic).concat();
    let caches = of(&Combination::is_whole_cache).concat();
    let mut pipelines = of(&|one| one.way == Way::Pipeline && !one.is_whole_cache()).concat();
    pipelines.retain(|prefix| !atomic.contains(prefix));
    let mut split = of(&|one| one.way == Way::Split).concat();
    split.retain(|prefix| !caches.contains(prefix) && !grouped.iter().any(|set| set.contains(prefix)));

    let mut lines = Vec::new();
    if !grouped.is_empty() {
        let all = needed(groups, grouped);
        lines.push("  keyGroups:".into());
        lines.extend(all.iter().take(MOST_GROUPS).map(|group| format!("    - {}", as_yaml(group))));
        if all.len() > MOST_GROUPS {
            lines.push(format!(
                "    # {} more groups are needed, which exceeds the limit per cluster.",
                all.len() - MOST_GROUPS
            ));
        }
    }
    if !caches.is_empty() {
        lines.push("  proxy:".into());
        lines.push(format!(
            "    transactionsAcrossShards: Split  # for the cache with the prefix {}",
            listed(caches)
        ));
    }
    if !lines.is_empty() {
        lines.insert(0, "spec:".into());
    }
    if !pipelines.is_empty() {
        lines.push(format!(
            "# If the transactions on {} are only pipelines, proxy.transactionsAcrossShards: Split keeps \
             these keys spread across shards.",
            listed(pipelines)
        ));
    }
    if !split.is_empty() {
        lines.push(format!("# No group is needed for {}: the proxy splits these commands.", listed(split)));
    }
    let left = || combinations.iter().filter(|one| one.way != Way::Split && one.both().is_none());
    if left().any(|one| !one.tagged) {
        lines.push(
            "# Some keys begin with an id or are very short, so no group fits them. They need a hash tag."
                .into(),
        );
    }
    if left().any(|one| one.tagged) {
        let prefixes = left().filter(|one| one.tagged).flat_map(|one| one.prefixes.iter().flatten());
        let prefixes = listed(prefixes.map(String::as_str));
        let which = if prefixes.is_empty() { prefixes } else { format!(" ({prefixes})") };
        lines.push(format!(
            "# Some keys{which} have different hash tags, or only some have one. Give them the same tag, \
             since a group would override their tags."
        ));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn groups(list: &[(&str, Option<&str>)]) -> KeyGroups {
        list.iter().map(|(prefix, tag)| KeyGroup::new(prefix, *tag)).collect::<Vec<_>>().try_into().unwrap()
    }

    fn combined(keys: [&str; 2], way: Way) -> Combination {
        let tagged = keys.iter().any(|key| is_tagged(&KeyGroups::default(), key.as_bytes()));
        Combination { tagged, ..Combination::new(keys.map(|key| prefix(key.as_bytes())), way) }
    }

    #[test]
    fn a_prefix_names_the_application_and_shows_no_id() {
        for (key, expected) in [
            (&b"rq:job:5f0c"[..], Some("rq:")),
            (b"laravel_database_queues:default:reserved", Some("laravel_database_queues:")),
            (b":1:foo", Some(":1:")),
            (b"n8n:jobs", Some("n8n:")),
            (b"_kombu.binding.celery", Some("_kombu.")),
            (b"unacked_index", Some("unacked_")),
            (b"asgi", Some("asgi")),
            (b"sk_live_abcdefgh", Some("sk_")),
            (b"user1", Some("user")),
            (b"q:1", Some("q:")),
            (b"cart{ann}:a", Some("cart")),
            (b"celery\x06\x163", Some("celery")),
            (b"celery-task-meta-550e8400-e29b-41d4", Some("celery-")),
            (b"user1234:cart", Some("user")),
            (b"token_hGfTyKdeWqPl", Some("token_")),
            ("größe:1".as_bytes(), Some("größe:")),
            (b"a\"b\\\nc:", Some("a\"b\\")),
            (b"", Some("")),
            (b"9f86d081884c7d65:a", None),
            (b"ann@example.com:cart", None),
            (b"\xff\xfe", None),
            (b"ann.lee@example.com", None),
            (b"{user1}:a", None),
            (b"a", None),
            (b"key1", None),
            (b":::", None),
            (&[b'a'; 1000], None),
        ] {
            assert_eq!(prefix(key), expected, "{}", key.escape_ascii());
        }
        assert!(prefix(("ab-".repeat(20) + ":").as_bytes()).unwrap().len() <= LONGEST_PREFIX);
    }

    #[test]
    fn the_groups_that_are_found_give_the_keys_of_each_framework_one_slot() {
        let frameworks: [(&[&str], usize); 7] = [
            (&["rq:job:5f0c", "rq:queue:default", "rq:queues"], 1),
            (&["bull:mail:wait", "bull:mail:17"], 1),
            (&["arq:job:5f0c", "arq:queue"], 1),
            (&["laravel_database_queues:default", "laravel_database_queues:default:reserved"], 1),
            (&["dramatiq", "dramatiq:default.msgs"], 1),
            (&["", "q:9f86d081884c7d65", "conj:auth_user:id=1", "schemes:auth_user"], 3),
            (&["unacked", "unacked_index", "celery\x06\x163"], 2),
        ];
        let sets = frameworks.iter().flat_map(|(keys, _)| keys.windows(2));
        let sets = sets.map(|pair| pair.iter().map(|key| prefix(key.as_bytes()).unwrap()).collect());
        let found = KeyGroups::try_from(needed(&KeyGroups::default(), sets)).unwrap();
        assert_eq!(found.iter().count(), frameworks.iter().map(|(_, count)| count).sum::<usize>());
        let slots =
            |keys: &[&str]| keys.iter().map(|key| found.slot(key.as_bytes())).collect::<BTreeSet<_>>();
        assert!(frameworks.iter().all(|(keys, _)| slots(keys).len() == 1), "{found}");
        assert_eq!(slots(&frameworks.map(|(keys, _)| keys[0])).len(), frameworks.len(), "each has its own");
    }

    #[test]
    fn the_yaml_keeps_the_groups_of_the_cluster_and_spreads_a_cache() {
        let combinations = [
            combined(["rq:job:1", "rq:queue:default"], Way::Atomic),
            combined(["mail:a", "out\":b"], Way::Atomic),
            combined([":1:foo", ":1:bar"], Way::Pipeline),
            combined([":1:foo", ":1:bar"], Way::Split),
            combined(["page:a", "page:b"], Way::Split),
            combined(["keyv:a", "keyv:b"], Way::Pipeline),
            combined(["12345", "rq:a"], Way::Atomic),
            combined(["cart:{7}", "cart:{8}"], Way::Atomic),
            combined(["{user1}:a", "{user2}:a"], Way::Atomic),
            combined(["", "conj:a"], Way::Atomic),
        ];
        let expected = r#"spec:
  keyGroups:
    - {prefix: "conj:", hashTag: ""}
    - {prefix: "keyv:"}
    - {prefix: "mail:", hashTag: "m"}
    - {prefix: "out\":", hashTag: "m"}
    - {prefix: "other:"}
    - {prefix: "rq:"}
  proxy:
    transactionsAcrossShards: Split  # for the cache with the prefix ":1:"
# If the transactions on "keyv:" are only pipelines, proxy.transactionsAcrossShards: Split keeps these keys spread across shards.
# No group is needed for "page:": the proxy splits these commands.
# Some keys begin with an id or are very short, so no group fits them. They need a hash tag.
# Some keys ("cart:") have different hash tags, or only some have one. Give them the same tag, since a group would override their tags."#;
        assert_eq!(
            yaml(&groups(&[("mail:", Some("m")), ("other:", None)]), &combinations).join("\n"),
            expected
        );
    }

    #[test]
    fn a_remedy_names_only_what_is_missing() {
        let groups = groups(&[("rq:", None), ("other:", None)]);
        let of = |groups, keys: [&str; 2]| remedy(groups, keys.map(str::as_bytes), Way::Atomic);
        let added = of(Some(&groups), ["rq:job:secret", "log:secret"]);
        assert!(added.starts_with(r#"add {prefix: "log:", hashTag: "rq:"} to spec.keyGroups"#), "{added}");
        assert!(
            of(None, ["rq:a", "rq:b"])
                .starts_with(r#"give the keys that begin with "rq:" the same hash tag"#)
        );
        assert!(of(Some(&groups), ["1234", "rq:b"]).starts_with("give the keys the same hash tag"));
        assert!(of(Some(&groups), ["cart:{7}", "cart:{8}"]).starts_with("the keys have different hash tags"));
        assert_eq!(of(Some(&groups), ["rq:job:{a}", "log:a"]), added, "in a group, a tag does not count");
    }
}
