//! Sorted set range commands: by rank, by score or in lexicographical order.

use std::ops::Range;

use super::data::resolve_range;
use super::long_reply::{Elements, Form};
use super::{Args, CommandError, CommandResult, Ctx, DataHandler, Event};
use crate::keyspace::Expire;
use crate::resp::{Protocol, Reply, element_bytes, parse_f64};
use crate::value::{Kind, Text, ValueRef, ZSet};

crate::commands! { DataHandler, SortedSet;
    "zrange" -4 [READONLY] => |ctx, args| show(ctx, args, None, None),
        keys: FIRST [Value(RO ACCESS)], acl: [SORTEDSET], proxy: Forward,
        summary: "Returns a range of sorted set members by rank, score or lexicographical order.",
        usage: "key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]", since: "1.2.0",
        complexity: "O(log N + M), where N is the size of the sorted set and M is the number of members in the range.",
        history: ["6.2.0" "New options: BYSCORE, BYLEX, REV and LIMIT."];
    "zrangestore" -5 [WRITE DENYOOM LOOKUP] => zrangestore, keys: TWO [Overwrite(OW UPDATE), Value(RO ACCESS)],
        acl: [SORTEDSET], proxy: Forward, merge: Whole,
        summary: "Like ZRANGE, but stores the result in a key.",
        usage: "dst src min max [BYSCORE | BYLEX] [REV] [LIMIT offset count]", since: "6.2.0",
        complexity: "O(log N + M log M), where N is the size of the sorted set and M is the number of members in the range.";
    "zrevrange" -4 [READONLY] => |ctx, args| show(ctx, args, Some(By::Rank), Some(true)),
        keys: FIRST [Value(RO ACCESS)], acl: [SORTEDSET], proxy: Forward,
        summary: "Returns the sorted set members in a rank range, in descending order.",
        usage: "key start stop [WITHSCORES]", since: "1.2.0",
        complexity: "O(log N + M), where N is the size of the sorted set and M is the number of members in the range.";
    "zrangebyscore" -4 [READONLY] => |ctx, args| show(ctx, args, Some(By::Score), Some(false)),
        keys: FIRST [Value(RO ACCESS)], acl: [SORTEDSET], proxy: Forward,
        summary: "Returns the sorted set members in a score range, in ascending order.",
        usage: "key min max [WITHSCORES] [LIMIT offset count]", since: "1.0.5",
        complexity: "O(log N + M), where N is the size of the sorted set and M is the number of members in the range.",
        history: ["2.0.0" "New option: WITHSCORES."];
    "zrevrangebyscore" -4 [READONLY] => |ctx, args| show(ctx, args, Some(By::Score), Some(true)),
        keys: FIRST [Value(RO ACCESS)], acl: [SORTEDSET], proxy: Forward,
        summary: "Returns the sorted set members in a score range, in descending order.",
        usage: "key max min [WITHSCORES] [LIMIT offset count]", since: "2.2.0",
        complexity: "O(log N + M), where N is the size of the sorted set and M is the number of members in the range.";
    "zrangebylex" -4 [READONLY] => |ctx, args| show(ctx, args, Some(By::Lex), Some(false)),
        keys: FIRST [Value(RO ACCESS)], acl: [SORTEDSET], proxy: Forward,
        summary: "Returns a lexicographical range of a sorted set, in ascending order.",
        usage: "key min max [LIMIT offset count]", since: "2.8.9",
        complexity: "O(log N + M), where N is the size of the sorted set and M is the number of members in the range.";
    "zrevrangebylex" -4 [READONLY] => |ctx, args| show(ctx, args, Some(By::Lex), Some(true)),
        keys: FIRST [Value(RO ACCESS)], acl: [SORTEDSET], proxy: Forward,
        summary: "Returns a lexicographical range of a sorted set, in descending order.",
        usage: "key max min [LIMIT offset count]", since: "2.8.9",
        complexity: "O(log N + M), where N is the size of the sorted set and M is the number of members in the range.";
    "zcount" 4 [READONLY FAST] => |ctx, args| count(ctx, args, By::Score),
        keys: FIRST [Value(RO ACCESS)], acl: [SORTEDSET], proxy: Forward,
        summary: "Counts sorted set members in a score range.", usage: "key min max",
        since: "2.0.0", complexity: "O(log N), where N is the size of the sorted set.";
    "zlexcount" 4 [READONLY FAST] => |ctx, args| count(ctx, args, By::Lex),
        keys: FIRST [Value(RO ACCESS)], acl: [SORTEDSET], proxy: Forward,
        summary: "Counts sorted set members in a lexicographical range.", usage: "key min max",
        since: "2.8.9", complexity: "O(log N), where N is the size of the sorted set.";
    "zremrangebyrank" 4 [WRITE DELETES] => |ctx, args| remove(ctx, args, By::Rank, "zremrangebyrank"),
        keys: FIRST [Value(RW DELETE)], acl: [SORTEDSET], proxy: Forward, merge: Taken,
        summary: "Removes sorted set members in a rank range.",
        usage: "key start stop", since: "2.0.0",
        complexity: "O(M log N), where M is the number of members removed and N is the size of the sorted set.";
    "zremrangebyscore" 4 [WRITE DELETES] => |ctx, args| remove(ctx, args, By::Score, "zremrangebyscore"),
        keys: FIRST [Value(RW DELETE)], acl: [SORTEDSET], proxy: Forward, merge: Taken,
        summary: "Removes sorted set members in a score range.",
        usage: "key min max", since: "1.2.0",
        complexity: "O(M log N), where M is the number of members removed and N is the size of the sorted set.";
    "zremrangebylex" 4 [WRITE DELETES] => |ctx, args| remove(ctx, args, By::Lex, "zremrangebylex"),
        keys: FIRST [Value(RW DELETE)], acl: [SORTEDSET], proxy: Forward, merge: Taken,
        summary: "Removes sorted set members in a lexicographical range.",
        usage: "key min max", since: "2.8.9",
        complexity: "O(M log N), where M is the number of members removed and N is the size of the sorted set.";
}

/// Members with their scores, in reply order.
pub(super) type Members = Vec<(f64, Box<[u8]>)>;

/// How a range is given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum By {
    Rank,
    Score,
    Lex,
}

/// One end of a score range.
#[derive(Clone, Copy, Debug)]
struct ScoreBound {
    score: f64,
    exclusive: bool,
}

impl ScoreBound {
    fn parse(text: &[u8]) -> Result<Self, CommandError> {
        let number = text.strip_prefix(b"(");
        // As in Redis, an empty string is treated as 0.
        let score = match number.unwrap_or(text) {
            b"" => Some(0.0),
            number => parse_f64(number),
        };
        let score = score.ok_or(CommandError::text("ERR min or max is not a float"))?;
        Ok(Self { score, exclusive: number.is_some() })
    }
}

/// One end of a lexicographical range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LexBound<'a> {
    Lowest,
    Highest,
    Member { member: &'a [u8], exclusive: bool },
}

impl<'a> LexBound<'a> {
    fn parse(text: &'a [u8]) -> Result<Self, CommandError> {
        match text {
            b"-" => Ok(Self::Lowest),
            b"+" => Ok(Self::Highest),
            [b'(', member @ ..] => Ok(Self::Member { member, exclusive: true }),
            [b'[', member @ ..] => Ok(Self::Member { member, exclusive: false }),
            _ => Err(CommandError::text("ERR min or max not valid string range item")),
        }
    }

    /// The number of members before the bound. With `equal_before` a member equal to the bound is counted, too.
    fn position(self, set: &ZSet, equal_before: bool) -> usize {
        match self {
            Self::Lowest => 0,
            Self::Highest => set.len(),
            Self::Member { member, .. } if equal_before => set.partition_point(|_, other| other <= member),
            Self::Member { member, .. } => set.partition_point(|_, other| other < member),
        }
    }

    fn is_exclusive(self) -> bool {
        matches!(self, Self::Member { exclusive: true, .. })
    }
}

/// Both bounds of a range.
#[derive(Clone, Copy, Debug)]
enum Bounds<'a> {
    Rank(i64, i64),
    Score(ScoreBound, ScoreBound),
    Lex(LexBound<'a>, LexBound<'a>),
}

impl<'a> Bounds<'a> {
    fn parse(by: By, args: Args<'a>, min: usize, max: usize) -> Result<Self, CommandError> {
        Ok(match by {
            By::Rank => Self::Rank(args.integer(min)?, args.integer(max)?),
            By::Score => Self::Score(ScoreBound::parse(args.at(min))?, ScoreBound::parse(args.at(max))?),
            By::Lex => Self::Lex(LexBound::parse(args.at(min))?, LexBound::parse(args.at(max))?),
        })
    }

    /// The range of positions in `set`, lowest score first. With `reverse` ranks count from the highest score.
    fn positions(self, set: &ZSet, reverse: bool) -> Range<usize> {
        let len = set.len();
        let (start, end) = match self {
            Self::Rank(start, stop) => {
                let range = resolve_range(start, stop, len);
                if reverse { (len - range.end, len - range.start) } else { (range.start, range.end) }
            }
            Self::Score(min, max) => {
                let below = |score: f64| score < min.score || (min.exclusive && score == min.score);
                let within = |score: f64| score < max.score || (!max.exclusive && score == max.score);
                (set.rank_of_score(below), set.rank_of_score(within))
            }
            Self::Lex(min, max) => {
                (min.position(set, min.is_exclusive()), max.position(set, !max.is_exclusive()))
            }
        };
        start..end.max(start)
    }
}

/// A parsed range query.
#[derive(Debug)]
struct Query<'a> {
    bounds: Bounds<'a>,
    reverse: bool,
    limit: Option<(i64, i64)>,
    with_scores: bool,
}

impl<'a> Query<'a> {
    /// Parses the bounds at `at` and the options after them. `by` and `reverse` are `Some` if the command
    /// name implies them; otherwise options may set them.
    fn parse(
        args: Args<'a>,
        at: usize,
        by: Option<By>,
        reverse: Option<bool>,
        store: bool,
    ) -> Result<Self, CommandError> {
        let (mut by, mut reverse) = (by, reverse);
        let mut limit = None;
        let mut with_scores = false;
        let mut index = at + 2;
        while index < args.len() {
            if !store && args.is(index, "WITHSCORES") {
                with_scores = true;
            } else if args.is(index, "LIMIT") && index + 2 < args.len() {
                limit = Some((args.integer(index + 1)?, args.integer(index + 2)?));
                index += 2;
            } else if reverse.is_none() && args.is(index, "REV") {
                reverse = Some(true);
            } else if by.is_none() && args.is(index, "BYLEX") {
                by = Some(By::Lex);
            } else if by.is_none() && args.is(index, "BYSCORE") {
                by = Some(By::Score);
            } else {
                return Err(CommandError::Syntax);
            }
            index += 1;
        }
        let by = by.unwrap_or(By::Rank);
        let reverse = reverse.unwrap_or(false);
        Self::check(by, limit.is_some_and(|(_, count)| count != -1), with_scores)?;
        let (min, max) = if reverse && by != By::Rank { (at + 1, at) } else { (at, at + 1) };
        Ok(Self { bounds: Bounds::parse(by, args, min, max)?, reverse, limit, with_scores })
    }

    fn check(by: By, limited: bool, with_scores: bool) -> Result<(), CommandError> {
        let text = if limited && by == By::Rank {
            "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX"
        } else if with_scores && by == By::Lex {
            "ERR syntax error, WITHSCORES not supported in combination with BYLEX"
        } else {
            return Ok(());
        };
        Err(CommandError::text(text))
    }

    /// The range of requested positions, lowest score first.
    fn positions(&self, set: &ZSet) -> Range<usize> {
        let Range { start, end } = self.bounds.positions(set, self.reverse);
        let Some((offset, count)) = self.limit.filter(|_| !matches!(self.bounds, Bounds::Rank(..))) else {
            return start..end;
        };
        // With a negative offset the range is empty. A negative count means all members.
        let offset = usize::try_from(offset).unwrap_or(usize::MAX).min(end - start);
        let count = usize::try_from(count).unwrap_or(usize::MAX).min(end - start - offset);
        if self.reverse { end - offset - count..end - offset } else { start + offset..start + offset + count }
    }

    /// The requested members, in the requested order.
    fn run(&self, ctx: &mut Ctx<'_>, key: &[u8]) -> Result<Members, CommandError> {
        let Some(set) = ctx.keyspace.read_value::<ZSet>(ctx.at(), key)? else { return Ok(Vec::new()) };
        let mut members = copy_members(&ctx.reply, set.range(self.positions(set)))?;
        if self.reverse {
            members.reverse();
        }
        Ok(members)
    }
}

/// Copies members out of a sorted set, if there is memory for the copies and for a reply that contains them.
pub(super) fn copy_members<'a>(
    reply: &Reply<'_>,
    members: impl Iterator<Item = (f64, Text<'a>)>,
) -> Result<Members, CommandError> {
    let mut meter = reply.meter();
    let copies = members
        .map(|(score, member)| meter.copy(&member).map(|copy| (score, copy)))
        .collect::<Result<Members, _>>()?;
    reply.ensure(copies.iter().map(|(_, member)| element_bytes(member)).sum())?;
    Ok(copies)
}

/// Replies with members, and with their scores if requested: as pairs in RESP3, as a flat list in RESP2.
pub(super) fn reply_members<T: AsRef<[u8]>>(ctx: &mut Ctx<'_>, members: &[(f64, T)], with_scores: bool) {
    let layout = Layout::begin(&mut ctx.reply, members.len(), with_scores);
    members.iter().for_each(|(score, member)| layout.write(&mut ctx.reply, *score, member.as_ref()));
}

/// The layout of a reply that lists members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    Names,
    Flat,
    Pairs,
}

impl Layout {
    /// Writes the reply header for `count` members.
    pub(super) fn begin(reply: &mut Reply<'_>, count: usize, with_scores: bool) -> Self {
        let layout = match (with_scores, reply.protocol()) {
            (false, _) => Self::Names,
            (true, Protocol::Resp2) => Self::Flat,
            (true, Protocol::Resp3) => Self::Pairs,
        };
        reply.array(if layout == Self::Flat { count * 2 } else { count });
        layout
    }

    #[inline]
    pub(super) fn write(self, reply: &mut Reply<'_>, score: f64, member: &[u8]) {
        if self == Self::Pairs {
            reply.array(2);
        }
        reply.bulk(member);
        if self != Self::Names {
            reply.double(score);
        }
    }
}

/// Overwrites `key` with `members`, and replies with the member count.
pub(super) fn store_members<T: AsRef<[u8]>>(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    event: &'static str,
    members: &[(f64, T)],
) -> CommandResult {
    ctx.keyspace.check_reads()?;
    let at = ctx.at();
    ctx.reply.count(members.len());
    if members.is_empty() {
        let removed = ctx.keyspace.remove(at, key);
        ctx.changed(key, Event::DEL, usize::from(removed));
        return Ok(());
    }
    ctx.reply.ensure(members.iter().map(|(_, member)| element_bytes(member.as_ref())).sum())?;
    let mut set = ZSet::default();
    members.iter().for_each(|(score, member)| _ = set.set(member.as_ref(), *score));
    ctx.keyspace.set_value(at, key, set.into_value(), Expire::Never);
    ctx.keyspace.chunk_key_if_outgrown(at.db, key);
    ctx.changed(key, Event::SortedSet(event), 1);
    Ok(())
}

/// Touches the first chunks that a range command needs, for prefetching. Returns `None` for other commands.
pub(super) fn touch(name: &str, args: Args<'_>, set: &ZSet) -> Option<()> {
    let by = if name.ends_with("score") || name == "zcount" {
        By::Score
    } else if name.contains("lex") {
        By::Lex
    } else {
        By::Rank
    };
    let query = match name {
        "zrange" => Query::parse(args, 2, None, None, false),
        "zcount" | "zlexcount" => {
            return Bounds::parse(by, args, 2, 3).ok().map(|bounds| _ = bounds.positions(set, false));
        }
        _ if name.starts_with("zrangeby") || name.starts_with("zremrange") => {
            Query::parse(args, 2, Some(by), Some(false), false)
        }
        _ if name.starts_with("zrevrange") => Query::parse(args, 2, Some(by), Some(true), false),
        _ => return None,
    };
    let (query, chunked) = query.ok().zip(set.chunked())?;
    set.each(query.positions(set), query.reverse, |_, member| {
        if name.starts_with("zrem") {
            chunked.touch(member);
        }
    });
    Some(())
}

fn show(ctx: &mut Ctx<'_>, args: Args<'_>, by: Option<By>, reverse: Option<bool>) -> CommandResult {
    let query = Query::parse(args, 2, by, reverse, false)?;
    let Some(set) = ctx.keyspace.read_value::<ZSet>(ctx.at(), args.at(1))? else {
        ctx.reply.array(0);
        return Ok(());
    };
    let (positions, reply) = (query.positions(set), &mut ctx.reply);
    let layout = Layout::begin(reply, positions.len(), query.with_scores);
    let all = Elements::all(args.at(1), ValueRef::ZSet(set), Form::Members(layout));
    let elements = Elements { range: positions.clone(), reverse: query.reverse, ..all };
    elements.reply(reply, ctx.effects, ctx.settings, |reply| match layout {
        Layout::Names => set.each(positions, query.reverse, |_, member| reply.bulk(member)),
        layout => set.each(positions, query.reverse, |score, member| layout.write(reply, score, member)),
    })
}

fn zrangestore(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let members = Query::parse(args, 3, None, None, true)?.run(ctx, args.at(2))?;
    store_members(ctx, args.at(1), "zrangestore", &members)
}

fn count(ctx: &mut Ctx<'_>, args: Args<'_>, by: By) -> CommandResult {
    let bounds = Bounds::parse(by, args, 2, 3)?;
    let set = ctx.keyspace.read_value::<ZSet>(ctx.at(), args.at(1))?;
    ctx.reply.count(set.map_or(0, |set| bounds.positions(set, false).len()));
    Ok(())
}

fn remove(ctx: &mut Ctx<'_>, args: Args<'_>, by: By, event: &'static str) -> CommandResult {
    let bounds = Bounds::parse(by, args, 2, 3)?;
    // Members are copied to be removed, a few at a time. Small sets and chunks cannot exhaust memory that way.
    if let Some(set) = ctx.keyspace.peek_value::<ZSet>(ctx.at(), args.at(1))?
        && set.chunked().is_none()
        && crate::value::ValueRef::ZSet(set).memory() >= crate::value::LONG
    {
        let lengths = set.range(bounds.positions(set, false)).map(|(_, member)| member.len());
        ctx.reply.ensure(lengths.max().unwrap_or(0))?;
    }
    ctx.note_taken(args.at(1), |ctx| {
        let set = ctx.keyspace.peek_value::<ZSet>(ctx.at(), args.at(1)).ok().flatten();
        set.into_iter()
            .flat_map(|set| set.range(bounds.positions(set, false)))
            .map(|(_, member)| (*member).into())
            .collect()
    });
    let removed = ctx.keyspace.modify_value(ctx.at(), args.at(1), |set: &mut ZSet| {
        set.remove_range(bounds.positions(set, false))
    })?;
    let removed = removed.unwrap_or(0);
    ctx.changed(args.at(1), Event::SortedSet(event), removed);
    ctx.reply.count(removed);
    Ok(())
}
