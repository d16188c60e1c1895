//! The outcome of admission, and the errors that several checks share.

use crate::command::CommandError;

/// The result of the checks.
pub(in crate::server) enum Verdict {
    Run,
    /// The command is queued until EXEC.
    Queue,
    /// The request must wait. It stays in the buffer.
    Hold,
    Refuse(CommandError),
    /// The slot is not served here.
    Redirect(CommandError),
}

pub(in crate::server) fn out_of_memory() -> CommandError {
    CommandError::text("OOM command not allowed when used memory > 'maxmemory'.")
}

pub(in crate::server) fn cluster_down() -> CommandError {
    CommandError::text("CLUSTERDOWN The cluster is down")
}

pub(in crate::server) fn not_logged_in() -> CommandError {
    CommandError::text("NOAUTH Authentication required.")
}
