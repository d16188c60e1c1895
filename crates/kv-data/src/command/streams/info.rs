//! XINFO: shows a stream, its groups and their consumers.

use super::groups::missing;
use super::{reply_entries, reply_entry, reply_id, since};
use crate::command::{Args, CommandError, CommandResult, Ctx, help};
use crate::resp::Reply;
use crate::value::Stream;
use crate::value::stream::{Consumer, Group, Marks, StreamId};

/// How many entries FULL shows in each list by default.
const SHOWN: usize = 10;

/// `XINFO STREAM key [FULL [COUNT count]] | GROUPS key | CONSUMERS key group`
pub(super) fn xinfo(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let word = args.at(1).to_ascii_lowercase();
    if word == b"help" {
        return help::reply(&mut ctx.reply, args.len(), help::XINFO);
    }
    let now = ctx.now;
    let stream = ctx.keyspace.read_value::<Stream>(ctx.at(), args.at(2))?.ok_or(CommandError::NoSuchKey)?;
    let reply = &mut ctx.reply;
    match word.as_slice() {
        b"groups" => {
            reply.array(stream.groups().len());
            stream.groups().for_each(|(name, group)| summary(reply, stream, name, group));
        }
        b"consumers" => {
            let group = stream.group(args.at(3)).ok_or_else(|| missing(args.at(2), args.at(3)))?;
            reply.array(group.consumers().len());
            group.consumers().for_each(|(name, consumer)| idle(reply, name, consumer, now));
        }
        _ => match shown(args)? {
            None => overview(reply, stream, now),
            Some(count) => full(reply, stream, count, now),
        },
    }
    Ok(())
}

/// How many entries FULL shows in each list. `None` if FULL was not requested.
fn shown(args: Args<'_>) -> Result<Option<usize>, CommandError> {
    match args.len() {
        3 => Ok(None),
        4 if args.is(3, "FULL") => Ok(Some(SHOWN)),
        6 if args.is(3, "FULL") && args.is(4, "COUNT") => Ok(Some(match usize::try_from(args.integer(5)?) {
            Ok(0) => usize::MAX,
            Ok(count) => count,
            Err(_) => SHOWN,
        })),
        _ => Err(help::malformed("XINFO", b"STREAM")),
    }
}

/// Begins a stream's description, to which the caller adds `more` fields. The fields that only Redis has are omitted
/// unless the stream uses idempotent writes, because some clients reject unknown fields.
fn begin(reply: &mut Reply<'_>, stream: &Stream, more: usize, now: u64) {
    reply.map(7 + stream.idempotence().map_or(0, |_| 6) + more);
    let Marks { len, first, last, deleted, added } = stream.marks();
    reply.field("length").count(len);
    reply.field("radix-tree-keys").count(stream.nodes().len());
    reply.field("radix-tree-nodes").count(stream.nodes().len() + 1);
    reply_id(reply.field("last-generated-id"), last);
    reply_id(reply.field("max-deleted-entry-id"), deleted);
    reply.field("entries-added").unsigned(added);
    reply_id(reply.field("recorded-first-entry-id"), first);
    if let Some(state) = stream.idempotence() {
        let (producers, ids) = state.live_counts(now);
        reply.field("idmp-duration").unsigned(state.retention().seconds);
        reply.field("idmp-maxsize").unsigned(state.retention().per_producer);
        reply.field("pids-tracked").count(producers);
        reply.field("iids-tracked").count(ids);
        reply.field("iids-added").unsigned(state.totals.added);
        reply.field("iids-duplicates").unsigned(state.totals.duplicates);
    }
}

fn overview(reply: &mut Reply<'_>, stream: &Stream, now: u64) {
    begin(reply, stream, 3, now);
    reply.field("groups").count(stream.groups().len());
    let first = stream.entries(StreamId::MIN, StreamId::MAX).next();
    let last = stream.entries_back(StreamId::MIN, StreamId::MAX).next();
    for (name, entry) in [("first-entry", first), ("last-entry", last)] {
        reply.field(name).or_nil(entry.as_ref(), reply_entry);
    }
}

fn position(reply: &mut Reply<'_>, stream: &Stream, group: &Group) {
    reply_id(reply.field("last-delivered-id"), group.last);
    reply.field("entries-read").or_nil(group.read, Reply::unsigned);
    reply.field("lag").or_nil(stream.lag(group), Reply::integer);
}

fn summary(reply: &mut Reply<'_>, stream: &Stream, name: &[u8], group: &Group) {
    reply.map(6);
    reply.field("name").bulk(name);
    reply.field("consumers").count(group.consumers().len());
    reply.field("pending").count(group.pending().len());
    position(reply, stream, group);
}

fn idle(reply: &mut Reply<'_>, name: &[u8], consumer: &Consumer, now: u64) {
    reply.map(4);
    reply.field("name").bulk(name);
    reply.field("pending").count(consumer.pending().len());
    reply.field("idle").integer(since(now, consumer.seen_at));
    reply.field("inactive").integer(consumer.active_at.map_or(-1, |active_at| since(now, active_at)));
}

fn full(reply: &mut Reply<'_>, stream: &Stream, max: usize, now: u64) {
    begin(reply, stream, 2, now);
    reply_entries(reply.field("entries"), stream.entries(StreamId::MIN, StreamId::MAX).take(max));
    reply.field("groups").array(stream.groups().len());
    for (name, group) in stream.groups() {
        let released = group.released_count();
        reply.map(7 + usize::from(released > 0));
        reply.field("name").bulk(name);
        position(reply, stream, group);
        reply.field("pel-count").count(group.pending().len());
        if released > 0 {
            reply.field("nacked-count").count(released);
        }
        reply.field("pending").array(group.pending().len().min(max));
        for (id, pending) in group.pending().iter().take(max) {
            reply.array(4);
            reply_id(reply, *id);
            reply.bulk(&pending.consumer);
            reply.unsigned(pending.delivered_at);
            reply.unsigned(pending.deliveries);
        }
        reply.field("consumers").array(group.consumers().len());
        group.consumers().for_each(|(name, consumer)| full_consumer(reply, group, (name, consumer), max));
    }
}

fn full_consumer(reply: &mut Reply<'_>, group: &Group, (name, consumer): (&[u8], &Consumer), max: usize) {
    reply.map(5);
    reply.field("name").bulk(name);
    reply.field("seen-time").unsigned(consumer.seen_at);
    reply
        .field("active-time")
        .integer(consumer.active_at.and_then(|active_at| i64::try_from(active_at).ok()).unwrap_or(-1));
    reply.field("pel-count").count(consumer.pending().len());
    reply.field("pending").array(consumer.pending().len().min(max));
    for id in consumer.pending().iter().take(max) {
        let pending = group.pending().get(id);
        reply.array(3);
        reply_id(reply, *id);
        reply.unsigned(pending.map_or(0, |pending| pending.delivered_at));
        reply.unsigned(pending.map_or(0, |pending| pending.deliveries));
    }
}
