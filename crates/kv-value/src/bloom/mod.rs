//! Bloom filters: probabilistic sets that use a few bits per item and may return false positives.
//!
//! When a filter is full, it adds a larger bit array (a *layer*) with a lower error rate. Sizing and hashing
//! match either valkey-bloom or RedisBloom ([`Scheme`]), so that snapshots are interchangeable with those
//! modules.

mod filter;
mod layer;
mod migration;
#[doc(hidden)]
pub mod redis_format;
mod scheme;
mod sip;
#[doc(hidden)]
pub mod valkey_format;

use std::sync::Arc;

pub use filter::{Bloom, BloomError, Plan};
pub use layer::Layer;
pub use scheme::{Scheme, bits_per_item};

use crate::value::compaction::{Mover, Progress, Within};
use crate::value::{MigrationChunks, ModuleValue};

/// The type name that `TYPE` returns.
#[doc(hidden)]
pub const NAME: &str = "bloomfltr";

impl ModuleValue for Bloom {
    fn type_name(&self) -> &'static str {
        NAME
    }

    fn memory(&self) -> usize {
        Bloom::memory(self)
    }

    fn allocations(&self) -> usize {
        self.layers().len()
    }

    fn compact(&mut self, at: &mut Within, mover: &mut Mover<'_>) -> Progress {
        self.compact_layers(at, mover)
    }

    fn rdb_id(&self) -> u64 {
        match self.plan().scheme {
            Scheme::Valkey => valkey_format::ID,
            Scheme::Redis => redis_format::ID,
        }
    }

    fn rdb_blocks(&self) -> Vec<Arc<Vec<u8>>> {
        match self.plan().scheme {
            Scheme::Valkey => valkey_format::blocks(self),
            Scheme::Redis => redis_format::blocks(self),
        }
    }

    fn digest(&self, append: &mut dyn FnMut(&[u8])) {
        self.rdb_blocks().iter().for_each(|block| append(block));
    }

    fn migration_chunks(&self, key: &[u8], chunk_bytes: usize) -> Option<Box<dyn MigrationChunks>> {
        migration::chunks(self, key, chunk_bytes)
    }
}
