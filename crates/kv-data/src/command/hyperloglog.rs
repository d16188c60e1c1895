//! HyperLogLog commands. A HyperLogLog estimates the number of distinct elements with a standard error of
//! 0.81 %, using at most 12 kB. It is stored as a string that is byte-compatible with Redis: a header and
//! 2^14 registers, either packed at 6 bits each (dense) or run-length encoded (sparse).

use std::cell::RefCell;
use std::hash::BuildHasher;
use std::hint::select_unpredictable as either;

use foldhash::quality::RandomState;
use kv_value::murmur::murmur;
use smallvec::SmallVec;

use super::{Args, CommandError, CommandResult, Ctx, DataHandler, Event};
use crate::keyspace::Expire;
use crate::value::Str;

crate::commands! { DataHandler, HyperLogLog;
    "pfadd" -2 [WRITE DENYOOM FAST] => pfadd, keys: FIRST [Value(RW INSERT)], acl: [HYPERLOGLOG], proxy: Forward,
        merge: Primary,
        summary: "Adds the specified elements to a HyperLogLog.", usage: "key [element...]",
        since: "2.8.9", complexity: "O(N), where N is the number of arguments.";
    "pfcount" -2 [READONLY] => pfcount, keys: ALL [Value(RW ACCESS)], acl: [HYPERLOGLOG], proxy: Split(Compute),
        summary: "Estimates the cardinality of the union of the specified HyperLogLogs.",
        usage: "key...", since: "2.8.9", complexity: "O(N), where N is the number of keys. Each key has 16,384 registers.";
    "pfdebug" 3 [WRITE DENYOOM ADMIN] => pfdebug, keys: SECOND [ChangeByRead(RW ACCESS)], acl: [HYPERLOGLOG], proxy: Forward,
        merge: Primary,
        summary: "Shows the registers of a HyperLogLog, or converts it to the dense encoding.", usage: "subcommand key", since: "2.8.9",
        complexity: "O(N), where N is the number of keys. Each key has 16,384 registers.";
    "pfselftest" 1 [ADMIN] => pfselftest, keys: None, acl: [HYPERLOGLOG], proxy: Forward,
        summary: "Tests the HyperLogLog encodings and estimator.", usage: "", since: "2.8.9",
        complexity: "O(1), but takes several seconds.";
    "pfmerge" -2 [WRITE DENYOOM] => pfmerge, keys: ALL [Value(RW ACCESS INSERT), Value(RO ACCESS)], acl: [HYPERLOGLOG],
        proxy: Forward, merge: Primary,
        summary: "Merges the source HyperLogLogs into a destination HyperLogLog.", usage: "destkey [sourcekey...]",
        since: "2.8.9", complexity: "O(N), where N is the number of keys. Each key has 16,384 registers.";
}

/// Number of hash bits that select the register.
const INDEX_BITS: u32 = 14;
const REGISTERS: usize = 1 << INDEX_BITS;
/// Number of hash bits that determine the rank.
const RANK_BITS: u32 = 64 - INDEX_BITS;
/// The header: `HYLL`, the encoding, three unused bytes, and eight bytes for the cached cardinality.
const HEADER: usize = 16;
const MAGIC: &[u8] = b"HYLL";
/// Offset of the cached cardinality in the header.
const COUNT_AT: usize = 8;
/// The top bit of this byte marks the cached cardinality as stale.
const STALE_AT: usize = 15;
const STALE: u8 = 0x80;
const DENSE_LEN: usize = HEADER + REGISTERS * 6 / 8;
/// Maximum register value in the sparse encoding.
const SPARSE_VALUE_MAX: u8 = 32;

/// The sparse encoding of all-zero registers.
const EMPTY: &[u8] = &[0x7f, 0xff];

/// Each register holds the highest rank among the elements that hash to it.
type Registers = Vec<u8>;

/// A string with a valid HyperLogLog header.
#[derive(Clone, Copy, Debug)]
enum Sketch<'a> {
    Dense(&'a [u8]),
    Sparse(&'a [u8]),
}

impl<'a> Sketch<'a> {
    fn of(bytes: &'a [u8]) -> Result<Self, CommandError> {
        let body = bytes.get(HEADER..).filter(|_| bytes.starts_with(MAGIC));
        match (body, bytes.get(MAGIC.len())) {
            (Some(body), Some(0)) if bytes.len() == DENSE_LEN => Ok(Self::Dense(body)),
            (Some(body), Some(1)) => Ok(Self::Sparse(body)),
            _ => Err(CommandError::text("WRONGTYPE Key is not a valid HyperLogLog string value.")),
        }
    }

    fn registers(self) -> Result<Registers, CommandError> {
        let mut registers = vec![0; REGISTERS];
        self.merge_into(&mut registers).map(|()| registers)
    }

    /// Merges this sketch into `highest` by taking the maximum of each register.
    fn merge_into(self, highest: &mut [u8]) -> CommandResult {
        match self {
            Self::Dense(body) => {
                for (four, bytes) in highest.as_chunks_mut::<4>().0.iter_mut().zip(body.as_chunks::<3>().0) {
                    let ([a, b, c, d], [e, f, g, h]) = (*four, unpacked(*bytes));
                    *four = [a.max(e), b.max(f), c.max(g), d.max(h)];
                }
                Ok(())
            }
            Self::Sparse(body) => {
                let mut rest = highest;
                for (value, len) in Runs(body) {
                    let run = rest.split_off_mut(..len).ok_or_else(corrupt)?;
                    if value > 0 {
                        run.iter_mut().for_each(|register| *register = value.max(*register));
                    }
                }
                if rest.is_empty() { Ok(()) } else { Err(corrupt()) }
            }
        }
    }

    /// The estimated number of elements.
    fn count(self) -> Result<u64, CommandError> {
        Ok(match self {
            Self::Dense(body) => {
                estimate_of(histogram(body.as_chunks::<3>().0.iter().copied().map(unpacked)))
            }
            Self::Sparse(body) => estimate_of(runs_of(body)?.into_iter()),
        })
    }
}

/// Unpacks four registers from three bytes of the dense encoding.
fn unpacked([a, b, c]: [u8; 3]) -> [u8; 4] {
    [a & 63, (a >> 6 | b << 2) & 63, (b >> 4 | c << 4) & 63, c >> 2]
}

/// A cache of recent cardinalities, keyed by the hash of the string. Redis caches the cardinality in the
/// header, which makes PFCOUNT a write; here it is read-only. Long strings cache their own cardinality, so
/// this table serves short ones.
struct Counts {
    hasher: RandomState,
    known: [Option<(u64, u64)>; 256],
}

impl Counts {
    fn of(&mut self, bytes: &[u8]) -> Result<u64, CommandError> {
        let sketch = Sketch::of(bytes)?;
        let stored = bytes.get(COUNT_AT..).and_then(|rest| rest.first_chunk::<8>());
        if let Some(count) = stored.filter(|[.., last]| last & STALE == 0) {
            return Ok(u64::from_le_bytes(*count));
        }
        let hash = self.hasher.hash_one(bytes);
        match self.known.get_mut(usize::from(hash as u8)) {
            Some(Some((known, count))) if *known == hash => Ok(*count),
            Some(place) => Ok(place.insert((hash, sketch.count()?)).1),
            None => sketch.count(),
        }
    }
}

thread_local! {
    static COUNTS: RefCell<Counts> = RefCell::new(Counts { hasher: RandomState::default(), known: [None; 256] });
}

fn corrupt() -> CommandError {
    CommandError::text("INVALIDOBJ Corrupted HLL object detected")
}

/// Decodes a sparse body into runs. Fails unless they cover exactly all registers.
fn runs_of(body: &[u8]) -> Result<Vec<Run>, CommandError> {
    let runs: Vec<Run> = Runs(body).take(REGISTERS + 1).collect();
    if runs.iter().map(|(_, len)| len).sum::<usize>() == REGISTERS { Ok(runs) } else { Err(corrupt()) }
}

/// A boundary between two sparse runs: its byte offset, and the number of registers before it.
type Cut = (usize, usize);

/// Skips the runs that end before `register`, starting at `start`. Returns the position after them, and the
/// start of the last zero run skipped.
fn seek(body: &[u8], start: Cut, register: usize) -> (Cut, Cut) {
    let ((mut at, mut passed), mut zeros) = (start, start);
    loop {
        let (bytes, len, is_zero) = match *body.get(at..).unwrap_or_default() {
            [byte, ..] if byte >> 6 != 1 => (1, usize::from(byte & either(byte < 0x80, 63, 3)), byte < 0x80),
            [high, low, ..] => (2, usize::from(u16::from_be_bytes([high & 63, low])), true),
            _ => break,
        };
        if passed + len >= register {
            break;
        }
        zeros = either(is_zero, (at, passed), zeros);
        (at, passed) = (at + bytes, passed + len + 1);
    }
    ((at, passed), zeros)
}

/// Raises registers of a sparse sketch to the ranks in `places`, which must be sorted and have one entry per
/// register.
///
/// Returns the new string and the number of registers changed, or `None` if nothing changed. The result is
/// dense if the sparse encoding would exceed `max` bytes. Only the runs between the enclosing zero runs are
/// decoded.
fn raise_sparse(
    body: &[u8],
    places: &[(usize, u8)],
    max: usize,
) -> Result<Option<(Vec<u8>, usize)>, CommandError> {
    let (Some((first, _)), Some((last, _))) = (places.first(), places.last()) else { return Ok(None) };
    let (_, (start, from)) = seek(body, (0, 0), *first);
    let (before, rest) = body.split_at_checked(start).ok_or_else(corrupt)?;
    let (mut rest, mut runs, mut end) = (Runs(rest), SmallVec::<[Run; 8]>::new(), from);
    for (value, len) in rest.by_ref().take(REGISTERS) {
        runs.push((value, len));
        end += len;
        if value == 0 && end - len > *last {
            break;
        }
    }
    let (runs, changed) = raised(&runs, from, places);
    if changed == 0 && end > *last {
        return Ok(None);
    }
    if seek(rest.0, (0, end), REGISTERS).0 != (rest.0.len(), REGISTERS) {
        return Err(corrupt());
    }
    if let Some(mut bytes) = sparse_of(&runs, max.saturating_sub(before.len() + rest.0.len())) {
        let changed_runs = bytes.split_off(HEADER);
        return Ok(Some(([&bytes, before, &changed_runs, rest.0].concat(), changed)));
    }
    let registers =
        Runs(before).chain(runs).chain(rest).flat_map(|(value, len)| std::iter::repeat_n(value, len));
    Ok(Some((dense(&registers.collect::<Registers>()), changed)))
}

/// Applies the ranks in `places` to `runs`, which start at register `from`. Returns the new runs and the
/// number of registers changed.
fn raised(runs: &[Run], mut from: usize, places: &[(usize, u8)]) -> (Vec<Run>, usize) {
    let (mut after, mut changed) = (Vec::with_capacity(runs.len() + 2 * places.len()), 0);
    let mut places = places.iter().copied().peekable();
    for &(value, len) in runs {
        let end = from + len;
        while let Some((index, rank)) = places.next_if(|(index, _)| *index < end) {
            if rank > value {
                after.extend([(value, index - from), (rank, 1)]);
                (from, changed) = (index + 1, changed + 1);
            }
        }
        after.push((value, end - from));
        from = end;
    }
    after.retain(|(_, len)| *len > 0);
    (after, changed)
}

fn dense_register(body: &[u8], index: usize) -> u8 {
    let (byte, shift) = (index * 6 / 8, index * 6 % 8);
    let pair = [body.get(byte), body.get(byte + 1)].map(|byte| byte.copied().unwrap_or(0));
    (u16::from_le_bytes(pair) >> shift) as u8 & 63
}

/// Sets a register in place in the dense encoding.
fn set_dense_register(text: &mut Str, index: usize, value: u8) {
    let (byte, shift) = (HEADER + index * 6 / 8, index * 6 % 8);
    let pair = [text.bytes().get(byte), text.bytes().get(byte + 1)].map(|byte| byte.copied().unwrap_or(0));
    let pair = u16::from_le_bytes(pair) & !(63 << shift) | u16::from(value) << shift;
    // No byte follows the last register.
    let len = if shift > 2 { 2 } else { 1 };
    text.overwrite(byte, pair.to_le_bytes().get(..len).unwrap_or_default());
}

/// A run of equal registers: value and length.
type Run = (u8, usize);

/// Iterator over the runs of a sparse body.
struct Runs<'a>(&'a [u8]);

impl Iterator for Runs<'_> {
    type Item = Run;

    fn next(&mut self) -> Option<Self::Item> {
        let (run, rest) = match *self.0 {
            [byte @ (0x80..), ref rest @ ..] => (((byte >> 2 & 31) + 1, usize::from(byte & 3) + 1), rest),
            [byte @ (0x40..), low, ref rest @ ..] => {
                ((0, usize::from(u16::from_be_bytes([byte & 63, low])) + 1), rest)
            }
            [byte @ (..0x40), ref rest @ ..] => ((0, usize::from(byte) + 1), rest),
            _ => return None,
        };
        self.0 = rest;
        Some(run)
    }
}

fn header(dense: bool) -> Vec<u8> {
    let mut bytes = MAGIC.to_vec();
    bytes.resize(HEADER, 0);
    for (at, byte) in [(MAGIC.len(), u8::from(!dense)), (STALE_AT, STALE)] {
        bytes.get_mut(at).into_iter().for_each(|place| *place = byte);
    }
    bytes
}

/// Sparse-encodes the registers, if the result fits in `max` bytes.
fn sparse(registers: &[u8], max: usize) -> Option<Vec<u8>> {
    let runs = registers.chunk_by(|a, b| a == b).filter_map(|run| Some((*run.first()?, run.len())));
    sparse_of(&runs.collect::<Vec<_>>(), max)
}

/// Like [`sparse`], but takes non-empty runs.
fn sparse_of(runs: &[Run], max: usize) -> Option<Vec<u8>> {
    let mut bytes = header(false);
    for equal in runs.chunk_by(|a, b| a.0 == b.0) {
        let (value, len) = (equal.first()?.0, equal.iter().map(|(_, len)| len).sum::<usize>());
        if value > SPARSE_VALUE_MAX || bytes.len() > max {
            return None;
        }
        match u16::try_from(len - 1).ok()? {
            more @ 64.. if value == 0 => bytes.extend((more | 0x4000).to_be_bytes()),
            more if value == 0 => bytes.push(more as u8),
            _ => bytes.extend(
                (0..len).step_by(4).map(|done| 0x80 | (value - 1) << 2 | ((len - done).min(4) - 1) as u8),
            ),
        }
    }
    Some(bytes).filter(|bytes| bytes.len() <= max)
}

fn dense(registers: &[u8]) -> Vec<u8> {
    let mut bytes = header(true);
    bytes.resize(DENSE_LEN, 0);
    let body = bytes.get_mut(HEADER..).unwrap_or_default().as_chunks_mut::<3>().0;
    for (three, [a, b, c, d]) in body.iter_mut().zip(registers.as_chunks::<4>().0) {
        *three = [a | b << 6, b >> 2 | c << 4, c >> 4 | d << 2];
    }
    bytes
}

/// Hashes an element to its register index and its rank (the position of the first set bit).
fn place(element: &[u8]) -> (usize, u8) {
    const SEED: u64 = 0xadc8_3b19;
    let hash = murmur(SEED, element);
    let rank = (hash >> INDEX_BITS | 1 << RANK_BITS).trailing_zeros() + 1;
    (hash as usize % REGISTERS, rank as u8)
}

/// Estimates the cardinality from the registers.
fn estimate(registers: &[u8]) -> u64 {
    estimate_of(histogram(registers.as_chunks::<4>().0.iter().copied()))
}

/// For each value, the number of registers that have it.
fn histogram(registers: impl Iterator<Item = [u8; 4]>) -> impl Iterator<Item = Run> {
    // Adjacent registers are often equal. Four separate counter lanes avoid a data dependency between
    // consecutive increments.
    let mut counts = [[0_u16; 4]; 64];
    for four in registers {
        for (lane, value) in four.into_iter().enumerate() {
            if let Some(count) = counts.get_mut(usize::from(value & 63)).and_then(|lanes| lanes.get_mut(lane))
            {
                *count += 1;
            }
        }
    }
    (0..64).zip(counts).map(|(value, lanes)| (value, lanes.into_iter().map(usize::from).sum()))
}

/// Estimates the cardinality with Otmar Ertl's estimator (arXiv:1702.01284, algorithm 6).
fn estimate_of(runs: impl Iterator<Item = Run>) -> u64 {
    let mut counts = [0_u32; 64];
    for (value, len) in runs {
        if let Some(count) = counts.get_mut(usize::from(value)) {
            *count += len as u32;
        }
    }
    let share = |rank: usize| f64::from(counts.get(rank).copied().unwrap_or(0)) / REGISTERS as f64;
    let highest = RANK_BITS as usize + 1;
    let mut sum = REGISTERS as f64 * tau(1.0 - share(highest));
    for rank in (1..highest).rev() {
        sum = (sum + share(rank) * REGISTERS as f64) * 0.5;
    }
    sum += REGISTERS as f64 * sigma(share(0));
    let alpha = 0.5 / std::f64::consts::LN_2;
    (alpha * (REGISTERS * REGISTERS) as f64 / sum).round() as u64
}

/// The term for full registers in the estimator.
fn tau(share: f64) -> f64 {
    if share == 0.0 || share == 1.0 {
        return 0.0;
    }
    let (mut x, mut y, mut sum) = (share, 1.0, 1.0 - share);
    loop {
        x = x.sqrt();
        y *= 0.5;
        let before = sum;
        sum -= (1.0 - x).powi(2) * y;
        if sum == before {
            return sum / 3.0;
        }
    }
}

/// The term for empty registers in the estimator.
fn sigma(share: f64) -> f64 {
    if share == 1.0 {
        return f64::INFINITY;
    }
    let (mut x, mut y, mut sum) = (share, 1.0, share);
    loop {
        x *= x;
        let before = sum;
        sum += x * y;
        y += y;
        if sum == before {
            return sum;
        }
    }
}

fn pfadd(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (at, key) = (ctx.at(), args.at(1));
    let places = args.from(2).iter().map(|element| place(element));
    let max = ctx.keyspace.tuning().sparse_bytes;
    let changed = match ctx.keyspace.read_str(at, key)?.map(Sketch::of).transpose()? {
        Some(Sketch::Dense(body)) => {
            let higher: Vec<_> =
                places.filter(|(index, rank)| dense_register(body, *index) < *rank).collect();
            if !higher.is_empty() {
                ctx.keyspace.update_str(at, key, |text| raise(text, &higher))?;
            }
            higher.len()
        }
        known => {
            let (body, is_new) =
                if let Some(Sketch::Sparse(body)) = known { (body, false) } else { (EMPTY, true) };
            let mut places: SmallVec<[_; 8]> = places.collect();
            places.sort_unstable_by_key(|(index, rank)| (*index, std::cmp::Reverse(*rank)));
            places.dedup_by_key(|(index, _)| *index);
            let empty = || (sparse_of(&[(0, REGISTERS)], max).unwrap_or_else(|| dense(&[])), 0);
            raise_sparse(body, &places, max)?.or_else(|| is_new.then(empty)).map_or(0, |(bytes, changed)| {
                ctx.keyspace.set_str(at, key, &bytes, Expire::Keep);
                changed + usize::from(is_new)
            })
        }
    };
    ctx.changed(key, Event::String("pfadd"), changed);
    ctx.reply.one_or_zero(changed > 0);
    Ok(())
}

/// Raises registers of a dense sketch to the given ranks.
fn raise(text: &mut Str, higher: &[(usize, u8)]) {
    for (index, rank) in higher {
        let body = text.bytes().get(HEADER..).unwrap_or_default();
        // Two elements in the same request may hash to the same register.
        if dense_register(body, *index) < *rank {
            set_dense_register(text, *index, *rank);
        }
    }
    let last = text.bytes().get(STALE_AT).copied().unwrap_or(0);
    text.overwrite(STALE_AT, &[last | STALE]);
}

/// The maximum of each register over these keys, and whether one of the keys is dense. Missing keys are skipped.
fn merged(ctx: &mut Ctx<'_>, keys: &[&[u8]]) -> Result<(Registers, bool), CommandError> {
    let at = ctx.at();
    let mut highest = vec![0; REGISTERS];
    let (mut any_dense, mut seen) = (false, foldhash::HashSet::default());
    for key in keys {
        let Some(bytes) = ctx.keyspace.read_str(at, key)?.filter(|_| seen.insert(key)) else { continue };
        let sketch = Sketch::of(bytes)?;
        any_dense |= matches!(sketch, Sketch::Dense(_));
        sketch.merge_into(&mut highest)?;
    }
    Ok((highest, any_dense))
}

fn pfcount(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let count = match args.len() {
        2 => {
            let count = |bytes: &[u8]| COUNTS.with_borrow_mut(|counts| counts.of(bytes));
            ctx.keyspace.count_sketch(ctx.at(), args.at(1), count)?.unwrap_or(0)
        }
        _ => estimate(&merged(ctx, args.from(1))?.0),
    };
    ctx.reply.unsigned(count);
    Ok(())
}

/// `PFDEBUG GETREG | DECODE | ENCODING | TODENSE key`
fn pfdebug(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (at, key) = (ctx.at(), args.at(2));
    let bytes =
        ctx.keyspace.read_str(at, key)?.ok_or(CommandError::text("ERR The specified key does not exist"))?;
    let sketch = Sketch::of(bytes)?;
    let is_sparse = matches!(sketch, Sketch::Sparse(_));
    match (args.at(1).to_ascii_lowercase().as_slice(), sketch) {
        (b"encoding", _) => ctx.reply.simple(if is_sparse { "sparse" } else { "dense" }),
        (b"decode", Sketch::Dense(_)) => return Err(CommandError::text("ERR HLL encoding is not sparse")),
        (b"decode", Sketch::Sparse(body)) => {
            let runs = Runs(body).map(|run| match run {
                (0, len @ ..=64) => format!("z:{len}"),
                (0, len) => format!("Z:{len}"),
                (value, len) => format!("v:{value},{len}"),
            });
            ctx.reply.bulk(runs.collect::<Vec<_>>().join(" ").as_bytes());
        }
        (name @ (b"getreg" | b"todense"), _) => {
            let registers = sketch.registers()?;
            if is_sparse {
                ctx.keyspace.set_str(at, key, &dense(&registers), Expire::Keep);
                ctx.effects.changed(1);
            }
            if name == b"todense" {
                ctx.reply.one_or_zero(is_sparse);
            } else {
                ctx.reply.array(registers.len());
                registers.into_iter().for_each(|register| ctx.reply.integer(register.into()));
            }
        }
        _ => {
            let name = String::from_utf8_lossy(args.at(1));
            return Err(CommandError::text(format!("ERR Unknown PFDEBUG subcommand '{name}'")));
        }
    }
    Ok(())
}

/// Checks, at increasing cardinalities, that both encodings round-trip and that the estimate is within
/// tolerance.
fn pfselftest(ctx: &mut Ctx<'_>, _: Args<'_>) -> CommandResult {
    let mut registers = vec![0; REGISTERS];
    for count in 1..=100_000_u64 {
        let (index, rank) = place(&count.to_le_bytes());
        registers.get_mut(index).into_iter().for_each(|register| *register = rank.max(*register));
        if count != 10_u64.pow(count.ilog10()) {
            continue;
        }
        for bytes in sparse(&registers, DENSE_LEN).into_iter().chain([dense(&registers)]) {
            if Sketch::of(&bytes)?.registers()? != registers {
                return Err(CommandError::text(format!(
                    "TESTFAILED the registers do not round-trip at {count} elements"
                )));
            }
        }
        if estimate(&registers).abs_diff(count) > count.div_ceil(20) {
            return Err(CommandError::text(format!(
                "TESTFAILED the estimate for {count} elements exceeds the error bound"
            )));
        }
    }
    ctx.reply.ok();
    Ok(())
}

fn pfmerge(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    args.from(1).iter().for_each(|key| ctx.notify_if_missing(key));
    let (registers, any_dense) = merged(ctx, args.from(1))?;
    let compact = if any_dense { None } else { sparse(&registers, ctx.keyspace.tuning().sparse_bytes) };
    let bytes = compact.unwrap_or_else(|| dense(&registers));
    let at = ctx.at();
    ctx.keyspace.set_str(at, args.at(1), &bytes, Expire::Keep);
    ctx.changed(args.at(1), Event::String("pfadd"), 1);
    ctx.reply.ok();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The registers after adding `count` distinct elements.
    fn after(count: u32) -> Registers {
        let mut registers = vec![0; REGISTERS];
        for number in 0..count {
            let (index, rank) = place(number.to_string().as_bytes());
            registers[index] = rank.max(registers[index]);
        }
        registers
    }

    #[test]
    fn both_encodings_hold_the_same() {
        for count in [0, 1, 10, 500, 100_000] {
            let registers = after(count);
            let bytes = dense(&registers);
            assert_eq!(bytes.len(), DENSE_LEN);
            assert_eq!(Sketch::of(&bytes).unwrap().registers().unwrap(), registers);
            match sparse(&registers, 3000) {
                Some(bytes) => assert_eq!(Sketch::of(&bytes).unwrap().registers().unwrap(), registers),
                None => assert!(count > 500, "{count}"),
            }
        }
    }

    #[test]
    fn runs_that_are_raised_are_the_registers_that_are() {
        let (mut random, mut registers) = (fastrand::Rng::with_seed(1), vec![0; REGISTERS]);
        let mut bytes = sparse(&registers, 3000).unwrap();
        for round in 0..300 {
            // Update a few registers at both ends and in the middle, so that runs get split and merged.
            let chosen = (0..30)
                .chain(9000..9030)
                .chain(REGISTERS - 30..REGISTERS)
                .map(|index| (index, random.u8(..)));
            let places: Vec<_> = chosen.filter(|(_, rank)| (1..4).contains(rank)).collect();
            let lower = places.iter().filter(|(index, rank)| registers[*index] < *rank).count();
            places.iter().for_each(|(index, rank)| registers[*index] = registers[*index].max(*rank));
            let body = &bytes[HEADER..];
            let expected = sparse(&registers, 3000).unwrap();
            let after = |max| raise_sparse(body, &places, max).unwrap();
            assert_eq!(after(expected.len()), (lower > 0).then(|| (expected.clone(), lower)), "{round}");
            assert_eq!(after(expected.len() - 1), (lower > 0).then(|| (dense(&registers), lower)));
            for damaged in [&body[..body.len() - 1], &[body, &[0]].concat()] {
                assert!(lower == 0 || raise_sparse(damaged, &places, 3000).is_err());
            }
            bytes = expected;
        }
    }

    #[test]
    fn a_count_is_that_of_the_present_registers_in_either_form() {
        let counted = |bytes: &[u8]| COUNTS.with_borrow_mut(|counts| counts.of(bytes)).unwrap();
        for registers in [after(100), after(101), after(100)] {
            let expected = estimate(&registers);
            assert_eq!(
                [counted(&dense(&registers)), counted(&sparse(&registers, 3000).unwrap())],
                [expected; 2]
            );
        }
        let mut counted_by_redis = dense(&after(100));
        counted_by_redis[COUNT_AT..HEADER].copy_from_slice(&7_u64.to_le_bytes());
        assert_eq!(counted(&counted_by_redis), 7);
    }

    #[test]
    fn estimates_are_as_close_as_promised() {
        for count in [0, 1, 100, 10_000, 1_000_000] {
            let estimate = estimate(&after(count)) as f64;
            assert!((estimate - f64::from(count)).abs() <= f64::from(count) * 0.025, "{count}: {estimate}");
        }
    }

    #[test]
    fn what_is_damaged_is_no_sketch() {
        let mut bytes = sparse(&after(100), 3000).unwrap();
        bytes.pop();
        assert!(Sketch::of(&bytes).unwrap().registers().is_err());
        let many = [&bytes[..HEADER], &[0x7f, 0xff].repeat(1_000_000)].concat();
        assert!(Sketch::of(&many).unwrap().registers().is_err());
        bytes.truncate(HEADER - 1);
        assert!(Sketch::of(&bytes).is_err() && Sketch::of(b"HYLL").is_err() && Sketch::of(b"").is_err());
        assert!(Sketch::of(&dense(&after(5))[1..]).is_err());
    }
}
