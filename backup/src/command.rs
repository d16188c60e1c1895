//! Classifies the commands in a replication stream by what they modify.

use kv_data::command::replicated::{Beside, beside_data};
use kv_data::command::row::{self, Row};
use kv_data::command::{Args, DataHandler};

pub(crate) enum Change {
    Nothing,
    Libraries,
    /// Modifies the keys that its command table entry identifies. If there are none, it may modify any key.
    Keys(&'static Row<DataHandler>),
    /// A command from a newer release.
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
