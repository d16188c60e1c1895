//! The data commands. Each submodule implements a group of commands and defines their command table entries.
//!
//! The caller provides the keyspace and a reply buffer in [`Ctx`]. After the command runs, [`Effects`]
//! describes what changed.

mod args;
mod bitfields;
mod bitmaps;
#[doc(hidden)]
pub mod bloom_info;
mod blooms;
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
mod geo;
mod geohash;
pub mod glob;
mod hashes;
pub mod help;
mod hyperloglog;
mod keys;
mod lcs;
mod lists;
mod long_reply;
pub mod parts;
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
mod zcombine;
mod zranges;
mod zsets;

pub use args::Args;
pub use effects::{Effects, Event, Wait};
pub use error::CommandError;
pub use long_reply::LongReply;
pub use spec::{CommandSpec, Ctx, DataHandler, Flags, Group, KeySpec, Settings};

/// The result of a command. On success the reply was written; otherwise the error is the reply.
pub type CommandResult = Result<(), CommandError>;

/// All data commands.
pub const COMMANDS: &[&[CommandSpec<DataHandler>]] = &[&row::specs::<_, { row::count(ROWS) }>(ROWS)];

/// The command table entries of all data commands, grouped by module.
#[doc(hidden)]
pub const ROWS: &[&[row::Row<DataHandler>]] = &[
    strings::COMMANDS,
    comparison::COMMANDS,
    counters::COMMANDS,
    bitmaps::COMMANDS,
    bitfields::COMMANDS,
    lcs::COMMANDS,
    hyperloglog::COMMANDS,
    keys::COMMANDS,
    dump::COMMANDS,
    expire::COMMANDS,
    scan::COMMANDS,
    hashes::COMMANDS,
    field_expiry::COMMANDS,
    lists::COMMANDS,
    sets::COMMANDS,
    zsets::COMMANDS,
    sort::COMMANDS,
    zranges::COMMANDS,
    zcombine::COMMANDS,
    geo::COMMANDS,
    streams::COMMANDS,
    blooms::COMMANDS,
    sites::COMMANDS,
];
