//! CPU cache prefetch hints. Unlike a read, a prefetch does not stall, so many loads can be in flight at
//! once.
#![cfg_attr(
    any(target_arch = "x86_64", target_arch = "aarch64"),
    expect(unsafe_code, reason = "one instruction, which reads nothing and cannot fault")
)]

/// The size of a cache line in bytes.
const LINE: usize = 64;

/// Prefetches all cache lines of a value or slice.
#[inline(always)]
pub fn whole<T: ?Sized>(value: &T) {
    let (start, size) = (std::ptr::from_ref(value).cast::<u8>(), size_of_val(value));
    let Some(last) = size.checked_sub(1) else { return };
    let mut offset = 0;
    while offset < last {
        line(start.wrapping_add(offset));
        offset += LINE;
    }
    line(start.wrapping_add(last));
}

/// Prefetches up to the first `max` bytes.
#[inline(always)]
pub(crate) fn start(bytes: &[u8], max: usize) {
    whole(bytes.get(..max).unwrap_or(bytes));
}

#[cfg(target_arch = "x86_64")]
#[inline(always)]
fn line(address: *const u8) {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    // SAFETY: every processor of this architecture has SSE.
    unsafe { _mm_prefetch::<_MM_HINT_T0>(address.cast()) }
}

#[cfg(target_arch = "aarch64")]
#[inline(always)]
fn line(address: *const u8) {
    // SAFETY: the instruction is a hint, and accepts any address.
    unsafe {
        std::arch::asm!("prfm pldl1keep, [{0}]", in(reg) address, options(nostack, readonly, preserves_flags));
    }
}

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
fn line(_: *const u8) {}
