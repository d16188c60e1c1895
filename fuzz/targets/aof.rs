#![no_main]

use kv_fuzz::checks::aof::{check, seeds};

libfuzzer_sys::fuzz_target!(init: kv_fuzz::seed("aof", seeds()), |data: &[u8]| check(data));
