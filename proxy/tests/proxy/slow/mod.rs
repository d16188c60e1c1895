//! Tests that take several seconds. CI runs them.

mod faults;
mod large_replies;
mod outages;
mod reads;
mod streaming;
