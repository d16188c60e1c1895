#![no_main]

use kv_fuzz::checks::updates::{check, seeds};

libfuzzer_sys::fuzz_target!(init: kv_fuzz::seed("updates", seeds()), |data: &[u8]| check(data));
