//! Classifies the errors of `object_store`.

use std::io;

use object_store::Error::{AlreadyExists, NotFound, PermissionDenied, Precondition, Unauthenticated};

use super::transport;
use crate::error::Error;

/// Maximum number of characters of a store response to include in a message.
const MAX_SHOWN: usize = 500;

pub(super) const READ: &str = "read";
pub(super) const WRITE: &str = "write";
pub(super) const LIST: &str = "list";
pub(super) const DELETE: &str = "delete from";

/// How S3 and Azure report a temporary failure for one object of a bulk deletion that itself succeeds.
const TEMPORARY_IN_BULK: [&str; 4] = ["InternalError", "SlowDown", "(code: 500)", "(code: 503)"];

fn causes(error: &object_store::Error) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(Some(error as &(dyn std::error::Error + 'static)), |error| error.source())
}

/// Whether a retry may succeed.
pub(super) fn is_temporary(error: &object_store::Error) -> bool {
    let is_in_bulk = |code: &&str| error.to_string().contains(code);
    causes(error).any(transport::is_temporary) || TEMPORARY_IN_BULK.iter().any(is_in_bulk)
}

/// Describes the error in one line.
pub(super) fn describe(error: &object_store::Error) -> String {
    let all = match error {
        // The library's own message lists the paths, of which a bulk deletion has up to 1,000.
        PermissionDenied { source, .. } | Unauthenticated { source, .. } | AlreadyExists { source, .. } => {
            source.to_string()
        }
        _ => error.to_string(),
    };
    let root = causes(error).last().map(ToString::to_string).unwrap_or_default();
    let why = if all.contains(&root) { all } else { format!("{all}: {root}") };
    let why = why.split_whitespace().collect::<Vec<_>>().join(" ");
    // Drop everything after the message, where an S3 response may echo the request and its token.
    why.split("</Message>").next().unwrap_or_default().chars().take(MAX_SHOWN).collect()
}

/// Converts an error that is not temporary.
pub(super) fn permanent(action: &'static str, object: String, error: &object_store::Error) -> Error {
    let why = describe(error);
    let of_file = causes(error).find_map(|cause| cause.downcast_ref::<io::Error>()).map(io::Error::kind);
    let is_denied = match of_file {
        Some(kind) => {
            action == DELETE
                && matches!(kind, io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem)
        }
        // Stores refuse to delete a locked object with various statuses, and errors from listings are untyped.
        None => {
            action == DELETE
                || ["401 Unauthorized", "403 Forbidden"].iter().any(|status| why.contains(status))
        }
    };
    match error {
        NotFound { .. } if action == READ => Error::Missing(object),
        AlreadyExists { .. } | Precondition { .. } if action == WRITE => Error::Taken(object),
        PermissionDenied { .. } | Unauthenticated { .. } => Error::Denied { action, object, why },
        _ if is_denied => Error::Denied { action, object, why },
        // The library creates a file by a hard link, which its message calls a rename.
        _ if why.contains("Unable to rename file") => {
            Error::Store { action, object, why: format!("{why}; the file system must support hard links") }
        }
        _ => Error::Store { action, object, why },
    }
}
