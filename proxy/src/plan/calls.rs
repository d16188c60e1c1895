//! Heuristically detects which commands a script calls. Redis and Valkey let a script treat one shard as the
//! whole cluster and do not report where its keys are, so the proxy can only inspect the source.

use kv_types::slot::hash_tag;

/// Commands that operate on the whole keyspace.
const ON_ALL_KEYS: [&str; 7] = ["DBSIZE", "RANDOMKEY", "FLUSHDB", "FLUSHALL", "SWAPDB", "KEYS", "SCAN"];

/// The keyspace-wide commands that take a pattern.
const WITH_PATTERN: [&str; 2] = ["KEYS", "SCAN"];

/// A summary of the commands that a script calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Calls {
    /// The first of [`ON_ALL_KEYS`] that the script calls.
    on_all_keys: Option<&'static str>,
    /// Whether any command name is computed at run time.
    is_computed: bool,
    /// Whether the script may publish a Pub/Sub message.
    pub publishes: bool,
}

impl Calls {
    pub fn of(text: &[u8]) -> Self {
        let text = String::from_utf8_lossy(text).to_ascii_uppercase();
        let calls = text.split(".CALL").skip(1).chain(text.split(".PCALL").skip(1));
        let names: Vec<_> = calls.map(name_called).collect();
        let is_computed = names.contains(&None);
        let is_quoted =
            |name: &str| ['"', '\''].iter().any(|quote| text.contains(&format!("{quote}{name}{quote}")));
        let is_called = |name: &&str| names.contains(&Some(*name)) || (is_computed && is_quoted(name));
        Self {
            on_all_keys: ON_ALL_KEYS.into_iter().find(is_called),
            is_computed,
            publishes: text.contains("PUBLISH"),
        }
    }

    /// Returns the keyspace-wide command, if any, that would see only one shard when the script runs with
    /// these keys and arguments. If the first key has a hash tag, the script is assumed to search only for
    /// keys with that tag.
    pub fn on_all_keys(&self, keys: &[&[u8]], others: &[&[u8]]) -> Option<&'static str> {
        let is_given = |name: &&str| others.iter().any(|word| word.eq_ignore_ascii_case(name.as_bytes()));
        let given = ON_ALL_KEYS.into_iter().find(|name| self.is_computed && is_given(name));
        let is_tagged = keys.first().is_some_and(|key| hash_tag(key).len() < key.len());
        self.on_all_keys.into_iter().chain(given).find(|name| !(is_tagged && WITH_PATTERN.contains(name)))
    }
}

/// Extracts the command name that follows `.call`, if it is a string literal.
fn name_called(rest: &str) -> Option<&str> {
    let rest = rest.trim_start().strip_prefix('(')?.trim_start().strip_prefix(['"', '\''])?;
    let (name, rest) = rest.split_once(['"', '\''])?;
    rest.trim_start().starts_with([',', ')']).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_on_all_keys_are_found_however_they_are_named() {
        for (text, key, argument, found) in [
            ("return redis.call( 'keys', ARGV[1])", "", "*", Some("KEYS")),
            (r#"server.pcall("Scan", 0)"#, "a", "", Some("SCAN")),
            ("local run = redis.call; run('dbsize')", "{a}", "", Some("DBSIZE")),
            ("return redis.call(unpack(ARGV))", "", "flushdb", Some("FLUSHDB")),
            ("return redis.call('keys', KEYS[1] .. '*')", "{a}:", "", None),
            ("return redis.call('get', KEYS[1], 'keys')", "a", "scan", None),
            ("return redis.call(unpack(ARGV))", "", "time", None),
        ] {
            let calls = Calls::of(text.as_bytes());
            assert_eq!(calls.on_all_keys(&[key.as_bytes()], &[argument.as_bytes()]), found, "{text}");
        }
    }
}
