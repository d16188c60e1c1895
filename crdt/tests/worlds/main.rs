//! Two to five active-active sites by seed, with partitions, wrong clocks, failovers that lose writes, moves of slots, expiry, eviction, and sites
//! that come and go. After each change, a master must show what the oracle computes from the writes that it has. In the end all sites
//! must have every write that any of them held, and the same atoms but for evicted ones.
//!
//! `WORLD=7 cargo test -p kv-crdt --test worlds every_world` replays one world, `SEEDS=1000000` tries that many, `FROM=20000` begins there.

// A world that is not as it should be ends the test, wherever that is found.
#![allow(clippy::expect_used, clippy::indexing_slicing, clippy::panic)]

mod laws;
mod model;
mod sites;

#[test]
fn every_world_converges() {
    sites::run_worlds::<model::Model>(4000, "-p kv-crdt --test worlds every_world");
}
