//! Tests that run alone, because they need an idle host or disrupt shared components.

mod election;
mod lease;
mod opinions;
mod partitions;
mod reads;
mod sentinel;
