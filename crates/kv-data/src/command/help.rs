//! HELP replies for data commands that have subcommands. The text matches Redis, minus unsupported
//! subcommands.

use super::{Args, CommandError, CommandResult};
use crate::resp::Reply;

/// Maximum number of bytes of an unknown subcommand to include in the error.
const SHOWN: usize = 128;

pub(super) const OBJECT: &[&str] = &[
    "OBJECT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "ENCODING <key>",
    "    Return the kind of internal representation used in order to store the value",
    "    associated with a <key>.",
    "FREQ <key>",
    "    Return the access frequency index of the <key>. The returned integer is",
    "    proportional to the logarithm of the recent access frequency of the key.",
    "IDLETIME <key>",
    "    Return the idle time of the <key>, that is the approximated number of",
    "    seconds elapsed since the last access to the key.",
    "REFCOUNT <key>",
    "    Return the number of references of the value associated with the specified",
    "    <key>.",
];

pub(super) const XGROUP: &[&str] = &[
    "XGROUP <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CREATE <key> <groupname> <id|$> [option]",
    "    Create a new consumer group. Options are:",
    "    * MKSTREAM",
    "      Create the empty stream if it does not exist.",
    "    * ENTRIESREAD entries_read",
    "      Set the group's entries_read counter (internal use).",
    "CREATECONSUMER <key> <groupname> <consumer>",
    "    Create a new consumer in the specified group.",
    "DELCONSUMER <key> <groupname> <consumer>",
    "    Remove the specified consumer.",
    "DESTROY <key> <groupname>",
    "    Remove the specified group.",
    "SETID <key> <groupname> <id|$> [ENTRIESREAD entries_read]",
    "    Set the current group ID and entries_read counter.",
];

pub(super) const XINFO: &[&str] = &[
    "XINFO <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CONSUMERS <key> <groupname>",
    "    Show consumers of <groupname>.",
    "GROUPS <key>",
    "    Show the stream consumer groups.",
    "STREAM <key> [FULL [COUNT <count>]",
    "    Show information about the stream.",
];

/// The error for an unknown subcommand.
#[must_use]
pub fn unknown(args: Args<'_>) -> CommandError {
    let (command, word) = (args.at(0).to_ascii_uppercase(), args.at(1));
    let word = word.get(..SHOWN).unwrap_or(word);
    let (command, word) = (String::from_utf8_lossy(&command), String::from_utf8_lossy(word));
    CommandError::text(format!("ERR unknown subcommand '{word}'. Try {command} HELP."))
}

/// The error for a subcommand `word` that is unknown or has the wrong number of arguments.
pub fn malformed(command: &str, word: &[u8]) -> CommandError {
    let word = String::from_utf8_lossy(word);
    CommandError::text(format!(
        "ERR unknown subcommand or wrong number of arguments for '{word}'. Try {command} HELP."
    ))
}

/// Replies to `HELP`. `args` is the request's argument count.
///
/// # Errors
/// `ERR wrong number of arguments`
pub fn reply(reply: &mut Reply<'_>, args: usize, lines: &[&str]) -> CommandResult {
    if args != 2 {
        let name = lines.first().and_then(|line| line.split(' ').next()).unwrap_or_default();
        return Err(CommandError::Arity(format!("{}|help", name.to_lowercase())));
    }
    let end = ["HELP", "    Print this help."];
    reply.array(lines.len() + end.len());
    lines.iter().chain(&end).for_each(|line| reply.simple(line));
    Ok(())
}
