#![no_main]

use kv_fuzz::checks::commands::{check, seeds};

libfuzzer_sys::fuzz_target!(init: kv_fuzz::seed("commands", seeds()), |data: &[u8]| check(data));
