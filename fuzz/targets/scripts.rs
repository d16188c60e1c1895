#![no_main]

use kv_fuzz::checks::scripts::{check, seeds};

libfuzzer_sys::fuzz_target!(init: kv_fuzz::seed("scripts", seeds()), |data: &[u8]| check(data));
