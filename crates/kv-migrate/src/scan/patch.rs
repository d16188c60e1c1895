//! Updates the copy of a long stream in place, by comparing it with the source and sending only the differences.
//!
//! An entry never changes, and new entries have higher IDs. The copy therefore lacks only the entries after its last ID,
//! and the difference in length tells how many others have been deleted. The source may change meanwhile, in which case
//! the next update completes the work. The commands are valid in any case.

use std::collections::{BTreeMap, BTreeSet};

use kv_wire::Value;

use super::digest::Digest;
use crate::error::Result;
use crate::read::pages::{FIRST_COUNT, next_count};
use crate::read::stream::{Id, Pending, StreamReader, digits, entries_read, parse, text, xadd};
use crate::read::{Visit, is_intact};

/// Copying a shorter stream whole is cheaper.
const MIN_LENGTH: i64 = 100;

/// How far apart two delivery times may be, since both are computed from idle times.
const TIME_TOLERANCE_MS: u64 = 2000;

/// How much of a stream is compared.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Depth {
    /// The newest entries, and the consumer groups as far as that is cheap.
    Recent,
    /// The newest entries and all consumer groups.
    Groups,
    Everything,
}

/// The result of an update.
#[derive(Clone, Copy)]
pub(super) struct Patched {
    pub has_changes: bool,
    /// The number of entries that remained in the copy.
    pub kept: u64,
}

/// The reply to `XINFO STREAM`. Servers before Redis 7 do not report the optional fields.
#[derive(PartialEq, Eq)]
struct Summary {
    length: i64,
    /// No entry has a lower ID.
    first: Id,
    last: Id,
    added: Option<i64>,
    max_deleted: Option<Id>,
}

impl Summary {
    fn of(stream: &mut StreamReader<'_>) -> Result<Self> {
        let reply = stream.connection.call(&[b"XINFO", b"STREAM", stream.key])?;
        let info = reply.value();
        let last = parse(info.get("last-generated-id")).ok_or_else(|| stream.connection.unexpected())?;
        Ok(Self {
            length: info.get("length").integer().unwrap_or(0).clamp(0, i64::MAX / 4),
            first: parse(info.get("first-entry").at(0)).unwrap_or(last.saturating_add(1)),
            last,
            added: info.get("entries-added").integer(),
            max_deleted: parse(info.get("max-deleted-entry-id")),
        })
    }
}

fn digest(entry: &Value<'_>) -> Digest {
    let mut digest = Digest::default();
    digest.add(&xadd(b"", entry));
    digest
}

fn consumers(stream: &mut StreamReader<'_>, group: &[u8]) -> Result<BTreeSet<Vec<u8>>> {
    let reply = stream.connection.call(&[b"XINFO", b"CONSUMERS", stream.key, group])?;
    Ok(reply.value().items().iter().map(|consumer| consumer.get("name").bytes().to_vec()).collect())
}

pub(super) struct Patch<'a> {
    source: StreamReader<'a>,
    copy: StreamReader<'a>,
    visit: Visit<'a>,
    has_changes: bool,
}

impl<'a> Patch<'a> {
    pub fn new(source: StreamReader<'a>, copy: StreamReader<'a>, visit: Visit<'a>) -> Self {
        Self { source, copy, visit, has_changes: false }
    }

    /// Returns `None` if the stream must be copied whole. The copy must have applied all earlier commands.
    pub fn apply(mut self, depth: Depth) -> Result<Option<Patched>> {
        let (key, mut patched) = (self.source.key, None);
        is_intact(key, self.update(depth).map(|outcome| patched = outcome))?;
        Ok(patched)
    }

    fn change(&mut self, words: &[&[u8]]) -> Result<()> {
        self.has_changes = true;
        (self.visit)(words)
    }

    fn update(&mut self, depth: Depth) -> Result<Option<Patched>> {
        let (key, old) = (self.source.key, Summary::of(&mut self.copy)?);
        if old.length < MIN_LENGTH {
            return Ok(None);
        }
        let new = Summary::of(&mut self.source)?;
        if new.last < old.last || (new.added.is_some() && new.added < old.added) {
            return Ok(None);
        }
        let (mut appended, mut trimmed) = (0, 0);
        if old.last < new.last {
            self.has_changes = true;
            self.source.each(None, old.last + 1..=new.last, |_, entry| {
                appended += 1;
                (self.visit)(&xadd(key, entry))
            })?;
        }
        if old.first < new.first {
            self.copy.each(None, 0..=old.last.min(new.first - 1), |_, _| {
                trimmed += 1;
                Ok(())
            })?;
            self.change(&[b"XTRIM", key, b"MINID", &text(new.first)])?;
        }
        let surplus = old.length + appended - trimmed - new.length;
        let Some(deleted) = self.delete(old.last, &new, surplus, depth)? else { return Ok(None) };
        if deleted != surplus && Summary::of(&mut self.source)? == new {
            return Ok(None);
        }
        let kept = old.length - trimmed - deleted;
        let added = digits(new.added.or(old.added).unwrap_or(0).max(kept + appended));
        let max_deleted = text(new.max_deleted.unwrap_or(0).min(new.last));
        (self.visit)(&[
            b"XSETID",
            key,
            &text(new.last),
            b"ENTRIESADDED",
            &added,
            b"MAXDELETEDID",
            &max_deleted,
        ])?;
        let is_complete = self.groups(&new, depth)? || depth == Depth::Recent;
        Ok(is_complete.then_some(Patched { has_changes: self.has_changes, kept: kept.unsigned_abs() }))
    }

    /// Compares the entries backward from `end`, until `surplus` of them have been deleted from the copy. Returns the
    /// number of deletions, or `None` if the source has a different stream.
    fn delete(&mut self, mut end: Id, new: &Summary, surplus: i64, depth: Depth) -> Result<Option<i64>> {
        let (key, mut count, mut deleted) = (self.source.key, FIRST_COUNT, 0);
        while end >= new.first {
            let (connection, mut page) = (&mut *self.copy.connection, BTreeMap::new());
            connection.push(&[b"XREVRANGE", key, &text(end), &text(new.first), b"COUNT", &digits(count)]);
            let before = connection.received();
            for _ in 0..connection.array()? {
                let reply = connection.reply()?;
                page.extend(parse(reply.value().at(0)).map(|id| (id, digest(&reply.value()))));
            }
            let start = page.keys().next().filter(|_| page.len() >= count).map_or(new.first, |id| *id);
            count = next_count(count, connection.received() - before);
            let mut is_same = true;
            self.source.each(None, start..=end, |id, entry| {
                is_same &= page.remove(&id) == Some(digest(entry));
                Ok(())
            })?;
            if !is_same {
                return Ok(None);
            }
            deleted += page.len() as i64;
            page.into_keys().try_for_each(|id| self.change(&[b"XDEL", key, &text(id)]))?;
            end = match (start.checked_sub(1), depth) {
                (Some(next), Depth::Everything) => next,
                (Some(next), _) if deleted < surplus => next.min(new.max_deleted.unwrap_or(next)),
                _ => break,
            };
        }
        Ok(Some(deleted))
    }

    /// Returns whether all consumer groups are now equal.
    fn groups(&mut self, new: &Summary, depth: Depth) -> Result<bool> {
        let (key, max_size) = (self.source.key, if depth == Depth::Recent { 1000 } else { 200_000 });
        let request: [&[u8]; 3] = [b"XINFO", b"GROUPS", key];
        let (wanted, found) = (self.source.connection.call(&request)?, self.copy.connection.call(&request)?);
        let (wanted, found) = (wanted.value(), found.value());
        let mut found: BTreeMap<_, _> =
            found.items().iter().map(|old| (old.get("name").bytes(), old)).collect();
        let is_small = |group: &Value<'_>| {
            ["pending", "consumers"].iter().all(|field| group.get(field).integer() <= Some(max_size))
        };
        let mut is_complete = true;
        for group in wanted.items() {
            let (name, last) = (group.get("name").bytes(), group.get("last-delivered-id").bytes());
            let old = found.remove(name);
            self.has_changes |= old.is_none_or(|old| old.get("last-delivered-id").bytes() != last);
            let action: &[u8] = if old.is_some() { b"SETID" } else { b"CREATE" };
            (self.visit)(&[b"XGROUP", action, key, name, last, b"ENTRIESREAD", &entries_read(group)])?;
            is_complete &=
                is_small(group) && old.is_none_or(is_small) && self.group(name, old.is_some(), new)?;
        }
        found.into_keys().try_for_each(|name| self.change(&[b"XGROUP", b"DESTROY", key, name]))?;
        Ok(is_complete)
    }

    /// Updates the consumers and pending entries of a group. Returns whether that was possible for all of them.
    fn group(&mut self, name: &[u8], is_in_copy: bool, new: &Summary) -> Result<bool> {
        let (key, mut old_pending, mut old_consumers) = (self.source.key, BTreeMap::new(), BTreeSet::new());
        if is_in_copy {
            old_consumers = consumers(&mut self.copy, name)?;
            self.copy.each(Some(name), 0..=Id::MAX, |id, entry| {
                old_pending.insert(id, Pending::of(entry));
                Ok(())
            })?;
        }
        let mut claims = Vec::new();
        self.source.each(Some(name), 0..=new.last, |id, entry| {
            let (pending, old) = (Pending::of(entry), old_pending.remove(&id));
            let same =
                old.filter(|old| (&old.consumer, old.deliveries) == (&pending.consumer, pending.deliveries));
            if same.as_ref().is_none_or(|old| old.time.abs_diff(pending.time) > TIME_TOLERANCE_MS) {
                claims.push((id, pending, same.is_none()));
            }
            Ok(())
        })?;
        old_pending.into_keys().try_for_each(|id| self.change(&[b"XACK", key, name, &text(id)]))?;
        let mut is_complete = true;
        for (id, pending, differs) in claims {
            self.has_changes |= differs;
            // An entry without a consumer has been released with `XNACK`.
            if !pending.consumer.is_empty() && self.has_entry(id, new)? {
                pending.claim(key, name, id, self.visit)?;
            } else if differs {
                // The entry may have been acknowledged and deleted in the meantime.
                is_complete &= !self.exists(Some(name), id)?;
            }
        }
        for consumer in consumers(&mut self.source, name)? {
            if !old_consumers.remove(&consumer) {
                self.change(&[b"XGROUP", b"CREATECONSUMER", key, name, &consumer])?;
            }
        }
        old_consumers.iter().try_for_each(|old| self.change(&[b"XGROUP", b"DELCONSUMER", key, name, old]))?;
        Ok(is_complete)
    }

    /// Only an entry that has not been deleted can be claimed.
    fn has_entry(&mut self, id: Id, new: &Summary) -> Result<bool> {
        Ok(id >= new.first
            && (new.max_deleted.is_some_and(|deleted| id > deleted) || self.exists(None, id)?))
    }

    /// Whether the source has an entry, or has it pending in `group`.
    fn exists(&mut self, group: Option<&[u8]>, id: Id) -> Result<bool> {
        let mut exists = false;
        self.source.each(group, id..=id, |_, _| {
            exists = true;
            Ok(())
        })?;
        Ok(exists)
    }
}
