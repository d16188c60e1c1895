//! Infers keyspace events from a command's arguments. These functions remain only for API compatibility: the
//! node does not use them, and new commands are not added here.

#![expect(deprecated)]

use crate::command::events::{Event, Events};
use crate::command::{Args, Flags, as_asked, table};
use crate::resp::parse_f64;

/// The events for `key` after a command has removed it. If the command emptied a collection, the event for
/// removing the elements comes first.
#[must_use]
#[deprecated = "handlers record their events: see `Effects::take_events`"]
pub fn of_removed(args: Args<'_>, key: &[u8]) -> Vec<Event> {
    let end = match name_of(args) {
        "rename" | "renamenx" => "rename_from",
        "move" => "move_from",
        "flushdb" | "flushall" => return Vec::new(),
        _ => "del",
    };
    let collections = Events::LIST | Events::SET | Events::HASH | Events::ZSET;
    let took = |event: &Event| collections.contains(event.0) && !event.1.ends_with("store");
    let mut events: Vec<_> = of_written(args, key).into_iter().filter(took).collect();
    events.push((Events::GENERIC, end));
    events
}

/// The events for `key` after a command has written it.
#[must_use]
#[deprecated = "handlers record their events: see `Effects::take_events`"]
pub fn of_written(args: Args<'_>, key: &[u8]) -> Vec<Event> {
    let name = name_of(args);
    let has = |from: usize, word: &str| (from..args.len()).any(|index| args.is(index, word));
    // The index of the first argument after the keys. `count_at` is the index of the key count, and `each` is
    // the number of arguments per key.
    let after_keys = |count_at: usize, each: usize| {
        let keys = args.integer(count_at).ok().and_then(|count| usize::try_from(count).ok()).unwrap_or(0);
        keys.saturating_mul(each).saturating_add(count_at + 1)
    };
    let event = match name {
        "set" | "setnx" | "setex" | "psetex" | "getset" | "mset" | "msetnx" | "msetex" | "bitop" => {
            (Events::STRING, "set")
        }
        "incr" | "incrby" | "decr" | "decrby" => (Events::STRING, "incrby"),
        "setbit" | "bitfield" => (Events::STRING, "setbit"),
        "pfadd" | "pfmerge" => (Events::STRING, "pfadd"),
        "append" | "setrange" | "incrbyfloat" => (Events::STRING, name),
        "lmove" | "blmove" | "rpoplpush" | "brpoplpush" => return of_moved_element(args, key),
        "lpush" | "lpushx" => (Events::LIST, "lpush"),
        "rpush" | "rpushx" => (Events::LIST, "rpush"),
        "lpop" | "blpop" => (Events::LIST, "lpop"),
        "rpop" | "brpop" => (Events::LIST, "rpop"),
        "lmpop" => (Events::LIST, if args.is(after_keys(1, 1), "left") { "lpop" } else { "rpop" }),
        "blmpop" => (Events::LIST, if args.is(after_keys(2, 1), "left") { "lpop" } else { "rpop" }),
        "linsert" | "lset" | "lrem" | "ltrim" => (Events::LIST, name),
        "sort" => (Events::LIST, "sortstore"),
        "smove" => (Events::SET, if args.at(1) == key { "srem" } else { "sadd" }),
        "sadd" | "srem" | "spop" | "sinterstore" | "sunionstore" | "sdiffstore" => (Events::SET, name),
        "hset" | "hmset" | "hsetnx" | "hsetex" => (Events::HASH, "hset"),
        "hexpire" | "hpexpire" | "hexpireat" | "hpexpireat" => (Events::HASH, "hexpire"),
        "hgetex" => (Events::HASH, if args.is(2, "persist") { "hpersist" } else { "hexpire" }),
        "hpersist" => (Events::HASH, name),
        "hdel" | "hgetdel" => (Events::HASH, "hdel"),
        "hincrby" | "hincrbyfloat" => (Events::HASH, name),
        "zadd" => {
            let options = (2..args.len()).take_while(|index| parse_f64(args.at(*index)).is_none());
            (
                Events::ZSET,
                if options.into_iter().any(|index| args.is(index, "incr")) { "zincr" } else { "zadd" },
            )
        }
        "zincrby" => (Events::ZSET, "zincr"),
        "geoadd" => (Events::ZSET, "zadd"),
        "georadius" | "georadiusbymember" => (Events::ZSET, "georadiusstore"),
        "bzpopmin" => (Events::ZSET, "zpopmin"),
        "bzpopmax" => (Events::ZSET, "zpopmax"),
        "zmpop" => (Events::ZSET, if args.is(after_keys(1, 1), "min") { "zpopmin" } else { "zpopmax" }),
        "bzmpop" => (Events::ZSET, if args.is(after_keys(2, 1), "min") { "zpopmin" } else { "zpopmax" }),
        "xgroup" => (Events::STREAM, of_group(args)),
        "xdelex" | "xackdel" => (Events::STREAM, "xdel"),
        "bf.reserve" | "bf.load" => (Events::GENERIC, "bloom.reserve"),
        "bf.insert" if !has(2, "items") => (Events::GENERIC, "bloom.reserve"),
        "bf.add" | "bf.madd" | "bf.insert" | "bf.loadchunk" => (Events::GENERIC, "bloom.add"),
        "getex" => (Events::GENERIC, if has(2, "persist") { "persist" } else { "expire" }),
        "expire" | "pexpire" | "expireat" | "pexpireat" => (Events::GENERIC, "expire"),
        "rename" | "renamenx" => (Events::GENERIC, "rename_to"),
        "move" => (Events::GENERIC, "move_to"),
        "copy" => (Events::GENERIC, "copy_to"),
        "restore" | "restore-asking" => (Events::GENERIC, "restore"),
        _ if name.starts_with('z') || name.starts_with("geo") => (Events::ZSET, name),
        _ if name.starts_with('x') => (Events::STREAM, name),
        _ => (Events::GENERIC, name),
    };
    let has_time = |from: usize| ["ex", "px", "exat", "pxat"].into_iter().any(|word| has(from, word));
    if name == "hsetex" {
        let mut options = (2..args.len()).take_while(|index| !args.is(*index, "fields"));
        let expires =
            options.any(|index| ["ex", "px", "exat", "pxat"].iter().any(|word| args.is(index, word)));
        return std::iter::once(event).chain(expires.then_some((Events::HASH, "hexpire"))).collect();
    }
    let expires = match name {
        "setex" | "psetex" => true,
        "set" => has_time(3),
        "msetex" => has_time(after_keys(1, 2)),
        _ => false,
    };
    let expiry = expires.then_some((Events::GENERIC, "expire"));
    std::iter::once(event).chain(expiry).collect()
}

/// The key and event for a command that changed a stream's metadata but not its entries.
#[must_use]
#[deprecated = "handlers record their events: see `Effects::take_events`"]
pub fn of_stream(args: Args<'_>) -> Option<(&[u8], Event)> {
    match name_of(args) {
        "xgroup" => Some((args.at(2), (Events::STREAM, of_group(args)))),
        "xsetid" => Some((args.at(1), (Events::STREAM, "xsetid"))),
        _ => None,
    }
}

/// The key whose events are published first when a command changes several, namely the destination list of a
/// move. `None` means that events follow the order of the changes.
#[must_use]
#[deprecated = "handlers record their events: see `Effects::take_events`"]
pub fn first_told(args: Args<'_>) -> Option<&[u8]> {
    matches!(name_of(args), "lmove" | "blmove" | "rpoplpush" | "brpoplpush").then(|| args.at(2))
}

/// The keys that a command reads, and for which it emits key miss events. Destination keys are excluded.
#[must_use]
#[deprecated = "handlers record their events: see `Effects::take_events`"]
pub fn read_keys(args: Args<'_>) -> Vec<&[u8]> {
    let spec = table::lookup(args.at(0)).map(|spec| as_asked(spec, args));
    let Some(spec) = spec else { return Vec::new() };
    let keys = spec.keys.positions(args).into_iter().map(|index| args.at(index));
    let is_operand = |index: usize| index > 3 && ["ifeq", "ifne"].iter().any(|word| args.is(index - 1, word));
    let is_get = |index| args.is(index, "get") && !is_operand(index);
    match spec.name {
        "copy" | "sort" | "georadius" | "georadiusbymember" => keys.take(1).collect(),
        "set" if (3..args.len()).any(is_get) => keys.collect(),
        "pfmerge" => keys.collect(),
        name if name == "object" || !spec.flags.intersects(Flags::READONLY | Flags::LOOKUP) => Vec::new(),
        name if name == "bitop" || name.ends_with("store") => keys.skip(1).collect(),
        _ => keys.collect(),
    }
}

/// The name of the command in the table.
fn name_of(args: Args<'_>) -> &'static str {
    table::lookup(args.at(0)).map_or("", |spec| spec.name)
}

/// The events for `key` when an element moves from the first key's list to the second's. The two keys may be
/// the same.
fn of_moved_element(args: Args<'_>, key: &[u8]) -> Vec<Event> {
    let by_name = args.len() < 5;
    let pushed = if by_name || args.is(4, "left") { "lpush" } else { "rpush" };
    let popped = if by_name || args.is(3, "right") { "rpop" } else { "lpop" };
    let push = (args.at(2) == key).then_some((Events::LIST, pushed));
    let pop = (args.at(1) == key).then_some((Events::LIST, popped));
    push.into_iter().chain(pop).collect()
}

fn of_group(args: Args<'_>) -> &'static str {
    let events = ["xgroup-create", "xgroup-createconsumer", "xgroup-delconsumer", "xgroup-destroy"];
    let is = |event: &&str| event.strip_prefix("xgroup-").is_some_and(|word| args.is(1, word));
    events.into_iter().find(is).unwrap_or("xgroup-setid")
}
