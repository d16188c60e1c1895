//! Deletion of stream entries that consumer groups may still reference: XDELEX, XACKDEL and trimming. These
//! are replicated as XACK, XDEL and XTRIM, because Redis supports the newer forms only from 8.2.

use std::collections::BTreeMap;

use super::ids;
use crate::command::data::counted;
use crate::command::{Args, CommandError, CommandResult, Ctx, Event};
use crate::value::Stream;
use crate::value::stream::{StreamId, Trim};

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

/// What a command has changed in a stream.
#[derive(Debug, Default)]
pub(super) struct Done {
    /// The entries that are no longer pending, by group.
    settled: BTreeMap<Vec<u8>, Vec<StreamId>>,
    deleted: Vec<StreamId>,
    /// The number of oldest entries trimmed, and the resulting stream length.
    trimmed: (usize, usize),
}

impl Done {
    /// Acknowledges an entry. Returns whether it was pending.
    fn settle(&mut self, stream: &mut Stream, group: &[u8], id: StreamId) -> bool {
        let was_pending = stream.change_group(group, |group| group.settle(id)) == Some(true);
        if was_pending {
            self.settled.entry(group.to_vec()).or_default().push(id);
        }
        was_pending
    }

    fn settle_everywhere(&mut self, stream: &mut Stream, id: StreamId) {
        let holders = stream.groups().filter(|(_, group)| group.pending().contains_key(&id));
        let holders: Vec<Vec<u8>> = holders.map(|(name, _)| name.to_vec()).collect();
        holders.iter().for_each(|name| _ = self.settle(stream, name, id));
    }

    /// Trims a stream under `DELREF` or `ACKED`. `max` limits the number of entries, unless it is 0.
    pub(super) fn trim(stream: &mut Stream, policy: Policy, trim: Trim, max: usize) -> Self {
        let readers = || stream.groups().map(|(_, group)| group).filter(|_| policy == Policy::Wait);
        let until = readers().map(|group| group.last).min().unwrap_or(StreamId::MAX);
        let ids =
            stream.surplus(trim, max, until, |id| readers().any(|group| group.pending().contains_key(&id)));
        let entries = stream.entries(StreamId::MIN, StreamId::MAX);
        let oldest = ids.iter().zip(entries).take_while(|(id, entry)| **id == entry.id).count();
        let mut done = Self { trimmed: (oldest, stream.len() - oldest), ..Self::default() };
        if !stream.can_delete(&ids) {
            return done;
        }
        ids.iter().for_each(|id| done.settle_everywhere(stream, *id));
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

    /// Deletes an entry if the policy allows it. Returns the reply.
    fn delete(&mut self, stream: &mut Stream, policy: Policy, id: StreamId) -> i64 {
        if policy == Policy::Wait
            && stream.groups().any(|(_, it)| it.last < id || it.pending().contains_key(&id))
        {
            return STILL_NEEDED;
        }
        if policy == Policy::Drop {
            self.settle_everywhere(stream, id);
        }
        let existed = stream.delete(id);
        self.deleted.extend(existed.then_some(id));
        if existed { DELETED } else { MISSING }
    }
}

/// Runs `each` for all IDs if the stream exists, replies with the results, and replicates the changes.
fn run(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    ids: &[StreamId],
    each: impl Fn(&mut Done, &mut Stream, StreamId) -> i64,
) -> CommandResult {
    let mut done = Done::default();
    let outcomes = ctx.keyspace.modify_value(ctx.at(), key, |stream: &mut Stream| {
        let ids = if stream.can_delete(ids) { ids } else { &[] };
        ids.iter().map(|id| each(&mut done, stream, *id)).collect()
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
    run(ctx, args.at(1), &ids, |done, stream, id| done.delete(stream, policy, id))
}

/// `XACKDEL key group [KEEPREF | DELREF | ACKED] IDS count id ...`
pub(super) fn xackdel(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (policy, ids) = parse(args, 3)?;
    run(ctx, args.at(1), &ids, |done, stream, id| match done.settle(stream, args.at(2), id) {
        // A pending entry is reported as deleted, even if it was already gone from the stream.
        true => done.delete(stream, policy, id).max(DELETED),
        false => MISSING,
    })
}
