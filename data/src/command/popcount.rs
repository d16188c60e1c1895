//! Counts the bits that are set, without an instruction that old processors lack.
//!
//! Sixteen rows of words are added bit by bit, as a circuit adds numbers. Only the carries out of the highest place are
//! counted at once: one row in sixteen.
//!
//! Source: Muła, Kurz and Lemire, "Faster population counts using AVX2 instructions", 2016 (the method of Harley and Seal).

/// Words in a row. Each column is added by itself, so the processor handles several in one instruction.
const COLUMNS: usize = 16;
const ROWS: usize = 16;

/// Adds two words to `sum` bit by bit, and returns the carries.
#[inline]
fn add(sum: &mut u64, a: u64, b: u64) -> u64 {
    let carries = a & b | (a ^ b) & *sum;
    *sum ^= a ^ b;
    carries
}

/// Adds four words to a sum of two places, and returns the carries.
#[inline]
fn add_four(low: &mut u64, high: &mut u64, [a, b, c, d]: [u64; 4]) -> u64 {
    add(high, add(low, a, b), add(low, c, d))
}

fn count(words: impl Iterator<Item = u64>) -> usize {
    words.map(|word| word.count_ones() as usize).sum()
}

/// The number of bits that are set.
pub(super) fn ones(bytes: &[u8]) -> usize {
    let (words, last_bytes) = bytes.as_chunks::<8>();
    let (blocks, last_words) = words.as_chunks::<{ ROWS * COLUMNS }>();
    let rest = count(last_words.iter().copied().map(u64::from_ne_bytes));
    let rest = rest + count(last_bytes.iter().copied().map(u64::from));
    if blocks.is_empty() {
        return rest;
    }
    let [mut ones, mut twos, mut fours, mut eights] = [[0; COLUMNS]; 4];
    let mut sixteens = 0;
    for block in blocks {
        let sums = ones.iter_mut().zip(&mut twos).zip(&mut fours).zip(&mut eights);
        for (column, (((ones, twos), fours), eights)) in sums.enumerate() {
            let word = |row: usize| block.get(row * COLUMNS + column).copied().map_or(0, u64::from_ne_bytes);
            let first = add_four(ones, twos, [word(0), word(1), word(2), word(3)]);
            let second = add_four(ones, twos, [word(4), word(5), word(6), word(7)]);
            let third = add_four(ones, twos, [word(8), word(9), word(10), word(11)]);
            let fourth = add_four(ones, twos, [word(12), word(13), word(14), word(15)]);
            sixteens += add_four(fours, eights, [first, second, third, fourth]).count_ones() as usize;
        }
    }
    let places = [eights, fours, twos, ones];
    places.into_iter().fold(sixteens, |higher, place| 2 * higher + count(place.into_iter())) + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_bit_counts_once_at_any_length() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut bytes = vec![0; 6500];
        random.fill(&mut bytes);
        for len in (0..bytes.len()).step_by(97) {
            let wanted: u32 = bytes[..len].iter().map(|byte| byte.count_ones()).sum();
            assert_eq!(ones(&bytes[..len]), wanted as usize, "{len}");
        }
        assert_eq!(ones(&[0xff; 5000]), 40_000);
    }
}
