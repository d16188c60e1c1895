//! No request gets a master, replica or proxy OOM-killed. Each process runs in its own memory-limited cgroup.

mod client;
mod concurrent;
mod every_command;
mod growth;
mod huge_elements;
mod shard;
mod tiered;
