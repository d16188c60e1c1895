#![no_main]

use kv_fuzz::checks::json::{check, seeds};

libfuzzer_sys::fuzz_target!(init: kv_fuzz::seed("json", seeds()), |data: &[u8]| check(data));
