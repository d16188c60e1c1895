//! Deletion of stream entries that consumer groups may still reference: XDELEX, XACKDEL and trimming. These
//! are replicated as XACK, XDEL and XTRIM, because Redis supports the newer forms only from 8.2.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use super::ids;
use crate::command::data::counted;
use crate::command::{Args, CommandError, CommandResult, Ctx, Event};
use crate::value::Stream;
use crate::value::stream::{Group, StreamId, Trim};

/// Per-ID reply codes.
const MISSING: i64 = -1;
const DELETED: i64 = 1;
const STILL_NEEDED: i64 = 2;

/// How to handle an entry that consumer groups reference.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Policy {
    /// `KEEPREF`: delete the entry, but leave it in the pending entries lists.
    #[default]
    Keep,
    /// `DELREF`: delete the entry, and remove it from the pending entries lists.
    Drop,
    /// `ACKED`: keep the entry until all groups have read and acknowledged it.
    Wait,
}

impl Policy {
    /// Parses the policy keyword at `index`.
    pub(super) fn at(args: Args<'_>, index: usize) -> Option<Self> {
        args.choice(index, [("KEEPREF", Self::Keep), ("DELREF", Self::Drop), ("ACKED", Self::Wait)])
    }
}

/// Parses `[KEEPREF | DELREF | ACKED] IDS count id ...`, in any order, starting at `index`.
fn parse(args: Args<'_>, mut index: usize) -> Result<(Policy, Vec<StreamId>), CommandError> {
    let (mut policy, mut texts) = (None, None);
    while index < args.len() {
        match args.at(index).to_ascii_lowercase().as_slice() {
            _ if policy.is_none() && Policy::at(args, index).is_some() => policy = Policy::at(args, index),
            b"ids" if index + 1 < args.len() => {
                let count = counted(args, index + 1, "Number of IDs must be a positive integer")?;
                let too_few =
                    CommandError::text("ERR The `numids` parameter must match the number of arguments");
                texts = Some(args.from(index + 2).get(..count).ok_or(too_few)?);
                index += 1 + count;
            }
            _ => return Err(CommandError::Syntax),
        }
        index += 1;
    }
    Ok((policy.unwrap_or_default(), ids(texts.ok_or(CommandError::Syntax)?)?))
}

/// Finds the groups in which entries are pending, without asking every group about every entry.
struct PendingCursor<'a> {
    /// Each group under its next pending entry.
    next: BTreeMap<(StreamId, usize), (&'a [u8], &'a Group)>,
}

impl<'a> PendingCursor<'a> {
    fn new(stream: &'a Stream) -> Self {
        let groups = stream.groups().enumerate();
        let next =
            groups.filter_map(|(index, named)| Some(((*named.1.pending().keys().next()?, index), named)));
        Self { next: next.collect() }
    }

    /// The positions and names of the groups in which `id` is pending. IDs must be passed in ascending order.
    fn groups(&mut self, id: StreamId) -> impl Iterator<Item = (usize, &'a [u8])> {
        while let Some(entry) = self.next.first_entry().filter(|entry| entry.key().0 < id) {
            let ((_, index), named) = entry.remove_entry();
            self.next.extend(named.1.pending().range(id..).next().map(|(next, _)| ((*next, index), named)));
        }
        self.next
            .iter()
            .take_while(move |((next, _), _)| *next == id)
            .map(|((_, index), (name, _))| (*index, *name))
    }
}

/// The entries among `ids` that a group has yet to read or acknowledge.
fn still_needed(stream: &Stream, ids: &[StreamId]) -> BTreeSet<StreamId> {
    let (mut cursor, last_read) = (PendingCursor::new(stream), last_read(stream));
    let mut ids: BTreeSet<_> = ids.iter().copied().collect();
    ids.retain(|id| *id > last_read || cursor.groups(*id).next().is_some());
    ids
}

/// The last entry that all groups have read.
fn last_read(stream: &Stream) -> StreamId {
    stream.groups().map(|(_, group)| group.last).min().unwrap_or(StreamId::MAX)
}

/// What a command has changed in a stream.
#[derive(Debug, Default)]
pub(super) struct Done {
    /// The entries that are no longer pending, by group.
    settled: Vec<(Box<[u8]>, Vec<StreamId>)>,
    deleted: Vec<StreamId>,
    /// The number of oldest entries trimmed, and the resulting stream length.
    trimmed: (usize, usize),
}

impl Done {
    /// Acknowledges entries. Returns whether each was pending.
    fn settle(&mut self, stream: &mut Stream, group: &[u8], ids: &[StreamId]) -> Vec<bool> {
        let were_pending =
            stream.change_group(group, |group| ids.iter().map(|id| group.settle(*id)).collect());
        let were_pending = were_pending.unwrap_or_else(|| vec![false; ids.len()]);
        self.settled.push((group.into(), selected(ids, &were_pending)));
        were_pending
    }

    fn settle_everywhere(&mut self, stream: &mut Stream, ids: &[StreamId]) {
        let (mut cursor, mut by_group) = (PendingCursor::new(stream), BTreeMap::new());
        for id in ids.iter().copied().collect::<BTreeSet<_>>() {
            for (index, name) in cursor.groups(id) {
                by_group.entry(index).or_insert_with(|| (name.to_vec(), Vec::new())).1.push(id);
            }
        }
        by_group.into_values().for_each(|(name, ids)| _ = self.settle(stream, &name, &ids));
    }

    /// Trims a stream under `DELREF` or `ACKED`. `max` limits the number of entries, unless it is 0.
    pub(super) fn trim(stream: &mut Stream, policy: Policy, trim: Trim, max: usize) -> Self {
        let ids = if policy == Policy::Wait {
            let (until, cursor) = (last_read(stream), RefCell::new(PendingCursor::new(stream)));
            stream.surplus(trim, max, until, |id| cursor.borrow_mut().groups(id).next().is_some())
        } else {
            stream.surplus(trim, max, StreamId::MAX, |_| false)
        };
        let entries = stream.entries(StreamId::MIN, StreamId::MAX);
        let oldest = ids.iter().zip(entries).take_while(|(id, entry)| **id == entry.id).count();
        let mut done = Self { trimmed: (oldest, stream.len() - oldest), ..Self::default() };
        if !stream.can_delete(&ids) {
            return done;
        }
        if policy == Policy::Drop {
            done.settle_everywhere(stream, &ids);
        }
        stream.trim(Trim::Len(done.trimmed.1), false, 0);
        // Entries after a retained entry are deleted individually, as with XDEL.
        done.deleted = ids.into_iter().skip(oldest).filter(|id| stream.delete(*id)).collect();
        done
    }

    /// Total number of entries removed.
    pub(super) fn removed(&self) -> usize {
        self.trimmed.0 + self.deleted.len()
    }

    /// Replicates all changes.
    pub(super) fn replicate(&self, ctx: &mut Ctx<'_>, key: &[u8]) {
        /// Maximum number of IDs per replicated command.
        const AT_ONCE: usize = 100_000;
        if let (count @ 1.., len) = self.trimmed {
            ctx.effects.changed(count);
            ctx.effects.replicate(&[
                b"XTRIM",
                key,
                b"MAXLEN",
                b"=",
                itoa::Buffer::new().format(len).as_bytes(),
            ]);
        }
        let mut replicate = |head: &[&[u8]], ids: &[StreamId]| {
            ctx.effects.changed(ids.len());
            for some in ids.chunks(AT_ONCE) {
                let texts: Vec<_> = some.iter().map(|id| id.text()).collect();
                ctx.effects.replicate(
                    &head.iter().copied().chain(texts.iter().map(|text| &**text)).collect::<Vec<_>>(),
                );
            }
        };
        self.settled.iter().for_each(|(group, ids)| replicate(&[b"XACK", key, group], ids));
        replicate(&[b"XDEL", key], &self.deleted);
    }

    /// Deletes entries as far as the policy allows. With a `group`, acknowledges and deletes only the entries that are
    /// pending in that group. Returns the reply for each ID.
    fn delete(
        &mut self,
        stream: &mut Stream,
        group: Option<&[u8]>,
        policy: Policy,
        ids: &[StreamId],
    ) -> Vec<i64> {
        let applies = group.map_or_else(|| vec![true; ids.len()], |group| self.settle(stream, group, ids));
        let mut needed = BTreeSet::new();
        match policy {
            Policy::Keep => {}
            Policy::Drop => self.settle_everywhere(stream, &selected(ids, &applies)),
            Policy::Wait => needed = still_needed(stream, ids),
        }
        let delete = |(id, applies): (&StreamId, bool)| {
            if !applies {
                return MISSING;
            }
            if needed.contains(id) {
                return STILL_NEEDED;
            }
            let existed = stream.delete(*id);
            self.deleted.extend(existed.then_some(*id));
            // A pending entry is reported as deleted, even if it was already gone from the stream.
            if existed || group.is_some() { DELETED } else { MISSING }
        };
        ids.iter().zip(applies).map(delete).collect()
    }
}

fn selected(ids: &[StreamId], flags: &[bool]) -> Vec<StreamId> {
    ids.iter().zip(flags).filter(|(_, flag)| **flag).map(|(id, _)| *id).collect()
}

/// Runs [`Done::delete`] if the stream exists, replies with the results, and replicates the changes.
fn run(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    group: Option<&[u8]>,
    policy: Policy,
    ids: &[StreamId],
) -> CommandResult {
    let mut done = Done::default();
    let outcomes = ctx.keyspace.modify_value(ctx.at(), key, |stream: &mut Stream| {
        if stream.can_delete(ids) { done.delete(stream, group, policy, ids) } else { Vec::new() }
    })?;
    ctx.reply.array(ids.len());
    outcomes
        .unwrap_or_else(|| vec![MISSING; ids.len()])
        .into_iter()
        .for_each(|outcome| ctx.reply.integer(outcome));
    done.replicate(ctx, key);
    if done.removed() > 0 {
        ctx.notify(ctx.db, key, Event::Stream("xdel"));
    }
    Ok(())
}

/// `XDELEX key [KEEPREF | DELREF | ACKED] IDS count id ...`
pub(super) fn xdelex(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (policy, ids) = parse(args, 2)?;
    run(ctx, args.at(1), None, policy, &ids)
}

/// `XACKDEL key group [KEEPREF | DELREF | ACKED] IDS count id ...`
pub(super) fn xackdel(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (policy, ids) = parse(args, 3)?;
    run(ctx, args.at(1), Some(args.at(2)), policy, &ids)
}
