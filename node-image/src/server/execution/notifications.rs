//! Keyspace notifications (`notify-keyspace-events`). As in Redis Cluster, each node notifies only about its
//! own keys.

use std::collections::HashSet;

use kv_data::command::row::Need;

use crate::command::events::{self, Events};
use crate::command::{Args, CommandSpec, Flags, as_asked, table};
use crate::keyspace::{At, Change};
use crate::server::{ClientKey, Server};

impl Server {
    /// Whether there may be listeners for events.
    #[inline]
    pub(in crate::server) fn notifies_events(&self) -> bool {
        !self.tunables.events.is_empty() && self.pubsub.has_listeners()
    }

    /// Publishes a command's keyspace events. Must be called after the command, while its touched keys are
    /// still recorded. `by` is the calling client if the command ran in a transaction or script; that
    /// client's own notifications are deferred.
    #[cold]
    pub(super) fn notify_events(
        &mut self,
        db: usize,
        spec: &'static CommandSpec,
        args: Args<'_>,
        by: Option<ClientKey>,
    ) {
        self.keyspace.note_touched(false);
        if self.tunables.events.contains(Events::MISS) {
            self.notify_misses(db, as_asked(spec, args), args, by);
        }
        let created = self.keyspace.touched().iter().filter(|(.., change)| *change == Change::Created);
        let mut created: HashSet<_> = created.map(|(db, key, _)| (*db, key.clone())).collect();
        for (db, key, event) in self.execution.effects.take_events() {
            let (place, event) = ((db, key), events::of(event));
            if event.0 != Events::MISS && created.remove(&place) {
                self.notify_event(db, &place.1, (Events::NEW, "new"), by);
            }
            self.notify_event(db, &place.1, event, by);
        }
    }

    /// Publishes `keymiss` for each key that the command read and that did not exist beforehand.
    fn notify_misses(&mut self, db: usize, spec: &CommandSpec, args: Args<'_>, by: Option<ClientKey>) {
        if !spec.flags.intersects(Flags::READONLY | Flags::LOOKUP) || spec.flags.contains(Flags::NO_KEYMISS) {
            return;
        }
        let at = At { db, now: self.clock.unix_ms };
        let keys = table::details(spec).keys(spec.keys, args);
        for key in keys.filter(|(_, access)| access.need != Need::Overwrite).map(|(index, _)| args.at(index))
        {
            let first_change =
                self.keyspace.touched().iter().find(|(of, name, _)| *of == db && **name == *key);
            let was_missing = match first_change {
                Some((.., change)) => *change == Change::Created,
                None => self.keyspace.peek_entry(at, key).is_none(),
            };
            if was_missing {
                self.notify_event(db, key, (Events::MISS, "keymiss"), by);
            }
        }
    }

    /// Publishes a keyspace event, if its class is enabled.
    pub(in crate::server) fn notify_event(
        &mut self,
        db: usize,
        key: &[u8],
        (class, event): events::Event,
        by: Option<ClientKey>,
    ) {
        let wanted = self.tunables.events;
        // Migrating a key does not count as changing it.
        let moves =
            || self.tunables.cluster_enabled && self.routing.is_in_transit(self.keyspace.groups().slot(key));
        if !wanted.intersects(class) || moves() {
            return;
        }
        if wanted.contains(Events::KEYSPACE) {
            let channel = [format!("__keyspace@{db}__:").as_bytes(), key].concat();
            self.deliver_notification(&channel, event.as_bytes(), by);
        }
        if wanted.contains(Events::KEYEVENT) {
            self.deliver_notification(format!("__keyevent@{db}__:{event}").as_bytes(), key, by);
        }
    }
}
