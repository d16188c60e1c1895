//! The errors of JSON commands.

use super::limits::{MAX_DEPTH, MAX_FILTER_DEPTH, MAX_PATH_BYTES};
use crate::command::CommandError;
use crate::resp::Shortfall;

pub(super) type Result<T> = std::result::Result<T, JsonError>;

/// Client libraries match on the wording of the errors about missing keys and paths.
#[derive(Debug, thiserror::Error)]
pub(super) enum JsonError {
    #[error("ERR invalid JSON: {0}")]
    Syntax(#[from] serde_json::Error),
    #[error("ERR invalid JSON or path: {0}")]
    Encoding(#[from] std::str::Utf8Error),
    #[error("ERR the number is out of range for a 64-bit integer or a double")]
    NumberRange,
    #[error("ERR the argument must be a JSON {0}")]
    Argument(&'static str),
    #[error("ERR invalid JSON path: expected {expected} at offset {offset}")]
    PathSyntax { expected: &'static str, offset: usize },
    #[error("ERR invalid regular expression in the JSON path: {0}")]
    Regex(#[from] regex_lite::Error),
    #[error("ERR could not perform this operation on a key that doesn't exist")]
    NoKey,
    #[error("ERR new objects must be created at the root")]
    NotAtRoot,
    #[error("ERR Path '{0}' does not exist")]
    NoPath(String),
    #[error("ERR wrong static path: to add a member, use a path that consists only of names and indexes")]
    NotStatic,
    #[error("WRONGTYPE wrong type of path value - expected {expected} but found {found}")]
    WrongKind { expected: &'static str, found: &'static str },
    #[error("ERR array index out of range")]
    Index,
    #[error("ERR the JSON document would exceed the limit of {MAX_DEPTH} nested arrays and objects")]
    TooDeep,
    #[error("ERR the JSON document would exceed the limit of {0} bytes; split it into several keys")]
    TooLarge(usize),
    #[error(
        "ERR the JSON path exceeds the limit of {MAX_PATH_BYTES} bytes or {MAX_FILTER_DEPTH} nested expressions"
    )]
    PathTooLong,
    #[error(
        "ERR the request exceeds the work limit for JSON paths; use a more specific path, or several requests"
    )]
    TooCostly,
    #[error(transparent)]
    Memory(#[from] Shortfall),
}

impl From<JsonError> for CommandError {
    fn from(error: JsonError) -> Self {
        Self::text(error.to_string())
    }
}
