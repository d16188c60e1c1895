#![no_main]

use kv_fuzz::checks::segments::{check, seeds};

libfuzzer_sys::fuzz_target!(init: kv_fuzz::seed("segments", seeds()), |data: &[u8]| check(data));
