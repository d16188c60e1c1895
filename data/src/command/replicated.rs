//! What a replication stream holds besides commands on data, and the `MULTI` and `EXEC` around them.

use super::Args;

/// A command that changes no key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Beside {
    /// Nothing to be done with data: PING, REPLCONF, an empty line.
    Nothing,
    /// SELECT.
    Select,
    /// PUBLISH.
    Message,
    /// SPUBLISH.
    ShardMessage,
    /// Changes libraries of functions.
    Function,
    /// SCRIPT, which Redis replicated before 7.0.
    LeftOut,
}

/// What a command of a stream is, if it is none on data.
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
