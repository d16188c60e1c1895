//! Records the changes that a command made. This drives replication, the AOF and keyspace notifications.

use super::{LongReply, Settings};
use crate::resp::Budget;
use crate::value::stream::Past;

/// A command as a list of arguments.
pub type Argv = Vec<Vec<u8>>;

/// A key, and members that were removed from it.
pub(crate) type Taken = (Box<[u8]>, Vec<Box<[u8]>>);

/// The condition that a blocking command waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    /// The keys to block on. The command is retried when any of them has a value.
    pub keys: Vec<Box<[u8]>>,
    /// The name of the type that the value must have.
    pub kind: &'static str,
    /// The timeout in milliseconds; 0 means no timeout.
    pub timeout_ms: u64,
    /// The command to retry, if it differs from the original.
    pub args: Option<Vec<Box<[u8]>>>,
    /// For streams: the entries of each key that the client already has. The client waits until there are newer
    /// entries.
    pub past: Vec<Past>,
    /// Also retry after this many milliseconds, because a result may become available without any write.
    pub retry_ms: Option<u64>,
}

impl Wait {
    /// Whether the command fails when one of its keys is deleted or changes type. Consumer group readers
    /// fail; other commands stay blocked.
    #[must_use]
    pub fn needs_keys(&self) -> bool {
        matches!(self.past.first(), Some(Past::Delivered(_)))
    }
}

/// A keyspace event: its class and name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// Class `g`, for keys of any type.
    Generic(&'static str),
    /// Class `$`.
    String(&'static str),
    /// Class `l`.
    List(&'static str),
    /// Class `s`.
    Set(&'static str),
    /// Class `h`.
    Hash(&'static str),
    /// Class `z`.
    SortedSet(&'static str),
    /// Class `t`.
    Stream(&'static str),
    /// The command looked for a key that does not exist.
    Miss,
}

impl Event {
    /// The key was deleted.
    pub const DEL: Self = Self::Generic("del");
}

/// The effects of one command. Replication must be deterministic, so a command whose result depends on time,
/// randomness or element order calls [`Effects::replicate`] to substitute commands that have the same effect
/// on every node.
#[derive(Debug, Default)]
pub struct Effects {
    dirty: u64,
    instead: Option<Vec<Argv>>,
    wait: Option<Box<Wait>>,
    rest: Option<Box<LongReply>>,
    /// See [`Effects::streaming`].
    streaming: Option<Budget>,
    events: Vec<(usize, Box<[u8]>, Event)>,
    /// At an active-active site: the members that the command has chosen to remove, by key.
    taken: Vec<Taken>,
    /// Buffers from an earlier command, kept for reuse.
    spare: Vec<Argv>,
}

impl Effects {
    /// Creates the effects for a caller that can stream any long reply. `budget` limits the old data that is kept for
    /// such a reply.
    #[doc(hidden)]
    #[must_use]
    pub fn streaming(budget: Budget) -> Self {
        Self { streaming: Some(budget), ..Self::default() }
    }

    /// Returns `None` if the reply must be complete when the command ends.
    pub(super) fn streaming_budget(&self, settings: &Settings) -> Option<Budget> {
        self.streaming.filter(|_| !settings.is_part)
    }

    /// Records `count` changes.
    pub fn changed(&mut self, count: usize) {
        self.dirty += count as u64;
    }

    /// Records a keyspace event for `key` in database `db`.
    pub(crate) fn note(&mut self, db: usize, key: &[u8], event: Event) {
        self.events.push((db, key.into(), event));
    }

    /// Takes the events in order, each with its database and key. Events are recorded only while the keyspace
    /// [tracks modified keys](crate::keyspace::Keyspace::note_touched).
    pub fn take_events(&mut self) -> Vec<(usize, Box<[u8]>, Event)> {
        std::mem::take(&mut self.events)
    }

    pub(super) fn note_taken(&mut self, taken: Taken) {
        self.taken.push(taken);
    }

    pub(crate) fn take_taken(&mut self) -> Vec<Taken> {
        std::mem::take(&mut self.taken)
    }

    /// Records a command to replicate in place of the current one. Repeated calls append further commands.
    pub fn replicate(&mut self, argv: &[&[u8]]) {
        let commands = self.instead.get_or_insert_with(|| std::mem::take(&mut self.spare));
        // A recycled list contains a single command with an empty name.
        if commands.first().and_then(|first| first.first()).is_none_or(|name| !name.is_empty()) {
            commands.push(Argv::new());
        }
        let Some(command) = commands.last_mut() else { return };
        command.resize_with(argv.len(), Vec::new);
        for (to, from) in command.iter_mut().zip(argv) {
            to.clear();
            to.extend_from_slice(from);
        }
    }

    /// Keeps the buffers returned by [`Effects::take_instead`] for reuse, so that the next command does not
    /// allocate.
    pub fn recycle(&mut self, mut commands: Vec<Argv>) {
        /// Maximum number of bytes to retain.
        const KEPT: usize = 16 * 1024;
        if let [command] = commands.as_mut_slice()
            && command.capacity() * size_of::<Vec<u8>>() + command.iter().map(Vec::capacity).sum::<usize>()
                <= KEPT
            && let Some(name) = command.first_mut()
        {
            name.clear();
            self.spare = commands;
        }
    }

    /// Records that the command should block and be retried when data is available. The reply already written
    /// is used if the client does not block.
    pub fn wait(&mut self, wait: Wait) {
        self.wait = Some(Box::new(wait));
    }

    /// The condition that the command blocks on, or `None` if the command has completed.
    #[inline]
    pub fn take_wait(&mut self) -> Option<Box<Wait>> {
        self.wait.take()
    }

    /// Records the rest of the reply, to be written later.
    pub(super) fn defer(&mut self, rest: LongReply) {
        self.rest = Some(Box::new(rest));
    }

    /// Takes the remainder of the reply. By default, only replies from chunked collections are deferred.
    #[inline]
    pub fn take_rest(&mut self) -> Option<Box<LongReply>> {
        self.rest.take()
    }

    /// Number of changes.
    #[inline]
    #[must_use]
    pub fn dirty(&self) -> u64 {
        self.dirty
    }

    /// The commands to replicate in place of the one that ran, if any.
    #[must_use]
    pub fn instead(&self) -> &[Argv] {
        self.instead.as_deref().unwrap_or_default()
    }

    /// The commands to replicate in place of the one that ran. `None` means the command itself, if it changed anything.
    pub fn take_instead(&mut self) -> Option<Vec<Argv>> {
        self.instead.take()
    }

    /// Resets everything for the next command.
    #[inline(always)]
    pub fn clear(&mut self) {
        self.dirty = 0;
        if self.instead.is_some() {
            self.instead = None;
        }
        if self.wait.is_some() {
            self.wait = None;
        }
        if !self.events.is_empty() {
            self.events = Vec::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_of_a_recycled_command_is_replicated_again() {
        let mut effects = Effects::default();
        let rounds: [&[&[&[u8]]]; 4] = [
            &[&[b"SET", b"key", b"value", b"PXAT", b"1"]],
            &[&[b"DEL", b"k"]],
            &[&[b"DEL", b"other"], &[b"SADD", b"other", b""]],
            &[&[b"PERSIST", b"k"]],
        ];
        for commands in rounds {
            assert_eq!(effects.take_instead(), None);
            commands.iter().for_each(|command| effects.replicate(command));
            let taken = effects.take_instead().unwrap();
            assert_eq!(taken, commands);
            effects.recycle(taken);
        }
    }
}
