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
        sixteens += count(sums.enumerate().map(|(column, (((ones, twos), fours), eights))| {
            let word = |row: usize| block.get(row * COLUMNS + column).copied().map_or(0, u64::from_ne_bytes);
            let mut two = |row| add(ones, word(row), word(row + 1));
            let mut four = |row| add(twos, two(row), two(row + 2));
            let mut eight = |row| add(fours, four(row), four(row + 4));
            add(eights, eight(0), eight(8))
        }));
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
