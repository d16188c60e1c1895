//! LCS: the longest common subsequence of two strings.

use std::collections::TryReserveError;
use std::ops::Range;

use super::{Args, CommandError, CommandResult, Ctx, DataHandler};
use crate::resp::Reply;

crate::commands! { DataHandler, String;
    "lcs" -3 [READONLY] => lcs, keys: TWO [Value(RO ACCESS)], acl: [STRING], proxy: Split(Compute),
        summary: "Finds the longest common subsequence of two strings.",
        usage: "key1 key2 [LEN] [IDX] [MINMATCHLEN min-match-len] [WITHMATCHLEN]", since: "7.0.0",
        complexity: "O(N * M), where N and M are the lengths of the two strings in bytes.";
}

/// The options of LCS.
#[derive(Clone, Copy, Debug, Default)]
struct Options {
    length: bool,
    matches: bool,
    match_lengths: bool,
    /// Minimum length of a reported match.
    shortest: usize,
}

impl Options {
    fn parse(args: Args<'_>) -> Result<Self, CommandError> {
        let mut options = Self::default();
        let mut index = 3;
        while index < args.len() {
            if args.is(index, "LEN") {
                options.length = true;
            } else if args.is(index, "IDX") {
                options.matches = true;
            } else if args.is(index, "WITHMATCHLEN") {
                options.match_lengths = true;
            } else if args.is(index, "MINMATCHLEN") && index + 1 < args.len() {
                index += 1;
                options.shortest = usize::try_from(args.integer(index)?.max(0)).unwrap_or(usize::MAX);
            } else {
                return Err(CommandError::Syntax);
            }
            index += 1;
        }
        if options.length && options.matches {
            return Err(CommandError::text(
                "ERR If you want both the length and indexes, please just use IDX.",
            ));
        }
        Ok(options)
    }
}

/// Computes one row of the dynamic programming table. `above` is the row for the previous prefix of `a`, and
/// `last` is the byte that extends that prefix.
fn next_row(above: &[u32], last: u8, b: &[u8], row: &mut [u32]) {
    let mut left = 0;
    for ((cell, from_b), pair) in row.iter_mut().skip(1).zip(b).zip(above.windows(2)) {
        let [before, over] = *pair else { continue };
        left = if last == *from_b { before + 1 } else { left.max(over) };
        *cell = left;
    }
}

/// The length of the longest common subsequence.
fn length(a: &[u8], b: &[u8]) -> u32 {
    let mut above = vec![0; b.len() + 1];
    let mut row = above.clone();
    for last in a {
        next_row(&above, *last, b, &mut row);
        std::mem::swap(&mut above, &mut row);
    }
    above.last().copied().unwrap_or(0)
}

/// The LCS length for every pair of prefixes of two strings.
struct Lengths<'a> {
    a: &'a [u8],
    b: &'a [u8],
    /// One row of `b.len() + 1` lengths per prefix of `a`, starting with the empty prefix.
    rows: Vec<u32>,
}

impl<'a> Lengths<'a> {
    fn new(a: &'a [u8], b: &'a [u8]) -> Result<Self, TryReserveError> {
        let width = b.len() + 1;
        let mut rows = Vec::new();
        rows.try_reserve_exact(width * (a.len() + 1))?;
        rows.resize(width, 0);
        let mut row = vec![0; width];
        for (index, last) in a.iter().enumerate() {
            next_row(rows.get(index * width..).unwrap_or_default(), *last, b, &mut row);
            rows.extend_from_slice(&row);
        }
        Ok(Self { a, b, rows })
    }

    /// The length for the first `a` bytes of one string and the first `b` bytes of the other.
    fn at(&self, a: usize, b: usize) -> u32 {
        self.rows.get(a * (self.b.len() + 1) + b).copied().unwrap_or(0)
    }

    fn whole(&self) -> u32 {
        self.at(self.a.len(), self.b.len())
    }

    /// The runs of equal bytes that make up the subsequence, with their ranges in both strings. The last run comes
    /// first.
    fn matches(&self) -> Vec<(Range<usize>, Range<usize>)> {
        let (mut a, mut b) = (self.a.len(), self.b.len());
        let mut found: Vec<(Range<usize>, Range<usize>)> = Vec::new();
        while a > 0 && b > 0 {
            if self.a.get(a - 1) != self.b.get(b - 1) {
                if self.at(a - 1, b) > self.at(a, b - 1) {
                    a -= 1
                } else {
                    b -= 1
                }
                continue;
            }
            match found.last_mut() {
                Some((in_a, in_b)) if in_a.start == a && in_b.start == b => {
                    (in_a.start, in_b.start) = (a - 1, b - 1);
                }
                _ => found.push((a - 1..a, b - 1..b)),
            }
            (a, b) = (a - 1, b - 1);
        }
        found
    }
}

fn reply_matches(reply: &mut Reply<'_>, lengths: &Lengths<'_>, options: Options) {
    let matches = lengths.matches();
    let shown: Vec<_> = matches.iter().filter(|(run, _)| run.len() >= options.shortest).collect();
    reply.map(2);
    reply.field("matches").array(shown.len());
    for (in_a, in_b) in shown {
        reply.array(2 + usize::from(options.match_lengths));
        for run in [in_a, in_b] {
            reply.array(2);
            reply.count(run.start);
            reply.count(run.end - 1);
        }
        if options.match_lengths {
            reply.count(in_a.len());
        }
    }
    reply.field("len").integer(lengths.whole().into());
}

fn lcs(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let at = ctx.at();
    ctx.reply.ensure(ctx.value_bytes(args.at(1)) + ctx.value_bytes(args.at(2)))?;
    let texts = [1, 2]
        .map(|index| ctx.keyspace.read_str(at, args.at(index)).map(|text| text.unwrap_or_default().to_vec()));
    let [Ok(a), Ok(b)] = texts else {
        return Err(CommandError::text("ERR The specified keys must contain string values"));
    };
    let options = Options::parse(args)?;
    let memory = (a.len() + 1).saturating_mul(b.len() + 1).saturating_mul(size_of::<u32>());
    if memory > ctx.settings.max_bulk {
        let text = "ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len";
        return Err(CommandError::text(text));
    }
    let two_rows = 2 * (b.len() + 1) * size_of::<u32>();
    ctx.reply.ensure(if options.length { two_rows } else { memory.saturating_add(two_rows) })?;
    if options.length {
        ctx.reply.integer(length(&a, &b).into());
        return Ok(());
    }
    let lengths = Lengths::new(&a, &b).map_err(|_| {
        CommandError::text("ERR Insufficient memory, failed allocating transient memory for LCS")
    })?;
    if options.matches {
        reply_matches(&mut ctx.reply, &lengths, options);
    } else {
        let matches = lengths.matches();
        let common: Vec<u8> =
            matches.into_iter().rev().filter_map(|(run, _)| a.get(run)).flatten().copied().collect();
        ctx.reply.bulk(&common);
    }
    Ok(())
}
