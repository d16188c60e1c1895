#![no_main]

use kv_backup::fuzz::{check, seeds};

libfuzzer_sys::fuzz_target!(init: kv_fuzz::seed("archive", seeds()), |data: &[u8]| check(data));
