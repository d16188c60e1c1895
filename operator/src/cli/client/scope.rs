//! Which nodes a command is sent to, so that its reply is true of the whole cluster.

use super::reply::number;

/// A command with its arguments.
pub(super) type Words = [Vec<u8>];

/// Where a command runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// At the master of its keys. Without keys at any node.
    Keys,
    /// As `Keys`; with keys of several slots, key by key.
    Split(Split),
    /// A script or function with keys. Its errors may be its own, and are no reason to run it again.
    Script,
    /// One without keys, which sees only the shard that runs it.
    KeylessScript,
    /// At the master of a slot.
    Slot(u16),
    /// At each master.
    Masters(Join),
    /// At each node, as its effect is not replicated.
    Nodes(Join),
    /// At one master after the other.
    Scan,
    /// At the master of the only shard. Several shards need `--node`.
    OneShard,
    /// Only with `--node`.
    OneNode,
    /// It changes the connection, and is repeated on each new one.
    Setting,
    /// Messages follow it for as long as the connection lasts.
    Listen(Listen),
    Multi,
    Exec,
    Discard,
    Watch,
    Unwatch,
    Reset,
    /// It would break the order of requests and replies.
    Unsupported,
}

/// How a command is taken apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Split {
    /// Keys, with a value for each in the reply.
    Values,
    /// Keys, with their number as the reply.
    Count,
    /// Keys and values in turn.
    Pairs,
}

/// How the replies of several nodes are shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Join {
    /// Each below the name of its node.
    Each,
    /// Once if all are the same, otherwise as `Each`.
    Same,
    /// As `Same`. The command is repeated if slots have moved meanwhile.
    Flush,
    /// The first that is no error.
    Any,
    Sum,
    Least,
    /// The items of all lists.
    Concat,
    /// One of those that are no nil.
    Random,
}

/// Who sends the messages that a command asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Listen {
    /// Any node, or that of a shard channel.
    One,
    /// Each master sends its own keyspace notifications, and all send the other messages.
    Keyspace,
    /// Each master sends its own.
    Monitor,
}

/// How the channels of keyspace notifications begin.
pub(super) const NOTIFICATIONS: [&[u8]; 2] = [b"__keyspace@", b"__keyevent@"];

/// A word of a command in lower case; empty if there is none.
pub(super) fn word(words: &Words, index: usize) -> String {
    const LONGEST: usize = 64;
    let word = words.get(index).map_or(&[][..], |word| word.get(..LONGEST).unwrap_or(word));
    String::from_utf8_lossy(word).to_ascii_lowercase()
}

/// Where a command runs.
pub(super) fn scope(words: &Words) -> Scope {
    use Join::{Any, Concat, Each, Flush, Least, Random, Same, Sum};
    let arguments = words.get(1..).unwrap_or_default();
    let third = words.get(2).and_then(|word| number::<u16>(word));
    match (word(words, 0).as_str(), word(words, 1).as_str()) {
        ("mget", _) => Scope::Split(Split::Values),
        ("del" | "unlink" | "exists" | "touch", _) => Scope::Split(Split::Count),
        ("mset", _) if arguments.len().is_multiple_of(2) => Scope::Split(Split::Pairs),
        ("eval" | "eval_ro" | "evalsha" | "evalsha_ro" | "fcall" | "fcall_ro", _) => {
            if third == Some(0) {
                Scope::KeylessScript
            } else {
                Scope::Script
            }
        }
        ("dbsize", _) => Scope::Masters(Sum),
        ("keys", _) | ("pubsub", "shardchannels") => Scope::Masters(Concat),
        ("randomkey", _) => Scope::Masters(Random),
        ("flushall" | "flushdb", _) => Scope::Masters(Flush),
        ("wait", _) => Scope::Masters(Least),
        ("scan", _) => Scope::Scan,
        ("script" | "function", "kill") => Scope::Nodes(Any),
        ("config", "set" | "resetstat" | "rewrite") => Scope::Nodes(Same),
        ("save" | "bgsave" | "bgrewriteaof", _)
        | ("script", "load" | "flush" | "exists")
        | ("function", "load" | "delete" | "flush" | "restore")
        | ("client", "pause" | "unpause")
        | ("slowlog" | "commandlog", "reset")
        | ("memory", "purge")
        | ("config", "get") => Scope::Masters(Same),
        ("memory", "usage") | ("slowlog" | "commandlog" | "latency" | "memory" | "pubsub", "help") => {
            Scope::Keys
        }
        (
            "info" | "role" | "lastsave" | "waitaof" | "slowlog" | "commandlog" | "latency" | "memory"
            | "pubsub",
            _,
        )
        | ("client", "list")
        | ("acl", "log")
        | ("function", "stats")
        | ("cluster", "slot-stats" | "myid" | "myshardid" | "links") => Scope::Masters(Each),
        ("cluster", "countkeysinslot" | "getkeysinslot" | "flushslot") => {
            third.map_or(Scope::Keys, Scope::Slot)
        }
        ("swapdb" | "debug" | "waitoffset", _) | ("client", "kill" | "unblock") => Scope::OneShard,
        ("shutdown" | "replicaof" | "slaveof" | "failover" | "kvfault", _)
        | ("cluster", "failover" | "reset" | "forget" | "meet" | "replicate") => Scope::OneNode,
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
        _ => Scope::Keys,
    }
}

/// Whether keyspace notifications may come on a channel, or on those that a pattern matches.
fn may_notify(channel: &[u8], is_pattern: bool) -> bool {
    let special = channel.iter().position(|byte| is_pattern && b"*?[\\".contains(byte));
    let fixed = special.and_then(|end| channel.get(..end));
    NOTIFICATIONS
        .iter()
        .any(|start| channel.starts_with(start) || fixed.is_some_and(|fixed| start.starts_with(fixed)))
}

/// Whether the text of a script names a command on all keys.
pub(super) fn names_all_keys(script: &[u8]) -> bool {
    const COMMANDS: [&str; 7] = ["keys", "scan", "dbsize", "randomkey", "flushdb", "flushall", "swapdb"];
    let mut strings = script.split(|byte| b"'\"".contains(byte));
    strings.any(|text| COMMANDS.iter().any(|name| text.eq_ignore_ascii_case(name.as_bytes())))
}

/// Whether the reply is a text of many lines, which is shown without quotes.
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
    use kv_core::directive::split_args;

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
            ("mset a 1 b", Scope::Keys),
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
