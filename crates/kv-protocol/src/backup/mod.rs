//! Backup logic: which data makes up a cluster-wide recovery point (a "moment" in identifiers), and which may
//! be deleted.
//!
//! A cluster's archive contains a snapshot of each shard, and the replication streams of all shards in
//! numbered segments. A recovery point specifies an offset in each stream. It is restored by loading each
//! shard's snapshot, replaying the stream up to that offset, and keeping only the slots that the shard owned
//! at the time.
//!
//! | module | contents |
//! |---|---|
//! | [`stream`] | the protocol for reading a shard's stream from a node |
//! | [`catalog`] | archive metadata and retention |
//! | [`recorder`] | building segments from streams, marks and snapshots |
//! | `keys` | the protocol for restoring keys into a running cluster |
//! | [`orders`] | names and reports that the operator, `kv-backup` and the nodes share |

pub mod catalog;
#[doc(hidden)]
pub mod keys;
pub mod orders;
pub mod recorder;
pub mod stream;
