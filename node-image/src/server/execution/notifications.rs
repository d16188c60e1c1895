//! Keyspace notifications (`notify-keyspace-events`). As in Redis Cluster, each node sends only those of its own keys.

use kv_core::slot::key_slot;

use crate::command::events::{self, Events};
use crate::command::{Args, Effects};
use crate::keyspace::{At, Change};
use crate::server::{ClientKey, Scope, Server};

impl Server {
    /// Whether there may be listeners for events.
    #[inline]
    pub(in crate::server) fn tells_events(&self) -> bool {
        !self.tunables.events.is_empty() && self.pubsub.has_listeners()
    }

    /// Sends the events of a command. Must be called after the command, while its touched keys are still recorded. `by`
    /// is the client if the command ran within a transaction or a script. It gets its own messages afterwards.
    #[inline]
    pub(super) fn tell_events(&mut self, db: usize, args: &[&[u8]], by: Option<ClientKey>) {
        if self.keyspace.notes_touched() {
            self.tell_what_changed(db, Args::new(args), by);
        }
    }

    #[cold]
    fn tell_what_changed(&mut self, db: usize, args: Args<'_>, by: Option<ClientKey>) {
        self.keyspace.note_touched(false);
        if self.tunables.events.contains(Events::MISS) {
            self.tell_misses(db, args, by);
        }
        if self.execution.effects.dirty() == 0 {
            return;
        }
        for key in new_consumers(&self.execution.effects) {
            self.tell_event(db, &key, (Events::STREAM, "xgroup-createconsumer"), by);
        }
        let mut touched = self.keyspace.touched().to_vec();
        if touched.is_empty()
            && let Some((key, event)) = events::of_stream(args)
        {
            self.tell_event(db, key, event, by);
        }
        if let Some(first) = events::first_told(args) {
            touched.sort_by_key(|(_, key, _)| **key != *first);
        }
        touched.dedup_by(|next, one| {
            let written = next.2 != Change::Removed && one.2 != Change::Removed;
            (next.0, &next.1) == (one.0, &one.1) && (written || next.2 == one.2)
        });
        for (index, (db, key, change)) in touched.iter().enumerate() {
            let is_same = |other: &(usize, Box<[u8]>, Change)| (other.0, &other.1) == (*db, key);
            if *change == Change::Created {
                self.tell_event(*db, key, (Events::NEW, "new"), by);
            }
            let events = match change {
                Change::Created | Change::Written => events::of_written(args, key),
                // The key was removed to get another value.
                Change::Removed if touched.iter().skip(index + 1).any(is_same) => Vec::new(),
                // An event for the removed elements was sent before.
                Change::Removed if touched.iter().take(index).any(is_same) => vec![(Events::GENERIC, "del")],
                Change::Removed => events::of_removed(args, key),
            };
            for event in events {
                self.tell_event(*db, key, event, by);
            }
        }
    }

    /// Sends `keymiss` for each key that the command has read, and that did not exist before it.
    fn tell_misses(&mut self, db: usize, args: Args<'_>, by: Option<ClientKey>) {
        let at = At { db, now: self.clock.unix_ms };
        for key in events::read_keys(args) {
            let first_change =
                self.keyspace.touched().iter().find(|(of, name, _)| *of == db && **name == *key);
            let was_missing = match first_change {
                Some((.., change)) => *change == Change::Created,
                None => self.keyspace.peek(at, key).is_none(),
            };
            if was_missing {
                self.tell_event(db, key, (Events::MISS, "keymiss"), by);
            }
        }
    }

    /// Sends one event of a key, if this kind of event is enabled.
    pub(in crate::server) fn tell_event(
        &mut self,
        db: usize,
        key: &[u8],
        (class, event): events::Event,
        by: Option<ClientKey>,
    ) {
        let wanted = self.tunables.events;
        // Keys that move with their slot have not changed.
        let moves = || self.tunables.cluster_enabled && self.is_passing(key_slot(key));
        if !wanted.contains(class) || moves() {
            return;
        }
        if wanted.contains(Events::KEYSPACE) {
            let channel = [format!("__keyspace@{db}__:").as_bytes(), key].concat();
            self.deliver(Scope::Channel, &channel, event.as_bytes(), by);
        }
        if wanted.contains(Events::KEYEVENT) {
            self.deliver(Scope::Channel, format!("__keyevent@{db}__:{event}").as_bytes(), key, by);
        }
    }
}

/// The streams for whose groups the command has created consumers. This happens when a new consumer reads, and is
/// replicated as a separate command.
fn new_consumers(effects: &Effects) -> Vec<Vec<u8>> {
    let commands = effects.instead().iter();
    let creates = |command: &&Vec<Vec<u8>>| {
        let is =
            |index: usize, word: &[u8]| command.get(index).is_some_and(|arg| arg.eq_ignore_ascii_case(word));
        is(0, b"XGROUP") && is(1, b"CREATECONSUMER")
    };
    commands.filter(creates).filter_map(|command| command.get(2).cloned()).collect()
}
