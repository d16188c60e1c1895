#![no_main]

use kv_heap::fuzz::{check, seeds};

libfuzzer_sys::fuzz_target!(init: kv_fuzz::seed("allocator", seeds()), |data: &[u8]| check(data));
