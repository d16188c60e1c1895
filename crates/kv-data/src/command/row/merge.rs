//! How writes are replicated between active-active sites.

use crate::command::Args;

/// How a command's effect is replicated to other sites. Required for every `WRITE` command.
#[derive(Clone, Copy, Debug)]
pub enum Merge {
    /// Replicates the new value of each key, or its deletion.
    Whole,
    /// Like `Whole`, unless the command's condition fails. A request with only a key is unconditional.
    Conditional,
    /// Like `Whole`, for a command that either sets a single key to a string, deletes the key, or changes nothing.
    Set,
    /// Like `Whole`, with the value given as a serialized payload.
    Payload,
    /// Like `Whole`, for a string or JSON document modified in place. For long values, the command is sent
    /// instead of the value.
    Edit,
    /// Increments a numeric string.
    Counter,
    /// Changes the TTL.
    Expiry,
    /// Modifies the fields or members that the function locates in the request.
    Elements(fn(Args<'_>) -> Named),
    /// Removes members that the request does not name, as `SPOP` does, and records them with `Ctx::note_taken`.
    Taken,
    /// Runs only at the primary site. The command itself is replicated.
    Primary,
    /// Runs only at the primary site if it stores a result. The result is replicated.
    PrimaryResult,
    /// Rejected at every site, with the given reason.
    Never(&'static str),
}

/// The positions of the fields or members in a request.
#[derive(Clone, Copy, Debug)]
pub struct Named {
    /// Index of the first element.
    pub first: usize,
    /// Stride between elements.
    pub step: usize,
    /// How the elements are modified.
    pub how: How,
}

/// How a command modifies the specified elements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum How {
    /// Each element is written or removed. This counts as a write even if the value is unchanged.
    Always,
    /// An element may be left unchanged.
    IfChanged,
    /// The element is incremented by the argument at this index.
    Add(usize),
}

impl Named {
    /// Every `step`-th argument, starting at `first`.
    #[must_use]
    pub const fn from(first: usize, step: usize, how: How) -> Self {
        Self { first, step, how }
    }

    /// Locates the members of a command with `ZADD`-style options. Each member is preceded by `numbers`
    /// numeric arguments.
    #[must_use]
    pub fn scored(args: Args<'_>, numbers: usize) -> Self {
        let is_any = |index: usize, words: &[&str]| words.iter().any(|word| args.is(index, word));
        let is_option = |index: &usize| is_any(*index, &["NX", "XX", "GT", "LT", "CH", "INCR"]);
        let end = 2 + (2..args.len()).take_while(is_option).count();
        let has = |words: &[&str]| (2..end).any(|index| is_any(index, words));
        let how = match (has(&["INCR"]), has(&["NX", "GT", "LT"])) {
            (true, _) => How::Add(end),
            (_, true) => How::IfChanged,
            _ => How::Always,
        };
        Self::from(end + numbers, numbers + 1, how)
    }
}

/// The reason given for rejecting hash field TTL commands.
pub const FIELD_EXPIRY: &str = "hash field TTLs are not supported";

/// The reason given for rejecting commands that flush or swap databases or slots.
pub const NO_KEYS: &str = "delete keys by name instead";
