//! No request gets a master, replica or proxy OOM-killed. Each process runs in its own memory-limited cgroup.

mod cases;
mod client;
mod concurrent;
mod crowds;
mod every_command;
mod every_write;
mod growth;
mod huge_elements;
mod shard;
mod tiered;
