//! Combines the built-in commands and those of the module types into one table.

use super::{
    CommandSpec, DataHandler, bitfields, bitmaps, comparison, counters, dump, expire, field_expiry, geo,
    hashes, hyperloglog, keys, lcs, lists, row, scan, sets, sites, sort, streams, strings, zcombine, zranges,
    zsets,
};
use crate::types::MODULES;

/// All data commands.
pub const COMMANDS: &[&[CommandSpec<DataHandler>]] = &[&row::specs::<_, { row::count(ROWS) }>(ROWS)];

/// The command table entries of all data commands, grouped by module.
#[doc(hidden)]
#[expect(clippy::indexing_slicing, reason = "evaluated at compile time")]
pub const ROWS: &[&[row::Row<DataHandler>]] = &{
    let mut all: [&[_]; BUILT_IN.len() + MODULES.len()] = [&[]; _];
    let mut index = 0;
    while index < all.len() {
        all[index] =
            if index < BUILT_IN.len() { BUILT_IN[index] } else { MODULES[index - BUILT_IN.len()].commands };
        index += 1;
    }
    all
};

const BUILT_IN: &[&[row::Row<DataHandler>]] = &[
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
    sites::COMMANDS,
];
