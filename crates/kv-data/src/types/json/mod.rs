//! JSON documents, with the commands and the RDB format of the Redis and Valkey JSON modules.
//!
//! A [`Document`] is stored as [canonical text](text), which is divided into [blocks](block) if it is long. A
//! [path](path) selects positions in that text. A write first collects all its changes in a [patch](patch), which is
//! applied only if the whole command is valid.

mod block;
mod cbor;
mod commands;
mod document;
mod duplicates;
mod error;
mod limits;
mod merge;
mod migration;
mod number;
mod patch;
mod path;
mod rdb;
mod reader;
mod render;
mod text;

use std::sync::Arc;

pub(crate) use commands::deletes_key;
use document::Document;
use kv_value::module_format::ModuleWriter;

use super::ModuleType;
use crate::value::compaction::{Mover, Progress, Within};
use crate::value::{MigrationChunks, ModuleValue, Value};

/// The module name that clients look for before they use JSON commands.
pub const MODULE_NAME: &str = "ReJSON";

/// The module version whose commands are supported: 2.8.0.
pub const MODULE_VERSION: i64 = 20800;

pub(super) const TYPE: ModuleType = ModuleType {
    name: "ReJSON-RL",
    rdb_ids: &[rdb::TREE, rdb::TEXT_WITH_INDEX, rdb::TEXT, rdb::BINARY],
    read: |id, source| Ok(rdb::read(id, source)?.map(Value::from)),
    invalid: "the JSON document is invalid, has more than 128 levels, or uses an unsupported binary encoding \
              such as BF16 arrays; copy it with JSON.GET and JSON.SET",
    check_limits: commands::check_size,
    commands: commands::COMMANDS,
    command_group: "json",
    is_last_writer_wins: true,
};

impl ModuleValue for Document {
    fn type_name(&self) -> &'static str {
        TYPE.name
    }

    fn memory(&self) -> usize {
        size_of::<Self>() + self.heap_bytes()
    }

    fn allocations(&self) -> usize {
        2 + 3 * self.blocks().len()
    }

    fn compact(&mut self, at: &mut Within, mover: &mut Mover<'_>) -> Progress {
        self.defragment(at, mover)
    }

    fn rdb_id(&self) -> u64 {
        rdb::TEXT
    }

    fn rdb_blocks(&self) -> Vec<Arc<Vec<u8>>> {
        let mut out = ModuleWriter::default();
        let shared: Vec<_> = self.blocks().iter().map(|block| Arc::clone(&block.text)).collect();
        out.bytes(if shared.is_empty() { self.text_from(0) } else { &[] }, &shared);
        out.end()
    }

    /// Ignores the order of object members, which other servers change when they delete a member.
    fn digest(&self, append: &mut dyn FnMut(&[u8])) {
        append(&text::fingerprint(self.tokens(0..self.len())).to_le_bytes());
    }

    fn migration_chunks(&self, key: &[u8], chunk_bytes: usize) -> Option<Box<dyn MigrationChunks>> {
        migration::chunks(self, key, chunk_bytes)
    }
}
