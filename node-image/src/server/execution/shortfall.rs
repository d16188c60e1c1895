//! Decides what happens to a transaction or script when the memory budget refuses one of its commands.
//!
//! Writes cannot be rolled back. Clients take `OOM` and `EXECABORT` to mean that nothing has run and that they can
//! retry, so a refusal after the first write gets the code `ERR`.

use crate::command::{CommandError, CommandResult, CommandSpec, Flags, Handler};

/// The start of the budget's errors. `CommandError` is a released enum, so they have no variant of their own.
const REFUSED: &str = "OOM this ";

const SCRIPT_HAS_WRITTEN: &str = "ERR the script failed after writing, and its writes remain in effect: ";

fn starts_with(error: &CommandError, prefix: &str) -> bool {
    matches!(error, CommandError::Text(text) if text.starts_with(prefix))
}

/// The error of a script that has written.
#[cold]
pub(super) fn after_writes(error: CommandError) -> CommandError {
    if starts_with(&error, REFUSED) {
        CommandError::text(format!("{SCRIPT_HAS_WRITTEN}{error}"))
    } else {
        error
    }
}

/// How to report a refused command of a transaction.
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
    has_missed_write: bool,
}

impl Progress {
    /// Fails once a write was refused. Later commands may depend on it, as `DEL` does on a preceding `COPY`.
    pub(super) fn check(&self) -> CommandResult {
        if self.has_missed_write {
            return Err(CommandError::text(
                "ERR command skipped because an earlier write in the transaction ran out of memory",
            ));
        }
        Ok(())
    }

    /// Records the result of a command. Returns `None` unless the budget has refused it.
    pub(super) fn record(
        &mut self,
        spec: &CommandSpec,
        has_written: bool,
        result: CommandResult,
    ) -> Option<Refusal> {
        self.has_effects |= has_written || result.is_ok() && matches!(spec.handler, Handler::Server(_));
        let error = result.err()?;
        if starts_with(&error, SCRIPT_HAS_WRITTEN) {
            self.has_missed_write = true;
        }
        if !starts_with(&error, REFUSED) {
            return None;
        }
        if !self.has_effects {
            let text = format!("EXECABORT Transaction discarded because of: {error}");
            return Some(Refusal::Transaction(CommandError::text(text)));
        }
        // After a refused read the transaction continues, so that its writes stay atomic.
        self.has_missed_write = spec.flags.contains(Flags::WRITE) || spec.runs_script();
        let text = format!(
            "ERR this command failed, and the transaction's earlier commands remain in effect: {error}"
        );
        Some(Refusal::Command(CommandError::text(text)))
    }
}
