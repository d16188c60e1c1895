#![no_main]

use kv_migrate::fuzz::MIGRATION;

libfuzzer_sys::fuzz_target!(init: kv_fuzz::seed("migration", MIGRATION.seeds()), |data: &[u8]| MIGRATION.check(data));
