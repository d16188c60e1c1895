//! The interface through which the keyspace handles the values of module types.

use std::any::Any;
use std::fmt::Debug;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;

use super::compaction::{Mover, Progress, Within};
use super::{Collection, Kind, Value, ValueRef};

/// A value of a module type. The type must also implement `Clone` and `Default`.
///
/// Snapshots and slot migrations clone large values, so clones should share their data (copy-on-write).
#[doc(hidden)]
pub trait ModuleValue: Boxed + Any + Debug + Send + Sync + UnwindSafe + RefUnwindSafe {
    /// The name under which the type is registered.
    fn type_name(&self) -> &'static str;

    /// Memory usage in bytes. Called on every write, so it must take constant time.
    fn memory(&self) -> usize;

    /// Approximate number of allocations. Values with many allocations are freed in the background.
    fn allocations(&self) -> usize;

    /// Resumes defragmenting the value's allocations at `at`.
    fn compact(&mut self, at: &mut Within, mover: &mut Mover<'_>) -> Progress;

    /// The module type ID that precedes the value in an RDB file.
    fn rdb_id(&self) -> u64;

    /// The RDB form that follows the ID. Snapshots write one block per step.
    fn rdb_blocks(&self) -> Vec<Arc<Vec<u8>>>;

    /// Passes the contents to `append` for `DEBUG DIGEST`. Equal values must produce the same calls.
    fn digest(&self, append: &mut dyn FnMut(&[u8]));

    /// Returns the commands with which a slot migration recreates the current value under `key`, in chunks of
    /// about `chunk_bytes`. `None` sends the value in a single `RESTORE`.
    fn migration_chunks(&self, key: &[u8], chunk_bytes: usize) -> Option<Box<dyn MigrationChunks>>;
}

/// A cursor over the chunks of a point-in-time copy of a module value.
#[doc(hidden)]
pub trait MigrationChunks: Debug + Send + Sync + UnwindSafe + RefUnwindSafe {
    /// Passes the commands for the next chunk to `send`. Returns false if no chunk remained.
    fn send_next(&mut self, send: &mut dyn FnMut(&[&[u8]])) -> bool;

    /// Like `send_next`, for a value that was read from a snapshot without its bulk data. The caller supplies
    /// that data in order.
    fn send_bulk_data(&mut self, data: &[u8], send: &mut dyn FnMut(&[&[u8]]));

    /// Returns the copy, which may be the last reference to the data and therefore slow to free.
    fn into_copy(self: Box<Self>) -> Value;
}

/// The operations of `Clone` and `Default` that a `dyn ModuleValue` needs. Implemented automatically.
#[doc(hidden)]
pub trait Boxed {
    fn clone_boxed(&self) -> Box<dyn ModuleValue>;

    /// Moves the value into a new allocation, leaving the default value behind.
    fn take_boxed(&mut self) -> Box<dyn ModuleValue>;
}

impl<T: ModuleValue + Clone + Default> Boxed for T {
    fn clone_boxed(&self) -> Box<dyn ModuleValue> {
        Box::new(self.clone())
    }

    fn take_boxed(&mut self) -> Box<dyn ModuleValue> {
        Box::new(std::mem::take(self))
    }
}

impl Clone for Box<dyn ModuleValue> {
    fn clone(&self) -> Self {
        self.clone_boxed()
    }
}

impl<T: ModuleValue + Default> Kind for T {
    fn of(value: &Value) -> Option<&Self> {
        Self::of_ref(value.into())
    }

    fn of_mut(value: &mut Value) -> Option<&mut Self> {
        if let Value::Module(value) = value { <dyn Any>::downcast_mut(&mut **value) } else { None }
    }

    fn into_value(self) -> Value {
        Value::Module(Box::new(self))
    }
}

impl<T: ModuleValue + Default> Collection for T {
    fn of_ref(value: ValueRef<'_>) -> Option<&Self> {
        if let ValueRef::Module(value) = value { <dyn Any>::downcast_ref(value) } else { None }
    }
}

impl<T: ModuleValue> From<T> for Value {
    fn from(value: T) -> Self {
        Self::Module(Box::new(value))
    }
}

/// Resumes defragmenting a value, starting with its box.
pub(super) fn compact(value: &mut Box<dyn ModuleValue>, at: &mut Within, mover: &mut Mover<'_>) -> Progress {
    if *at == Within::default() && mover.takes(&raw const **value, size_of_val(&**value)) {
        *value = value.take_boxed();
    }
    value.compact(at, mover)
}
