//! The log in which a node keeps values on disk. It knows nothing of keys: the caller keeps a [`Locator`] for each record.
//!
//! Records are appended to segments, and never change. They stay in memory until a thread has synced them, so a failing disk
//! loses none that it has not taken. The caller says which records it still refers to. A segment is deleted when none of its
//! records is referred to, no [`Pin`] is older than that, and the append-only file does not name it.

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
