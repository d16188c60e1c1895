//! XREAD and XREADGROUP: read entries of several streams, or wait for new ones.

use std::sync::Arc;

use smallvec::SmallVec;

use super::claims::Taker;
use super::{
    count_delivery, id, no_group, reply_entries, reply_entry, reply_id, reply_id_and_fields, since,
    stream_and_group,
};
use crate::command::{Args, CommandError, CommandResult, Ctx, Wait};
use crate::resp::{Protocol, Reply};
use crate::value::Stream;
use crate::value::stream::{Entry, Group, Past, StreamId};

/// The parsed arguments of XREAD or XREADGROUP.
#[derive(Clone, Copy, Debug, Default)]
struct Request<'a> {
    /// How long to wait, in milliseconds. 0 means no timeout; `None` means not to wait.
    block: Option<u64>,
    /// Maximum number of entries to return per stream.
    count: usize,
    /// The names of the consumer group and the consumer, for XREADGROUP.
    reader: Option<(&'a [u8], &'a [u8])>,
    /// `NOACK`: entries are acknowledged on delivery.
    no_ack: bool,
    /// `CLAIM`: entries that have been pending for this many milliseconds come before new ones.
    claim: Option<u64>,
    keys: &'a [&'a [u8]],
    /// For each key, the ID after which to begin.
    from: &'a [&'a [u8]],
    /// The index of the first ID among the arguments.
    from_at: usize,
}

/// The point after which a stream is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum From {
    /// After this entry.
    Entry(StreamId),
    /// After the last entry that any consumer of the group received.
    New,
}

/// What `XREADGROUP` is about to read from one stream.
#[derive(Clone, Copy, Debug)]
struct Delivery<'a> {
    key: &'a [u8],
    from: From,
    count: usize,
}

impl<'a> Request<'a> {
    fn parse(args: Args<'a>, groups: bool) -> Result<Self, CommandError> {
        let mut request = Self { count: usize::MAX, ..Self::default() };
        let only = |option: &str| {
            let text =
                format!("ERR The {option} option is only supported by XREADGROUP. You called XREAD instead.");
            if groups { Ok(()) } else { Err(CommandError::text(text)) }
        };
        let mut index = 1;
        while index < args.len() {
            let more = args.len() - index - 1;
            if args.is(index, "BLOCK") && more > 0 {
                index += 1;
                request.block = Some(millis(args, index, "timeout", "is negative")?);
            } else if args.is(index, "COUNT") && more > 0 {
                index += 1;
                request.count =
                    usize::try_from(args.integer(index)?).ok().filter(|n| *n > 0).unwrap_or(usize::MAX);
            } else if args.is(index, "STREAMS") && more > 0 {
                if !more.is_multiple_of(2) {
                    let (name, id) = if groups { ("xreadgroup", '>') } else { ("xread", '$') };
                    return Err(CommandError::text(format!(
                        "ERR Unbalanced '{name}' list of streams: for each stream key an ID or '{id}' must be specified."
                    )));
                }
                (request.keys, request.from) = args.from(index + 1).split_at(more / 2);
                request.from_at = index + 1 + more / 2;
                break;
            } else if args.is(index, "GROUP") && more >= 2 {
                only("GROUP")?;
                request.reader = Some((args.at(index + 1), args.at(index + 2)));
                index += 2;
            } else if args.is(index, "CLAIM") && more > 0 {
                only("CLAIM")?;
                index += 1;
                request.claim = Some(millis(args, index, "min-idle-time", "must be a positive integer")?);
            } else if args.is(index, "NOACK") {
                only("NOACK")?;
                request.no_ack = true;
            } else {
                return Err(CommandError::Syntax);
            }
            index += 1;
        }
        match request.reader {
            _ if request.keys.is_empty() => Err(CommandError::Syntax),
            None if groups => Err(CommandError::text("ERR Missing GROUP option for XREADGROUP")),
            _ => Ok(request),
        }
    }

    fn taker(&self, key: &'a [u8]) -> Option<Taker<'a>> {
        self.reader.map(|(group, consumer)| Taker { key, group, consumer })
    }

    /// The starting point of each stream. All of them are checked before anything is read.
    fn starts(&self, ctx: &mut Ctx<'_>) -> Result<Vec<From>, CommandError> {
        self.keys.iter().zip(self.from).map(|(key, from)| self.start(ctx, key, from)).collect()
    }

    /// Returns each key with its starting point and the most entries that it delivers. Repeated reads of a stream's new
    /// entries continue each other, so they are combined. That does not apply to `CLAIM 0`, which delivers entries again.
    fn deliveries(&self, starts: &[From]) -> SmallVec<[Delivery<'a>; 4]> {
        let (mut all, mut positions) = (SmallVec::<[Delivery<'a>; 4]>::new(), foldhash::HashMap::default());
        for (&key, &from) in self.keys.iter().zip(starts) {
            let may_combine = self.keys.len() > 1 && from == From::New && self.claim != Some(0);
            let position = if may_combine { *positions.entry(key).or_insert(all.len()) } else { all.len() };
            match all.get_mut(position) {
                Some(earlier) => earlier.count = earlier.count.saturating_add(self.count),
                None => all.push(Delivery { key, from, count: self.count }),
            }
        }
        all
    }

    fn start(&self, ctx: &mut Ctx<'_>, key: &[u8], from: &[u8]) -> Result<From, CommandError> {
        let stream = ctx.keyspace.read_value::<Stream>(ctx.at(), key)?;
        let last = match (from, stream.map(|stream| stream.marks().last)) {
            // Start at the last entry, or at the next new entry if the stream is empty.
            (b"+", last) => stream.and_then(Stream::top).and_then(StreamId::previous).or(last),
            (_, last) => last,
        };
        if let Some((group, _)) = self.reader
            && stream_and_group(ctx.keyspace, ctx.at(), key, group)?.is_none()
        {
            return Err(no_group(key, group, " in XREADGROUP with GROUP option"));
        }
        match (from, self.reader) {
            (b"$" | b"+", None) => Ok(From::Entry(last.unwrap_or_default())),
            ([sign @ (b'$' | b'+')], Some(_)) => Err(CommandError::text(format!(
                "ERR The {0} ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by \
                 specifying a proper ID, or use the > ID to get new messages. The {0} ID would just return an empty result set.",
                char::from(*sign)
            ))),
            (b">", Some(_)) => Ok(From::New),
            (b">", None) => Err(CommandError::text(
                "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
            )),
            (from, _) => id(from, 0).map(From::Entry),
        }
    }
}

/// Parses the duration `name` at `index`. `negative` is the error message suffix for a negative value.
fn millis(args: Args<'_>, index: usize, name: &str, negative: &str) -> Result<u64, CommandError> {
    let error = |why| CommandError::text(format!("ERR {name} {why}"));
    let millis = args.integer(index).map_err(|_| error("is not an integer or out of range"))?;
    u64::try_from(millis).map_err(|_| error(negative))
}

/// A pending entry selected by `CLAIM`: delivery time, ID and delivery count.
type Claim = (u64, StreamId, u64);

/// Up to `max` entries that have been idle for at least `least` milliseconds, longest idle first.
fn claims(stream: &Stream, group: &Group, least: u64, now: u64, max: usize) -> Vec<Claim> {
    // Released entries have the delivery time 0, and are claimed in the order of their release.
    let pending = group.released_from(0).map(|id| (0, id)).chain(group.delivered_from(0));
    let idle = pending.take_while(|(delivered_at, _)| now.saturating_sub(*delivered_at) >= least);
    let claim = |(delivered_at, id)| Some((delivered_at, id, group.pending().get(&id)?.deliveries));
    idle.filter(|(_, id)| stream.get(*id).is_some()).filter_map(claim).take(max).collect()
}

/// Builds the index that [`claims`] and [`next_claim`] need, unless the group already has it.
fn prepare_claims(ctx: &mut Ctx<'_>, taker: Taker<'_>) -> CommandResult {
    let stream = ctx.keyspace.peek_value::<Stream>(ctx.at(), taker.key)?;
    if let Some(bytes) = stream.and_then(|stream| stream.group(taker.group)?.missing_index_bytes()) {
        ctx.reply.ensure(bytes)?;
        ctx.keyspace.modify_silently(ctx.at(), taker.key, |stream: &mut Stream| {
            stream.index_deliveries(taker.group)
        })?;
    }
    Ok(())
}

/// Milliseconds until an entry in the group could reach the idle time `least`.
fn next_claim(group: &Group, least: u64, now: u64) -> u64 {
    /// Minimum polling interval in milliseconds. Polling finds entries delivered to other consumers during the wait.
    const SHORTEST_ROUND: u64 = 100;
    let next = group.delivered_from((now + 1).saturating_sub(least)).next();
    let left = next.map(|(delivered_at, _)| delivered_at.saturating_add(least).saturating_sub(now));
    left.unwrap_or(u64::MAX).min(least.max(SHORTEST_ROUND))
}

/// `XREAD [COUNT count] [BLOCK ms] STREAMS key ... id ...`
pub(super) fn xread(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let request = Request::parse(args, false)?;
    let starts = request.starts(ctx)?;
    let mut found = Vec::new();
    for (key, from) in request.keys.iter().zip(&starts) {
        let From::Entry(from) = *from else { continue };
        let top = ctx.keyspace.read_value::<Stream>(ctx.at(), key)?.and_then(Stream::top);
        found.extend(top.filter(|top| *top > from).and(from.next()).map(|from| (*key, from)));
    }
    if found.is_empty() {
        return wait(ctx, args, &request, &starts, None);
    }
    begin(ctx, found.len());
    for (key, from) in found {
        name(ctx, key);
        let stream = ctx.keyspace.read_value::<Stream>(ctx.at(), key)?;
        let entries = stream.into_iter().flat_map(|stream| stream.entries(from, StreamId::MAX));
        reply_entries(&mut ctx.reply, entries.take(request.count));
    }
    Ok(())
}

/// Loads the chunks that hold the entries about to be delivered, so that delivery is all-or-nothing across
/// streams.
fn read_chunks(ctx: &mut Ctx<'_>, request: &Request<'_>, delivery: Delivery<'_>) -> CommandResult {
    let Delivery { key, from, count } = delivery;
    let stream =
        ctx.keyspace.tier().and_then(|_| ctx.keyspace.peek_value::<Stream>(ctx.at(), key).ok().flatten());
    let Some((stream, (group, consumer))) =
        stream.filter(|stream| stream.chunked().is_some()).zip(request.reader)
    else {
        return Ok(());
    };
    let Some(group) = stream.group(group) else { return Ok(()) };
    match from {
        From::New => {
            request.claim.into_iter().for_each(|least| _ = claims(stream, group, least, ctx.now, count));
            stream
                .entries(group.last.next().unwrap_or(StreamId::MAX), StreamId::MAX)
                .take(count)
                .for_each(drop);
        }
        From::Entry(from) => {
            let own = group.consumer(consumer).zip(from.next()).into_iter();
            own.flat_map(|(own, from)| own.pending().range(from..))
                .take(count)
                .for_each(|id| _ = stream.get(*id));
        }
    }
    ctx.keyspace.release_chunks(ctx.db, key);
    Ok(ctx.keyspace.check_reads()?)
}

/// `XREADGROUP GROUP group consumer [COUNT count] [BLOCK ms] [CLAIM ms] [NOACK] STREAMS key ... id ...`
pub(super) fn xreadgroup(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let request = Request::parse(args, true)?;
    let starts = request.starts(ctx)?;
    let deliveries = request.deliveries(&starts);
    for delivery in &deliveries {
        if let Some(taker) =
            request.taker(delivery.key).filter(|_| request.claim.is_some() && delivery.from == From::New)
        {
            prepare_claims(ctx, taker)?;
        }
        read_chunks(ctx, &request, *delivery)?;
    }
    ensure_delivery(ctx, &request, &deliveries)?;
    let (mut found, mut retry_ms, now) = (Vec::new(), None, ctx.now);
    for (key, from) in request.keys.iter().zip(&starts) {
        let Some(taker) = request.taker(key) else { continue };
        taker.see(ctx, false)?;
        let Some((stream, group)) = stream_and_group(ctx.keyspace, ctx.at(), key, taker.group)? else {
            continue;
        };
        let is_new = || stream.top().is_some_and(|top| top > group.last);
        let has_claims = |least| !claims(stream, group, least, now, 1).is_empty();
        if *from != From::New || is_new() || request.claim.is_some_and(has_claims) {
            found.push((taker, *from));
        } else if let (Some(least), Some(_)) = (request.claim, request.block) {
            retry_ms = Some(next_claim(group, least, now).min(retry_ms.unwrap_or(u64::MAX)));
        }
    }
    if found.is_empty() {
        return wait(ctx, args, &request, &starts, retry_ms);
    }
    begin(ctx, found.len());
    for (taker, from) in found {
        name(ctx, taker.key);
        match from {
            From::New => deliver(ctx, taker, &request)?,
            From::Entry(from) => show_pending(ctx, taker, from, request.count)?,
        }
    }
    Ok(())
}

/// Checks that there is memory for all entries that `XREADGROUP` will deliver, before any group changes.
fn ensure_delivery(ctx: &Ctx<'_>, request: &Request<'_>, deliveries: &[Delivery<'_>]) -> CommandResult {
    let Some((group, consumer)) = request.reader else { return Ok(()) };
    let mut meter = ctx.reply.meter();
    for &Delivery { key, from, count } in deliveries {
        let Some(stream) = ctx.keyspace.peek_value::<Stream>(ctx.at(), key)? else { continue };
        let Some(group) = stream.group(group) else { continue };
        if let From::Entry(from) = from {
            let own = group.consumer(consumer).zip(from.next());
            let ids = own.into_iter().flat_map(|(own, from)| own.pending().range(from..));
            count_delivery(&mut meter, ids.take(count).filter_map(|id| stream.get(*id)))?;
        } else {
            let claimed = request.claim.map(|least| claims(stream, group, least, ctx.now, count));
            let claimed = claimed.into_iter().flatten().filter_map(|(_, id, _)| stream.get(id));
            let new = group.last.next().into_iter().flat_map(|from| stream.entries(from, StreamId::MAX));
            count_delivery(&mut meter, claimed.chain(new).take(count))?;
        }
    }
    Ok(())
}

/// Writes an entry in the `CLAIM` format, which adds its idle time and previous delivery count.
fn reply_claimed(reply: &mut Reply<'_>, entry: &Entry<'_>, idle: i64, deliveries: u64) {
    reply.array(4);
    reply_id_and_fields(reply, entry);
    reply.integer(idle);
    reply.unsigned(deliveries);
}

/// Delivers the entries selected by `CLAIM`, followed by entries that no consumer has received yet.
fn deliver(ctx: &mut Ctx<'_>, taker: Taker<'_>, request: &Request<'_>) -> CommandResult {
    let (at, now) = (ctx.at(), ctx.now);
    let Some(stream) = ctx.keyspace.read_value::<Stream>(at, taker.key)? else { return Ok(()) };
    let Some(group) = stream.group(taker.group) else { return Ok(()) };
    let (mut last, mut read) = (group.last, group.read);
    let from = last.next().unwrap_or(StreamId::MAX);
    let claimed =
        request.claim.map(|least| claims(stream, group, least, now, request.count)).unwrap_or_default();
    let entries: Vec<_> = stream.entries(from, StreamId::MAX).take(request.count - claimed.len()).collect();
    ctx.reply.array(claimed.len() + entries.len());
    for (delivered_at, id, deliveries) in &claimed {
        if let Some(entry) = stream.get(*id) {
            reply_claimed(&mut ctx.reply, &entry, since(now, *delivered_at), *deliveries);
        }
    }
    for entry in &entries {
        match request.claim {
            Some(_) => reply_claimed(&mut ctx.reply, entry, 0, 0),
            None => reply_entry(&mut ctx.reply, entry),
        }
        read = stream.read_after(read, last, entry.id);
        last = entry.id;
    }
    let taken: Vec<_> = entries.iter().map(|entry| (entry.id, 1)).collect();
    taker.see(ctx, !request.no_ack || !claimed.is_empty())?;
    if !claimed.is_empty() {
        let claimed: Vec<_> =
            claimed.iter().map(|(_, id, deliveries)| (*id, deliveries.saturating_add(1))).collect();
        taker.take(ctx, now, &claimed)?;
    }
    taker.change(ctx, |group| (group.last, group.read) = (last, read))?;
    if !request.no_ack {
        taker.take(ctx, now, &taken)?;
    }
    taker.replicate_position(ctx, last, read);
    Ok(())
}

/// Replies with the consumer's unacknowledged entries. This counts as another delivery.
fn show_pending(ctx: &mut Ctx<'_>, taker: Taker<'_>, from: StreamId, count: usize) -> CommandResult {
    let now = ctx.now;
    let at = ctx.at();
    let Some(stream) = ctx.keyspace.read_value::<Stream>(at, taker.key)? else { return Ok(()) };
    let Some(group) = stream.group(taker.group) else { return Ok(()) };
    let own = group.consumer(taker.consumer).zip(from.next());
    let ids: Vec<_> =
        own.into_iter().flat_map(|(own, from)| own.pending().range(from..)).take(count).collect();
    ctx.reply.array(ids.len());
    let mut taken = Vec::new();
    for id in ids {
        if let Some(entry) = stream.get(*id) {
            reply_entry(&mut ctx.reply, &entry);
            let before = group.pending().get(id).map_or(0, |pending| pending.deliveries);
            taken.push((*id, before.saturating_add(1)));
        } else {
            ctx.reply.array(2);
            reply_id(&mut ctx.reply, *id);
            ctx.reply.nil_array();
        }
    }
    if !taken.is_empty() {
        taker.take(ctx, now, &taken)?;
    }
    Ok(())
}

/// Writes the reply header for `streams` streams.
fn begin(ctx: &mut Ctx<'_>, streams: usize) {
    match ctx.reply.protocol() {
        Protocol::Resp2 => ctx.reply.array(streams),
        Protocol::Resp3 => ctx.reply.map(streams),
    }
}

fn name(ctx: &mut Ctx<'_>, key: &[u8]) {
    if ctx.reply.protocol() == Protocol::Resp2 {
        ctx.reply.array(2);
    }
    ctx.reply.bulk(key);
}

/// Describes the entries that a reader starting at `from` has already seen.
fn past(from: From, group: Option<&Arc<[u8]>>) -> Past {
    match (from, group) {
        (From::New, Some(group)) => Past::Delivered(Arc::clone(group)),
        (From::New, None) => Past::Entry(StreamId::MAX),
        (From::Entry(id), _) => Past::Entry(id),
    }
}

/// Called when there are no entries. A blocking request is retried later with its start IDs pinned, so that
/// `$` keeps its current meaning.
fn wait(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    request: &Request<'_>,
    starts: &[From],
    retry_ms: Option<u64>,
) -> CommandResult {
    ctx.reply.nil_array();
    let Some(timeout_ms) = request.block else { return Ok(()) };
    let mut instead: Vec<Box<[u8]>> = args.all().iter().map(|arg| Box::from(*arg)).collect();
    for (place, from) in instead.iter_mut().skip(request.from_at).zip(starts) {
        if let From::Entry(from) = from {
            *place = (&*from.text()).into();
        }
    }
    let group = request.reader.map(|(group, _)| Arc::from(group));
    ctx.effects.wait(Wait {
        keys: request.keys.iter().map(|key| Box::from(*key)).collect(),
        kind: "stream",
        timeout_ms,
        args: Some(instead),
        past: starts.iter().map(|from| past(*from, group.as_ref())).collect(),
        retry_ms,
    });
    Ok(())
}
