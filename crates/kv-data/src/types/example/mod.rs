//! A minimal module type that holds opaque bytes. It exists only in test builds, to verify that a type needs no
//! code outside its directory.
//!
//! It has no commands, so that test builds have the same command table as releases. Tests use `RESTORE` and
//! `DUMP` instead.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use kv_value::module_format::ModuleWriter;

use super::ModuleType;
use crate::value::compaction::{Mover, Progress, Within};
use crate::value::{MigrationChunks, ModuleValue};

/// The module type ID: `kvexample` as nine 6-bit characters, followed by version 1 in 10 bits.
const RDB_ID: u64 = 0x92f7_b16a_6a65_7801;

pub(super) const TYPE: ModuleType = ModuleType {
    name: "kvexample",
    rdb_ids: &[RDB_ID],
    read: |_, source| {
        let bytes = source.bytes()?;
        source.end()?;
        Ok((!bytes.is_empty()).then(|| Example(Arc::new(bytes)).into()))
    },
    invalid: "the example value is empty",
    check_limits: |ctx, value| ctx.check_length(value.memory()),
    commands: &[],
    command_group: "example",
    is_last_writer_wins: false,
};

#[derive(Clone, Debug, Default)]
struct Example(Arc<Vec<u8>>);

impl ModuleValue for Example {
    fn type_name(&self) -> &'static str {
        TYPE.name
    }

    fn memory(&self) -> usize {
        self.0.len()
    }

    fn allocations(&self) -> usize {
        2
    }

    fn compact(&mut self, _: &mut Within, mover: &mut Mover<'_>) -> Progress {
        if let Some(bytes) = mover.shared(&mut self.0, Vec::new) {
            mover.vec(bytes);
        }
        Progress::Continue(())
    }

    fn rdb_id(&self) -> u64 {
        RDB_ID
    }

    fn rdb_blocks(&self) -> Vec<Arc<Vec<u8>>> {
        let mut out = ModuleWriter::default();
        out.bytes(&[], std::slice::from_ref(&self.0));
        out.end()
    }

    fn digest(&self, append: &mut dyn FnMut(&[u8])) {
        append(&self.0);
    }

    fn migration_chunks(&self, _: &[u8], _: usize) -> Option<Box<dyn MigrationChunks>> {
        None
    }
}
