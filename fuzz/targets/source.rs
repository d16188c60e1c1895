#![no_main]

use kv_migrate::fuzz::SOURCE;

libfuzzer_sys::fuzz_target!(init: kv_fuzz::seed("source", SOURCE.seeds()), |data: &[u8]| SOURCE.check(data));
