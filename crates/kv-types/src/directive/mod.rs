//! Node configuration directives. A single table defines each directive's name, type and default, and who may
//! set it.
//!
//! The node uses the table to parse its files, flags and `CONFIG SET`, and the operator uses it to validate
//! `spec.config`. This module only parses text; callers read the files.

mod error;
mod reference;
mod rewrite;
mod settings;
mod shared;
mod syntax;
mod table;
mod value;

use std::collections::BTreeMap;

pub use error::{DirectiveError, Place, Problem};
pub use reference::reference;
pub use rewrite::rewrite;
pub use settings::Settings;
pub use shared::SharedDirectives;
pub use syntax::{Setting, UnbalancedQuotes, parse_file, parse_flags, split_args};
pub use table::DIRECTIVES;
pub use value::{OutputLimit, SavePoint, Value, parse_memory, parse_value};

/// The definition of a configuration directive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Directive {
    /// The directive's name, in lower case.
    pub name: &'static str,
    /// Older names with the same meaning.
    pub aliases: &'static [&'static str],
    /// The type of the directive's value.
    pub kind: Kind,
    /// The default value, in configuration file syntax.
    pub default: &'static str,
    /// Whether the directive can be changed without a restart.
    pub change: Change,
    /// Who may set the directive in a cluster.
    pub set_by: SetBy,
    /// Whether the directive has an effect.
    pub effect: Effect,
    /// Short description for the reference page.
    pub help: &'static str,
}

/// The type of a directive's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// `yes` or `no`.
    Bool,
    /// An integer in a range.
    Integer {
        /// Inclusive minimum.
        min: i64,
        /// Inclusive maximum.
        max: i64,
    },
    /// A number of bytes: `100`, `1k` (1000), `1kb` (1024), `m`, `mb`, `g`, `gb`.
    Memory,
    /// A number of bytes, like [`Kind::Memory`], with a minimum.
    MemoryFrom(u64),
    /// A number of bytes, or a percentage of `maxmemory` such as `5%`.
    MemoryOrPercent,
    /// A number strictly between 0 and 1, such as `0.01`. Stored as text.
    Fraction,
    /// One of the listed words, case-insensitive.
    Enum(&'static [&'static str]),
    /// One or more of the listed words, case-insensitive.
    SomeOf(&'static [&'static str]),
    /// A string.
    Text,
    /// An IP address, a host name, or an empty string.
    Host,
    /// A file or directory name without a path, so that it cannot escape its parent directory.
    FileName,
    /// A string that must not be displayed.
    Secret,
    /// Any number of words.
    Words,
    /// `HOST PORT`, or `no one`.
    HostPort,
    /// Pairs of seconds and changes, or an empty string.
    SavePoints,
    /// Groups of class, hard limit, soft limit and soft seconds.
    OutputLimits,
    /// The letters of `notify-keyspace-events`.
    EventFlags,
    /// A repeatable directive such as `rename-command`, where every line applies. Not shown by `CONFIG GET`.
    Lines {
        /// Minimum number of words per line.
        min: usize,
        /// Maximum number of words per line.
        max: usize,
        /// The meaning of the words, for error messages: `a command and its new name`.
        words: &'static str,
    },
}

/// Whether a running node can change a directive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Can be changed with `CONFIG SET`.
    Live,
    /// Requires a restart.
    Restart,
}

/// Who may set a directive in a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetBy {
    /// Users may set the directive in a KvCluster's `spec.config`.
    User,
    /// Only the operator may set the directive, except on an unmanaged node.
    Operator,
}

/// Whether a directive has an effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The directive has the effect that its help describes.
    Full,
    /// The directive has no effect, but is accepted and shown so that existing configuration files load.
    None,
    /// Only the default is accepted, because the node cannot honour any other value. The string tells the
    /// user what to do instead.
    Refused(&'static str),
}

/// Looks up a directive by name or alias, ignoring case.
#[must_use]
pub fn lookup(name: &str) -> Option<&'static Directive> {
    let is = |other: &&str| other.eq_ignore_ascii_case(name);
    DIRECTIVES.iter().find(|directive| is(&directive.name) || directive.aliases.iter().any(is))
}

/// Looks up a directive. The error suggests a similar name if there is one.
pub(crate) fn find(name: &str) -> Result<&'static Directive, Problem> {
    lookup(name).ok_or_else(|| Problem::Unknown { suggestion: nearest(&name.to_ascii_lowercase()) })
}

fn nearest(name: &str) -> Option<&'static str> {
    DIRECTIVES
        .iter()
        .map(|directive| (strsim::levenshtein(directive.name, name), directive.name))
        .min()
        .and_then(|(distance, near)| (distance <= 2).then_some(near))
}

/// Checks the directives of a KvCluster's `spec.config`: each must exist, users must be allowed to set it, and its value
/// must be valid.
///
/// # Errors
/// All problems, in order of the names.
pub fn validate_spec_config(config: &BTreeMap<String, String>) -> Result<(), Vec<DirectiveError>> {
    let errors: Vec<_> = config
        .iter()
        .filter_map(|(name, text)| {
            let problem = check_spec_directive(name, text).err()?;
            Some(DirectiveError { place: Place::Spec, name: name.clone(), problem })
        })
        .collect();
    if errors.is_empty() { Ok(()) } else { Err(errors) }
}

fn check_spec_directive(name: &str, text: &str) -> Result<(), Problem> {
    let directive = find(name)?;
    if directive.set_by == SetBy::Operator && !LEFT_OUT.contains(&directive.name) {
        return Err(Problem::SetByOperator);
    }
    let is_score = |word: &String| word.parse().is_ok_and(|score: i32| (-2000..=2000).contains(&score));
    match syntax::accepted(directive, syntax::parse_text(directive, text)?)? {
        // A node would reject this value, and all other directives in the spec along with it.
        Value::Words(words)
            if directive.name == "oom-score-adj-values"
                && (words.len() != 3 || !words.iter().all(is_score)) =>
        {
            Err(Problem::bad_value("three numbers from -2000 to 2000", text))
        }
        _ => Ok(()),
    }
}

/// Whether a directive of a KvCluster's `spec.config` takes effect only when a node starts.
#[must_use]
pub fn is_fixed(name: &str) -> bool {
    lookup(name)
        .is_some_and(|directive| directive.change == Change::Restart && directive.set_by == SetBy::User)
}

/// The directive for `spec.sentinel.masterNames`.
#[doc(hidden)]
pub const SENTINEL_MASTER_NAMES: &str = "kv-sentinel-master-names";

/// The directive for the zone of a node's host.
#[doc(hidden)]
pub const AVAILABILITY_ZONE: &str = "availability-zone";

/// Directives that a KvCluster accepts for compatibility but does not pass to its nodes.
const LEFT_OUT: [&str; 1] = ["unixsocket"];

/// The names in a KvCluster's `spec.config` that have no effect, for a warning.
#[must_use]
pub fn without_effect(config: &BTreeMap<String, String>) -> Vec<&'static str> {
    config
        .keys()
        .filter_map(|name| lookup(name))
        .filter(|directive| directive.effect == Effect::None || LEFT_OUT.contains(&directive.name))
        .map(|directive| directive.name)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_default_is_a_good_value_and_names_are_unique() {
        let mut names = std::collections::BTreeSet::new();
        for directive in DIRECTIVES {
            let value = syntax::parse_text(directive, directive.default);
            assert!(value.is_ok(), "{}: {value:?}", directive.name);
            for name in std::iter::once(&directive.name).chain(directive.aliases) {
                assert!(names.insert(*name), "{name} is there twice");
                assert_eq!(*name, name.to_ascii_lowercase());
            }
            assert!(directive.help.ends_with('.'), "{}", directive.name);
        }
    }

    #[test]
    fn lookups_know_aliases_and_ignore_case() {
        assert_eq!(lookup("SLAVEOF").unwrap().name, "replicaof");
        assert_eq!(lookup("Hash-Max-Ziplist-Entries").unwrap().name, "hash-max-listpack-entries");
        assert_eq!(lookup("nonsense"), None);
    }

    #[test]
    fn a_spec_is_told_everything_that_is_wrong_with_it() {
        let config = |pairs: &[(&str, &str)]| {
            pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect::<BTreeMap<_, _>>()
        };
        let good = [("maxmemory", "512mb"), ("save", ""), ("client-output-buffer-limit", "normal 0 0 0")];
        assert_eq!(validate_spec_config(&config(&good)), Ok(()));
        for (scores, is_good) in [("0 200 800", true), ("", false), ("1 2 2001", false)] {
            assert_eq!(validate_spec_config(&config(&[("oom-score-adj-values", scores)])).is_ok(), is_good);
        }
        let errors = validate_spec_config(&config(&[
            ("maxmemry", "1"),
            ("port", "1"),
            ("maxmemory-policy", "lru"),
            ("kv-shard", "3"),
        ]))
        .unwrap_err();
        let texts: Vec<_> = errors.iter().map(ToString::to_string).collect();
        assert_eq!(
            texts,
            [
                "spec.config.kv-shard: is set by the operator; remove it",
                "spec.config.maxmemory-policy: must be one of volatile-lru, volatile-lfu, volatile-random, volatile-ttl, \
                 allkeys-lru, allkeys-lfu, allkeys-random, noeviction; got \"lru\"",
                "spec.config.maxmemry: is no directive; did you mean 'maxmemory'?",
                "spec.config.port: is set by the operator; remove it",
            ]
        );
    }
}
