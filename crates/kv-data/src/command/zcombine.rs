//! Unions, intersections and differences of sorted sets. Plain sets are accepted as input, with a score of 1
//! for each member.

use hashbrown::HashMap;

use super::data::{limit, loaded, numbered_keys};
use super::operands::{Operand, Subtrahend, without_repeats};
use super::zranges::{reply_members, store_members};
use super::{Args, CommandError, CommandResult, Ctx, DataHandler};
use crate::keyspace::WrongType;
use crate::resp::{Meter, Shortfall, parse_f64};
use crate::value::{ValueRef, ZSet};

crate::commands! { DataHandler, SortedSet;
    "zunion" -3 [READONLY MOVABLE_KEYS] => |ctx, args| combine(ctx, args, Operation::Union, Purpose::Show),
        keys: NUMBERED [Value(RO ACCESS)], acl: [SORTEDSET], proxy: Split(Compute),
        summary: "Returns the union of the specified sorted sets.",
        usage: "numkeys key... [WEIGHTS weight...] [AGGREGATE <SUM | MIN | MAX | COUNT>] [WITHSCORES]", since: "6.2.0",
        complexity: "O(N + M log M), where N is the combined size of the sets and M is the size of the result.";
    "zinter" -3 [READONLY MOVABLE_KEYS] => |ctx, args| combine(ctx, args, Operation::Intersection, Purpose::Show),
        keys: NUMBERED [Value(RO ACCESS)], acl: [SORTEDSET], proxy: Split(Compute),
        summary: "Returns the intersection of the specified sorted sets.",
        usage: "numkeys key... [WEIGHTS weight...] [AGGREGATE <SUM | MIN | MAX | COUNT>] [WITHSCORES]", since: "6.2.0",
        complexity: "O(N * K + M log M), where N is the size of the smallest set, K is the number of sets, and M is the \
            size of the result.";
    "zdiff" -3 [READONLY MOVABLE_KEYS] => |ctx, args| combine(ctx, args, Operation::Difference, Purpose::Show),
        keys: NUMBERED [Value(RO ACCESS)], acl: [SORTEDSET], proxy: Split(Compute),
        summary: "Returns the difference between the first sorted set and the other sorted sets.", usage: "numkeys key... [WITHSCORES]",
        since: "6.2.0", complexity: "O(N + M log M), where N is the combined size of the sets and M is the size of the result.";
    "zintercard" -3 [READONLY MOVABLE_KEYS] => |ctx, args| combine(ctx, args, Operation::Intersection, Purpose::Count),
        keys: NUMBERED [Value(RO ACCESS)], acl: [SORTEDSET], proxy: Split(Compute),
        summary: "Returns the cardinality of the intersection of the specified sorted sets.",
        usage: "numkeys key... [LIMIT limit]", since: "7.0.0",
        complexity: "O(N * K + M log M), where N is the size of the smallest set, K is the number of sets, and M is the \
            size of the result.";
    "zunionstore" -4 [WRITE DENYOOM LOOKUP MOVABLE_KEYS] =>
        |ctx, args| combine(ctx, args, Operation::Union, Purpose::Store),
        keys: Numbered { count_at: 2, also: Some(1) } [Overwrite(OW UPDATE), Value(RO ACCESS)], acl: [SORTEDSET],
        proxy: Forward, merge: Whole,
        summary: "Like ZUNION, but stores the result in a key.",
        usage: "destination numkeys key... [WEIGHTS weight...] [AGGREGATE <SUM | MIN | MAX | COUNT>]", since: "2.0.0",
        complexity: "O(N + M log M), where N is the combined size of the sets and M is the size of the result.";
    "zinterstore" -4 [WRITE DENYOOM LOOKUP MOVABLE_KEYS] =>
        |ctx, args| combine(ctx, args, Operation::Intersection, Purpose::Store),
        keys: Numbered { count_at: 2, also: Some(1) } [Overwrite(OW UPDATE), Value(RO ACCESS)], acl: [SORTEDSET],
        proxy: Forward, merge: Whole,
        summary: "Like ZINTER, but stores the result in a key.",
        usage: "destination numkeys key... [WEIGHTS weight...] [AGGREGATE <SUM | MIN | MAX | COUNT>]", since: "2.0.0",
        complexity: "O(N * K + M log M), where N is the size of the smallest set, K is the number of sets, and M is the \
            size of the result.";
    "zdiffstore" -4 [WRITE DENYOOM LOOKUP MOVABLE_KEYS] =>
        |ctx, args| combine(ctx, args, Operation::Difference, Purpose::Store),
        keys: Numbered { count_at: 2, also: Some(1) } [Overwrite(OW UPDATE), Value(RO ACCESS)], acl: [SORTEDSET],
        proxy: Forward, merge: Whole,
        summary: "Like ZDIFF, but stores the result in a key.", usage: "destination numkeys key...",
        since: "6.2.0", complexity: "O(N + M log M), where N is the combined size of the sets and M is the size of the result.";
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Union,
    Intersection,
    Difference,
}

impl Operation {
    /// The keyspace event for the destination key.
    fn event(self) -> &'static str {
        match self {
            Self::Union => "zunionstore",
            Self::Intersection => "zinterstore",
            Self::Difference => "zdiffstore",
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Aggregate {
    Sum,
    Min,
    Max,
    /// The sum of the weights of the sets that contain a member.
    Count,
}

impl Aggregate {
    /// What one set contributes to a member's score.
    fn weighted(self, weight: f64, score: f64) -> f64 {
        if matches!(self, Self::Count) { weight } else { weight * score }
    }

    fn of(self, a: f64, b: f64) -> f64 {
        match self {
            Self::Sum | Self::Count => number(a + b),
            Self::Min => a.min(b),
            Self::Max => a.max(b),
        }
    }
}

/// Replaces a NaN score, such as the sum of +inf and -inf, with 0.
fn number(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// What to do with the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    Show,
    Count,
    Store,
}

#[derive(Debug)]
struct Options {
    weights: Vec<f64>,
    aggregate: Aggregate,
    with_scores: bool,
    limit: usize,
}

impl Options {
    fn parse(
        args: Args<'_>,
        mut index: usize,
        keys: usize,
        operation: Operation,
        purpose: Purpose,
    ) -> Result<Self, CommandError> {
        let weighs = operation != Operation::Difference && purpose != Purpose::Count;
        let mut options = Self {
            weights: vec![1.0; keys],
            aggregate: Aggregate::Sum,
            with_scores: false,
            limit: usize::MAX,
        };
        while index < args.len() {
            let left = args.len() - index;
            if weighs && left > keys && args.is(index, "WEIGHTS") {
                options.weights = weights(args.from(index + 1), keys)?;
                index += keys;
            } else if weighs && left >= 2 && args.is(index, "AGGREGATE") {
                index += 1;
                let words = [
                    ("SUM", Aggregate::Sum),
                    ("MIN", Aggregate::Min),
                    ("MAX", Aggregate::Max),
                    ("COUNT", Aggregate::Count),
                ];
                options.aggregate = args.choice(index, words).ok_or(CommandError::Syntax)?;
            } else if purpose == Purpose::Show && args.is(index, "WITHSCORES") {
                options.with_scores = true;
            } else if purpose == Purpose::Count && left >= 2 && args.is(index, "LIMIT") {
                index += 1;
                options.limit = limit(args, index, "LIMIT")?;
            } else {
                return Err(CommandError::Syntax);
            }
            index += 1;
        }
        Ok(options)
    }
}

fn weights(texts: &[&[u8]], keys: usize) -> Result<Vec<f64>, CommandError> {
    let error = || CommandError::text("ERR weight value is not a float");
    texts.iter().take(keys).map(|text| parse_f64(text).ok_or_else(error)).collect()
}

type Scores = HashMap<Box<[u8]>, f64>;

fn inputs<'c>(ctx: &'c mut Ctx<'_>, keys: &[&[u8]]) -> Result<Vec<Operand<'c>>, CommandError> {
    let at = ctx.at();
    keys.iter().for_each(|key| _ = ctx.keyspace.use_entry(at, key));
    let keyspace = &*ctx.keyspace;
    let input = |key: &&[u8]| match loaded(keyspace.peek_entry(at, key))?.map(|entry| entry.value) {
        None => Ok(Operand::Missing),
        Some(ValueRef::Set(set)) => Ok(Operand::Set(set)),
        Some(ValueRef::ZSet(set)) => Ok(Operand::ZSet(set)),
        Some(_) => Err(WrongType.into()),
    };
    keys.iter().map(input).collect()
}

/// Adds a member to the result, unless memory has run out.
fn insert(scores: &mut Scores, member: &[u8], score: f64, meter: &mut Meter) {
    if let Ok(member) = meter.copy(member) {
        scores.insert(member, score);
    }
}

fn union(inputs: &[Operand<'_>], options: &Options, meter: &mut Meter) -> Scores {
    let mut scores = Scores::default();
    for (input, weight) in inputs.iter().zip(&options.weights) {
        input.for_each(|score, member| {
            let score = number(options.aggregate.weighted(*weight, score));
            match scores.get_mut(&*member) {
                Some(total) => *total = options.aggregate.of(*total, score),
                None => insert(&mut scores, &member, score, meter),
            }
        });
    }
    scores
}

fn intersection(inputs: &[Operand<'_>], options: &Options, meter: &mut Meter) -> Scores {
    let mut scores = Scores::default();
    let mut weighted: Vec<_> = inputs.iter().zip(&options.weights).collect();
    weighted.sort_by_key(|(input, _)| input.len());
    let Some(((smallest, first), others)) = weighted.split_first() else { return scores };
    smallest.for_each(|score, member| {
        let score_in = |input: &Operand<'_>| {
            if input.identity() == smallest.identity() { Some(score) } else { input.score(&member) }
        };
        let mut others =
            others.iter().map(|(input, weight)| Some(options.aggregate.weighted(**weight, score_in(input)?)));
        let aggregated = others.try_fold(number(options.aggregate.weighted(**first, score)), |a, b| {
            Some(options.aggregate.of(a, b?))
        });
        if let Some(score) = aggregated {
            insert(&mut scores, &member, score, meter);
        }
    });
    scores
}

/// Counts up to `limit` common members without copying them.
fn intersection_size(inputs: &[Operand<'_>], limit: usize) -> usize {
    let mut inputs = without_repeats(inputs);
    inputs.sort_by_key(|input| input.len());
    let Some((smallest, others)) = inputs.split_first() else { return 0 };
    let mut count = 0;
    smallest.for_each(|_, member| {
        count += usize::from(count < limit && others.iter().all(|other| other.score(&member).is_some()));
    });
    count
}

fn difference(inputs: &[Operand<'_>], meter: &mut Meter) -> Result<Scores, Shortfall> {
    let mut scores = Scores::default();
    let Some((first, others)) = inputs.split_first() else { return Ok(scores) };
    let others = Subtrahend::new(*first, others, meter)?;
    first.for_each(|score, member| {
        if !others.contains(&member) {
            insert(&mut scores, &member, score, meter);
        }
    });
    Ok(scores)
}

/// Shared implementation of all commands in this module. The key count is at index 1, or at index 2 if the
/// result is stored.
fn combine(ctx: &mut Ctx<'_>, args: Args<'_>, operation: Operation, purpose: Purpose) -> CommandResult {
    let count_at = if purpose == Purpose::Store { 2 } else { 1 };
    let count = usize::try_from(args.integer(count_at)?).unwrap_or(0);
    if count == 0 {
        let name = String::from_utf8_lossy(args.at(0)).to_ascii_lowercase();
        let text = format!("ERR at least 1 input key is needed for '{name}' command");
        return Err(CommandError::text(text));
    }
    let (keys, index) = numbered_keys(args, count_at, count)?;
    let mut meter = ctx.reply.meter();
    let inputs = inputs(ctx, keys)?;
    let options = Options::parse(args, index, count, operation, purpose)?;
    if purpose == Purpose::Count {
        let count = intersection_size(&inputs, options.limit);
        ctx.reply.count(count);
        return Ok(());
    }
    let scores = match operation {
        Operation::Union => union(&inputs, &options, &mut meter),
        Operation::Intersection => intersection(&inputs, &options, &mut meter),
        Operation::Difference => difference(&inputs, &mut meter)?,
    };
    meter.status()?;
    let mut members: Vec<_> = scores.into_iter().map(|(member, score)| (score, member)).collect();
    if purpose == Purpose::Store {
        store_members(ctx, args.at(1), operation.event(), &members)?;
    } else {
        members.sort_by(|a, b| ZSet::order((a.0, &a.1), (b.0, &b.1)));
        reply_members(ctx, &members, options.with_scores);
    }
    Ok(())
}
