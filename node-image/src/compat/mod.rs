//! Released public items that the node no longer uses. They are re-exported at their original paths, and no
//! other code may depend on them.

pub(crate) mod deprecated;
pub(crate) mod events;
pub(crate) mod pauses;
pub(crate) mod propose;
pub(crate) mod replication;
pub(crate) mod sentinel;
mod server;
