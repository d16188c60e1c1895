//! Directive errors and their source locations.

use std::fmt;

/// An invalid directive.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct DirectiveError {
    /// Where the directive was written.
    pub place: Place,
    /// The directive's name as written; empty if the name was missing.
    pub name: String,
    /// Why the directive was rejected.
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
        /// Line number, starting at 1.
        line: usize,
    },
    /// In a command-line flag.
    Flag,
    /// In a KvCluster's `spec.config`.
    Spec,
}

/// Why a directive was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// There is no such directive.
    #[error("is no directive{}", .suggestion.map(|near| format!("; did you mean '{near}'?")).unwrap_or_default())]
    Unknown {
        /// The most similar directive name, if any is close enough.
        suggestion: Option<&'static str>,
    },
    /// Only the operator may set the directive.
    #[error("is set by the operator; remove it")]
    SetByOperator,
    /// The directive has too few or too many arguments.
    #[error("takes {wanted}; got {got} arguments")]
    WrongNumberOfArguments {
        /// Description of the expected arguments.
        wanted: &'static str,
        /// The number of arguments given.
        got: usize,
    },
    /// The value is invalid for the directive's type.
    #[error("must be {wanted}; got {got:?}")]
    BadValue {
        /// Description of the valid values.
        wanted: String,
        /// The value given.
        got: String,
    },
    /// A quote is open at the end of the line.
    #[error("unbalanced quotes")]
    UnbalancedQuotes,
    /// The directive is unsupported, and ignoring it would make the node behave differently from what the
    /// file describes.
    #[error("is not supported; {instead}")]
    Refused {
        /// Advice for the user.
        instead: &'static str,
    },
    /// An ACL rule is invalid. The message never contains a password.
    #[error("{0}")]
    Rule(String),
    /// The text is not UTF-8.
    #[error("the text is not valid UTF-8; save the file as UTF-8")]
    NotUtf8,
    /// The directive is followed by a `#` comment on the same line.
    #[error("a comment must be on its own line, as in Redis")]
    CommentBehind,
    /// The command line has a plain argument where a flag was expected.
    #[error("expected a flag that starts with --, such as --port 6379")]
    NotAFlag,
}

impl Problem {
    pub(super) fn bad_value(wanted: impl Into<String>, got: &str) -> Self {
        Self::BadValue { wanted: wanted.into(), got: got.chars().take(100).collect() }
    }
}
