//! Propagates command effects to the write log, and applies commands from the upstream.

use kv_data::command::replicated::{Beside, beside_data};
use smallvec::SmallVec;

use super::cost::{check_arguments, write_copies};
use super::run::Origin;
use super::shortfall::is_refusal;
use crate::command::events::Events;
use crate::command::{Args, CommandSpec, DataHandler, Handler, table};
use crate::keyspace::{ExpiryMode, Lapse};
use crate::memory::budget::{self, LARGE_REQUEST};
use crate::names;
use crate::resp::{Protocol, Reply, encode};
use crate::server::clients::session::command_bytes;
use crate::server::replication::unsupported::{apply_function, requires_all_libraries};
use crate::server::write_log::Log;
use crate::server::{Cause, ClientKey, Routing, Scope, Server, WARM, replicated};

/// Longer commands are appended to the log in pieces, which saves a copy.
const LONGEST_ENCODED: usize = 512 << 10;

impl Log {
    /// Like `replicate_beat`, but appends even while writes are paused.
    pub(crate) fn append_signal(&mut self, routing: &Routing, args: &[&[u8]]) {
        if !self.is_recorded(routing.is_managed()) {
            return;
        }
        let mut command = Vec::with_capacity(64);
        encode(&mut command, args);
        self.append(Cause::Signal, &command);
    }
}

impl Server {
    /// Replicates the changes of a client's command.
    #[inline(always)]
    pub(super) fn replicate_effects(&mut self, db: usize, args: &[&[u8]]) {
        match self.execution.effects.take_instead() {
            Some(commands) if commands.len() > 1 => {
                self.atomically(|server| server.replicate_all(db, &commands))
            }
            Some(commands) => {
                self.replicate_all(db, &commands);
                self.execution.effects.recycle(commands);
            }
            None => self.replicate(Cause::Client, db, args),
        }
    }

    fn replicate_all(&mut self, db: usize, commands: &[Vec<Vec<u8>>]) {
        for command in commands {
            let args: SmallVec<[&[u8]; 8]> = command.iter().map(Vec::as_slice).collect();
            self.replicate(Cause::Client, db, &args);
        }
    }

    /// Replicates the deletion of expired keys and fields, and publishes the events. See
    /// [`Server::notify_events`] for `by`.
    #[inline]
    pub(in crate::server) fn replicate_expired(&mut self, by: Option<ClientKey>) {
        if self.keyspace.has_expired() {
            self.replicate_removals(by);
        }
    }

    #[cold]
    fn replicate_removals(&mut self, by: Option<ClientKey>) {
        for (db, key) in self.keyspace.take_expired() {
            self.stats.expired += 1;
            self.stats.dirty += 1;
            // An active-active master has already written an update for this key.
            if !self.keyspace.is_active() {
                self.replicate_removal(Cause::Expiry, db, &key, self.tunables.lazily.expire);
            }
            if self.notifies_events() {
                self.notify_event(db, &key, (Events::EXPIRED, "expired"), by);
            }
        }
        for lapsed in self.keyspace.take_lapsed() {
            self.stats.expired_fields += lapsed.fields.len() as u64;
            self.stats.dirty += lapsed.fields.len() as u64;
            if lapsed.how != Lapse::Overwritten {
                self.replicate(Cause::Expiry, lapsed.db, &lapsed.command());
            }
            if self.notifies_events() {
                if lapsed.how == Lapse::SetInPast {
                    self.notify_event(lapsed.db, &lapsed.key, (Events::HASH, "hset"), by);
                    self.notify_event(lapsed.db, &lapsed.key, (Events::HASH, "hexpire"), by);
                }
                // Redis puts this event in the hash class, while Valkey mostly puts it in the expired class.
                let class =
                    if self.tunables.events.contains(Events::HASH) { Events::HASH } else { Events::EXPIRED };
                self.notify_event(lapsed.db, &lapsed.key, (class, "hexpired"), by);
                if lapsed.was_last {
                    self.notify_event(lapsed.db, &lapsed.key, (Events::GENERIC, "del"), by);
                }
            }
        }
        if self.tracking.is_used() {
            self.invalidate_changed(None); // do not attribute the expiry to the client that triggered it
        }
    }

    /// Replicates a server-initiated deletion. If `lazily` is set, replicas also free the value in the
    /// background.
    pub(in crate::server) fn replicate_removal(&mut self, cause: Cause, db: usize, key: &[u8], lazily: bool) {
        self.replicate(cause, db, &[if lazily { b"UNLINK" } else { b"DEL" }, key]);
    }

    /// Appends a command to the replication stream. Does nothing on a replica, which only relays what it
    /// receives.
    pub(crate) fn replicate(&mut self, cause: Cause, db: usize, args: &[&[u8]]) {
        if self.begin_effect(db, args) {
            let (scratch, log, site) = (&mut self.execution.scratch, &mut self.log, &self.replication.site);
            let closes_group = site.describes_effects
                && site.describe_effects(log, &self.routing, &self.keyspace, (db, args));
            let select = scratch.len();
            Reply::new(scratch, Protocol::Resp2).limited(LONGEST_ENCODED).strings(args);
            if scratch.len() > LONGEST_ENCODED {
                scratch.truncate(select);
                log.append_large(cause, scratch, args);
            } else {
                log.append(cause, scratch);
            }
            if closes_group {
                log.end_group();
            }
            log.note_data();
        }
    }

    /// Appends an already encoded command to the replication stream.
    pub(in crate::server) fn replicate_as_it_came(
        &mut self,
        cause: Cause,
        db: usize,
        args: &[&[u8]],
        bytes: &[u8],
    ) {
        if bytes.len() > LONGEST_ENCODED {
            self.replicate(cause, db, args);
        } else if self.begin_effect(db, args) {
            self.execution.scratch.extend_from_slice(bytes);
            self.log.append(cause, &self.execution.scratch);
            self.log.note_data();
        }
    }

    /// Resets the scratch buffer and adds a SELECT if needed. Returns whether the command should be appended
    /// to the stream at all.
    #[inline(always)]
    fn begin_effect(&mut self, db: usize, args: &[&[u8]]) -> bool {
        if self.replication.link().is_some() || !self.log.is_recorded(self.routing.is_managed()) {
            return false;
        }
        self.note_effect(db, args);
        self.execution.scratch.clear();
        if self.log.history().stream_db != Some(db) {
            self.log.set_stream_db(Some(db));
            encode(&mut self.execution.scratch, &[b"SELECT", itoa::Buffer::new().format(db).as_bytes()]);
        }
        true
    }

    /// Appends a command that does not modify data, such as PING, REPLCONF GETACK or PUBLISH.
    pub(crate) fn replicate_beat(&mut self, args: &[&[u8]]) {
        if self.may_signal() {
            self.log.append_signal(&self.routing, args);
        }
    }

    /// Applies a command from the upstream, and relays its exact bytes.
    pub(in crate::server) fn apply(&mut self, key: ClientKey, args: &[&[u8]], bytes: &[u8]) -> bool {
        let args = Args::new(args);
        if bytes.len() > LARGE_REQUEST
            && let Err(shortfall) = budget::check_incoming(command_bytes(args) * write_copies(&self.log), 0)
        {
            self.reclaim_memory_for(shortfall.needed);
        } else if self.storage.compaction.needs_reclaim {
            self.reclaim_memory(0);
        }
        if self.apply_transaction(key, args, bytes) {
            return true;
        }
        match self.apply_command(key, args) {
            Ok(()) => self.log.pass_on(bytes),
            Err(_) if args.is(0, WARM) => self.warm_keys(args),
            Err(text) => self.refuse_stream(key, &text),
        }
        if args.is(0, "replconf") && args.is(1, "getack") && args.len() > 2 {
            self.routing.note_barrier(&mut self.log, args.at(2));
            self.heed_offer(args.at(2));
        }
        // The acknowledged offset includes the GETACK itself, so a caller waiting for the replica to catch up
        // does not need another ACK.
        if args.is(0, "replconf") && args.is(1, "getack") {
            self.send_ack();
        }
        true
    }

    pub(super) fn apply_command(&mut self, key: ClientKey, args: Args<'_>) -> Result<(), String> {
        if self.counters.has_monitors()
            && let Some(spec) = table::lookup(args.at(0))
        {
            self.counters.feed_monitors(&mut self.clients, &self.tunables, key, spec, args);
        }
        let databases = self.keyspace.databases();
        let Some(client) = self.clients.get_mut(key) else { return Ok(()) };
        let Some(beside) = beside_data(args) else {
            let db = client.db;
            return if self.counters.counts_costs() {
                self.apply_measured(key, db, args)
            } else {
                self.execute_silently(db, args)
            };
        };
        match beside {
            Beside::Nothing => self.replication.site.apply_command(&self.routing, args),
            Beside::Select => {
                let db = replicated::select(args, databases)?;
                client.db = db;
                self.log.set_stream_db(Some(db));
            }
            Beside::Message => self.deliver(Scope::Channel, args.at(1), args.at(2)),
            Beside::ShardMessage => self.deliver(Scope::Shard, args.at(1), args.at(2)),
            Beside::Function => match self.replication.source(&self.routing) {
                Some(source) if requires_all_libraries(source) => {
                    apply_function(source, &mut self.functions, args)?
                }
                _ => replicated::apply_function(&mut self.functions, &mut self.stats, args),
            },
            Beside::LeftOut => {
                self.stats.note_left_out(&name_of(args), "the upstream's script cache is not replicated")
            }
        }
        Ok(())
    }

    /// Runs a data command from the upstream, and charges its cost to its slot.
    #[cold]
    fn apply_measured(&mut self, key: ClientKey, db: usize, args: Args<'_>) -> Result<(), String> {
        let meter = self.meter_for(key, data_command(args)?.0, args);
        self.execute_silently(db, args)?;
        meter.into_iter().for_each(|meter| self.counters.charge(&self.clients, &self.log, key, meter));
        Ok(())
    }

    /// Drops the upstream connection after a command that cannot be applied. A full resync is better than
    /// diverging.
    pub(super) fn refuse_stream(&mut self, key: ClientKey, text: &str) {
        self.stats.stream_refused += 1;
        let text = format!("The replication stream contains a command that cannot be applied: {text}");
        self.replication.reject_upstream(&mut self.stats, text, false, self.clock.instant);
        self.log.disown();
        self.clients.doom(key);
    }

    /// Runs a data command from the replication stream or the AOF, without a client.
    pub(in crate::server) fn execute_silently(&mut self, db: usize, args: Args<'_>) -> Result<(), String> {
        let (spec, handler) = data_command(args)?;
        // Commands replayed from a file do not count in the statistics.
        let counts = self.storage.loading().is_none();
        let began = if counts { self.tally.begin_timing(&self.tunables, spec) } else { None };
        self.keyspace.set_expiry_mode(ExpiryMode::Ignore);
        // A tiered replica may have more values in memory than its master had when it made the same check.
        if self.storage.is_tiered()
            && command_bytes(args) > LARGE_REQUEST
            && let Err(shortfall) = check_arguments(&self.log, spec, args)
        {
            self.reclaim_memory_for(shortfall.needed);
        }
        let mut is_forced = false;
        let result = loop {
            if is_forced {
                self.reclaim_memory(budget::take_shortfall().map_or(0, |shortfall| shortfall.needed));
            } else if self.storage.compaction.needs_reclaim {
                self.reclaim_memory(0);
            }
            match self.run_data(Origin::Stream { db, is_forced }, (spec, handler), args) {
                Err(error) if !is_forced && is_refusal(&error) => is_forced = true,
                result => break result.map(drop),
            }
        };
        if let Some(began) = began {
            self.tally.took(spec, began.elapsed());
        }
        result.map_err(|error| format!("'{}' on key {}: {error}", name_of(args), shown(args.at(1))))
    }
}

fn name_of(args: Args<'_>) -> String {
    String::from_utf8_lossy(args.at(0)).into_owned()
}

/// Formats an argument for an error message.
fn shown(word: &[u8]) -> String {
    format!("\"{}\"", word.get(..128).unwrap_or(word).escape_ascii())
}

/// Looks up the handler for a replicated command. Fails unless it is a known data command.
fn data_command(args: Args<'_>) -> Result<(&'static CommandSpec, DataHandler), String> {
    let first =
        || if args.len() > 1 { format!(" with first argument {}", shown(args.at(1))) } else { String::new() };
    // A Redis server with rename-command replicates the renamed commands.
    let found = table::lookup(args.at(0)).or_else(|| names::table().lookup(args.at(0)));
    let spec = found.ok_or_else(|| format!("unknown command '{}'{}", name_of(args), first()))?;
    let Handler::Data(handler) = spec.handler else {
        return Err(format!("'{}' is not a data command", name_of(args)));
    };
    spec.check(args).map_err(|error| error.to_string())?;
    Ok((spec, handler))
}

/// Validates a replicated command as far as possible without running it.
pub(super) fn is_known(args: Args<'_>) -> Result<(), String> {
    if beside_data(args).is_some() { Ok(()) } else { data_command(args).map(drop) }
}
