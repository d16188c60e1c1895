//! LZF compression for strings in snapshots.
//!
//! Source: the format that `lzf_d.c` in liblzf reads. A control byte below 32 starts a literal run, whose
//! length is the byte plus one. Any other control byte starts a back-reference to data up to 8192 bytes
//! earlier. Its 3 high bits hold the length minus two; if they are 7, an extra byte is added to the length.
//! Its 5 low bits and the final byte hold the distance minus one.

/// Strings up to this length are not compressed, as in Redis.
pub(super) const TOO_SHORT: usize = 20;

/// Maximum compression ratio: 3 bytes can expand to 264.
pub(super) const RATIO: u64 = 88;

const RUN_MAX: usize = 32;
/// Minimum match length. The format allows 3-byte matches, but they save almost nothing and cost a lot of
/// time.
const COPY_MIN: usize = 4;
const COPY_MAX: usize = 264;
const DISTANCE_MAX: usize = 8192;
const TABLE_BITS: u32 = 13;
const TIMEOUT: usize = 64;

/// A compressor that can be reused for many strings.
#[derive(Debug)]
pub(super) struct Compressor {
    /// Maps the hash of four bytes to their most recent position. Positions keep increasing across strings,
    /// so the table does not need to be cleared between them.
    table: Box<[u32]>,
    /// The position at which the next string begins.
    base: u32,
}

impl Default for Compressor {
    fn default() -> Self {
        Self { table: vec![0; 1 << TABLE_BITS].into_boxed_slice(), base: 1 }
    }
}

impl Compressor {
    /// Appends the compressed form of `data` to `out`, and returns true. If that would not save at least four bytes,
    /// leaves `out` as it is, and returns false.
    pub fn compress(&mut self, data: &[u8], out: &mut Vec<u8>) -> bool {
        let Ok(len) = u32::try_from(data.len()) else { return false };
        if data.len() <= TOO_SHORT {
            return false;
        }
        if self.base.checked_add(len).is_none() {
            self.table.fill(0);
            self.base = 1;
        }
        let start = out.len();
        let small = self.fill(data, out, start + data.len() - 4);
        self.base = self.base.saturating_add(len);
        if !small {
            out.truncate(start);
        }
        small
    }

    /// Compresses `data`. Gives up when `out` becomes longer than `max`.
    fn fill(&mut self, data: &[u8], out: &mut Vec<u8>, max: usize) -> bool {
        let (mut at, mut run) = (0, 0);
        let word = |at: usize| data.get(at..)?.first_chunk::<COPY_MIN>().copied().map(u32::from_le_bytes);
        while let Some(next) = word(at) {
            let hash = (next.wrapping_mul(0x9e37_79b1) >> (32 - TABLE_BITS)) as usize;
            let Some(seen) = self.table.get_mut(hash) else { return false };
            let earlier = std::mem::replace(seen, self.base + at as u32).saturating_sub(self.base) as usize;
            if word(earlier) != Some(next) || !(1..=DISTANCE_MAX).contains(&(at - earlier)) {
                // Skip ahead faster the longer there has been no match, because such data rarely compresses.
                at += 1 + (at - run) / TIMEOUT;
                continue;
            }
            let copy = common(data, earlier, at);
            push_runs(out, data.get(run..).unwrap_or_default(), at - run);
            push_copy(out, at - earlier - 1, copy - 2);
            at += copy;
            run = at;
            if out.len() > max {
                return false;
            }
        }
        let rest = data.get(run..).unwrap_or_default();
        if out.len() + rest.len() + rest.len().div_ceil(RUN_MAX) > max {
            return false;
        }
        push_runs(out, rest, rest.len());
        true
    }
}

/// Returns the length of the match between positions `earlier` and `at`.
fn common(data: &[u8], earlier: usize, at: usize) -> usize {
    let word = |at: usize| data.get(at..)?.first_chunk().copied().map(u64::from_le_bytes);
    let mut equal = 0;
    while let (Some(a), Some(b), ..COPY_MAX) = (word(earlier + equal), word(at + equal), equal) {
        if a != b {
            return equal + (a ^ b).trailing_zeros() as usize / 8;
        }
        equal += 8;
    }
    let pairs = data.iter().skip(earlier + equal).zip(data.iter().skip(at + equal));
    equal + pairs.take(COPY_MAX - equal).take_while(|(a, b)| a == b).count()
}

/// Appends the first `len` bytes as literal runs.
#[inline]
fn push_runs(out: &mut Vec<u8>, bytes: &[u8], len: usize) {
    if let (..=RUN_MAX, Some(block)) = (len, bytes.first_chunk::<RUN_MAX>()) {
        // A fixed-size copy is faster than a variable-length one.
        let end = out.len() + len + usize::from(len > 0);
        out.push((len as u8).wrapping_sub(1));
        out.extend_from_slice(block);
        return out.truncate(end);
    }
    for run in bytes.get(..len).unwrap_or_default().chunks(RUN_MAX) {
        out.push(run.len() as u8 - 1);
        out.extend_from_slice(run);
    }
}

fn push_copy(out: &mut Vec<u8>, distance: usize, len: usize) {
    let high = (distance >> 8) as u8;
    if len < 7 {
        out.push(high | (len as u8) << 5);
    } else {
        out.extend_from_slice(&[high | 7 << 5, (len - 7) as u8]);
    }
    out.push(distance as u8);
}

/// Whether `packed` compressed bytes can expand to `len` bytes.
pub(super) fn is_possible(packed: u64, len: u64) -> bool {
    len <= packed.saturating_mul(RATIO) && len <= i32::MAX as u64
}

/// Decompresses `data`, which must expand to exactly `len` bytes, and appends the result to `out`. On
/// failure, returns `None` and leaves `out` with unspecified contents.
pub(super) fn decompress(data: &[u8], len: usize, out: &mut Vec<u8>) -> Option<()> {
    let start = out.len();
    // Add slack, because short runs are copied as fixed-size blocks that may extend past the end.
    out.resize(start + len + RUN_MAX, 0);
    let (room, mut rest, mut at) = (out.get_mut(start..)?, data, 0);
    while let Some((&first, after)) = rest.split_first() {
        if usize::from(first) < RUN_MAX {
            let (run, behind) = after.split_at_checked(usize::from(first) + 1)?;
            let place = room.get_mut(at..)?.first_chunk_mut::<RUN_MAX>()?;
            match after.first_chunk() {
                Some(block) => *place = *block,
                None => place.get_mut(..run.len())?.copy_from_slice(run),
            }
            (rest, at) = (behind, at + run.len());
        } else {
            let (more, after) = if first >> 5 == 7 { after.split_first()? } else { (&0, after) };
            let (&low, after) = after.split_first()?;
            let distance = usize::from(first & 0x1f) << 8 | usize::from(low);
            let copy = usize::from(first >> 5) + usize::from(*more) + 2;
            copy_back(room, at.checked_sub(distance + 1)?, at, copy)?;
            (rest, at) = (after, at + copy);
        }
    }
    out.truncate(start + len);
    (at == len).then_some(())
}

/// Decompresses a string incrementally, keeping only the output that back-references can reach.
pub(super) struct Decompressor {
    /// An incomplete literal run or back-reference.
    input: Vec<u8>,
    window: Vec<u8>,
    /// Number of output bytes that are still expected.
    missing: usize,
}

impl Decompressor {
    /// The input size that expands to at most 88 kB.
    pub const INPUT: usize = 1024;

    pub fn new(len: usize) -> Self {
        Self { input: Vec::new(), window: Vec::new(), missing: len }
    }

    /// Returns the output that `data` completes, or `None` if the data is invalid.
    pub fn feed(&mut self, data: &[u8]) -> Option<&[u8]> {
        let Self { input, window, missing } = self;
        window.drain(..window.len().saturating_sub(DISTANCE_MAX));
        input.extend_from_slice(data);
        let (start, mut rest) = (window.len(), input.as_slice());
        loop {
            let (first, more, low, after) = match *rest {
                [first @ ..0x20, ref after @ ..] => {
                    let Some((run, after)) = after.split_at_checked(usize::from(first) + 1) else { break };
                    window.extend_from_slice(run);
                    rest = after;
                    continue;
                }
                [first @ 0x20..0xe0, low, ref after @ ..] => (first, 0, low, after),
                [first @ 0xe0..=0xff, more, low, ref after @ ..] => (first, more, low, after),
                _ => break,
            };
            let from = window.len().checked_sub((usize::from(first & 0x1f) << 8 | usize::from(low)) + 1)?;
            let end = window.len() + usize::from(first >> 5) + usize::from(more) + 2;
            while window.len() < end {
                window.extend_from_within(from..window.len().min(from + end - window.len()));
            }
            rest = after;
        }
        let used = input.len() - rest.len();
        input.drain(..used);
        *missing = missing.checked_sub(window.len() - start)?;
        window.get(start..)
    }

    pub fn is_complete(&self) -> bool {
        self.missing == 0 && self.input.is_empty()
    }
}

/// Copies `len` bytes forwards. If source and destination overlap, the data is a repeating pattern, and each
/// step can copy more than the last.
#[inline]
fn copy_back(room: &mut [u8], from: usize, mut to: usize, len: usize) -> Option<()> {
    const BLOCK: usize = 16;
    let end = to + len;
    if len <= BLOCK && from + len <= to {
        let block = *room.get(from..)?.first_chunk::<BLOCK>()?;
        *room.get_mut(to..)?.first_chunk_mut()? = block;
        return Some(());
    }
    while to < end {
        let (before, behind) = room.split_at_mut_checked(to)?;
        let count = (end - to).min(to - from);
        behind.get_mut(..count)?.copy_from_slice(before.get(from..from + count)?);
        to += count;
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn round_trip(compressor: &mut Compressor, text: &[u8]) -> Option<usize> {
        let mut packed = b"before".to_vec();
        let small = compressor.compress(text, &mut packed);
        let packed = packed.strip_prefix(b"before").unwrap().to_vec();
        if !small {
            assert!(packed.is_empty());
            return None;
        }
        assert!(packed.len() + 4 <= text.len());
        let mut unpacked = b"x".to_vec();
        decompress(&packed, text.len(), &mut unpacked).unwrap();
        assert_eq!(&unpacked[1..], text);
        // Cross-check with an independent decompressor.
        assert_eq!(lzf::decompress(&packed, text.len()).unwrap(), text);
        Some(packed.len())
    }

    #[test]
    fn what_repeats_becomes_short_and_what_does_not_stays() {
        let mut compressor = Compressor::default();
        assert_eq!(round_trip(&mut compressor, &[b'x'; 20]), None, "too short to be worth it");
        assert!(round_trip(&mut compressor, &[b'x'; 64]).unwrap() <= 8);
        let numbers: Vec<u8> = (0..20_000).flat_map(|n: u32| n.to_string().into_bytes()).collect();
        assert!(round_trip(&mut compressor, &numbers).unwrap() < numbers.len() * 4 / 5);
        let noise: Vec<u8> = std::iter::repeat_with(|| fastrand::u8(..)).take(10_000).collect();
        assert_eq!(round_trip(&mut compressor, &noise), None);
    }

    #[test]
    fn strings_do_not_see_each_other_also_when_the_count_begins_anew() {
        let mut compressor = Compressor { base: u32::MAX - 200, ..Compressor::default() };
        for _ in 0..10 {
            assert!(round_trip(&mut compressor, &[b'y'; 64]).is_some());
        }
    }

    proptest! {
        #[test]
        fn anything_comes_back(text in prop::collection::vec(0..4_u8, 0..3000), more in prop::collection::vec(any::<u8>(), 0..100)) {
            let mut compressor = Compressor::default();
            round_trip(&mut compressor, &text);
            round_trip(&mut compressor, &more);
            round_trip(&mut compressor, &[text, more].concat());
        }

        #[test]
        fn no_bytes_panic(data in prop::collection::vec(any::<u8>(), 0..200), len in 0..300_usize) {
            let mut out = Vec::new();
            let ours = decompress(&data, len, &mut out).map(|()| out);
            let theirs = lzf::decompress(&data, len).ok().filter(|text| text.len() == len && !data.is_empty());
            if let (Some(ours), Some(theirs)) = (ours, theirs) {
                prop_assert_eq!(ours, theirs);
            }
        }
    }
}
