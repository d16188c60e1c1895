//! The users who may log in, and what they may do: those of `aclfile`, of the directive `user`, of `requirepass`, and of
//! `ACL SETUSER`.
//!
//! Rules, their names and their errors are those of Valkey. Everything here is pure but for `stored.rs`, which reads and
//! writes the `aclfile`. The server applies the decisions (`server/gate/rights.rs`).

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

pub use catalog::{CATEGORIES, commands_of};
pub use refusals::{Context, Refusal, Refusals, Refused};
pub use request::{Denial, Reason, Request};
pub use rule::{Problem, RuleError};
pub use selector::Selector;
pub(crate) use stored::gives_channels;
pub use user::User;
pub use users::{UserError, Users};

/// Why the node cannot use its configuration of users.
#[derive(Debug, thiserror::Error)]
pub enum AclError {
    /// The file cannot be read.
    #[error("cannot read the users of {} (aclfile): {error}", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The error of the system.
        error: std::io::Error,
    },
    /// A line of the file is not valid.
    #[error("{file}:{line}: {problem}")]
    Line {
        /// Name of the file.
        file: String,
        /// Number of the line, from 1.
        line: usize,
        /// The error.
        problem: LineError,
    },
    /// A directive `user` is not valid.
    #[error("the directive user: {0}")]
    Directive(LineError),
    /// Users are defined in two places.
    #[error(
        "there are users both in the file of aclfile and in the configuration (user): put them all in one place, or it is not \
         clear who is let in"
    )]
    TwoPlaces,
    /// `ACL LOAD` and `ACL SAVE` need a file.
    #[error(
        "This instance is not configured to use an ACL file: set aclfile, or keep the users by CONFIG REWRITE"
    )]
    NoFile,
    /// The file cannot be written.
    #[error("cannot write the users to {} (aclfile): {error}", path.display())]
    Unwritable {
        /// The file.
        path: PathBuf,
        /// The error of the system.
        error: std::io::Error,
    },
    /// A configuration file holds only text.
    #[error("the rules of the user '{0}' are not UTF-8: change them, or keep the users in an aclfile")]
    Binary(String),
}

/// An error in the definition of a user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LineError {
    /// The line does not begin with `user` and a name.
    #[error("a line is 'user NAME RULES...'")]
    NoUser,
    /// The user was defined before.
    #[error("Duplicate user '{0}' found: put all of its rules on one line")]
    Twice(String),
    /// The name or a rule is not valid.
    #[error(transparent)]
    User(#[from] UserError),
}

/// Checks the form of a definition of the directive `user`: a name, then rules. Whether its commands exist is found out
/// when the node starts.
///
/// # Errors
/// If a rule is not valid.
pub fn check(line: &[String]) -> Result<(), LineError> {
    let words: Vec<_> = line.iter().map(String::as_bytes).collect();
    let (_, rules) = words.split_first().ok_or(LineError::NoUser)?;
    Ok(rule::check(rules).map_err(|error| UserError::Rule(error).for_log())?)
}
