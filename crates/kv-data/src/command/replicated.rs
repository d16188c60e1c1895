//! Classifies the commands in a replication stream other than data commands and their enclosing `MULTI` and
//! `EXEC`.

use super::row::{self, Row};
use super::{Args, DataHandler};

/// A replicated command that does not modify any key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Beside {
    /// No effect on data: PING, REPLCONF or an empty line.
    Nothing,
    /// SELECT.
    Select,
    /// PUBLISH.
    Message,
    /// SPUBLISH.
    ShardMessage,
    /// Modifies function libraries.
    Function,
    /// SCRIPT, which Redis replicated before 7.0.
    LeftOut,
}

/// Classifies a replicated command. Returns `None` for data commands.
#[must_use]
pub fn beside_data(args: Args<'_>) -> Option<Beside> {
    const NAMES: [(&str, Beside); 7] = [
        ("select", Beside::Select),
        ("ping", Beside::Nothing),
        ("publish", Beside::Message),
        ("spublish", Beside::ShardMessage),
        ("replconf", Beside::Nothing),
        ("function", Beside::Function),
        ("script", Beside::LeftOut),
    ];
    if args.len() == 0 {
        return Some(Beside::Nothing);
    }
    NAMES.into_iter().find(|(name, _)| args.is(0, name)).map(|(_, beside)| beside)
}

/// What a command in a replication stream modifies. Not part of the stable API.
#[doc(hidden)]
pub enum Change {
    Nothing,
    Libraries,
    /// Modifies the keys that its command table entry identifies. If there are none, it may modify any key.
    Keys(&'static Row<DataHandler>),
    /// A command from a newer release.
    Unknown,
}

impl Change {
    pub fn of(args: Args<'_>) -> Self {
        match beside_data(args) {
            Some(Beside::Function) => Self::Libraries,
            Some(_) => Self::Nothing,
            None if args.is(0, "multi") || args.is(0, "exec") => Self::Nothing,
            None => row::find(args.at(0)).map_or(Self::Unknown, Self::Keys),
        }
    }
}
