//! The compare-and-set conditions of SET and DELEX, and the DIGEST command, which returns the hash used by
//! IFDEQ and IFDNE.

use xxhash_rust::xxh3::xxh3_64;

use super::{Args, CommandError, CommandResult, Ctx, DataHandler};

crate::commands! { DataHandler, String;
    "digest" 2 [READONLY FAST] => digest, keys: FIRST [Value(RO ACCESS)], acl: [STRING], proxy: Forward,
        summary: "Returns the XXH3 hash of a string value.", usage: "key", since: "8.4.0",
        complexity: "O(N), where N is the length of the string in bytes.";
}

/// The number of hexadecimal digits of a digest.
const DIGITS: usize = 16;

/// `IFEQ value`, `IFNE value`, `IFDEQ digest` or `IFDNE digest`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Comparison<'a> {
    operand: &'a [u8],
    by_digest: bool,
    wants_equal: bool,
}

impl<'a> Comparison<'a> {
    /// Parses the condition whose keyword is at `index`, if any.
    pub(super) fn at(args: Args<'a>, index: usize) -> Option<Self> {
        let words =
            [("IFEQ", false, true), ("IFNE", false, false), ("IFDEQ", true, true), ("IFDNE", true, false)];
        let (_, by_digest, wants_equal) = words.into_iter().find(|(word, ..)| args.is(index, word))?;
        Some(Self { operand: args.get(index + 1)?, by_digest, wants_equal })
    }

    /// Whether `value` satisfies the condition. A missing key never compares equal.
    pub(super) fn holds(self, value: Option<&[u8]>) -> Result<bool, CommandError> {
        let is_equal = match value {
            None => false,
            Some(value) if !self.by_digest => value == self.operand,
            Some(value) if self.operand.len() == DIGITS => {
                self.operand.eq_ignore_ascii_case(digest_of(value).as_bytes())
            }
            Some(_) => return Err(CommandError::text("ERR must be exactly 16 hexadecimal characters")),
        };
        Ok(is_equal == self.wants_equal)
    }
}

fn digest_of(value: &[u8]) -> String {
    format!("{:0DIGITS$x}", xxh3_64(value))
}

fn digest(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let digest = ctx.keyspace.read_str(ctx.at(), args.at(1))?.map(digest_of);
    ctx.reply.bulk_or_nil(digest.as_ref().map(String::as_bytes));
    Ok(())
}
