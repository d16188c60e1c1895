//! Tests that take several seconds. CI runs them.

mod damage;
mod migrate_slots;
mod snapshots;
mod staleness;
