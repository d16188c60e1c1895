//! The value log, in which a node stores values on disk. It has no notion of keys: the caller keeps a
//! [`Locator`] for each record.
//!
//! This crate must not know value types or the keyspace.
//!
//! Records are immutable and are appended to segments. They stay in memory until a background thread has
//! synced them, so a failed write loses nothing. Records are reference-counted by the caller. A segment is
//! deleted once none of its records is referenced, no [`Pin`] predates the last release, and the AOF does not
//! refer to it.

mod ledger;
mod locator;
mod reading;
mod segment;
mod store;
mod writing;

#[cfg(test)]
mod tests;

pub use ledger::Space;
pub use locator::{LONGEST, Locator};
pub use reading::ReadError;
pub use store::{OpenError, Pin, Store};
