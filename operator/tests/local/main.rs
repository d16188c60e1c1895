//! Tests the user-visible behavior of `kv-operator local` with real nodes.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test may say what it expects"
)]

mod auth;
mod backup;
mod busy;
mod capacity;
mod chores;
mod data_loss;
mod faults;
mod groups;
mod harness;
mod input;
mod lifecycle;
#[cfg(feature = "kubernetes")]
mod messages;
mod policy;
mod proxy;
mod restore;
mod restore_limits;
mod sizing;
mod state;
mod tiering;
mod usage;
mod users;
mod volumes;
