//! Population count using the widest instructions that the CPU supports.
#![cfg_attr(
    target_arch = "x86_64",
    expect(unsafe_code, reason = "calls target_feature functions after runtime feature detection")
)]

/// The compiler vectorizes this loop using the caller's target features.
#[inline(always)]
fn count(bytes: &[u8]) -> usize {
    let (words, rest) = bytes.as_chunks::<8>();
    let whole: u64 = words.iter().map(|word| u64::from(u64::from_ne_bytes(*word).count_ones())).sum();
    whole as usize + rest.iter().map(|byte| byte.count_ones() as usize).sum::<usize>()
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx512vpopcntdq,popcnt")]
fn count_with_avx512(bytes: &[u8]) -> usize {
    count(bytes)
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,popcnt")]
fn count_with_avx2(bytes: &[u8]) -> usize {
    count(bytes)
}

/// The number of bits that are set.
pub(super) fn ones(bytes: &[u8]) -> usize {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("popcnt") {
        if is_x86_feature_detected!("avx512vpopcntdq") {
            // SAFETY: the processor has both features.
            return unsafe { count_with_avx512(bytes) };
        }
        if is_x86_feature_detected!("avx2") {
            // SAFETY: the processor has both features.
            return unsafe { count_with_avx2(bytes) };
        }
    }
    count(bytes)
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
