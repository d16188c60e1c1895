//! Errors in directives, and where these were written.

use std::fmt;

/// A directive that is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct DirectiveError {
    /// Where it was written.
    pub place: Place,
    /// Its name as it was written; empty if there was none.
    pub name: String,
    /// Why it is refused.
    pub problem: Problem,
}

impl fmt::Display for DirectiveError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { place, name, problem } = self;
        match place {
            Place::File { file, line } if name.is_empty() => {
                write!(f, "*** FATAL CONFIG FILE ERROR *** {file}:{line}: {problem}")
            }
            Place::File { file, line } => {
                write!(f, "*** FATAL CONFIG FILE ERROR *** {file}:{line} '{name}': {problem}")
            }
            Place::Flag if *problem == Problem::NotAFlag => {
                write!(f, "*** FATAL CONFIG ERROR *** {name}: {problem}")
            }
            Place::Flag => write!(f, "*** FATAL CONFIG ERROR *** --{name}: {problem}"),
            Place::Spec => write!(f, "spec.config.{name}: {problem}"),
        }
    }
}

/// Where a directive was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Place {
    /// In a file.
    File {
        /// Name of the file.
        file: String,
        /// Number of the line, from 1.
        line: usize,
    },
    /// In a flag of the command line.
    Flag,
    /// In a KvCluster's `spec.config`.
    Spec,
}

/// Why a directive is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// There is no such directive.
    #[error("is no directive{}", .suggestion.map(|near| format!("; did you mean '{near}'?")).unwrap_or_default())]
    Unknown {
        /// The nearest name, if one is near.
        suggestion: Option<&'static str>,
    },
    /// Only the operator may set it.
    #[error("is set by the operator; remove it")]
    SetByOperator,
    /// It has too few or too many arguments.
    #[error("takes {wanted}; got {got} arguments")]
    WrongNumberOfArguments {
        /// The arguments that it takes.
        wanted: &'static str,
        /// The number of arguments that it got.
        got: usize,
    },
    /// The value is not of the directive's kind.
    #[error("must be {wanted}; got {got:?}")]
    BadValue {
        /// The values that it takes.
        wanted: String,
        /// The value that it got.
        got: String,
    },
    /// A quote is open at the end of the line.
    #[error("unbalanced quotes")]
    UnbalancedQuotes,
    /// The node does not support it, and would not be the server that the file describes.
    #[error("is not supported; {instead}")]
    Refused {
        /// Advice for the user.
        instead: &'static str,
    },
    /// A rule of an ACL user is refused. The text contains no password.
    #[error("{0}")]
    Rule(String),
    /// The text is not UTF-8.
    #[error("the text is not UTF-8; save the file as UTF-8")]
    NotUtf8,
    /// The superfluous arguments begin with `#`.
    #[error("a comment needs a line of its own, as in Redis")]
    CommentBehind,
    /// The command line has another word in the place of a flag.
    #[error("a flag starts with --, such as --port 6379")]
    NotAFlag,
}

impl Problem {
    pub(super) fn bad_value(wanted: impl Into<String>, got: &str) -> Self {
        Self::BadValue { wanted: wanted.into(), got: got.chars().take(100).collect() }
    }
}
