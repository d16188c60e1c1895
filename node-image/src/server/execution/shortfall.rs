//! Decides what happens to a transaction or script when the memory budget refuses one of its commands.
//!
//! Writes cannot be rolled back. Clients take `OOM` and `EXECABORT` to mean that nothing has run and that they can
//! retry, so a refusal after the first write gets the code `ERR`.

use std::collections::BTreeSet;

use crate::command::{Args, CommandError, CommandResult, CommandSpec, Flags, Handler};

/// The message prefix that identifies memory budget errors. They have no dedicated variant, because `CommandError` is
/// part of the released API.
const REFUSED: &str = "OOM this ";

const SCRIPT_HAS_WRITTEN: &str = "ERR the script failed after writing, and its writes remain in effect: ";

fn starts_with(error: &CommandError, prefix: &str) -> bool {
    matches!(error, CommandError::Text(text) if text.starts_with(prefix))
}

/// Whether the memory budget has refused a command, which has therefore changed nothing.
pub(super) fn is_refusal(error: &CommandError) -> bool {
    starts_with(error, REFUSED)
}

/// The reply to `EXEC` if a transaction is refused before it has changed anything.
pub(super) fn discarded(error: &CommandError) -> CommandError {
    CommandError::text(format!("EXECABORT Transaction discarded because of: {error}"))
}

/// Whether a command may use keys that it does not name.
fn has_unknown_keys(spec: &CommandSpec, args: Args<'_>) -> bool {
    spec.runs_script() || spec.keys.indices(args).next().is_none()
}

fn may_write(spec: &CommandSpec) -> bool {
    spec.flags.contains(Flags::WRITE) || spec.runs_script() && !spec.name.ends_with("_ro")
}

/// Converts a memory budget error for a script that has already modified data.
#[cold]
pub(super) fn after_writes(error: CommandError) -> CommandError {
    if is_refusal(&error) { CommandError::text(format!("{SCRIPT_HAS_WRITTEN}{error}")) } else { error }
}

/// How to report that the memory budget has rejected a command in a transaction.
pub(super) enum Refusal {
    /// Nothing has changed, so this error replaces the reply to `EXEC`.
    Transaction(CommandError),
    /// This error replaces the command's reply.
    Command(CommandError),
}

/// What the commands of a running transaction have done so far.
#[derive(Default)]
pub(super) struct Progress {
    has_effects: bool,
    is_stopped: bool,
    has_refused_read: bool,
    /// Whether a refused read may have used keys that are not in `unread`.
    has_unknown_keys: bool,
    /// The keys of the read commands that were rejected for lack of memory.
    unread: BTreeSet<Box<[u8]>>,
}

impl Progress {
    /// Rejects the first command that may depend on a rejected command, and all later commands. For example, `DEL` may
    /// depend on a preceding `COPY` or `LRANGE`.
    pub(super) fn check(&mut self, spec: &CommandSpec, args: Args<'_>) -> CommandResult {
        if self.has_refused_read && may_write(spec) {
            let mut keys = spec.keys.indices(args).map(|index| args.at(index));
            self.is_stopped |= self.has_unknown_keys
                || has_unknown_keys(spec, args)
                || keys.any(|key| self.unread.contains(key));
        }
        if self.is_stopped {
            return Err(CommandError::text(
                "ERR command skipped because an earlier command in the transaction ran out of memory",
            ));
        }
        Ok(())
    }

    /// Records the result of a command. Returns `None` unless the command was rejected for lack of memory.
    pub(super) fn record(
        &mut self,
        (spec, args): (&CommandSpec, Args<'_>),
        has_written: bool,
        result: CommandResult,
    ) -> Option<Refusal> {
        let changes_state =
            matches!(spec.handler, Handler::Server(_)) && !matches!(spec.name, "ping" | "echo");
        self.has_effects |= has_written || result.is_ok() && changes_state;
        let error = result.err()?;
        if starts_with(&error, SCRIPT_HAS_WRITTEN) {
            self.is_stopped = true;
        }
        if !is_refusal(&error) {
            return None;
        }
        if !self.has_effects {
            return Some(Refusal::Transaction(discarded(&error)));
        }
        // After a refused read the transaction continues if it can, so that its writes stay atomic.
        self.is_stopped = may_write(spec);
        self.has_refused_read = true;
        self.has_unknown_keys |= has_unknown_keys(spec, args);
        self.unread.extend(spec.keys.indices(args).map(|index| args.at(index).into()));
        let text = format!(
            "ERR this command failed, and the transaction's earlier commands remain in effect: {error}"
        );
        Some(Refusal::Command(CommandError::text(text)))
    }
}
