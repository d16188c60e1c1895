//! Decides which nodes a command must be sent to so that its reply covers the whole cluster.
//!
//! `routes` has the proxy's routing, generated from the command table. This file lists only the exceptions for a
//! client that connects to the nodes directly.

use super::reply::number;
use super::routes::ROUTES;
use super::split::Split;

/// A command with its arguments.
pub(super) type Words = [Vec<u8>];

/// Where a command runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// Runs on the master that owns the keys, or on any node if there are no keys.
    Keys,
    /// Like `Keys`, but split by key if the keys span several slots.
    SplitRead(Split),
    /// Like `SplitRead`, but a failure can leave some of the keys changed.
    SplitWrite(Split),
    /// Like `Keys`, but sent to a proxy if the keys span several slots, because the result needs all of the values.
    Computed,
    /// A script or function with keys. Errors may come from the script itself, so they do not trigger a
    /// retry.
    Script,
    /// A script or function without keys. It only sees the shard that runs it.
    KeylessScript,
    /// Runs on the master that owns the slot.
    Slot(u16),
    /// Runs on every master.
    Masters(Join),
    /// Runs on every node, because the effect is not replicated.
    Nodes(Join),
    /// Runs on each master in turn.
    Scan,
    /// Runs on the master of a single-shard cluster. Requires `--node` if there are several shards.
    OneShard,
    /// Requires `--node`.
    OneNode,
    /// Changes connection state, so it is replayed on each new connection.
    Setting,
    /// Streams messages until the connection is closed.
    Listen(Listen),
    Multi,
    Exec,
    Discard,
    Watch,
    Unwatch,
    Reset,
    /// Rejected, because replies could no longer be matched to requests.
    Unsupported,
}

/// How replies from several nodes are combined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Join {
    /// Show each reply under its node's name.
    Each,
    /// Show one reply if all are identical, otherwise behave like `Each`.
    Same,
    /// Like `Same`, but repeat the command if slots were migrated in the meantime.
    Flush,
    /// Use the first successful reply.
    Any,
    Sum,
    Least,
    /// Concatenate all lists.
    Concat,
    /// Pick a random non-nil reply.
    Random,
}

/// Which nodes send the messages for a subscription or `MONITOR`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Listen {
    /// Any single node or, for a shard channel, the node that owns it.
    One,
    /// Each master sends its own keyspace notifications. Other messages arrive from every master.
    Keyspace,
    /// Each master reports its own commands.
    Monitor,
}

/// Channel prefixes for keyspace notifications.
pub(super) const NOTIFICATIONS: [&[u8]; 2] = [b"__keyspace@", b"__keyevent@"];

/// Returns the argument at `index` in lowercase, or an empty string if there is none.
pub(super) fn word(words: &Words, index: usize) -> String {
    const LONGEST: usize = 64;
    let word = words.get(index).map_or(&[][..], |word| word.get(..LONGEST).unwrap_or(word));
    String::from_utf8_lossy(word).to_ascii_lowercase()
}

/// Determines where a command runs.
pub(super) fn scope(words: &Words) -> Scope {
    use Join::{Each, Flush, Least, Same};
    let arguments = words.get(1..).unwrap_or_default();
    let third = words.get(2).and_then(|word| number::<u16>(word));
    match (word(words, 0).as_str(), word(words, 1).as_str()) {
        ("eval" | "eval_ro" | "evalsha" | "evalsha_ro" | "fcall" | "fcall_ro", _) => {
            if third == Some(0) {
                Scope::KeylessScript
            } else {
                Scope::Script
            }
        }
        ("flushall" | "flushdb", _) => Scope::Masters(Flush),
        ("wait", _) => Scope::Masters(Least),
        ("config", "get") => Scope::Masters(Same),
        // The operator copies a change of users from one node to the others.
        ("acl", "setuser" | "deluser" | "load" | "save") => Scope::Keys,
        ("waitaof", _)
        | ("slowlog" | "commandlog", "len")
        | ("latency", "reset")
        | ("pubsub", "channels" | "numpat" | "numsub")
        | ("client", "list")
        | ("cluster", "slot-stats" | "myid" | "myshardid" | "links") => Scope::Masters(Each),
        ("cluster", "countkeysinslot" | "getkeysinslot" | "flushslot") => {
            third.map_or(Scope::Keys, Scope::Slot)
        }
        ("swapdb" | "debug" | "waitoffset", _) | ("client", "kill" | "unblock") => Scope::OneShard,
        ("kvfault", _) | ("cluster", "failover" | "reset" | "forget" | "meet" | "replicate") => {
            Scope::OneNode
        }
        ("auth" | "select" | "readonly" | "readwrite", _)
        | ("client", "setname" | "setinfo" | "no-touch" | "no-evict") => Scope::Setting,
        ("hello", _) if !arguments.is_empty() => Scope::Setting,
        ("monitor", _) => Scope::Listen(Listen::Monitor),
        (name @ ("subscribe" | "psubscribe"), _)
            if arguments.iter().any(|channel| may_notify(channel, name == "psubscribe")) =>
        {
            Scope::Listen(Listen::Keyspace)
        }
        ("subscribe" | "psubscribe" | "ssubscribe", _) => Scope::Listen(Listen::One),
        ("multi", _) if arguments.is_empty() => Scope::Multi,
        ("exec", _) if arguments.is_empty() => Scope::Exec,
        ("discard", _) if arguments.is_empty() => Scope::Discard,
        ("unwatch", _) if arguments.is_empty() => Scope::Unwatch,
        ("reset", _) if arguments.is_empty() => Scope::Reset,
        ("watch", _) => Scope::Watch,
        ("unsubscribe" | "punsubscribe" | "sunsubscribe" | "sync" | "psync" | "replconf" | "asking", _)
        | ("client", "reply" | "tracking" | "caching")
        | ("script", "debug") => Scope::Unsupported,
        (name, subcommand) => {
            let route = |name: &str| ROUTES.iter().find(|(known, _)| *known == name).map(|(_, scope)| *scope);
            route(&format!("{name}|{subcommand}")).or_else(|| route(name)).unwrap_or(Scope::Keys)
        }
    }
}

/// Whether a channel or pattern can receive keyspace notifications.
fn may_notify(channel: &[u8], is_pattern: bool) -> bool {
    let special = channel.iter().position(|byte| is_pattern && b"*?[\\".contains(byte));
    let fixed = special.and_then(|end| channel.get(..end));
    NOTIFICATIONS
        .iter()
        .any(|start| channel.starts_with(start) || fixed.is_some_and(|fixed| start.starts_with(fixed)))
}

/// Whether a script's source mentions a command that operates on the whole keyspace.
pub(super) fn names_all_keys(script: &[u8]) -> bool {
    const COMMANDS: [&str; 7] = ["keys", "scan", "dbsize", "randomkey", "flushdb", "flushall", "swapdb"];
    let mut strings = script.split(|byte| b"'\"".contains(byte));
    strings.any(|text| COMMANDS.iter().any(|name| text.eq_ignore_ascii_case(name.as_bytes())))
}

/// Whether the command returns multi-line text, which is shown without quotes.
pub(super) fn is_report(words: &Words) -> bool {
    matches!(
        (word(words, 0).as_str(), word(words, 1).as_str()),
        ("info" | "lolwut", _)
            | ("client", "list" | "info")
            | ("cluster", "nodes" | "info")
            | ("latency", "graph" | "doctor")
            | ("memory", "doctor" | "malloc-stats")
    )
}

#[cfg(test)]
mod tests {
    use kv_types::directive::split_args;

    use super::*;

    #[test]
    fn what_one_shard_would_answer_wrongly_goes_to_all_or_is_refused() {
        let cases = [
            ("GET dbsize", Scope::Keys),
            ("DbSize", Scope::Masters(Join::Sum)),
            ("flushall async", Scope::Masters(Join::Flush)),
            ("info keyspace", Scope::Masters(Join::Each)),
            ("memory usage k", Scope::Keys),
            ("memory stats", Scope::Masters(Join::Each)),
            ("cluster countkeysinslot 7", Scope::Slot(7)),
            ("swapdb 0 1", Scope::OneShard),
            ("shutdown", Scope::OneNode),
            ("eval x 0", Scope::KeylessScript),
            ("eval x 1 k", Scope::Script),
            ("mset a 1 b 2", Scope::SplitWrite(Split::Pairs)),
            ("sinter a b", Scope::Computed),
            ("script kill", Scope::Nodes(Join::Any)),
            ("subscribe news _", Scope::Listen(Listen::One)),
            ("psubscribe news:*", Scope::Listen(Listen::One)),
            ("psubscribe *", Scope::Listen(Listen::Keyspace)),
            ("psubscribe __key*__:*", Scope::Listen(Listen::Keyspace)),
            ("subscribe news __keyevent@0__:set", Scope::Listen(Listen::Keyspace)),
            ("client reply off", Scope::Unsupported),
        ];
        for (line, expected) in cases {
            assert_eq!(scope(&split_args(line.as_bytes()).unwrap()), expected, "{line}");
        }
        assert!(names_all_keys(b"return redis.call('KEYS', '*')") && !names_all_keys(b"return KEYS[1]"));
    }
}
