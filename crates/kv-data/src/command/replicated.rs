//! Classifies the commands in a replication stream other than data commands and their enclosing `MULTI` and
//! `EXEC`.

use super::Args;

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
