//! Commands that acknowledge, list and claim pending (delivered but unacknowledged) stream entries.

use std::collections::BTreeMap;

use super::{count_delivery, end, id, ids, no_group, reply_entry, reply_id, since, start, stream_and_group};
use crate::command::{Args, CommandError, CommandResult, Ctx, Event};
use crate::keyspace::{At, Keyspace};
use crate::value::Stream;
use crate::value::stream::{Group, Pending, StreamId};

/// How many entries XAUTOCLAIM checks for each one that it may claim.
const ATTEMPTS: usize = 10;
/// Maximum COUNT for XAUTOCLAIM, as in Redis.
const CLAIMS_MAX: i64 = i64::MAX / 16;

/// The consumer that receives or claims entries.
#[derive(Clone, Copy, Debug)]
pub(super) struct Taker<'a> {
    pub key: &'a [u8],
    pub group: &'a [u8],
    pub consumer: &'a [u8],
}

impl Taker<'_> {
    /// The memory for claiming one entry. In the worst case, each claim is replicated as a command of its own.
    fn claim_bytes(&self) -> usize {
        512 + 2 * (self.key.len() + self.group.len() + self.consumer.len())
    }

    /// Records that the consumer requested entries, and whether it received any. Replicates the creation of a
    /// new consumer.
    pub fn see(&self, ctx: &mut Ctx<'_>, got: bool) -> CommandResult {
        let now = ctx.now;
        if self.change(ctx, |group| group.see(self.consumer, now, got))? == Some(true) {
            ctx.changed(self.key, Event::Stream("xgroup-createconsumer"), 1);
            ctx.effects.replicate(&[b"XGROUP", b"CREATECONSUMER", self.key, self.group, self.consumer]);
        }
        Ok(())
    }

    /// Modifies the group without notifying clients that read or watch the stream, because the entries do not
    /// change.
    pub fn change<R>(
        &self,
        ctx: &mut Ctx<'_>,
        change: impl FnOnce(&mut Group) -> R,
    ) -> Result<Option<R>, CommandError> {
        let at = ctx.at();
        let change = |stream: &mut Stream| stream.change_group(self.group, change);
        Ok(ctx.keyspace.modify_silently(at, self.key, change)?.flatten())
    }

    /// Assigns entries to the consumer with the given delivery counts, and replicates the assignment.
    pub fn take(&self, ctx: &mut Ctx<'_>, delivered_at: u64, entries: &[(StreamId, u64)]) -> CommandResult {
        self.change(ctx, |group| {
            let Some(consumer) = group.shared_name(self.consumer) else { return };
            for (id, deliveries) in entries {
                group.give_to(*id, &consumer, delivered_at, *deliveries);
            }
        })?;
        ctx.effects.changed(entries.len());
        let mut digits = (itoa::Buffer::new(), itoa::Buffer::new());
        let time = digits.0.format(delivered_at).as_bytes();
        for alike in entries.chunk_by(|(_, one), (_, other)| one == other) {
            let ids: Vec<_> = alike.iter().map(|(id, _)| id.text()).collect();
            let deliveries = alike.first().and_then(|(_, deliveries)| i64::try_from(*deliveries).ok());
            let deliveries = digits.1.format(deliveries.unwrap_or(i64::MAX)).as_bytes();
            let mut argv: Vec<&[u8]> = vec![b"XCLAIM", self.key, self.group, self.consumer, b"0"];
            argv.extend(ids.iter().map(|id| &**id));
            argv.extend([b"TIME", time, b"RETRYCOUNT", deliveries, b"FORCE", b"JUSTID"]);
            ctx.effects.replicate(&argv);
        }
        Ok(())
    }

    /// Removes deleted stream entries from the pending entries list.
    fn forget(&self, ctx: &mut Ctx<'_>, gone: &[StreamId]) -> CommandResult {
        if gone.is_empty() {
            return Ok(());
        }
        self.change(ctx, |group| gone.iter().for_each(|id| _ = group.settle(*id)))?;
        ctx.effects.changed(gone.len());
        let ids: Vec<_> = gone.iter().map(|id| id.text()).collect();
        let mut argv: Vec<&[u8]> = vec![b"XACK", self.key, self.group];
        argv.extend(ids.iter().map(|id| &**id));
        ctx.effects.replicate(&argv);
        Ok(())
    }

    /// Replicates the last delivered entry and the `read` counter of the group.
    pub fn replicate_position(&self, ctx: &mut Ctx<'_>, last: StreamId, read: Option<u64>) {
        let read = read.map_or(-1, |read| i64::try_from(read).unwrap_or(i64::MAX));
        let mut digits = itoa::Buffer::new();
        let read = digits.format(read).as_bytes();
        ctx.effects.changed(1);
        ctx.effects.replicate(&[
            b"XGROUP",
            b"SETID",
            self.key,
            self.group,
            &last.text(),
            b"ENTRIESREAD",
            read,
        ]);
    }

    /// Replies with the claimed entries.
    fn reply(&self, ctx: &mut Ctx<'_>, taken: &[(StreamId, u64)], just_ids: bool) -> CommandResult {
        ctx.reply.array(taken.len());
        if just_ids {
            taken.iter().for_each(|(id, _)| reply_id(&mut ctx.reply, *id));
            return Ok(());
        }
        let stream = ctx.keyspace.read_value::<Stream>(ctx.at(), self.key)?;
        let entries = taken.iter().filter_map(|(id, _)| stream?.get(*id));
        entries.for_each(|entry| reply_entry(&mut ctx.reply, &entry));
        Ok(())
    }
}

/// Looks up the group identified by the first two arguments.
pub(super) fn existing_group<'k>(
    keyspace: &'k mut Keyspace,
    at: At,
    args: Args<'_>,
) -> Result<&'k Group, CommandError> {
    let found = stream_and_group(keyspace, at, args.at(1), args.at(2))?;
    found.map(|(_, group)| group).ok_or_else(|| no_group(args.at(1), args.at(2), ""))
}

/// `XACK key group id ...`
pub(super) fn xack(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    if stream_and_group(ctx.keyspace, ctx.at(), args.at(1), args.at(2))?.is_none() {
        ctx.reply.integer(0);
        return Ok(());
    }
    let ids = ids(args.from(3))?;
    let taker = Taker { key: args.at(1), group: args.at(2), consumer: b"" };
    let settled = taker.change(ctx, |group| ids.into_iter().filter(|id| group.settle(*id)).count())?;
    ctx.effects.changed(settled.unwrap_or(0));
    ctx.reply.count(settled.unwrap_or(0));
    Ok(())
}

/// `XPENDING key group [[IDLE min-idle-time] start end count [consumer]]`
pub(super) fn xpending(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    if args.len() != 3 && !(6..=9).contains(&args.len()) {
        return Err(CommandError::Syntax);
    }
    if args.len() == 3 {
        return summary(ctx, args);
    }
    let (mut least, mut from) = (0, 3);
    if args.is(3, "IDLE") {
        least = args.integer(4)?;
        if args.len() < 8 {
            return Err(CommandError::Syntax);
        }
        from = 5;
    }
    let count = usize::try_from(args.integer(from + 2)?).unwrap_or(0);
    let (first, last) = (start(args.at(from))?, end(args.at(from + 1))?);
    let now = ctx.now;
    let meter = ctx.reply.meter();
    let group = existing_group(ctx.keyspace, ctx.at(), args)?;
    let is_wanted = |(id, pending): &(StreamId, &Pending)| {
        since(now, pending.delivered_at) >= least || group.is_released(*id)
    };
    let of = |id: &StreamId| Some((*id, group.pending().get(id)?));
    let found: Vec<_> = match args.get(from + 3) {
        _ if first > last => Vec::new(),
        Some(name) => {
            let pending = group.consumer(name).into_iter().flat_map(|own| own.pending().range(first..=last));
            meter.collect(pending.filter_map(of).filter(is_wanted).take(count))?
        }
        None => {
            let pending = group.pending().range(first..=last).map(|(id, pending)| (*id, pending));
            meter.collect(pending.filter(is_wanted).take(count))?
        }
    };
    ctx.reply.array(found.len());
    for (id, pending) in found {
        ctx.reply.array(4);
        reply_id(&mut ctx.reply, id);
        ctx.reply.bulk(&pending.consumer);
        ctx.reply.integer(if group.is_released(id) { -1 } else { since(now, pending.delivered_at) });
        ctx.reply.unsigned(pending.deliveries);
    }
    Ok(())
}

fn summary(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let group = existing_group(ctx.keyspace, ctx.at(), args)?;
    let pending = group.pending();
    ctx.reply.array(4);
    ctx.reply.count(pending.len());
    let Some(((first, _), (last, _))) = pending.first_key_value().zip(pending.last_key_value()) else {
        ctx.reply.nil();
        ctx.reply.nil();
        ctx.reply.nil_array();
        return Ok(());
    };
    reply_id(&mut ctx.reply, *first);
    reply_id(&mut ctx.reply, *last);
    let busy: Vec<_> = group.consumers().filter(|(_, consumer)| !consumer.pending().is_empty()).collect();
    ctx.reply.array(busy.len());
    for (name, consumer) in busy {
        ctx.reply.array(2);
        ctx.reply.bulk(name);
        ctx.reply.bulk_integer(i64::try_from(consumer.pending().len()).unwrap_or(i64::MAX));
    }
    Ok(())
}

/// The options of XCLAIM.
#[derive(Debug, Default)]
struct Options {
    force: bool,
    just_ids: bool,
    delivered_at: Option<i64>,
    deliveries: Option<u64>,
    last: StreamId,
}

impl Options {
    fn parse(args: Args<'_>, mut index: usize, now: i64) -> Result<Self, CommandError> {
        let mut options = Self::default();
        let invalid =
            |name: &str| CommandError::text(format!("ERR Invalid {name} option argument for XCLAIM"));
        while index < args.len() {
            let more = index + 1 < args.len();
            let value = || args.integer(index + 1);
            if args.is(index, "FORCE") {
                options.force = true;
            } else if args.is(index, "JUSTID") {
                options.just_ids = true;
            } else if more && args.is(index, "IDLE") {
                options.delivered_at = Some(now.wrapping_sub(value().map_err(|_| invalid("IDLE"))?));
                index += 1;
            } else if more && args.is(index, "TIME") {
                options.delivered_at = Some(value().map_err(|_| invalid("TIME"))?);
                index += 1;
            } else if more && args.is(index, "RETRYCOUNT") {
                options.deliveries = u64::try_from(value().map_err(|_| invalid("RETRYCOUNT"))?).ok();
                index += 1;
            } else if more && args.is(index, "LASTID") {
                options.last = id(args.at(index + 1), 0)?;
                index += 1;
            } else {
                let option = String::from_utf8_lossy(args.at(index));
                return Err(CommandError::text(format!("ERR Unrecognized XCLAIM option '{option}'")));
            }
            index += 1;
        }
        Ok(options)
    }

    /// The delivery time to record. Only a master may supply a future time, since its clock may be ahead.
    fn time(&self, now: u64, obeys: bool) -> u64 {
        let given = self.delivered_at.and_then(|time| u64::try_from(time).ok());
        given.filter(|time| obeys || *time <= now).unwrap_or(now)
    }
}

/// Loads the entries of a chunked stream before modifying the group, because the change could not be rolled
/// back after a failed read.
fn read_chunks(ctx: &mut Ctx<'_>, key: &[u8], ids: &[StreamId]) -> CommandResult {
    let stream =
        ctx.keyspace.tier().and_then(|_| ctx.keyspace.peek_value::<Stream>(ctx.at(), key).ok().flatten());
    if let Some(stream) = stream.filter(|stream| stream.chunked().is_some()) {
        ids.iter().for_each(|id| _ = stream.contains(*id));
    }
    Ok(ctx.keyspace.check_reads()?)
}

/// `XCLAIM key group consumer min-idle-time id ... [IDLE ms] [TIME unix-ms] [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID id]`
pub(super) fn xclaim(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let taker = Taker { key: args.at(1), group: args.at(2), consumer: args.at(3) };
    existing_group(ctx.keyspace, ctx.at(), args)?;
    let least =
        args.integer(4).map_err(|_| CommandError::text("ERR Invalid min-idle-time argument for XCLAIM"))?;
    let ids: Vec<_> = args.from(5).iter().map_while(|text| id(text, 0).ok()).collect();
    let now = ctx.now;
    let options = Options::parse(args, 5 + ids.len(), now as i64)?;
    ctx.reply.ensure(ids.len().saturating_mul(taker.claim_bytes()))?;
    read_chunks(ctx, taker.key, &ids)?;
    if !options.just_ids
        && let Some(stream) = ctx.keyspace.peek_value::<Stream>(ctx.at(), taker.key)?
    {
        count_delivery(&mut ctx.reply.meter(), ids.iter().filter_map(|id| stream.get(*id)))?;
    }
    if options.last > StreamId::MIN {
        let moved = taker.change(ctx, |group| {
            let moves = options.last > group.last;
            group.last = group.last.max(options.last);
            moves.then_some(group.read)
        })?;
        if let Some(read) = moved.flatten() {
            taker.replicate_position(ctx, options.last, read);
        }
    }
    taker.see(ctx, false)?;
    let delivered_at = options.time(now, ctx.settings.obeys);
    let (mut taken, mut gone) = (Vec::new(), Vec::new());
    // If an entry is named twice, the second claim builds on the first.
    let mut claimed = BTreeMap::new();
    if let Some((stream, group)) = stream_and_group(ctx.keyspace, ctx.at(), taker.key, taker.group)? {
        for id in ids {
            let pending = group.pending().get(&id).map(|pending| (pending.delivered_at, pending.deliveries));
            if !stream.contains(id) {
                gone.extend(pending.map(|_| id));
                continue;
            }
            let is_released = group.is_released(id) && !claimed.contains_key(&id);
            let before = match claimed.get(&id).copied().or(pending) {
                Some((at, _)) if least > 0 && since(now, at) < least && !is_released => continue,
                Some((_, deliveries)) => deliveries,
                None if options.force => 1,
                None => continue,
            };
            let counted = before.saturating_add(u64::from(!options.just_ids));
            let deliveries = options.deliveries.unwrap_or(counted);
            claimed.insert(id, (delivered_at, deliveries));
            taken.push((id, deliveries));
        }
    }
    gone.sort_unstable();
    gone.dedup();
    finish(ctx, taker, delivered_at, &taken, &gone)?;
    taker.reply(ctx, &taken, options.just_ids)
}

/// Assigns the claimed entries to the consumer, and drops the deleted entries in `gone` from the pending
/// entries list.
fn finish(
    ctx: &mut Ctx<'_>,
    taker: Taker<'_>,
    delivered_at: u64,
    taken: &[(StreamId, u64)],
    gone: &[StreamId],
) -> CommandResult {
    taker.forget(ctx, gone)?;
    if !taken.is_empty() {
        taker.see(ctx, true)?;
        taker.take(ctx, delivered_at, taken)?;
    }
    Ok(())
}

/// `XAUTOCLAIM key group consumer min-idle-time start [COUNT count] [JUSTID]`
pub(super) fn xautoclaim(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let taker = Taker { key: args.at(1), group: args.at(2), consumer: args.at(3) };
    let least = args
        .integer(4)
        .map_err(|_| CommandError::text("ERR Invalid min-idle-time argument for XAUTOCLAIM"))?;
    let from = start(args.at(5))?;
    let (mut count, mut just_ids, mut index) = (100, false, 6);
    while index < args.len() {
        if args.is(index, "COUNT") && index + 1 < args.len() {
            let error = || CommandError::text("ERR COUNT must be > 0");
            let wanted = args.integer(index + 1).map_err(|_| error())?;
            count = usize::try_from(wanted)
                .ok()
                .filter(|_| (1..=CLAIMS_MAX).contains(&wanted))
                .ok_or_else(error)?;
            index += 1;
        } else if args.is(index, "JUSTID") {
            just_ids = true;
        } else {
            return Err(CommandError::Syntax);
        }
        index += 1;
    }
    existing_group(ctx.keyspace, ctx.at(), args)?;
    let now = ctx.now;
    let mut meter = ctx.reply.meter();
    let (mut taken, mut gone, mut next) = (Vec::new(), Vec::new(), None);
    if let Some((stream, group)) = stream_and_group(ctx.keyspace, ctx.at(), taker.key, taker.group)? {
        let mut pending = group.pending().range(from..);
        for _ in 0..count.saturating_mul(ATTEMPTS) {
            if taken.len() + gone.len() >= count {
                break;
            }
            let Some((id, pending)) = pending.next() else { break };
            if !stream.contains(*id) {
                meter.add(taker.claim_bytes())?;
                gone.push(*id);
            } else if since(now, pending.delivered_at) >= least || group.is_released(*id) {
                meter.add(taker.claim_bytes())?;
                taken.push((*id, pending.deliveries.saturating_add(u64::from(!just_ids))));
            }
        }
        next = pending.next().map(|(id, _)| *id);
        if !just_ids {
            count_delivery(&mut meter, taken.iter().filter_map(|(id, _)| stream.get(*id)))?;
        }
    }
    taker.see(ctx, false)?;
    finish(ctx, taker, now, &taken, &gone)?;
    ctx.reply.array(3);
    reply_id(&mut ctx.reply, next.unwrap_or_default());
    taker.reply(ctx, &taken, just_ids)?;
    ctx.reply.array(gone.len());
    gone.iter().for_each(|id| reply_id(&mut ctx.reply, *id));
    Ok(())
}
