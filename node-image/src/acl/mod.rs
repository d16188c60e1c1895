//! ACL users and their permissions, as defined by `aclfile`, the `user` and `requirepass` directives, and
//! `ACL SETUSER`.
//!
//! Rule syntax and errors match Valkey. In identifiers, a *right* is a permission and a *refusal* is a denied
//! request. This module is pure except for `stored.rs`, which reads and writes the `aclfile`. The server
//! enforces the decisions in `server/gate/rights.rs`.

mod catalog;
mod commands;
mod refusals;
mod request;
mod rule;
mod selector;
mod stored;
#[cfg(test)]
mod tests;
mod user;
mod users;

use std::path::PathBuf;

#[expect(deprecated)]
pub use crate::compat::deprecated::CATEGORIES;
pub(crate) use catalog::CATEGORY_NAMES;
pub use catalog::commands_of;
pub use refusals::{Context, Refusal, Refusals, Refused};
pub use request::{Denial, Reason, Request};
pub use rule::{Problem, RuleError};
pub use selector::Selector;
pub(crate) use stored::gives_channels;
pub use user::User;
pub use users::{UserError, Users};

/// An error in loading or saving the ACL configuration.
#[derive(Debug, thiserror::Error)]
pub enum AclError {
    /// The file cannot be read.
    #[error("cannot load ACL users from {} (aclfile): {error}", path.display())]
    Unreadable {
        /// The file path.
        path: PathBuf,
        /// The underlying I/O error.
        error: std::io::Error,
    },
    /// A line of the file is not valid.
    #[error("{file}:{line}: {problem}")]
    Line {
        /// Name of the file.
        file: String,
        /// The 1-based line number.
        line: usize,
        /// The error.
        problem: LineError,
    },
    /// A `user` directive is invalid.
    #[error("invalid user directive: {0}")]
    Directive(LineError),
    /// Users are defined in two places.
    #[error(
        "users are defined both in the aclfile and by user directives, which is ambiguous: define them \
         all in one place"
    )]
    TwoPlaces,
    /// `ACL LOAD` and `ACL SAVE` need a file.
    #[error(
        "This instance is not configured to use an ACL file: set aclfile, or persist the users with \
         CONFIG REWRITE"
    )]
    NoFile,
    /// The file cannot be written.
    #[error("cannot save ACL users to {} (aclfile): {error}", path.display())]
    Unwritable {
        /// The file path.
        path: PathBuf,
        /// The underlying I/O error.
        error: std::io::Error,
    },
    /// A user's rules are not UTF-8, so they cannot be written to a configuration file.
    #[error("the rules of the user '{0}' are not UTF-8: change them, or keep the users in an aclfile")]
    Binary(String),
}

/// An error in the definition of a user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LineError {
    /// The line does not begin with `user` and a name.
    #[error("expected 'user NAME RULES...'")]
    NoUser,
    /// The user is already defined.
    #[error("Duplicate user '{0}' found: put all of its rules on one line")]
    Twice(String),
    /// The name or a rule is not valid.
    #[error(transparent)]
    User(#[from] UserError),
}

/// Checks the syntax of a `user` directive: a name followed by rules. Command names are not validated until
/// the node starts.
///
/// # Errors
/// Fails if a rule is invalid.
pub fn check(line: &[String]) -> Result<(), LineError> {
    let words: Vec<_> = line.iter().map(String::as_bytes).collect();
    let (_, rules) = words.split_first().ok_or(LineError::NoUser)?;
    Ok(rule::check(rules).map_err(|error| UserError::Rule(error).for_log())?)
}
