//! What a command of a replication stream changes.

use kv_data::command::row::{self, Row};
use kv_data::command::{Args, DataHandler};

/// The commands on the server that a stream has, apart from `FUNCTION`.
const ON_SERVER: [&str; 8] = ["select", "multi", "exec", "ping", "replconf", "publish", "spublish", "script"];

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
        match row::find(args.at(0)) {
            Some(row) => Self::Keys(row),
            None if args.is(0, "function") => Self::Libraries,
            None if ON_SERVER.iter().any(|name| args.is(0, name)) => Self::Nothing,
            None => Self::Unknown,
        }
    }
}
