//! The categories of commands. ACLs and tools use them to choose many commands at once.

use crate::command::{CommandSpec, Flags, Group};

/// The categories that a command is in.
pub(crate) fn categories(spec: &CommandSpec) -> Vec<&'static str> {
    let has = |flag: Flags| spec.flags.contains(flag);
    if has(Flags::CONTAINER) && spec.name != "command" {
        return vec!["@slow"]; // its subcommands say what they are
    }
    let by_flag = [
        (has(Flags::WRITE), "@write"),
        (has(Flags::READONLY) && spec.group != Group::Scripting, "@read"),
        (has(Flags::ADMIN) || is_telling(spec), "@admin"),
        (has(Flags::ADMIN) || is_telling(spec) || is_dangerous(spec), "@dangerous"),
        (has(Flags::PUBSUB), "@pubsub"),
        (has(Flags::BLOCKING), "@blocking"),
        (has(Flags::FAST), "@fast"),
        (!has(Flags::FAST), "@slow"),
    ];
    let by_flag = by_flag.into_iter().filter(|(is_in, _)| *is_in).map(|(_, name)| name);
    by_subject(spec).iter().copied().chain(by_flag).collect()
}

/// Whether a command shows facts that only administrators should know, though it administrates nothing.
fn is_telling(spec: &CommandSpec) -> bool {
    ["lastsave", "role"].contains(&spec.name)
}

/// Whether a command can do much harm or take long, though ordinary clients may need it.
fn is_dangerous(spec: &CommandSpec) -> bool {
    const DANGEROUS: [&str; 10] = [
        "flushall",
        "flushdb",
        "info",
        "keys",
        "migrate",
        "restore",
        "restore-asking",
        "sort",
        "sort_ro",
        "swapdb",
    ];
    DANGEROUS.contains(&spec.name)
}

/// The categories that follow from the command's subject.
fn by_subject(spec: &CommandSpec) -> &'static [&'static str] {
    match spec.name {
        "asking" | "command" | "readonly" | "readwrite" | "wait" | "waitaof" => return &["@connection"],
        "clusterscan" | "dbsize" | "flushall" | "flushdb" | "restore-asking" | "swapdb" => {
            return &["@keyspace"];
        }
        "cluster" if spec.flags.contains(Flags::WRITE) => return &["@keyspace"],
        "sort" | "sort_ro" => return &["@set", "@sortedset", "@list"],
        _ => {}
    }
    match spec.group {
        Group::Generic => &["@keyspace"],
        Group::String => &["@string"],
        Group::Bitmap => &["@bitmap"],
        Group::HyperLogLog => &["@hyperloglog"],
        Group::Hash => &["@hash"],
        Group::List => &["@list"],
        Group::Set => &["@set"],
        Group::SortedSet => &["@sortedset"],
        Group::Geo => &["@geo"],
        Group::Stream => &["@stream"],
        Group::Bloom => &["@bloom"],
        Group::Connection => &["@connection"],
        Group::Transactions => &["@transaction"],
        Group::Scripting => &["@scripting"],
        // For these groups the flag `PUBSUB` decides, not the group.
        Group::Server | Group::Cluster | Group::PubSub => &[],
    }
}
