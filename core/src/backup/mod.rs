//! Backups: which bytes make up a moment of the whole cluster, and which may be deleted.
//!
//! The archive of a cluster has a snapshot of each shard, and the streams of all shards in numbered segments. A moment names an offset
//! in each stream. Its state is each shard's snapshot, followed by that shard's stream up to the offset, reduced to the slots that the
//! shard had then.
//!
//! | module | contents |
//! |---|---|
//! | [`stream`] | what a reader of a shard's stream and a node say to each other |
//! | [`catalog`] | what the archive says about its contents, and retention |
//! | [`recorder`] | from streams, marks and snapshots to segments |
//! | [`orders`] | what the operator and the program `kv-backup` say to each other |

pub mod catalog;
pub mod orders;
pub mod recorder;
pub mod stream;
