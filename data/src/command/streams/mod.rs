//! Commands on streams.

mod claims;
mod entries;
mod groups;
mod info;
mod read;
mod references;

use super::spec::data_commands;
use super::{CommandError, KeySpec};
use crate::keyspace::value::Stream;
use crate::keyspace::value::stream::{Entry, Group, StreamId};
use crate::keyspace::{At, Keyspace};
use crate::resp::Reply;

data_commands! { Stream;
    "xadd" -5 [WRITE DENYOOM FAST] KeySpec::FIRST, "5.0.0", entries::xadd, "Appends a new message to a stream. Creates the key if it doesn't exist.";
    "xtrim" -4 [WRITE] KeySpec::FIRST, "5.0.0", entries::xtrim, "Deletes messages from the beginning of a stream.";
    "xdel" -3 [WRITE FAST] KeySpec::FIRST, "5.0.0", entries::xdel, "Returns the number of messages after removing them from a stream.";
    "xdelex" -5 [WRITE FAST] KeySpec::FIRST, "8.2.0", references::xdelex, "Deletes entries of a stream, with regard to the groups that refer to them.";
    "xackdel" -6 [WRITE FAST] KeySpec::FIRST, "8.2.0", references::xackdel, "Acknowledges entries of a stream for a group, and deletes them.";
    "xrange" -4 [READONLY] KeySpec::FIRST, "5.0.0", entries::xrange, "Returns the messages from a stream within a range of IDs.";
    "xrevrange" -4 [READONLY] KeySpec::FIRST, "5.0.0", entries::xrevrange, "Returns the messages from a stream within a range of IDs in reverse order.";
    "xlen" 2 [READONLY FAST] KeySpec::FIRST, "5.0.0", entries::xlen, "Returns the number of messages in a stream.";
    "xsetid" -3 [WRITE DENYOOM FAST] KeySpec::FIRST, "5.0.0", entries::xsetid, "An internal command for replicating stream values.";
    "xread" -4 [READONLY BLOCKING MOVABLE_KEYS] KeySpec::Streams, "5.0.0", read::xread, "Returns messages from multiple streams with IDs greater than the ones requested. Blocks until a message is available otherwise.";
    "xreadgroup" -7 [WRITE BLOCKING MOVABLE_KEYS LOOKUP] KeySpec::Streams, "5.0.0", read::xreadgroup, "Returns new or historical messages from a stream for a consumer in a group. Blocks until a message is available otherwise.";
    "xgroup" -2 [WRITE DENYOOM] SECOND, "5.0.0", groups::xgroup, "A container for consumer groups commands.";
    "xinfo" -2 [READONLY] SECOND, "5.0.0", info::xinfo, "A container for stream introspection commands.";
    "xack" -4 [WRITE FAST LOOKUP] KeySpec::FIRST, "5.0.0", claims::xack, "Returns the number of messages that were successfully acknowledged by the consumer group member of a stream.";
    "xpending" -3 [READONLY] KeySpec::FIRST, "5.0.0", claims::xpending, "Returns the information and entries from a stream consumer group's pending entries list.";
    "xclaim" -6 [WRITE FAST LOOKUP] KeySpec::FIRST, "5.0.0", claims::xclaim, "Changes, or acquires, ownership of a message in a consumer group, as if the message was delivered a consumer group member.";
    "xautoclaim" -6 [WRITE FAST LOOKUP] KeySpec::FIRST, "6.2.0", claims::xautoclaim, "Changes, or acquires, ownership of messages in a consumer group, as if the messages were delivered to as consumer group member.";
}

/// The key follows the name of the subcommand.
const SECOND: KeySpec = KeySpec::Range { first: 2, last: 2, step: 1 };

/// The longest argument that can be an ID.
const ID_MAX: usize = 127;

fn invalid_id() -> CommandError {
    CommandError::text("ERR Invalid stream ID specified as stream command argument")
}

/// Reads a number without a sign. Leading zeros are allowed.
fn unsigned(text: &[u8]) -> Option<u64> {
    let digits =
        std::str::from_utf8(text).ok().filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()))?;
    digits.parse().ok()
}

/// Reads an ID. If the part after the dash is missing, `missing` takes its place.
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

/// Reads several IDs.
fn ids(texts: &[&[u8]]) -> Result<Vec<StreamId>, CommandError> {
    texts.iter().map(|text| id(text, 0)).collect()
}

/// Reads an ID, or `-` and `+` for the lowest and the highest one.
fn bound(text: &[u8], missing: u64) -> Result<StreamId, CommandError> {
    match text {
        b"-" => Ok(StreamId::MIN),
        b"+" => Ok(StreamId::MAX),
        text => id(text, missing),
    }
}

/// Reads the lower end of a range of IDs. An ID after `(` is not included.
fn start(text: &[u8]) -> Result<StreamId, CommandError> {
    match text {
        [b'(', rest @ ..] if !rest.is_empty() => {
            id(rest, 0)?.next().ok_or(CommandError::text("ERR invalid start ID for the interval"))
        }
        text => bound(text, 0),
    }
}

/// Reads the upper end of a range of IDs. An ID after `(` is not included.
fn end(text: &[u8]) -> Result<StreamId, CommandError> {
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
    /// From this number on, the entries are read twice: to count them, and to write them. For fewer, a list of them is
    /// quicker.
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

/// The stream at `key`, and its group with this name.
fn stream_and_group<'k>(
    keyspace: &'k mut Keyspace,
    at: At,
    key: &[u8],
    name: &[u8],
) -> Result<Option<(&'k Stream, &'k Group)>, CommandError> {
    let stream = keyspace.read::<Stream>(at, key)?;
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
