//! The key specifications in `COMMAND INFO`: which arguments are keys, and how the command accesses them.

use kv_data::command::row::{Access, KeyFlags};

use crate::command::{CommandSpec, Flags, KeySpec};
use crate::resp::Reply;

/// The index at which the search for keys begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Begin {
    At(usize),
    /// After this keyword, searching for it from the given index. A negative index counts from the end.
    Behind(&'static str, i32),
    Unknown,
}

/// How to find the keys from the start index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Find {
    /// Every `step`-th argument up to `last` (negative: counted from the end). If `limit` is above 1, only the first `1
    /// / limit` of these.
    Range {
        last: i32,
        step: usize,
        limit: usize,
    },
    /// The first argument is the number of keys. Every `step`-th argument after that count is a key.
    Counted {
        step: usize,
    },
    Unknown,
}

const ONE: Find = Find::Range { last: 0, step: 1, limit: 0 };

/// The key positions. For a container command, only the subcommands have keys.
fn keys(spec: &CommandSpec) -> KeySpec {
    if spec.flags.contains(Flags::CONTAINER) { KeySpec::None } else { spec.keys }
}

/// The positions of each group of keys, in order.
fn places(spec: &CommandSpec, groups: usize) -> Vec<(Begin, Find)> {
    let behind = |word, from| (Begin::Behind(word, from), ONE);
    let until = |last: i32, first: usize, step| {
        let last = if last < 0 { last } else { last.saturating_sub_unsigned(first as u32) };
        (Begin::At(first), Find::Range { last, step, limit: 0 })
    };
    match keys(spec) {
        KeySpec::None => Vec::new(),
        KeySpec::Range { first, last, step } if groups < 2 => vec![until(last, first, step)],
        KeySpec::Range { first, last, step } => vec![(Begin::At(first), ONE), until(last, first + 1, step)],
        KeySpec::Numbered { count_at, also } => {
            let also = also.into_iter().map(|also| (Begin::At(also), ONE));
            also.chain([(Begin::At(count_at), Find::Counted { step: 1 })]).collect()
        }
        KeySpec::NumberedPairs { count_at } => vec![(Begin::At(count_at), Find::Counted { step: 2 })],
        KeySpec::Behind { first, word } => {
            let rest = Find::Range { last: -1, step: 1, limit: 0 };
            vec![(Begin::At(first), ONE), (Begin::Behind(word, -2), rest)]
        }
        KeySpec::FirstAndStore { options_at } => {
            let from = i32::try_from(options_at).unwrap_or(i32::MAX);
            vec![(Begin::At(1), ONE), behind("STORE", from), behind("STOREDIST", from)]
        }
        KeySpec::Streams => {
            // The consumer group may itself be named STREAMS, so start the search after it.
            let from = if spec.flags.contains(Flags::WRITE) { 4 } else { 1 };
            vec![(Begin::Behind("STREAMS", from), Find::Range { last: -1, step: 1, limit: 2 })]
        }
    }
}

/// The first key, last key and step, for clients that do not support key specifications.
pub(super) fn range(spec: &CommandSpec) -> (i64, i64, i64) {
    match keys(spec) {
        KeySpec::Range { first, last, step } => (first as i64, i64::from(last), step as i64),
        KeySpec::Numbered { also: Some(also), .. } => (also as i64, also as i64, 1),
        KeySpec::Behind { first, .. } => (first as i64, first as i64, 1),
        KeySpec::FirstAndStore { .. } => (1, 1, 1),
        KeySpec::None
        | KeySpec::Numbered { also: None, .. }
        | KeySpec::NumberedPairs { .. }
        | KeySpec::Streams => (0, 0, 0),
    }
}

/// Replies with the key specifications of a command.
pub(super) fn reply_specifications(reply: &mut Reply<'_>, spec: &CommandSpec, access: &[Access]) {
    let places = places(spec, access.len());
    reply.set(places.len());
    for (place, access) in places.into_iter().zip(access.iter().chain(access.last().into_iter().cycle())) {
        let is_unknown = access.flags.contains(KeyFlags::UNKNOWN);
        let (begin, find) = if is_unknown { (Begin::Unknown, Find::Unknown) } else { place };
        reply.map(3);
        reply_flags(reply.field("flags"), access.flags);
        reply.bulk(b"begin_search");
        match begin {
            Begin::At(index) => search(reply, "index", &[("index", index as i64)]),
            Begin::Behind(word, from) => {
                reply_type(reply, "keyword");
                reply.map(2);
                reply.field("keyword").bulk(word.as_bytes());
                reply.field("startfrom").integer(from.into());
            }
            Begin::Unknown => search(reply, "unknown", &[]),
        }
        reply.bulk(b"find_keys");
        match find {
            Find::Range { last, step, limit } => {
                let numbers = [("lastkey", last.into()), ("keystep", step as i64), ("limit", limit as i64)];
                search(reply, "range", &numbers);
            }
            Find::Counted { step } => {
                search(reply, "keynum", &[("keynumidx", 0), ("firstkey", 1), ("keystep", step as i64)]);
            }
            Find::Unknown => search(reply, "unknown", &[]),
        }
    }
}

fn reply_type(reply: &mut Reply<'_>, name: &str) {
    reply.map(2);
    reply.field("type").bulk(name.as_bytes());
    reply.bulk(b"spec");
}

fn search(reply: &mut Reply<'_>, name: &str, numbers: &[(&str, i64)]) {
    reply_type(reply, name);
    reply.map(numbers.len());
    for (name, number) in numbers {
        reply.field(name).integer(*number);
    }
}

/// Replies with a key's flags. As in Redis, only the two-letter flags are uppercase.
pub(super) fn reply_flags(reply: &mut Reply<'_>, flags: KeyFlags) {
    let shown = flags - KeyFlags::UNKNOWN;
    reply.set(shown.iter().count());
    for (name, _) in shown.iter_names() {
        reply.simple(&if name.len() == 2 { name.to_owned() } else { name.to_ascii_lowercase() });
    }
}
