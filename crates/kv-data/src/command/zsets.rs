//! Sorted sets: members and scores, pops, random members.

use super::data::{length, pop_count, pop_keys, positive, timeout_ms};
use super::scan::{Own, ScanOptions};
use super::zranges::{Layout, Members, copy_members};
use super::{Args, CommandError, CommandResult, Ctx, DataHandler, Event, sample};
use crate::resp::{Protocol, Reply, format_float};
use crate::value::{Text, ZSet};

crate::commands! { DataHandler, SortedSet;
    "zadd" -4 [WRITE DENYOOM FAST LAST_MEMBER RANKED] => zadd, keys: FIRST [Value(RW UPDATE)], acl: [SORTEDSET],
        proxy: Forward, merge: Elements(|args| Named::scored(args, 1)),
        summary: "Adds or updates members and their scores in a new or existing sorted set.",
        usage: "key [NX | XX] [GT | LT] [CH] [INCR] <score member>...", since: "1.2.0",
        complexity: "O(M log N), where M is the number of members added and N is the size of the sorted set.",
        history: ["2.4.0" "Accepts multiple elements.", "3.0.2" "New options: NX, XX, CH and INCR.",
            "6.2.0" "New options: GT and LT."];
    "zincrby" 4 [WRITE DENYOOM FAST LAST_MEMBER RANKED] => zincrby, keys: FIRST [Value(RW ACCESS UPDATE)],
        acl: [SORTEDSET], proxy: Forward, merge: Elements(|_| Named::from(3, 1, Add(2))),
        summary: "Increments a sorted set member's score.", usage: "key increment member", since: "1.2.0",
        complexity: "O(log N), where N is the size of the sorted set.";
    "zrem" -3 [WRITE DELETES FAST MEMBER RANKED] => zrem, keys: FIRST [Value(RW DELETE)], acl: [SORTEDSET], proxy: Forward,
        merge: Elements(|_| Named::from(2, 1, Always)),
        summary: "Removes the specified members from a sorted set.",
        usage: "key member...", since: "1.2.0",
        complexity: "O(M log N), where M is the number of members removed and N is the size of the sorted set.",
        history: ["2.4.0" "Accepts multiple elements."];
    "zcard" 2 [READONLY FAST] => |ctx, args| length(ctx, args, ZSet::len), keys: FIRST [Value(RO)], acl: [SORTEDSET], proxy: Forward,
        summary: "Returns a sorted set's cardinality.", usage: "key", since: "1.2.0", complexity: "O(1)";
    "zscore" 3 [READONLY FAST MEMBER] => zscore, keys: FIRST [Value(RO ACCESS)], acl: [SORTEDSET], proxy: Forward,
        summary: "Returns a sorted set member's score.", usage: "key member", since: "1.2.0",
        complexity: "O(1)";
    "zmscore" -3 [READONLY FAST] => zmscore, keys: FIRST [Value(RO ACCESS)], acl: [SORTEDSET], proxy: Forward,
        summary: "Like ZSCORE, for several members.", usage: "key member...", since: "6.2.0",
        complexity: "O(N), where N is the number of arguments.";
    "zrank" -3 [READONLY FAST MEMBER RANKED] => |ctx, args| rank(ctx, args, false),
        keys: FIRST [Value(RO ACCESS)], acl: [SORTEDSET], proxy: Forward,
        summary: "Returns a member's rank, counting from the lowest score.",
        usage: "key member [WITHSCORE]", since: "2.0.0", complexity: "O(log N), where N is the size of the sorted set.",
        history: ["7.2.0" "New option: WITHSCORE."];
    "zrevrank" -3 [READONLY FAST MEMBER RANKED] => |ctx, args| rank(ctx, args, true),
        keys: FIRST [Value(RO ACCESS)], acl: [SORTEDSET], proxy: Forward,
        summary: "Returns a member's rank, counting from the highest score.",
        usage: "key member [WITHSCORE]", since: "2.0.0", complexity: "O(log N), where N is the size of the sorted set.",
        history: ["7.2.0" "New option: WITHSCORE."];
    "zpopmin" -2 [WRITE DELETES FAST] => |ctx, args| pop(ctx, args, false),
        keys: FIRST [Value(RW ACCESS DELETE)], acl: [SORTEDSET], proxy: Forward, merge: Taken,
        summary: "Pops the lowest-scoring members of a sorted set.",
        usage: "key [count]", since: "5.0.0",
        complexity: "O(M log N), where M is the number of members removed and N is the size of the sorted set.";
    "zpopmax" -2 [WRITE DELETES FAST] => |ctx, args| pop(ctx, args, true),
        keys: FIRST [Value(RW ACCESS DELETE)], acl: [SORTEDSET], proxy: Forward, merge: Taken,
        summary: "Pops the highest-scoring members of a sorted set.",
        usage: "key [count]", since: "5.0.0",
        complexity: "O(M log N), where M is the number of members removed and N is the size of the sorted set.";
    "zmpop" -4 [WRITE DELETES MOVABLE_KEYS] => |ctx, args| pop_first(ctx, args, false),
        keys: NUMBERED [Value(RW ACCESS DELETE)], acl: [SORTEDSET], proxy: Forward, merge: Taken,
        summary: "Pops the lowest- or highest-scoring members of the first non-empty sorted set.",
        usage: "numkeys key... <MIN | MAX> [COUNT count]", since: "7.0.0",
        complexity: "O(M log N), where M is the number of members removed and N is the size of the sorted set.";
    "bzpopmin" -3 [WRITE DELETES FAST BLOCKING] => |ctx, args| blocking_pop(ctx, args, false),
        keys: ALL_BUT_LAST [Value(RW ACCESS DELETE)], acl: [SORTEDSET], proxy: Forward, merge: Taken,
        summary: "Pops the lowest-scoring member of the first non-empty sorted set. Blocks if all are empty.",
        usage: "key... timeout", since: "5.0.0",
        complexity: "O(K + log N), where K is the number of keys and N is the size of the sorted set.",
        history: ["6.0.0" "Accepts a fractional timeout."];
    "bzpopmax" -3 [WRITE DELETES FAST BLOCKING] => |ctx, args| blocking_pop(ctx, args, true),
        keys: ALL_BUT_LAST [Value(RW ACCESS DELETE)], acl: [SORTEDSET], proxy: Forward, merge: Taken,
        summary: "Pops the highest-scoring member of the first non-empty sorted set. Blocks if all are empty.",
        usage: "key... timeout", since: "5.0.0",
        complexity: "O(K + log N), where K is the number of keys and N is the size of the sorted set.",
        history: ["6.0.0" "Accepts a fractional timeout."];
    "bzmpop" -5 [WRITE DELETES BLOCKING MOVABLE_KEYS] => |ctx, args| pop_first(ctx, args, true),
        keys: Numbered { count_at: 2, also: None } [Value(RW ACCESS DELETE)], acl: [SORTEDSET], proxy: Forward,
        merge: Taken,
        summary: "Like ZMPOP, but blocks if all the sorted sets are empty.",
        usage: "timeout numkeys key... <MIN | MAX> [COUNT count]", since: "7.0.0",
        complexity: "O(M log N), where M is the number of members removed and N is the size of the sorted set.";
    "zrandmember" -2 [READONLY] => zrandmember, keys: FIRST [Value(RO ACCESS)], acl: [SORTEDSET], proxy: Forward,
        summary: "Returns randomly selected sorted set members.", usage: "key [count [WITHSCORES]]",
        since: "6.2.0", complexity: "O(M log N), where M is the number of members returned and N is the size of the sorted set.",
        tips: "nondeterministic_output";
    "zscan" -3 [READONLY] => zscan, keys: FIRST [Value(RO ACCESS)], acl: [SORTEDSET], proxy: AtMaster,
        summary: "Iterates over a sorted set with a cursor.",
        usage: "key cursor [MATCH pattern] [COUNT count] [NOSCORES]", since: "2.8.0",
        complexity: "O(N), where N is the value of COUNT. A full iteration visits every element.", tips: "nondeterministic_output",
        history: ["8.0.0" "New option: NOSCORES."];
}

/// The name of the type.
const ZSET: &str = "zset";

/// Options of ZADD.
#[derive(Clone, Copy, Debug, Default)]
struct AddOptions {
    nx: bool,
    xx: bool,
    gt: bool,
    lt: bool,
    changed: bool,
    increment: bool,
}

impl AddOptions {
    /// Parses the options. Also returns the index of the first score.
    fn parse(args: Args<'_>) -> Result<(Self, usize), CommandError> {
        let mut options = Self::default();
        let mut index = 2;
        loop {
            let Self { nx, xx, gt, lt, changed, increment } = &mut options;
            let flags =
                [("NX", nx), ("XX", xx), ("GT", gt), ("LT", lt), ("CH", changed), ("INCR", increment)];
            let Some(flag) = args.choice(index, flags) else { break };
            *flag = true;
            index += 1;
        }
        options.check(args.len() - index.min(args.len()))?;
        Ok((options, index))
    }

    /// Rejects mutually exclusive options, and checks that the `left` remaining arguments form pairs.
    fn check(self, left: usize) -> Result<(), CommandError> {
        if left == 0 || !left.is_multiple_of(2) {
            return Err(CommandError::Syntax);
        }
        let text = if self.nx && self.xx {
            "ERR XX and NX options at the same time are not compatible"
        } else if (self.nx && (self.gt || self.lt)) || (self.gt && self.lt) {
            "ERR GT, LT, and/or NX options at the same time are not compatible"
        } else if self.increment && left > 2 {
            "ERR INCR option supports a single increment-element pair"
        } else {
            return Ok(());
        };
        Err(CommandError::text(text))
    }

    /// The new score of `member`, or `None` if the options leave the member as it is.
    fn score(self, set: &ZSet, member: &[u8], score: f64) -> Result<Option<f64>, CommandError> {
        if !(self.nx || self.xx || self.gt || self.lt || self.increment) {
            return Ok(Some(score));
        }
        let Some(current) = set.score(member) else { return Ok((!self.xx).then_some(score)) };
        if self.nx {
            return Ok(None);
        }
        let score = if self.increment { current + score } else { score };
        if score.is_nan() {
            return Err(CommandError::text("ERR resulting score is not a number (NaN)"));
        }
        let unwanted = (self.lt && score >= current) || (self.gt && score <= current);
        Ok((!unwanted).then_some(score))
    }
}

/// The result of ZADD.
#[derive(Debug, Default)]
struct Added {
    added: usize,
    updated: usize,
    /// The last score that was set.
    score: Option<f64>,
}

fn add(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    options: AddOptions,
    pairs: &[(f64, &[u8])],
) -> Result<Added, CommandError> {
    let done = ctx.keyspace.upsert_value(ctx.at(), key, |set: &mut ZSet| {
        let mut done = Added::default();
        for (score, member) in pairs {
            let Some(score) = options.score(set, member, *score)? else { continue };
            done.score = Some(score);
            match set.set(member, score) {
                None => done.added += 1,
                Some(before) if before != score => done.updated += 1,
                Some(_) => {}
            }
        }
        Ok::<_, CommandError>(done)
    })??;
    ctx.changed(
        key,
        Event::SortedSet(if options.increment { "zincr" } else { "zadd" }),
        done.added + done.updated,
    );
    Ok(done)
}

pub(super) fn zadd(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (options, first) = AddOptions::parse(args)?;
    let scores = (first..args.len()).step_by(2);
    let pairs: Vec<(f64, &[u8])> = scores
        .map(|index| Ok((args.float(index)?, args.at(index + 1))))
        .collect::<Result<_, CommandError>>()?;
    let done = add(ctx, args.at(1), options, &pairs)?;
    match done.score {
        Some(score) if options.increment => ctx.reply.double(score),
        None if options.increment => ctx.reply.nil(),
        _ => ctx.reply.count(done.added + if options.changed { done.updated } else { 0 }),
    }
    Ok(())
}

fn zincrby(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (options, first) = AddOptions::parse(args)?;
    let options = AddOptions { increment: true, ..options };
    let done = add(ctx, args.at(1), options, &[(args.float(first)?, args.at(first + 1))])?;
    ctx.reply.double(done.score.unwrap_or_default());
    Ok(())
}

fn zrem(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let removed = ctx.keyspace.modify_value(ctx.at(), args.at(1), |set: &mut ZSet| {
        args.from(2).iter().filter(|member| set.remove(member).is_some()).count()
    })?;
    let removed = removed.unwrap_or(0);
    ctx.changed(args.at(1), Event::SortedSet("zrem"), removed);
    ctx.reply.count(removed);
    Ok(())
}

fn zscore(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let set = ctx.keyspace.read_value::<ZSet>(ctx.at(), args.at(1))?;
    let score = set.and_then(|set| set.score(args.at(2)));
    ctx.reply.or_nil(score, Reply::double);
    Ok(())
}

fn zmscore(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let set = ctx.keyspace.read_value::<ZSet>(ctx.at(), args.at(1))?;
    let scores: Vec<_> = args.from(2).iter().map(|member| set.and_then(|set| set.score(member))).collect();
    ctx.reply.array(scores.len());
    scores.into_iter().for_each(|score| ctx.reply.or_nil(score, Reply::double));
    Ok(())
}

fn rank(ctx: &mut Ctx<'_>, args: Args<'_>, reverse: bool) -> CommandResult {
    if args.len() > 4 {
        return Err(CommandError::Arity(String::from_utf8_lossy(args.at(0)).to_ascii_lowercase()));
    }
    let with_score = args.len() == 4;
    if with_score && !args.is(3, "WITHSCORE") {
        return Err(CommandError::Syntax);
    }
    let set = ctx.keyspace.read_value::<ZSet>(ctx.at(), args.at(1))?;
    let found = set.and_then(|set| {
        let (rank, score) = set.locate(args.at(2))?;
        Some((if reverse { set.len() - 1 - rank } else { rank }, score))
    });
    match found {
        Some((rank, score)) if with_score => {
            ctx.reply.array(2);
            ctx.reply.count(rank);
            ctx.reply.double(score);
        }
        Some((rank, _)) => ctx.reply.count(rank),
        None if with_score => ctx.reply.nil_array(),
        None => ctx.reply.nil(),
    }
    Ok(())
}

/// Removes up to `count` members from one end. Returns `None` if there is no such key.
fn take(ctx: &mut Ctx<'_>, key: &[u8], max: bool, count: usize) -> Result<Option<Members>, CommandError> {
    let at = ctx.at();
    let Some(set) = ctx.keyspace.read_value::<ZSet>(at, key)? else { return Ok(None) };
    let len = set.len();
    let count = count.min(len);
    let range = if max { len - count..len } else { 0..count };
    let mut popped = copy_members(&ctx.reply, set.range(range))?;
    if max {
        popped.reverse();
    }
    if !popped.is_empty() {
        ctx.keyspace.modify_value(at, key, |set: &mut ZSet| {
            popped.iter().for_each(|(_, member)| _ = set.remove(member));
        })?;
        ctx.changed(key, Event::SortedSet(if max { "zpopmax" } else { "zpopmin" }), popped.len());
        ctx.note_taken(key, |_| popped.iter().map(|(_, member)| member.clone()).collect());
    }
    Ok(Some(popped))
}

fn pop(ctx: &mut Ctx<'_>, args: Args<'_>, max: bool) -> CommandResult {
    if args.len() > 3 {
        return Err(CommandError::Syntax);
    }
    let count = if args.len() == 3 { positive(args, 2)? } else { 1 };
    let popped = take(ctx, args.at(1), max, count)?.unwrap_or_default();
    let paired = args.len() == 3 && ctx.reply.protocol() == Protocol::Resp3;
    reply_pairs(ctx, &popped, paired);
    Ok(())
}

/// Replies with members and their scores, as pairs or as a flat list.
fn reply_pairs(ctx: &mut Ctx<'_>, popped: &[(f64, Box<[u8]>)], paired: bool) {
    ctx.reply.array(if paired { popped.len() } else { popped.len() * 2 });
    let layout = if paired { Layout::Pairs } else { Layout::Flat };
    popped.iter().for_each(|(score, member)| layout.write(&mut ctx.reply, *score, member));
}

fn blocking_pop(ctx: &mut Ctx<'_>, args: Args<'_>, max: bool) -> CommandResult {
    let last = args.len() - 1;
    let timeout_ms = timeout_ms(args, last)?;
    let keys = args.from(1).get(..last - 1).unwrap_or_default();
    for key in keys {
        let Some((score, member)) = take(ctx, key, max, 1)?.and_then(|popped| popped.into_iter().next())
        else {
            continue;
        };
        ctx.effects.replicate(&[if max { b"ZPOPMAX" } else { b"ZPOPMIN" }, key]);
        ctx.reply.array(3);
        ctx.reply.bulk(key);
        ctx.reply.bulk(&member);
        ctx.reply.double(score);
        return Ok(());
    }
    ctx.reply.nil_array();
    ctx.wait(keys, ZSET, timeout_ms);
    Ok(())
}

/// Pops from the first existing sorted set, like ZMPOP. If `waits` is set, the first argument is a timeout.
fn pop_first(ctx: &mut Ctx<'_>, args: Args<'_>, waits: bool) -> CommandResult {
    let (keys, index) = pop_keys(args, waits)?;
    let max = args.choice(index, [("MAX", true), ("MIN", false)]).ok_or(CommandError::Syntax)?;
    let count = pop_count(args, index + 1)?;
    let timeout_ms = waits.then(|| timeout_ms(args, 1)).transpose()?;
    for key in keys {
        let Some(popped) = take(ctx, key, max, count)? else { continue };
        let command: &[u8] = if max { b"ZPOPMAX" } else { b"ZPOPMIN" };
        ctx.effects.replicate(&[command, key, itoa::Buffer::new().format(popped.len()).as_bytes()]);
        ctx.reply.array(2);
        ctx.reply.bulk(key);
        reply_pairs(ctx, &popped, true);
        return Ok(());
    }
    ctx.reply.nil_array();
    if let Some(timeout_ms) = timeout_ms {
        ctx.wait(keys, ZSET, timeout_ms);
    }
    Ok(())
}

fn zrandmember(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    if args.len() == 2 {
        let set = ctx.keyspace.read_value::<ZSet>(ctx.at(), args.at(1))?;
        let member = set.and_then(|set| set.nth(ctx.random.usize(..set.len().max(1))));
        ctx.reply.bulk_or_nil(member.as_ref().map(|(_, member)| &**member));
        return Ok(());
    }
    let (count, with_scores) = sample::count_with(args, "WITHSCORES")?;
    let set = ctx.keyspace.read_value::<ZSet>(ctx.at(), args.at(1))?;
    let len = set.map_or(0, ZSet::len);
    sample::ensure::<(f64, Text<'_>)>(&ctx.reply, len, count)?;
    let picked = sample::pick(ctx.random, len, count);
    let layout = Layout::begin(&mut ctx.reply, picked.len(), with_scores);
    for (score, member) in set.map(|set| set.pick(&picked)).unwrap_or_default() {
        layout.write(&mut ctx.reply, score, &member);
    }
    Ok(())
}

fn zscan(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let cursor = ScanOptions::cursor(args, 2)?;
    let Some(set) = ctx.keyspace.read_value::<ZSet>(ctx.at(), args.at(1))? else {
        ctx.reply_scan::<&[u8]>(0, &[]);
        return Ok(());
    };
    let options = ScanOptions::parse(args, 2, Own::Bare("NOSCORES"))?;
    let mut items: Vec<Vec<u8>> = Vec::new();
    let mut meter = ctx.reply.meter();
    let next = set.scan(cursor, options.count, |score, member| {
        if options.shows(member) && meter.element(member).is_ok() {
            items.push(member.to_vec());
            items.extend((!options.bare).then(|| format_float(score).into_bytes()));
        }
    });
    meter.status()?;
    ctx.reply_scan(next, &items);
    Ok(())
}
