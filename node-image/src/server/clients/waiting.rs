//! The command of a client that is blocked on keys.

use std::time::Instant;

use crate::command::{Args, CommandSpec, DataHandler, KeySpec, Wait};
use crate::value::ValueRef;

/// Memory overhead of a queue entry, excluding key names and arguments.
const ENTRY_OVERHEAD: usize = 128;

/// A command that is blocked on keys.
#[derive(Debug)]
pub struct Waiting {
    /// Arrival order among all blocked clients.
    pub(in crate::server) serial: u64,
    pub(in crate::server) spec: &'static CommandSpec,
    pub(in crate::server) handler: DataHandler,
    pub(in crate::server) args: Vec<Box<[u8]>>,
    pub(in crate::server) db: usize,
    /// The keys, and the conditions under which the command runs again.
    pub(in crate::server) wait: Wait,
    /// When the wait times out, or `None` to wait indefinitely.
    pub(in crate::server) deadline: Option<Instant>,
    /// The timeout or the next retry, whichever comes first.
    pub(in crate::server) alarm: Option<Instant>,
}

impl Waiting {
    pub(in crate::server) fn args(&self) -> Vec<&[u8]> {
        self.args.iter().map(AsRef::as_ref).collect()
    }

    /// Returns the arguments with the written key moved ahead of the other keys. The command must pop from
    /// that key first, even if others have elements by now.
    pub(in crate::server) fn args_for(&self, arrived: &[u8]) -> Vec<&[u8]> {
        let mut args = self.args();
        // Stream commands read every key that has new entries, and each key is paired with its own ID.
        if self.wait.keys.len() > 1 && self.spec.keys != KeySpec::Streams {
            let keys = || self.spec.keys.indices(Args::new(&args));
            let place = keys().find(|&index| args.get(index) == Some(&arrived));
            if let (Some(first), Some(place)) = (keys().next(), place)
                && let Some(keys) = args.get_mut(first..=place)
            {
                keys.rotate_right(1);
            }
        }
        args
    }

    /// Whether the key's current value warrants re-executing the command.
    pub(in crate::server) fn concerns(&self, key: &[u8], value: Option<ValueRef<'_>>) -> bool {
        match value {
            Some(ValueRef::Stream(stream)) if !self.wait.past.is_empty() => {
                let mut places = self.wait.keys.iter().zip(&self.wait.past);
                places.any(|(own, past)| **own == *key && stream.has_after(past))
            }
            value => self.wait.needs_keys() || value.is_some_and(|value| value.type_name() == self.wait.kind),
        }
    }

    /// Memory used by the command, including its queue entries.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let args: usize = self.args.iter().map(|arg| arg.len() + size_of::<Box<[u8]>>()).sum();
        let keys: usize = self.wait.keys.iter().map(|key| 3 * key.len() + ENTRY_OVERHEAD).sum();
        args + keys + size_of_val(self.wait.past.as_slice())
    }
}
