//! Runs the fuzz checks on seeds, random inputs and past findings. The fuzzers themselves are in
//! `fuzz/`.

mod checks;
mod json_model;

use checks::{aof, commands as table, json, rdb, resp, scripts, segments, updates};
use kv_testkit::check_seeds;

#[test]
fn requests() {
    check_seeds(resp::check, &resp::seeds(), 3000);
}

#[test]
fn snapshots() {
    check_seeds(rdb::check, &rdb::seeds(), 1000);
}

#[test]
fn bloom_filters() {
    check_seeds(rdb::check, &rdb::bloom_seeds(), 3000);
}

#[test]
fn json_documents_and_paths() {
    check_seeds(json::check, &json::seeds(), 500);
}

#[test]
fn append_only_files() {
    check_seeds(aof::check, &aof::seeds(), 300);
}

#[test]
fn command_sequences() {
    check_seeds(table::check, &table::seeds(), 50);
}

#[test]
fn lua_scripts() {
    check_seeds(scripts::check, &scripts::seeds(), 200);
}

#[test]
fn value_segments() {
    check_seeds(segments::check, &segments::seeds(), 100);
}

#[test]
fn site_updates() {
    check_seeds(updates::check, &updates::seeds(), 500);
}

#[test]
fn what_was_found_stays_found() {
    // Regression: removing a watched key while it was hidden did not count as a change.
    table::check(include_bytes!("found/commands-watch-hidden"));
}
