//! The data commands. Each submodule implements a group of commands and defines their command table entries.
//!
//! The caller provides the keyspace and a reply buffer in [`Ctx`]. After the command runs, [`Effects`]
//! describes what changed.

mod args;
mod bitfields;
mod bitmaps;
pub mod chunks;
mod comparison;
mod counters;
mod data;
mod decimal;
pub mod digest;
mod dump;
mod effects;
mod error;
mod expire;
mod field_expiry;
mod flush;
mod geo;
mod geohash;
pub mod glob;
mod hashes;
pub mod help;
mod hyperloglog;
mod increx;
pub(crate) mod keys;
mod lcs;
mod lists;
mod long_reply;
mod operands;
#[doc(hidden)]
pub mod overhead;
mod polygon;
mod popcount;
#[doc(hidden)]
pub mod replicated;
#[doc(hidden)]
pub mod row;
mod sample;
mod scan;
mod sets;
mod sites;
mod sort;
mod spec;
mod streams;
pub(crate) mod strings;
mod table;
mod zcombine;
mod zranges;
mod zsets;

pub use args::Args;
pub use effects::{Effects, Event, Wait};
pub use error::CommandError;
pub use long_reply::{Interrupted, LongReply};
pub use spec::{CommandSpec, Ctx, DataHandler, Flags, Group, KeySpec, Settings};
pub use table::{COMMANDS, ROWS};

#[allow(deprecated)]
pub use crate::compat::command::*;

/// The result of a command. On success the reply was written; otherwise the error is the reply.
pub type CommandResult = Result<(), CommandError>;
