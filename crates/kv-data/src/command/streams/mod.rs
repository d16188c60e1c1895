//! Commands on streams.

mod claims;
mod entries;
mod groups;
mod idempotence;
mod info;
mod read;
mod references;
mod release;

use super::data::length;
use super::{CommandError, DataHandler};
use crate::keyspace::{At, Keyspace};
use crate::resp::{Meter, Reply, Shortfall};
use crate::value::Stream;
use crate::value::stream::{Entry, Group, StreamId};

crate::commands! { DataHandler, Stream;
    "xadd" -5 [WRITE DENYOOM FAST] => entries::xadd, keys: FIRST [Value(RW UPDATE)], acl: [STREAM], proxy: Forward,
        merge: Primary,
        summary: "Appends an entry to a stream, and returns the entry's ID.",
        usage: "key [NOMKSTREAM] [KEEPREF | DELREF | ACKED] [IDMPAUTO pid | IDMP pid iid] [<MAXLEN | MINID> [= | ~] threshold [LIMIT count]] <* | id> <field value>...",
        since: "5.0.0", complexity: "O(log N), where N is the length of the stream. Trimming takes additional time.",
        tips: "nondeterministic_output",
        history: ["6.2.0" "New options: NOMKSTREAM, MINID and LIMIT.",
            "7.0.0" "The server can generate the sequence number of an ID: ms-*."];
    "xtrim" -4 [WRITE DELETES] => entries::xtrim, keys: FIRST [Value(RW DELETE)], acl: [STREAM], proxy: Forward, merge: Primary,
        summary: "Trims a stream by deleting its oldest entries.",
        usage: "key <MAXLEN | MINID> [= | ~] threshold [LIMIT count] [KEEPREF | DELREF | ACKED]", since: "5.0.0",
        complexity: "O(N), where N is the number of entries removed.", tips: "nondeterministic_output",
        history: ["6.2.0" "New options: MINID and LIMIT."];
    "xdel" -3 [WRITE DELETES FAST] => entries::xdel, keys: FIRST [Value(RW DELETE)], acl: [STREAM], proxy: Forward, merge: Primary,
        summary: "Removes stream entries by ID.", usage: "key id...",
        since: "5.0.0",
        complexity: "O(M log N), where M is the number of entries processed and N is the length of the stream or of the \
            group's pending entries list.";
    "xdelex" -5 [WRITE DELETES FAST] => references::xdelex, keys: FIRST [Value(RW DELETE)], acl: [STREAM], proxy: Forward,
        merge: Primary,
        summary: "Deletes stream entries, with a policy for entries that consumer groups still reference.",
        usage: "key [KEEPREF | DELREF | ACKED] IDS count id...", since: "8.2.0",
        complexity: "O(M log N), where M is the number of entries processed and N is the length of the stream or of the \
            group's pending entries list.";
    "xackdel" -6 [WRITE DELETES FAST] => references::xackdel, keys: FIRST [Value(RW UPDATE DELETE)], acl: [STREAM],
        proxy: Forward, merge: Primary,
        summary: "Acknowledges stream entries for a consumer group, and deletes them.",
        usage: "key group [KEEPREF | DELREF | ACKED] IDS count id...", since: "8.2.0",
        complexity: "O(M log N), where M is the number of entries processed and N is the length of the stream or of the \
            group's pending entries list.";
    "xrange" -4 [READONLY] => |ctx, args| entries::range(ctx, args, false),
        keys: FIRST [Value(RO ACCESS)], acl: [STREAM], proxy: Forward,
        summary: "Returns the stream entries in an ID range, oldest first.", usage: "key start end [COUNT count]",
        since: "5.0.0", complexity: "O(log N + M), where N is the length of the stream and M is the number of entries returned.",
        history: ["6.2.0" "Accepts exclusive bounds."];
    "xrevrange" -4 [READONLY] => |ctx, args| entries::range(ctx, args, true),
        keys: FIRST [Value(RO ACCESS)], acl: [STREAM], proxy: Forward,
        summary: "Returns the stream entries in an ID range, newest first.",
        usage: "key end start [COUNT count]", since: "5.0.0",
        complexity: "O(log N + M), where N is the length of the stream and M is the number of entries returned.",
        history: ["6.2.0" "Accepts exclusive bounds."];
    "xlen" 2 [READONLY FAST] => |ctx, args| length(ctx, args, Stream::len), keys: FIRST [Value(RO)], acl: [STREAM], proxy: Forward,
        summary: "Returns a stream's length.", usage: "key", since: "5.0.0", complexity: "O(1)";
    "xsetid" -3 [WRITE DENYOOM FAST] => entries::xsetid, keys: FIRST [Value(RW UPDATE)], acl: [STREAM], proxy: Forward,
        merge: Primary,
        summary: "Sets a stream's last ID and related metadata.",
        usage: "key last-id [ENTRIESADDED entries-added] [MAXDELETEDID max-deleted-id]", since: "5.0.0",
        complexity: "O(log N), where N is the number of entries, groups or consumers.",
        history: ["7.0.0" "New options: ENTRIESADDED and MAXDELETEDID."];
    "xcfgset" -2 [WRITE FAST] => idempotence::xcfgset, keys: FIRST [Value(RW UPDATE)], acl: [STREAM], proxy: Forward,
        merge: Primary,
        summary: "Sets how many idempotent IDs a stream remembers, and for how long.",
        usage: "key [IDMP-DURATION seconds] [IDMP-MAXSIZE count]", since: "8.6.0",
        complexity: "O(N), where N is the number of idempotent IDs, which a change discards.";
    "xidmprecord" 5 [WRITE DENYOOM FAST] => idempotence::xidmprecord, keys: FIRST [Value(RW UPDATE)], acl: [STREAM],
        proxy: Forward, merge: Primary,
        summary: "Records a producer's idempotent ID for an existing stream entry.", usage: "key pid iid id",
        since: "8.6.2", complexity: "O(log N), where N is the number of entries or idempotent IDs.";
    "xread" -4 [READONLY BLOCKING MOVABLE_KEYS] => read::xread, keys: Streams [Value(RO ACCESS)], acl: [STREAM],
        proxy: Split(Streams),
        summary: "Returns the stream entries after the specified IDs, optionally blocking until entries arrive.",
        usage: "[COUNT count] [BLOCK milliseconds] STREAMS key... id...", since: "5.0.0",
        complexity: "O(log N + M), where N is the length of the stream and M is the number of entries returned.";
    "xreadgroup" -7 [WRITE BLOCKING MOVABLE_KEYS LOOKUP] => read::xreadgroup, keys: Streams [ChangeByRead(RO ACCESS)],
        acl: [STREAM], proxy: Forward, merge: Primary,
        summary: "Reads new or pending entries for a consumer in a group, optionally blocking until entries arrive.",
        usage: "GROUP group consumer [COUNT count] [BLOCK milliseconds] [CLAIM min-idle-time] [NOACK] STREAMS key... id...",
        since: "5.0.0",
        complexity: "O(M log N), where M is the number of entries processed and N is the length of the stream or of the \
            group's pending entries list.";
    "xgroup" -2 [WRITE DENYOOM] => groups::xgroup, keys: SECOND, acl: [], proxy: Forward, merge: Primary,
        summary: "Manages consumer groups.", usage: "", since: "5.0.0",
        complexity: "Depends on the subcommand.",
        subcommands: {
            "xgroup|create" -5 [WRITE DENYOOM], keys: SECOND [Value(RW INSERT)], acl: [STREAM], proxy: Forward,
                merge: Primary,
                summary: "Creates a consumer group for a stream.", usage: "key group <id | $> [MKSTREAM] [ENTRIESREAD entries-read]",
                since: "5.0.0", complexity: "O(log N), where N is the number of entries, groups or consumers.",
                history: ["7.0.0" "New option: ENTRIESREAD."];
            "xgroup|createconsumer" 5 [WRITE DENYOOM], keys: SECOND [Value(RW INSERT)], acl: [STREAM], proxy: Forward,
                merge: Primary,
                summary: "Adds a consumer to a group.", usage: "key group consumer", since: "6.2.0",
                complexity: "O(log N), where N is the number of entries, groups or consumers.";
            "xgroup|delconsumer" 5 [WRITE DELETES], keys: SECOND [Value(RW DELETE)], acl: [STREAM], proxy: Forward, merge: Primary,
                summary: "Deletes a consumer of a group.", usage: "key group consumer", since: "5.0.0",
                complexity: "O(N log N), where N is the number of pending entries.";
            "xgroup|destroy" 4 [WRITE DELETES], keys: SECOND [Value(RW DELETE)], acl: [STREAM], proxy: Forward, merge: Primary,
                summary: "Deletes a consumer group.", usage: "key group", since: "5.0.0",
                complexity: "O(N log N), where N is the number of pending entries.";
            "xgroup|help" 2 [LOADING STALE], keys: None, acl: [STREAM], proxy: Forward,
                summary: "Lists the subcommands.", usage: "", since: "5.0.0", complexity: "O(1)";
            "xgroup|setid" -5 [WRITE], keys: SECOND [Value(RW UPDATE)], acl: [STREAM], proxy: Forward, merge: Primary,
                summary: "Sets a consumer group's last delivered ID.", usage: "key group <id | $> [ENTRIESREAD entries-read]",
                since: "5.0.0", complexity: "O(log N), where N is the number of entries, groups or consumers.",
                history: ["7.0.0" "New option: ENTRIESREAD."];
        };
    "xinfo" -2 [READONLY] => info::xinfo, keys: SECOND, acl: [], proxy: Forward,
        summary: "Inspects streams, groups and consumers.", usage: "", since: "5.0.0",
        complexity: "Depends on the subcommand.",
        subcommands: {
            "xinfo|consumers" 4 [READONLY], keys: SECOND [Value(RO ACCESS)], acl: [STREAM], proxy: Forward,
                summary: "Describes the consumers of a group.", usage: "key group", since: "5.0.0",
                complexity: "O(N), where N is the number of groups, consumers and entries in the reply.", tips: "nondeterministic_output",
                history: ["7.2.0" "idle is now the time since the last read attempt. The new inactive field is the time \
                     since the last successful read."];
            "xinfo|groups" 3 [READONLY], keys: SECOND [Value(RO ACCESS)], acl: [STREAM], proxy: Forward,
                summary: "Describes the consumer groups of a stream.", usage: "key", since: "5.0.0",
                complexity: "O(N), where N is the number of groups, consumers and entries in the reply.",
                history: ["7.0.0" "New fields: entries-read and lag."];
            "xinfo|help" 2 [LOADING STALE], keys: None, acl: [STREAM], proxy: Forward,
                summary: "Lists the subcommands.", usage: "", since: "5.0.0", complexity: "O(1)";
            "xinfo|stream" -3 [READONLY], keys: SECOND [Value(RO ACCESS)], acl: [STREAM], proxy: Forward,
                summary: "Describes a stream.", usage: "key [FULL [COUNT count]]", since: "5.0.0",
                complexity: "O(N), where N is the number of groups, consumers and entries in the reply.",
                history: ["6.0.0" "New option: FULL.",
                    "7.0.0" "New fields: max-deleted-entry-id, entries-added, recorded-first-entry-id, entries-read and lag.",
                    "7.2.0" "seen-time is now the time of the last read attempt. The new active-time field is \
                         the time of the last successful read."];
        };
    "xack" -4 [WRITE DELETES FAST LOOKUP] => claims::xack, keys: FIRST [Value(RW UPDATE)], acl: [STREAM], proxy: Forward,
        merge: Primary,
        summary: "Acknowledges a consumer group's pending entries.",
        usage: "key group id...", since: "5.0.0",
        complexity: "O(M log N), where M is the number of entries processed and N is the length of the stream or of the \
            group's pending entries list.";
    "xnack" -7 [WRITE FAST] => release::xnack, keys: FIRST [Value(RW UPDATE)], acl: [STREAM], proxy: Forward,
        merge: Primary,
        summary: "Releases pending entries, so that any consumer can claim them immediately.",
        usage: "key group <SILENT | FAIL | FATAL> IDS numids id... [RETRYCOUNT count] [FORCE]", since: "8.8.0",
        complexity: "O(M log N), where M is the number of entries processed and N is the length of the stream or of the \
            group's pending entries list.";
    "xpending" -3 [READONLY] => claims::xpending, keys: FIRST [Value(RO ACCESS)], acl: [STREAM], proxy: Forward,
        summary: "Summarizes or lists a consumer group's pending entries.",
        usage: "key group [[IDLE min-idle-time] start end count [consumer]]", since: "5.0.0",
        complexity: "O(M log N), where M is the number of entries processed and N is the length of the stream or of the \
            group's pending entries list.",
        tips: "nondeterministic_output",
        history: ["6.2.0" "New option: IDLE.", "6.2.0" "Accepts exclusive bounds."];
    "xclaim" -6 [WRITE FAST LOOKUP] => claims::xclaim, keys: FIRST [Value(RW UPDATE)], acl: [STREAM], proxy: Forward,
        merge: Primary,
        summary: "Claims the specified pending entries for a consumer.",
        usage: "key group consumer min-idle-time id... [IDLE ms] [TIME unix-time-milliseconds] [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID lastid]",
        since: "5.0.0",
        complexity: "O(M log N), where M is the number of entries processed and N is the length of the stream or of the \
            group's pending entries list.",
        tips: "nondeterministic_output";
    "xautoclaim" -6 [WRITE FAST LOOKUP] => claims::xautoclaim, keys: FIRST [Value(RW DELETE)], acl: [STREAM],
        proxy: Forward, merge: Primary,
        summary: "Scans for idle pending entries, and claims them for a consumer.",
        usage: "key group consumer min-idle-time start [COUNT count] [JUSTID]", since: "6.2.0",
        complexity: "O(M log N), where M is the number of entries processed and N is the length of the stream or of the \
            group's pending entries list.",
        tips: "nondeterministic_output",
        history: ["7.0.0" "The reply also lists pending entries that were deleted."];
}

/// Maximum length of an ID argument.
const ID_MAX: usize = 127;

fn invalid_id() -> CommandError {
    CommandError::text("ERR Invalid stream ID specified as stream command argument")
}

/// Parses an unsigned integer. Leading zeros are allowed.
fn unsigned(text: &[u8]) -> Option<u64> {
    let digits =
        std::str::from_utf8(text).ok().filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()))?;
    digits.parse().ok()
}

/// Parses an ID. The sequence number defaults to `missing`.
fn id(text: &[u8], missing: u64) -> Result<StreamId, CommandError> {
    let parse = || {
        let mut parts = text
            .get(..ID_MAX.min(text.len()))
            .filter(|part| part.len() == text.len())?
            .splitn(2, |byte| *byte == b'-');
        let ms = unsigned(parts.next()?)?;
        Some(StreamId { ms, seq: parts.next().map_or(Some(missing), unsigned)? })
    };
    parse().ok_or_else(invalid_id)
}

/// Parses a list of IDs.
fn ids(texts: &[&[u8]]) -> Result<Vec<StreamId>, CommandError> {
    texts.iter().map(|text| id(text, 0)).collect()
}

/// Parses an ID, accepting `-` and `+` for the minimum and maximum.
fn bound(text: &[u8], missing: u64) -> Result<StreamId, CommandError> {
    match text {
        b"-" => Ok(StreamId::MIN),
        b"+" => Ok(StreamId::MAX),
        text => id(text, missing),
    }
}

/// Parses the lower bound of an ID range. A `(` prefix makes it exclusive.
pub(super) fn start(text: &[u8]) -> Result<StreamId, CommandError> {
    match text {
        [b'(', rest @ ..] if !rest.is_empty() => {
            id(rest, 0)?.next().ok_or(CommandError::text("ERR invalid start ID for the interval"))
        }
        text => bound(text, 0),
    }
}

/// Parses the upper bound of an ID range. A `(` prefix makes it exclusive.
pub(super) fn end(text: &[u8]) -> Result<StreamId, CommandError> {
    match text {
        [b'(', rest @ ..] if !rest.is_empty() => {
            id(rest, u64::MAX)?.previous().ok_or(CommandError::text("ERR invalid end ID for the interval"))
        }
        text => bound(text, u64::MAX),
    }
}

fn reply_id(reply: &mut Reply<'_>, id: StreamId) {
    reply.bulk(&id.text());
}

fn reply_entry(reply: &mut Reply<'_>, entry: &Entry<'_>) {
    reply.array(2);
    reply_id_and_fields(reply, entry);
}

/// Accounts for the memory needed to deliver entries to a consumer, and fails as soon as the budget is
/// exceeded.
fn count_delivery<'e>(
    meter: &mut Meter,
    mut entries: impl Iterator<Item = Entry<'e>>,
) -> Result<(), Shortfall> {
    /// Per-entry overhead for the ID in the reply, the pending entries list and the replication stream.
    const PER_ENTRY: usize = 384;
    const PER_FIELD: usize = 16;
    entries.try_for_each(|entry| {
        let bytes: usize = entry.fields().map(|(field, value)| field.len() + value.len() + PER_FIELD).sum();
        // The reply may be copied as it grows.
        meter.add(PER_ENTRY + 2 * bytes)
    })
}

fn reply_id_and_fields(reply: &mut Reply<'_>, entry: &Entry<'_>) {
    reply_id(reply, entry.id);
    reply.array(2 * entry.len);
    for (field, value) in entry.fields() {
        reply.bulk(&field);
        reply.bulk(&value);
    }
}

/// Replies with these entries.
fn reply_entries<'e>(reply: &mut Reply<'_>, entries: impl Iterator<Item = Entry<'e>> + Clone) {
    /// At or above this count, iterate twice: once to count the entries and once to write them. Below it,
    /// collecting them is faster.
    const MANY: usize = 1000;
    let some: Vec<_> = entries.clone().take(MANY).collect();
    if some.len() < MANY {
        reply.array(some.len());
        some.iter().for_each(|entry| reply_entry(reply, entry));
    } else {
        reply.array(entries.clone().count());
        entries.for_each(|entry| reply_entry(reply, &entry));
    }
}

/// The milliseconds between `then` and `now`.
fn since(now: u64, then: u64) -> i64 {
    i64::try_from(now.saturating_sub(then)).unwrap_or(i64::MAX)
}

/// Looks up the stream at `key` and its group `name`.
fn stream_and_group<'k>(
    keyspace: &'k mut Keyspace,
    at: At,
    key: &[u8],
    name: &[u8],
) -> Result<Option<(&'k Stream, &'k Group)>, CommandError> {
    let stream = keyspace.read_value::<Stream>(at, key)?;
    Ok(stream.and_then(|stream| Some((stream, stream.group(name)?))))
}

fn no_group(key: &[u8], name: &[u8], rest: &str) -> CommandError {
    let (key, name) = (String::from_utf8_lossy(key), String::from_utf8_lossy(name));
    CommandError::text(format!("NOGROUP No such key '{key}' or consumer group '{name}'{rest}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_read_as_redis_does() {
        let of = |ms, seq| Some(StreamId { ms, seq });
        for (text, expected) in [
            ("5", of(5, 9)),
            ("5-0", of(5, 0)),
            ("007-01", of(7, 1)),
            ("18446744073709551615-1", of(u64::MAX, 1)),
            ("18446744073709551616-1", None),
            ("-", None),
            ("5-", None),
            ("-5", None),
            ("+5-1", None),
            ("5-1-1", None),
            ("5-*", None),
            ("", None),
        ] {
            assert_eq!(id(text.as_bytes(), 9).ok(), expected, "{text}");
        }
        assert_eq!(start(b"(5").ok(), of(5, 1));
        assert_eq!(end(b"(5").ok(), of(5, u64::MAX - 1));
        assert_eq!(end(b"(5-0").ok(), of(4, u64::MAX));
        assert_eq!(start(b"-").ok(), of(0, 0));
        assert!(start(b"(-").is_err() && end(b"(0-0").is_err());
    }
}
