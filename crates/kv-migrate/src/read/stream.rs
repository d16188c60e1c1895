//! Reads a stream and its consumer groups without `DUMP`. The commands are valid even if the stream changes meanwhile.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::ops::RangeInclusive;

use kv_source::Connection;
use kv_wire::Value;

use super::Visit;
use super::pages::{FIRST_COUNT, next_count};
use crate::error::{Error, Result};
use crate::unix_ms;

/// The most pending entries whose IDs are held in memory.
const MAX_PENDING: usize = 2_000_000;

/// An entry ID, with the time in the upper half.
pub(crate) type Id = u128;

pub(crate) fn parse(id: &Value<'_>) -> Option<Id> {
    let (time, sequence) = id.text().split_once('-')?;
    Some(Id::from(time.parse::<u64>().ok()?) << 64 | Id::from(sequence.parse::<u64>().ok()?))
}

pub(crate) fn text(id: Id) -> Vec<u8> {
    format!("{}-{}", id >> 64, id as u64).into_bytes()
}

pub(crate) fn digits(number: impl ToString) -> Vec<u8> {
    number.to_string().into_bytes()
}

/// The command that adds an element of a reply to `XRANGE`.
pub(crate) fn xadd<'a>(key: &'a [u8], entry: &Value<'a>) -> Vec<&'a [u8]> {
    let head = [&b"XADD"[..], key, entry.at(0).bytes()];
    head.into_iter().chain(entry.at(1).items().iter().map(Value::bytes)).collect()
}

/// The `ENTRIESREAD` argument for an element of a reply to `XINFO GROUPS`.
pub(crate) fn entries_read(group: &Value<'_>) -> Vec<u8> {
    digits(group.get("entries-read").integer().unwrap_or(-1).max(-1))
}

/// An element of a reply to `XPENDING`.
pub(crate) struct Pending {
    pub consumer: Vec<u8>,
    /// The last delivery, in Unix milliseconds.
    pub time: u64,
    pub deliveries: u64,
}

impl Pending {
    pub fn of(entry: &Value<'_>) -> Self {
        let [idle, deliveries] = [2, 3].map(|index| entry.at(index).integer().unwrap_or(0).unsigned_abs());
        Self { consumer: entry.at(1).bytes().to_vec(), time: unix_ms().saturating_sub(idle), deliveries }
    }

    /// Passes the command that makes an existing entry pending to `visit`.
    pub fn claim(&self, key: &[u8], group: &[u8], id: Id, visit: Visit<'_>) -> Result<()> {
        let (id, count, time) = (text(id), digits(self.deliveries), digits(self.time));
        let head: [&[u8]; 6] = [b"XCLAIM", key, group, &self.consumer, b"0", &id];
        visit(&[head, [b"RETRYCOUNT", &count, b"TIME", &time, b"FORCE", b"JUSTID"]].concat())
    }
}

pub(crate) struct StreamReader<'a> {
    pub connection: &'a mut Connection,
    pub key: &'a [u8],
    pub pace: &'a mut dyn FnMut(u64) -> Result<()>,
}

impl StreamReader<'_> {
    /// Visits the stream's entries, or the pending entries of `group`, in order.
    pub fn each(
        &mut self,
        group: Option<&[u8]>,
        ids: RangeInclusive<Id>,
        mut visit: impl FnMut(Id, &Value<'_>) -> Result<()>,
    ) -> Result<()> {
        let (mut next, mut count) = (Some(*ids.start()), FIRST_COUNT);
        let end = if *ids.end() == Id::MAX { b"+".to_vec() } else { text(*ids.end()) };
        while let Some(from) = next.filter(|next| ids.contains(next)) {
            match group {
                Some(group) => {
                    self.connection.push(&[b"XPENDING", self.key, group, &text(from), &end, &digits(count)])
                }
                None => {
                    self.connection.push(&[b"XRANGE", self.key, &text(from), &end, b"COUNT", &digits(count)])
                }
            }
            let (before, items) = (self.connection.received(), self.connection.array()?);
            for _ in 0..items {
                let reply = self.connection.reply().map_err(|error| match error {
                    kv_source::Error::Io { cause, .. } if cause.kind() == ErrorKind::InvalidData => {
                        Error::TooLarge(self.key.to_vec())
                    }
                    error => error.into(),
                })?;
                let item = reply.value();
                let has_fields =
                    group.is_some() || matches!(item.at(1).items().as_chunks::<2>(), ([_, ..], []));
                let is_valid = |id: &Id| has_fields && next.is_some_and(|next| *id >= next);
                let id = parse(item.at(0)).filter(is_valid).ok_or_else(|| self.connection.unexpected())?;
                visit(id, &item)?;
                next = id.checked_add(1);
            }
            let bytes = self.connection.received() - before;
            (next, count) = (next.filter(|_| items >= count), next_count(count, bytes));
            (self.pace)(bytes)?;
        }
        Ok(())
    }

    /// Passes the commands that recreate the stream to `visit`. Only an existing entry can be made pending, so a
    /// deleted one needs a temporary placeholder. A comparison can do without those.
    pub fn read(&mut self, has_placeholders: bool, visit: Visit<'_>) -> Result<()> {
        let key = self.key;
        let (info, groups) = (
            self.connection.call(&[b"XINFO", b"STREAM", key])?,
            self.connection.call(&[b"XINFO", b"GROUPS", key])?,
        );
        let (info, groups, mut pending) = (info.value(), groups.value(), BTreeSet::new());
        for group in groups.items().iter().filter(|_| has_placeholders) {
            self.each(Some(group.get("name").bytes()), 0..=Id::MAX, |id, _| {
                pending.insert(id);
                if pending.len() > MAX_PENDING { Err(Error::TooManyPending(key.to_vec())) } else { Ok(()) }
            })?;
        }
        visit(&[b"UNLINK", key])?;
        let (mut length, mut first, mut last) = (0_i64, None, 0);
        let placeholder = |id: &Id, visit: Visit<'_>| visit(&[b"XADD", key, &text(*id), b"x", b""]);
        self.each(None, 0..=Id::MAX, |id, entry| {
            pending.remove(&id);
            pending.range(last..id).try_for_each(|id| placeholder(id, visit))?;
            (length, first, last) = (length + 1, first.or(Some(id)), id);
            visit(&xadd(key, entry))
        })?;
        pending.range(last..).try_for_each(|id| placeholder(id, visit))?;
        if length == 0 && pending.is_empty() {
            visit(&[b"XADD", key, b"MAXLEN", b"=", b"0", b"0-1", b"x", b""])?;
        }
        groups.items().iter().try_for_each(|group| self.group(group, visit))?;
        // Unlike XDEL, trimming does not affect the highest deleted ID.
        pending.range(first.unwrap_or(Id::MAX)..).try_for_each(|id| visit(&[b"XDEL", key, &text(*id)]))?;
        visit(&[b"XTRIM", key, b"MAXLEN", b"=", &digits(length)])?;
        let last = parse(info.get("last-generated-id")).max(pending.last().copied()).unwrap_or(0).max(last);
        let added = digits(info.get("entries-added").integer().unwrap_or(0).max(length));
        let deleted = text(parse(info.get("max-deleted-entry-id")).unwrap_or(0).min(last));
        visit(&[b"XSETID", key, &text(last), b"ENTRIESADDED", &added, b"MAXDELETEDID", &deleted])
    }

    fn group(&mut self, group: &Value<'_>, visit: Visit<'_>) -> Result<()> {
        let (key, name, last) = (self.key, group.get("name").bytes(), group.get("last-delivered-id").bytes());
        visit(&[b"XGROUP", b"CREATE", key, name, last, b"ENTRIESREAD", &entries_read(group)])?;
        // Kvrocks appends the consumers of later groups.
        let count = group.get("consumers").integer().map_or(usize::MAX, |count| count as usize);
        for consumer in
            self.connection.call(&[b"XINFO", b"CONSUMERS", key, name])?.value().items().iter().take(count)
        {
            visit(&[b"XGROUP", b"CREATECONSUMER", key, name, consumer.get("name").bytes()])?;
        }
        self.each(Some(name), 0..=Id::MAX, |id, entry| Pending::of(entry).claim(key, name, id, visit))
    }
}
