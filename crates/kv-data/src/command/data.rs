//! Helpers that several groups of data commands share.

use std::ops::Range;

use super::{Args, CommandError, CommandResult, Ctx, Event, Wait};
use crate::keyspace::{At, Entry, ResidentEntry, WrongType};
use crate::resp::Shortfall;
use crate::value::{Collection, ValueRef};

impl From<WrongType> for CommandError {
    fn from(_: WrongType) -> Self {
        Self::WrongType
    }
}

impl From<Shortfall> for CommandError {
    #[cold]
    fn from(shortfall: Shortfall) -> Self {
        Self::text(shortfall.to_string())
    }
}

impl Ctx<'_> {
    /// Memory used by a key's value, or 0 if the key does not exist.
    pub(super) fn value_bytes(&self, key: &[u8]) -> usize {
        self.keyspace
            .peek_entry(self.at(), key)
            .and_then(|entry| entry.value.resident())
            .map_or(0, ValueRef::memory)
    }

    /// Checks that there is memory to edit the string of `len` bytes at `key`, and to extend it to `end` bytes.
    #[inline]
    pub(super) fn ensure_edit(&mut self, key: &[u8], len: usize, end: usize) -> Result<(), Shortfall> {
        let is_copied = len >= crate::value::LONG && self.keyspace.is_string_shared(self.db, key);
        self.reply.ensure(if is_copied { len.max(end) } else { end.saturating_sub(len) })
    }

    /// The command's database and timestamp.
    pub(crate) fn at(&self) -> At {
        At { db: self.db, now: self.now }
    }

    /// Records `count` changes to a key, plus `event` if `count` is nonzero. A command that records no
    /// changes is not replicated.
    #[inline]
    pub(crate) fn changed(&mut self, key: &[u8], event: Event, count: usize) {
        self.effects.changed(count);
        if count > 0 {
            self.notify(self.db, key, event);
        }
    }

    /// Records an event without counting a change.
    #[inline]
    pub(super) fn notify(&mut self, db: usize, key: &[u8], event: Event) {
        if self.keyspace.notes_touched() {
            self.note_event(db, key, event);
        }
    }

    /// Records an event, followed by `del` if the command emptied the collection.
    #[cold]
    fn note_event(&mut self, db: usize, key: &[u8], event: Event) {
        self.effects.note(db, key, event);
        let is_collection =
            matches!(event, Event::List(_) | Event::Set(_) | Event::Hash(_) | Event::SortedSet(_));
        if is_collection && self.keyspace.peek_entry(At { db, now: self.now }, key).is_none() {
            self.effects.note(db, key, Event::DEL);
        }
    }

    /// Records [`Event::Miss`] if a key does not exist. Commands with `READONLY` or `LOOKUP` need not call this.
    pub(super) fn notify_if_missing(&mut self, key: &[u8]) {
        if self.keyspace.notes_touched() && self.keyspace.peek_entry(self.at(), key).is_none() {
            self.effects.note(self.db, key, Event::Miss);
        }
    }

    /// At an active-active site, records which members a [`Merge::Taken`](super::row::Merge::Taken) command
    /// removes, for the other sites.
    #[inline]
    pub(super) fn note_taken(&mut self, key: &[u8], members: impl FnOnce(&Self) -> Vec<Box<[u8]>>) {
        if self.keyspace.is_active() {
            self.effects.note_taken((key.into(), members(self)));
        }
    }

    /// Records that none of these keys holds a value of type `kind`, so that the client can wait for one.
    pub(super) fn wait(&mut self, keys: &[&[u8]], kind: &'static str, timeout_ms: u64) {
        let keys = keys.iter().map(|key| (*key).into()).collect();
        self.effects.wait(Wait { keys, kind, timeout_ms, args: None, past: Vec::new(), retry_ms: None });
    }

    /// Replicates the deletion of a key, as UNLINK or DEL depending on `lazyfree-lazy-server-del`.
    pub(super) fn replicate_removal(&mut self, key: &[u8]) {
        self.effects.replicate(&[if self.keyspace.lazily().server_del { b"UNLINK" } else { b"DEL" }, key]);
    }

    /// Fails if a string of `len` bytes would exceed `proto-max-bulk-len`.
    pub(crate) fn check_length(&self, len: usize) -> Result<(), CommandError> {
        if len > self.settings.max_bulk {
            return Err(CommandError::text("ERR string exceeds maximum allowed size (proto-max-bulk-len)"));
        }
        Ok(())
    }
}

/// Parses the timeout at `index` and converts it from seconds to milliseconds. 0 means no timeout.
pub(super) fn timeout_ms(args: Args<'_>, index: usize) -> Result<u64, CommandError> {
    let hexadecimal =
        || Some(u64::from_str_radix(args.text(index).ok()?.strip_prefix("0x")?, 16).ok()? as f64);
    let seconds = args.float(index).ok().or_else(hexadecimal);
    let seconds = seconds.ok_or(CommandError::text("ERR timeout is not a float or out of range"))?;
    let millis = (seconds * 1000.0).ceil();
    if millis >= i64::MAX as f64 {
        return Err(CommandError::text("ERR timeout is out of range"));
    }
    if millis < 0.0 {
        return Err(CommandError::text("ERR timeout is negative"));
    }
    Ok(millis as u64)
}

/// The error `invalid expire time`, with the name of the command.
pub(super) fn invalid_expire(args: Args<'_>) -> CommandError {
    let name = String::from_utf8_lossy(args.at(0)).to_ascii_lowercase();
    CommandError::text(format!("ERR invalid expire time in '{name}' command"))
}

/// Replies with the number of elements of the first key; 0 if it does not exist.
pub(super) fn length<C: Collection>(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    len: fn(&C) -> usize,
) -> CommandResult {
    let len = ctx.keyspace.read_value::<C>(ctx.at(), args.at(1))?.map_or(0, len);
    ctx.reply.count(len);
    Ok(())
}

/// Converts the inclusive indices `start` and `stop` to a range within a sequence of length `len`. Negative
/// indices count from the end.
pub(super) fn resolve_range(start: i64, stop: i64, len: usize) -> Range<usize> {
    let from_end = |index: i64| {
        let len = i64::try_from(len).unwrap_or(i64::MAX);
        if index < 0 { index.saturating_add(len) } else { index }
    };
    let start = usize::try_from(from_end(start).max(0)).unwrap_or(usize::MAX).min(len);
    let stop = usize::try_from(from_end(stop).saturating_add(1).max(0)).unwrap_or(usize::MAX).min(len);
    start..stop.max(start)
}

/// Like [`resolve_range`], but clamps a `stop` before the start to the first element, as Redis does for
/// string ranges.
pub(super) fn clamp_range(start: i64, stop: i64, len: usize) -> Range<usize> {
    let stop = if stop < 0 && stop.unsigned_abs() > len as u64 { 0 } else { stop };
    resolve_range(start, stop, len)
}

/// The position of `index` in a sequence of `len`. A negative index counts from the end.
pub(super) fn resolve_index(index: i64, len: usize) -> Option<usize> {
    let position = if index < 0 {
        len.checked_sub(usize::try_from(index.unsigned_abs()).ok()?)?
    } else {
        usize::try_from(index).ok()?
    };
    (position < len).then_some(position)
}

/// Returns the `count` keys that follow the argument at `count_at`, and the index of the next argument.
pub(super) fn numbered_keys<'a>(
    args: Args<'a>,
    count_at: usize,
    count: usize,
) -> Result<(&'a [&'a [u8]], usize), CommandError> {
    let keys = args.from(count_at + 1).get(..count).ok_or(CommandError::Syntax)?;
    Ok((keys, count_at + 1 + count))
}

/// Parses the argument at `index` as a positive count, or fails with the message `error`.
pub(super) fn counted(args: Args<'_>, index: usize, error: &str) -> Result<usize, CommandError> {
    let count = args.integer(index).ok().and_then(|count| usize::try_from(count).ok());
    count.filter(|count| *count > 0).ok_or_else(|| CommandError::text(format!("ERR {error}")))
}

/// Returns the keys of LMPOP or ZMPOP, and the index of the next argument. If `waits` is set, the first
/// argument is a timeout.
pub(super) fn pop_keys<'a>(args: Args<'a>, waits: bool) -> Result<(&'a [&'a [u8]], usize), CommandError> {
    let count_at = 1 + usize::from(waits);
    numbered_keys(args, count_at, counted(args, count_at, "numkeys should be greater than 0")?)
}

/// Parses the COUNT option of LMPOP or ZMPOP at `index`. Defaults to 1.
pub(super) fn pop_count(args: Args<'_>, mut index: usize) -> Result<usize, CommandError> {
    let mut count = None;
    while index < args.len() {
        if count.is_some() || !args.is(index, "COUNT") || index + 1 >= args.len() {
            return Err(CommandError::Syntax);
        }
        count = Some(counted(args, index + 1, "count should be greater than 0")?);
        index += 2;
    }
    Ok(count.unwrap_or(1))
}

/// Parses the argument at `index` as a non-negative count.
pub(super) fn positive(args: Args<'_>, index: usize) -> Result<usize, CommandError> {
    let out_of_range = || CommandError::text("ERR value is out of range, must be positive");
    usize::try_from(args.integer(index).map_err(|_| out_of_range())?).map_err(|_| out_of_range())
}

/// Parses the value of `option` at `index` as a limit. 0 means no limit.
pub(super) fn limit(args: Args<'_>, index: usize, option: &str) -> Result<usize, CommandError> {
    let limit =
        positive(args, index).map_err(|_| CommandError::text(format!("ERR {option} can't be negative")))?;
    Ok(if limit == 0 { usize::MAX } else { limit })
}

/// Parses the argument at `index` as an integer that can be negated without overflow.
pub(super) fn negatable(args: Args<'_>, index: usize) -> Result<i64, CommandError> {
    let text = "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807";
    Some(args.integer(index)?).filter(|number| *number != i64::MIN).ok_or(CommandError::text(text))
}

/// Returns the entry of a key whose value the command needs. Such values are loaded before the command runs. If the
/// value is still only on disk, this fails like the typed accessors of the keyspace.
pub(super) fn loaded(entry: Option<Entry<'_>>) -> Result<Option<ResidentEntry<'_>>, CommandError> {
    entry.map(|entry| entry.resident().ok_or(CommandError::WrongType)).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_and_indices() {
        assert_eq!(resolve_range(0, -1, 5), 0..5);
        assert_eq!(resolve_range(-3, -2, 5), 2..4);
        assert_eq!(resolve_range(4, 2, 5), 4..4);
        assert_eq!(resolve_range(-100, 100, 5), 0..5);
        assert_eq!(resolve_range(i64::MIN, i64::MAX, 5), 0..5);
        assert_eq!(resolve_range(7, 9, 5).len(), 0);
        assert_eq!(resolve_range(0, -9, 5).len(), 0);
        assert_eq!(resolve_index(-1, 5), Some(4));
        assert_eq!(resolve_index(i64::MIN, 5), None);
        assert_eq!(resolve_index(5, 5), None);
    }
}
