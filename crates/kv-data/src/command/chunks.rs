//! Predicts which chunks ("parts") of a collection a request will read, so that background threads can
//! prefetch them. This is only an optimization: a command loads any missing chunk itself.

use super::data::{resolve_index, resolve_range};
use super::{Args, streams, zranges};
use crate::keyspace::tier::Fetch;
use crate::keyspace::{Keyspace, ResidentEntry};
use crate::value::chunked::Chunked;
use crate::value::stream::StreamId;
use crate::value::{List, Stream, ValueRef, ZSet};

/// Maximum number of elements to prefetch for a scan or a pop.
const MAX: usize = 256;
/// Maximum length of a formatted number.
const NUMBER: usize = 24;

/// The disk reads needed for one key of a request.
#[derive(Debug)]
pub struct Missing {
    /// The chunks that are not in memory.
    pub fetches: Vec<Fetch>,
    /// Whether loading these chunks may reveal more chunks to fetch.
    pub leads_on: bool,
}

/// Returns the chunks of `entry` that command `name` needs and that are not in memory. `at` is the key's
/// argument index.
#[must_use]
#[doc(hidden)]
pub fn missing(
    keyspace: &Keyspace,
    name: &str,
    args: Args<'_>,
    at: usize,
    entry: &ResidentEntry<'_>,
) -> Missing {
    let mut leads_on = false;
    let fetches =
        keyspace.missing_chunks(entry.key, entry.value, || match (entry.value, entry.value.chunked()) {
            (ValueRef::List(list), _) => touch_list(name, args, at, list),
            (ValueRef::Stream(stream), _) => _ = touch_stream(name, args, at, stream),
            (ValueRef::ZSet(set), Some(chunked)) => {
                touch_names(name, args, chunked);
                leads_on = touch_order(name, args, set, chunked);
            }
            (_, chunked) => chunked.into_iter().for_each(|chunked| touch_names(name, args, chunked)),
        });
    Missing { leads_on: leads_on && !fetches.is_empty(), fetches }
}

/// Finds `word` at or after index `from`, and returns the index that follows it.
fn behind(args: Args<'_>, from: usize, word: &str) -> Option<usize> {
    (from..args.len()).find(|index| args.is(*index, word)).map(|index| index + 1)
}

/// Parses the count at `index`, defaulting to 1.
fn count(args: Args<'_>, index: Option<usize>) -> usize {
    let count = index.and_then(|index| usize::try_from(args.integer(index).ok()?).ok());
    count.unwrap_or(1).min(MAX)
}

fn touch_names(name: &str, args: Args<'_>, chunked: &Chunked) {
    let rest = args.from(2);
    match name {
        "hget" | "hmget" | "hexists" | "hstrlen" | "hdel" | "sismember" | "smismember" | "srem"
        | "zscore" | "zmscore" | "zrem" | "geopos" | "geohash" | "geodist" => {
            rest.iter().for_each(|name| chunked.touch(name))
        }
        "hset" | "hmset" | "hsetnx" => {
            rest.as_chunks()
                .0
                .iter()
                .for_each(|[field, value]| chunked.touch_to_set(field, value.len(), None));
        }
        "hincrby" | "hincrbyfloat" => chunked.touch_to_set(args.at(2), NUMBER, None),
        "sadd" => rest.iter().for_each(|member| chunked.touch_to_set(member, 0, None)),
        "smove" => chunked.touch_to_set(args.at(3), 0, None),
        "zadd" | "zincrby" => {
            for index in (3..args.len()).rev().step_by(2) {
                let Ok(score) = args.float(index - 1) else { break };
                chunked.touch_to_set(args.at(index), 0, Some(score));
            }
        }
        "geoadd" => rest.iter().rev().step_by(3).for_each(|member| chunked.touch_to_set(member, 0, None)),
        "hscan" | "sscan" | "zscan" => {
            let cursor = args.text(2).ok().and_then(|text| text.parse().ok());
            cursor
                .into_iter()
                .for_each(|cursor| chunked.touch_to_scan(cursor, count(args, behind(args, 3, "COUNT"))));
        }
        _ => behind(args, 2, "FIELDS")
            .iter()
            .flat_map(|at| args.from(at + 1))
            .for_each(|field| chunked.touch(field)),
    }
}

/// Accesses the sorted set chunks that a rank, range or pop command needs. Returns whether loading those chunks may
/// reveal more chunks to fetch.
fn touch_order(name: &str, args: Args<'_>, set: &ZSet, chunked: &Chunked) -> bool {
    let (is_max, count) = match name {
        "zrank" | "zrevrank" => return set.locate(args.at(2)).is_none(),
        "zpopmin" | "zpopmax" => (name == "zpopmax", count(args, Some(2))),
        "bzpopmin" | "bzpopmax" => (name == "bzpopmax", 1),
        "zmpop" | "bzmpop" => (behind(args, 3, "MAX").is_some(), count(args, behind(args, 3, "COUNT"))),
        _ => return zranges::touch(name, args, set).is_some(),
    };
    let range = if is_max { set.len().saturating_sub(count)..set.len() } else { 0..count };
    set.each(range, is_max, |_, member| chunked.touch(member));
    true
}

fn touch_list(name: &str, args: Args<'_>, at: usize, list: &List) {
    let len = list.len();
    let end =
        |is_left: bool, count: usize| Some(if is_left { 0..count } else { len.saturating_sub(count)..len });
    let range = match name {
        "lpush" | "lpushx" | "blpop" | "rpush" | "rpushx" | "brpop" => end(name.contains('l'), 1),
        "lpop" | "rpop" => end(name == "lpop", count(args, Some(2))),
        "lmpop" | "blmpop" => end(behind(args, 3, "LEFT").is_some(), count(args, behind(args, 3, "COUNT"))),
        "lmove" | "blmove" => end(args.is(at + 2, "LEFT"), 1),
        "rpoplpush" | "brpoplpush" => end(at == 2, 1),
        "lindex" | "lset" => {
            args.integer(2).ok().and_then(|index| resolve_index(index, len)).map(|at| at..at + 1)
        }
        "lrange" | "ltrim" => {
            args.integer(2).ok().zip(args.integer(3).ok()).map(|(a, b)| resolve_range(a, b, len))
        }
        _ => None,
    };
    let Some((range, chunked)) = range.zip(list.chunked()) else { return };
    if name == "ltrim" {
        [range.start, range.end].into_iter().for_each(|cut| chunked.touch_items(cut..cut + 1));
    } else {
        chunked.touch_items(range);
    }
}

fn touch_stream(name: &str, args: Args<'_>, at: usize, stream: &Stream) -> Option<()> {
    let from = match name {
        "xrange" => streams::start(args.at(2)).ok()?,
        "xrevrange" => {
            return stream.entries_back(StreamId::MIN, streams::end(args.at(2)).ok()?).next().map(drop);
        }
        "xread" | "xreadgroup" => {
            let keys = (args.len() - behind(args, 1, "STREAMS")?) / 2;
            match args.at(at + keys) {
                b">" => stream.group(args.at(2))?.last.next()?,
                id => streams::start(id).ok()?,
            }
        }
        "xtrim" => StreamId::MIN,
        "xadd" if (2..8).any(|index| args.is(index, "MAXLEN") || args.is(index, "MINID")) => StreamId::MIN,
        "xidmprecord" => streams::start(args.at(4)).ok()?,
        "xdel" => streams::start(args.at(2)).ok()?,
        _ => return None,
    };
    stream.entries(from, StreamId::MAX).next().map(drop)
}
