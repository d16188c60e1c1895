//! Seeded simulation of two to five active-active sites, with network partitions, clock skew, lossy
//! failovers, slot migration, expiry, eviction, and sites joining and leaving. After each change, a master's
//! data must match what the oracle computes from the writes that it has. At the end, all sites must have
//! every write that any of them held, and the same atoms apart from evicted ones.
//!
//! Each seed is one "world". `WORLD=7 cargo test -p kv-crdt --test worlds every_world` replays one,
//! `SEEDS=1000000` sets the number of seeds, and `FROM=20000` sets the first seed.

// Helper functions may panic too, since any violation should fail the test.
#![allow(clippy::expect_used, clippy::indexing_slicing, clippy::panic)]

mod laws;
mod model;
mod sites;

#[test]
fn every_world_converges() {
    sites::run_worlds::<model::Model>(4000, "-p kv-crdt --test worlds every_world");
}
