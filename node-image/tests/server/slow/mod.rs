//! Tests that take several seconds. CI runs them.

mod cleanup;
mod connections;
mod disk;
mod hit_rates;
mod host_memory;
pub mod large_replies;
mod memory;
mod request_time;
mod streamed_replies;
