//! SipHash-1-3, which Bloom filters use to map items to bits.
//!
//! Source: Aumasson and Bernstein, "SipHash: a fast short-input PRF", 2012. This variant uses one compression
//! round per word and three finalization rounds.

/// Hashes an item prefixed with its 8-byte length, as valkey-bloom does.
pub(super) fn hash(key: [u8; 16], item: &[u8]) -> u64 {
    let key = u128::from_le_bytes(key);
    let (low, high) = (key as u64, (key >> 64) as u64);
    let constant = |text: &[u8; 8]| u64::from_be_bytes(*text);
    let mut state = [
        low ^ constant(b"somepseu"),
        high ^ constant(b"dorandom"),
        low ^ constant(b"lygenera"),
        high ^ constant(b"tedbytes"),
    ];
    let len = item.len() as u64;
    let (words, rest) = item.as_chunks::<8>();
    let last = rest.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte)) | (len + 8) << 56;
    for word in [len].into_iter().chain(words.iter().map(|word| u64::from_le_bytes(*word))).chain([last]) {
        state[3] ^= word;
        state = round(state);
        state[0] ^= word;
    }
    state[2] ^= 0xff;
    round(round(round(state))).into_iter().fold(0, |hash, word| hash ^ word)
}

fn round([a, b, c, d]: [u64; 4]) -> [u64; 4] {
    let (a, c) = (a.wrapping_add(b), c.wrapping_add(d));
    let (b, d) = (b.rotate_left(13) ^ a, d.rotate_left(16) ^ c);
    let (a, c) = (a.rotate_left(32).wrapping_add(d), c.wrapping_add(b));
    [a, b.rotate_left(17) ^ c, c.rotate_left(32), d.rotate_left(21) ^ a]
}
