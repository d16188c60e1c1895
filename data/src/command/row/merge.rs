//! What a write does at an active-active site.

use crate::command::Args;

/// How the effect of a command reaches other sites. Each row with `WRITE` has one.
#[derive(Clone, Copy, Debug)]
pub enum Merge {
    /// Its keys are replaced by what they hold afterwards, or removed.
    Whole,
    /// As `Whole`, unless a condition fails. With only its key it has none.
    Conditional,
    /// As `Whole`, for one key that is left as it is, or is a string or missing afterwards.
    Set,
    /// As `Whole`, and the value is in a payload.
    Payload,
    /// As `Whole`, for a string that is changed in place. The command travels instead of a long string.
    Edit,
    /// It adds to a string.
    Counter,
    /// It changes the time to live.
    Expiry,
    /// It changes the fields or members that the function finds in the request.
    Elements(fn(Args<'_>) -> Named),
    /// It removes members that it chooses, and notes them by `Ctx::note_taken`.
    Taken,
    /// Only the primary site runs it. The command travels.
    Primary,
    /// Only the primary site runs it, if it stores a result. The result travels.
    PrimaryResult,
    /// No site runs it, for this reason.
    Never(&'static str),
}

/// The fields or members that a request names.
#[derive(Clone, Copy, Debug)]
pub struct Named {
    /// The index of the first one.
    pub first: usize,
    /// The distance between them.
    pub step: usize,
    /// What happens to them.
    pub how: How,
}

/// What a command does to the elements that it names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum How {
    /// Each is written or removed. That is a write even if the value stays.
    Always,
    /// Each may be left as it is.
    IfChanged,
    /// The argument with this index is added to it.
    Add(usize),
}

impl Named {
    /// The arguments from `first` on, at this distance.
    #[must_use]
    pub const fn from(first: usize, step: usize, how: How) -> Self {
        Self { first, step, how }
    }

    /// The members of a command with the options of `ZADD`. Each follows `numbers` numbers.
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

/// Why the commands that let fields expire are refused.
pub const FIELD_EXPIRY: &str = "fields of hashes cannot expire there";

/// Why the commands that empty or swap databases and slots are refused.
pub const NO_KEYS: &str = "delete keys by their names";
