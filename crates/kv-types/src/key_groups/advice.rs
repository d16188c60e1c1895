//! Suggests key groups that would keep clients' multi-key requests working across shards.
//!
//! Nodes and proxies keep a `Record` of the keys that clients use together. `Suggestion` derives settings from the
//! records, and `text` formats them for error replies and the status.
//!
//! Keys may contain secrets, so only their prefixes are ever shown.

mod families;
mod record;
mod scripts;
mod suggestion;
#[cfg(test)]
mod tests;
mod text;

use serde::{Deserialize, Serialize};

#[doc(hidden)]
pub use self::record::{Observation, Occasion, Record, Sender, tag_dependent_prefix};
#[doc(hidden)]
pub use self::scripts::{ScriptRecord, ScriptReport};
#[doc(hidden)]
pub use self::suggestion::{Constraints, ProxyReport, SplitScope, Suggestion, hides_cluster};
#[doc(hidden)]
pub use self::text::error_hint;
use super::KeyGroups;
#[allow(deprecated)]
pub use crate::compat::advice::{remedy, yaml};
use crate::slot::hash_tag;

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

/// At startup, Redisson 4 sends a script with these keys. Unless the script fails with `CROSSSLOT`, Redisson renews
/// all locks in one script, which a cluster rejects, and the locks expire while they are held.
const REDISSON_PROBE: [&str; 2] = ["test1", "test2"];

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

/// Returns the group prefix for a `KEYS` or `SCAN` pattern that has `literal` before its first wildcard. Stops before
/// anything that looks like an ID.
fn pattern_prefix(literal: &[u8]) -> Option<&str> {
    let text = literal.get(..LONGEST_PREFIX).unwrap_or(literal).utf8_chunks().next()?.valid();
    let start = prefix(literal).map_or(0, str::len);
    let is_separator = |letter: char| !letter.is_alphanumeric();
    let is_name = |part: &&str| {
        let word = part.trim_end_matches(is_separator);
        !is_id(word) && !word.starts_with(char::is_numeric) && !part.ends_with('{') && !text.contains('@')
    };
    let length: usize =
        text.get(start..)?.split_inclusive(is_separator).take_while(is_name).map(str::len).sum();
    text.get(..start + length).filter(|it| !it.is_empty())
}

/// Returns keys that represent the matches of a pattern that has `literal` before its first wildcard.
#[doc(hidden)]
#[must_use]
pub fn example_keys(literal: &[u8], groups: &KeyGroups) -> Vec<Vec<u8>> {
    let longer = groups.iter().map(|group| group.prefix.as_bytes()).filter(|it| it.starts_with(literal));
    [0, 1].into_iter().map(|end| [literal, &[end]].concat()).chain(longer.map(<[u8]>::to_vec)).collect()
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
