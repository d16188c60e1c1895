//! What a command of a replication stream changes.

use kv_data::command::replicated::{Beside, beside_data};
use kv_data::command::row::{self, Row};
use kv_data::command::{Args, DataHandler};

pub(crate) enum Change {
    Nothing,
    Libraries,
    /// The keys that its row finds, or any if that finds none.
    Keys(&'static Row<DataHandler>),
    /// It is a command of a later release.
    Unknown,
}

impl Change {
    pub(crate) fn of(args: Args<'_>) -> Self {
        match beside_data(args) {
            Some(Beside::Function) => Self::Libraries,
            Some(_) => Self::Nothing,
            None if args.is(0, "multi") || args.is(0, "exec") => Self::Nothing,
            None => row::find(args.at(0)).map_or(Self::Unknown, Self::Keys),
        }
    }
}
