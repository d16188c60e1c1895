//! HELP replies for data commands that have subcommands. A differential test compares the unindented syntax
//! lines of OBJECT with those of Redis. The descriptions differ.

use super::{Args, CommandError, CommandResult};
use crate::resp::Reply;

/// Maximum number of bytes of an unknown subcommand to include in the error.
const SHOWN: usize = 128;

pub(super) const OBJECT: &[&str] = &[
    "OBJECT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "ENCODING <key>",
    "    Name the value's encoding, such as int or listpack.",
    "FREQ <key>",
    "    Show the key's logarithmic LFU counter. Requires an LFU maxmemory-policy.",
    "IDLETIME <key>",
    "    Estimate how many seconds ago the key was used. This is tracked only under",
    "    an LRU maxmemory-policy.",
    "REFCOUNT <key>",
    "    Reply with 1 for any existing key.",
];

pub(super) const XGROUP: &[&str] = &[
    "XGROUP <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CREATE <key> <groupname> <id|$> [option]",
    "    Add a group that reads the entries after the given ID. Options:",
    "    * MKSTREAM",
    "      Start a new stream if <key> is missing.",
    "    * ENTRIESREAD entries_read",
    "      How many entries count as already read, for computing the lag.",
    "CREATECONSUMER <key> <groupname> <consumer>",
    "    Add <consumer> to a group.",
    "DELCONSUMER <key> <groupname> <consumer>",
    "    Delete <consumer> and its pending entries from a group.",
    "DESTROY <key> <groupname>",
    "    Delete a group and its consumers.",
    "SETID <key> <groupname> <id|$> [ENTRIESREAD entries_read]",
    "    Move a group's read position.",
];

pub(super) const XINFO: &[&str] = &[
    "XINFO <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CONSUMERS <key> <groupname>",
    "    Describe each consumer in a group.",
    "GROUPS <key>",
    "    Describe each group that reads the stream.",
    "STREAM <key> [FULL [COUNT <count>]",
    "    Describe the stream. FULL includes its entries and groups.",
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
