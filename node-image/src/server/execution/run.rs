//! Runs the handler of a command on data. Every such command passes here, whoever sent it.

use crate::command::{Args, CommandError, CommandSpec, Ctx, DataHandler, Flags, Settings, Wait};
use crate::resp::{Protocol, Reply};
use crate::server::{Cause, ClientKey, Server};

/// Where a command comes from.
#[derive(Clone, Copy, Debug)]
pub(in crate::server) enum Origin {
    /// A client, by a request, a transaction or a script. It gets the reply, and the effects are replicated.
    Client(ClientKey),
    /// A stream of writes that were accepted before: of the parent, of the append-only file, or of a slot move. There is no
    /// reply, and the caller passes the command on.
    Stream { db: usize },
}

impl Server {
    /// Runs a command on data, and sends its events. If the command must wait for a key, returns what it waits for, and
    /// there is no reply yet.
    #[inline(always)] // each caller has one origin, and gets only the code for that
    pub(in crate::server) fn run_data(
        &mut self,
        origin: Origin,
        (spec, handler): (&'static CommandSpec, DataHandler),
        args: Args<'_>,
    ) -> Result<Option<Box<Wait>>, CommandError> {
        let is_tiered = self.is_tiered();
        if is_tiered {
            let db = match origin {
                Origin::Client(key) => self.clients.get(key).map_or(0, |client| client.db),
                Origin::Stream { db } => db,
            };
            self.load_values(db, spec, args, matches!(origin, Origin::Client(_)))?;
        }
        self.keyspace.note_touched(self.tells_events());
        let mut settings = self.settings_for(origin);
        let is_merged = matches!(origin, Origin::Client(_)) && self.keyspace.is_active();
        let void = &mut self.execution.void;
        let (db, start, reply) = match origin {
            Origin::Client(key) => {
                let Some(client) = self.clients.get_mut(key) else { return Ok(None) };
                settings.is_part = client.session.as_ref().is_some_and(|session| session.executing);
                let needs_lease =
                    spec.flags.contains(Flags::WRITE) || !client.takes_stale_reads(&self.tunables);
                client.note_read(self.log.data_offset(), needs_lease);
                let (db, start, is_muted) = (client.db, client.output.len(), client.replies.are_muted());
                (
                    db,
                    start,
                    if is_muted { unheard(void, client.protocol) } else { client.reply(&self.tunables) },
                )
            }
            Origin::Stream { db } => (db, 0, unheard(void, Protocol::Resp2)),
        };
        let ctx = &mut Ctx {
            keyspace: &mut self.keyspace,
            db,
            now: self.clock.unix_ms,
            reply,
            effects: &mut self.execution.effects,
            random: &mut self.random,
            settings: &settings,
        };
        let mut result = if is_merged && spec.flags.contains(Flags::WRITE) {
            self.replication.sites.write(ctx, spec, handler, args)
        } else {
            handler(ctx, args)
        };
        if is_tiered {
            let client = if let Origin::Client(key) = origin { Some(key) } else { None };
            let rest = self.execution.effects.take_rest().zip(client);
            result = self.end_reads(db, spec, args, rest).and(result);
        }
        let wait = self.execution.effects.take_wait().filter(|_| !settings.is_part);
        let (before, mut by) = (self.log.offset(), None);
        if let Origin::Client(key) = origin {
            if (result.is_err() || wait.is_some())
                && let Some(client) = self.clients.get_mut(key)
            {
                client.output.truncate(start);
            }
            self.clients.queue_write(key);
            by = settings.is_part.then_some(key);
            self.replicate_expired(by);
        }
        if self.keyspace.notes_touched() {
            self.tell_events(db, spec, args, by);
        }
        let dirty = self.execution.effects.dirty();
        self.keyspace.settle_touched(dirty > 0);
        self.stats.dirty += dirty;
        if let Origin::Client(key) = origin {
            if is_merged {
                self.replicate_written(Cause::Client);
            } else if dirty > 0 {
                self.replicate_effects(db, args.all());
            }
            self.note_written(key, before);
        }
        self.execution.effects.clear();
        if is_tiered {
            self.spill_if_all_cold(db, spec, args);
        }
        self.watch_memory();
        result.map(|()| wait)
    }

    #[inline(always)]
    fn settings_for(&self, origin: Origin) -> Settings {
        let settings = self.settings.clone();
        match origin {
            Origin::Client(key) => {
                let is_one_server =
                    || self.clients.get(key).is_some_and(|client| self.is_one_server_for(client));
                Settings { cluster_enabled: settings.cluster_enabled && !is_one_server(), ..settings }
            }
            // What was accepted once is data, whatever the limit is now, or here.
            Origin::Stream { .. } => {
                Settings { max_bulk: usize::MAX, cluster_enabled: false, obeys: true, ..settings }
            }
        }
    }
}

/// A writer for a reply that nobody gets.
pub(super) fn unheard(void: &mut Vec<u8>, protocol: Protocol) -> Reply<'_> {
    void.clear();
    Reply::new(void, protocol).limited(0)
}
