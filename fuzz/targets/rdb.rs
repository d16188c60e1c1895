#![no_main]

use kv_fuzz::checks::rdb::{check, seeds};
use peak_alloc::PeakAlloc;

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

/// Fixed allowance: twice the memory that the databases allocate when they get their first key.
const AT_FIRST: usize = 64 << 20;
/// Maximum memory per input byte. Compressed zeros are the worst case.
const PER_BYTE: usize = 1024;

libfuzzer_sys::fuzz_target!(init: kv_fuzz::seed("rdb", seeds()), |data: &[u8]| {
    let before = MEMORY.current_usage();
    MEMORY.reset_peak_usage();
    check(data);
    let taken = MEMORY.peak_usage().saturating_sub(before);
    assert!(taken < AT_FIRST + PER_BYTE * data.len(), "{} bytes take {taken} bytes of memory", data.len());
});
