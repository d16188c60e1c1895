#![no_main]

use kv_fuzz::checks::resp::{check, seeds};

libfuzzer_sys::fuzz_target!(init: kv_fuzz::seed("resp", seeds()), |data: &[u8]| check(data));
