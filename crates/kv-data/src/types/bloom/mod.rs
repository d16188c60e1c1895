//! Bloom filters: probabilistic sets that use a few bits per item and may return false positives.

// The filter itself is in kv-value, because the released `Page::iter` returns it.

mod commands;
#[doc(hidden)]
pub mod info;

pub use kv_value::bloom::{Bloom, BloomError, Layer, Plan, Scheme, bits_per_item};
use kv_value::bloom::{NAME, redis_format, valkey_format};

use super::ModuleType;
use crate::value::Value;

pub(super) const TYPE: ModuleType = ModuleType {
    name: NAME,
    rdb_ids: &[valkey_format::ID, redis_format::ID],
    read: |id, source| {
        let read = if id == valkey_format::ID { valkey_format::read } else { redis_format::read };
        Ok(read(source)?.map(Value::from))
    },
    invalid: "the Bloom filter is inconsistent",
    check_limits: commands::check_size,
    commands: commands::COMMANDS,
    command_group: "bloom",
    is_last_writer_wins: false,
};
