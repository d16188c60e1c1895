//! MULTI/EXEC transactions and WATCH.

use std::collections::btree_map::Entry;

use kv_types::key_groups::advice::Way;

use super::cost::{Growth, write_copies};
use super::run::discard_reply;
use super::shortfall::{Progress, Refusal, discarded};
use crate::command::{Args, CommandError, CommandResult, CommandSpec, Flags};
use crate::config::Tunables;
use crate::keyspace::{At, Keyspace};
use crate::memory::budget;
use crate::resp::Protocol;
use crate::server::clients::session::{ARGUMENT_OVERHEAD, Queued, Transaction, command_bytes};
use crate::server::gate::rights::Moment;
use crate::server::gate::verdict::Verdict;
use crate::server::shard::combined::keys_of;
use crate::server::{Client, ClientKey, Clients, Clock, Server};

impl Clients {
    /// Marks a client's transaction as failed after a command was rejected.
    pub(in crate::server) fn abort_transaction(&mut self, key: ClientKey) {
        if let Some(open) = self.open_transaction(key) {
            open.abort();
        }
    }

    /// Discards the transaction after EXEC was rejected. Returns the error for the client.
    pub(super) fn abort_exec(
        &mut self,
        keyspace: &mut Keyspace,
        key: ClientKey,
        error: &CommandError,
    ) -> CommandError {
        self.end_transaction(keyspace, key);
        let error = error.to_string();
        let error = error.strip_prefix("ERR ").unwrap_or(&error);
        CommandError::text(format!("EXECABORT Transaction discarded because of: {error}"))
    }

    fn open_transaction(&mut self, key: ClientKey) -> Option<&mut Transaction> {
        self.get_mut(key)?.session.as_mut()?.transaction.as_mut()
    }

    pub(crate) fn multi(&mut self, tunables: &Tunables, key: ClientKey) -> CommandResult {
        let Some(client) = self.get_mut(key) else { return Ok(()) };
        client.session.get_or_insert_default().transaction = Some(Transaction::new());
        self.reply(tunables, key).ok();
        Ok(())
    }

    /// Whether the client's EXEC is running, so that its commands must not block.
    pub(crate) fn is_executing(&self, key: ClientKey) -> bool {
        self.get(key).and_then(|client| client.session.as_ref()).is_some_and(|session| session.executing)
    }

    pub(super) fn set_executing(&mut self, key: ClientKey, executing: bool) {
        if let Some(client) = self.get_mut(key) {
            client.session.get_or_insert_default().executing = executing;
        }
        self.send_own_messages(key);
        self.tidy_session(key);
    }

    /// `DISCARD`. Returns whether there was a transaction.
    pub(crate) fn discard(&mut self, keyspace: &mut Keyspace, key: ClientKey) -> bool {
        self.end_transaction(keyspace, key).is_some()
    }

    /// Takes a client's transaction, and unwatches its keys.
    fn end_transaction(&mut self, keyspace: &mut Keyspace, key: ClientKey) -> Option<Transaction> {
        let open = self.get_mut(key)?.session.as_mut()?.transaction.take()?;
        self.unwatch(keyspace, key);
        Some(open)
    }

    pub(crate) fn watch(
        &mut self,
        keyspace: &mut Keyspace,
        tunables: &Tunables,
        key: ClientKey,
        names: &[&[u8]],
        clock: Clock,
    ) -> CommandResult {
        let Some(client) = self.get_mut(key) else { return Ok(()) };
        let at = At { db: client.db, now: clock.unix_ms };
        let session = client.session.get_or_insert_default();
        for name in names {
            let bytes = name.len() + ARGUMENT_OVERHEAD;
            if session.watched_bytes.saturating_add(bytes) > tunables.query_buffer {
                return Err(CommandError::text(
                    "ERR the watched keys are larger than client-query-buffer-limit",
                ));
            }
            if let Entry::Vacant(place) = session.watched.entry((at.db, (*name).into())) {
                place.insert(keyspace.watch(at, name));
                session.watched_bytes += bytes;
            }
        }
        Ok(())
    }

    /// Unwatches all of a client's keys.
    pub(crate) fn unwatch(&mut self, keyspace: &mut Keyspace, key: ClientKey) {
        if let Some(session) = self.get_mut(key).and_then(|client| client.session.as_mut()) {
            session.watched_bytes = 0;
            for (db, name) in std::mem::take(&mut session.watched).into_keys() {
                keyspace.unwatch(db, &name);
            }
        }
        self.tidy_session(key);
    }

    fn watched_changed(&self, keyspace: &Keyspace, key: ClientKey, clock: Clock) -> bool {
        let session = self.get(key).and_then(|client| client.session.as_ref());
        session.is_some_and(|session| session.is_dirty(keyspace, clock))
    }

    /// Called after each command. Clears the ASKING flag, unless a transaction is open.
    #[inline(always)]
    pub(in crate::server) fn end_asking(&mut self, key: ClientKey) {
        let session = self.get_mut(key).and_then(|client| client.session.as_mut());
        if let Some(session) = session.filter(|session| session.asking && session.transaction.is_none()) {
            session.asking = false;
            self.tidy_session(key);
        }
    }

    /// Frees a session that is empty.
    pub(in crate::server) fn tidy_session(&mut self, key: ClientKey) {
        if let Some(client) = self.get_mut(key)
            && client.session.as_ref().is_some_and(|session| session.is_empty())
        {
            client.session = None;
        }
    }
}

impl Server {
    /// Checks a command against the client's session state. Called after all other checks have passed.
    pub(in crate::server) fn check_session(
        &self,
        client: &Client,
        spec: &CommandSpec,
        args: Args<'_>,
    ) -> Verdict {
        let Some(session) = &client.session else { return Verdict::Run };
        let Some(open) = &session.transaction else {
            let listens = client.protocol == Protocol::Resp2 && !session.subscriptions.is_empty();
            if listens && !spec.flags.contains(Flags::WHILE_SUBSCRIBED) {
                return Verdict::Refuse(CommandError::text(format!(
                    "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
                    spec.name
                )));
            }
            return Verdict::Run;
        };
        if spec.flags.contains(Flags::NO_MULTI) || matches!(spec.full_name, "multi" | "watch") {
            let name = spec.full_name;
            return Verdict::Refuse(CommandError::text(format!(
                "ERR Command '{name}' not allowed inside a transaction"
            )));
        }
        match spec.name {
            "exec" => self.check_exec(client, open),
            "discard" | "quit" | "reset" => Verdict::Run,
            // Only a master checks memory. A command that makes the node a replica must not be rejected.
            _ if self.may_originate() && self.out_of_memory() => Verdict::Refuse(self.memory_refusal()),
            _ if self.keyspace.is_active() => self
                .replication
                .active
                .check_merge(spec, args)
                .map_or_else(Verdict::Refuse, |()| Verdict::Queue),
            _ => Verdict::Queue,
        }
    }

    /// Whether all queued commands may run now. The role of the node may have changed since they were queued.
    fn check_exec(&self, client: &Client, open: &Transaction) -> Verdict {
        let turn = |queued: &Queued| match queued.spec.name {
            "replicaof" | "slaveof" => Some("REPLICAOF"),
            "failover" => Some("FAILOVER"),
            _ => None,
        };
        // A Sentinel sends `CLIENT KILL` in the same transaction as a `REPLICAOF` that would fail.
        if open.any.contains(Flags::ADMIN)
            && self.routing.is_managed()
            && let Some(name) = open.queued.iter().find_map(turn)
        {
            return Verdict::Refuse(CommandError::text(format!(
                "ERR {name} not allowed: the topology of this node is set by its KvCluster (spec.replication)"
            )));
        }
        if open.any.intersects(Flags::WRITE | Flags::MAY_REPLICATE)
            && let Some(name) = open.queued.iter().find_map(turn)
        {
            // The writes would span two replication histories.
            return Verdict::Refuse(CommandError::text(format!(
                "ERR {name} is not allowed in a transaction that writes"
            )));
        }
        let commands: Vec<(&CommandSpec, Vec<&[u8]>)> =
            open.queued.iter().map(|queued| (queued.spec, queued.args())).collect();
        let commands = commands.iter().map(|(spec, args)| (*spec, Args::new(args)));
        if let Some(session) = client
            .session
            .as_ref()
            .filter(|it| it.watched() > 0 && self.routing.is_one_server_for(&self.shard.moves, client))
        {
            self.note_keys(session.watched_keys().chain(keys_of(client, commands.clone())), Way::Atomic);
        }
        let flags = (open.any, open.all);
        if client.crosses_slots && client.session.as_ref().is_some_and(|session| session.watched() == 0) {
            self.note_split_transaction(client, commands.clone());
            // Slot migration forwards changes per command, so it is enough that each command stays within one
            // slot.
            let mut verdicts =
                commands.map(|command| self.check_node(client, flags, std::iter::once(command)));
            return verdicts.find(|verdict| !matches!(verdict, Verdict::Run)).unwrap_or(Verdict::Run);
        }
        self.check_node(client, flags, commands)
    }

    /// Queues a command for EXEC.
    pub(in crate::server) fn queue(&mut self, key: ClientKey, spec: &'static CommandSpec, args: Args<'_>) {
        let (limit, databases) = (self.tunables.query_buffer, self.settings.databases);
        let flags = self.execution.flags_of(&self.functions, spec, args);
        let copies = write_copies(&self.log);
        let is_budgeted = self.clients.get(key).is_some_and(Client::is_budgeted);
        let Some(open) = self.clients.open_transaction(key) else { return };
        if spec.name == "select" {
            let db = args.integer(1).ok().and_then(|db| usize::try_from(db).ok());
            open.selected = db.filter(|db| *db < databases).or(open.selected);
        }
        let total = open.bytes + command_bytes(args);
        if is_budgeted
            && !open.aborted
            && budget::is_check_due(open.bytes, total)
            && let Err(shortfall) =
                open.reservation.resize(total.saturating_mul(copies - 1) + total - open.bytes)
        {
            open.abort();
            return self.refuse(key, &shortfall.into());
        }
        if open.aborted || open.push((spec, flags), args, limit) {
            return self.reply(key).simple("QUEUED");
        }
        open.abort();
        self.reply(key).error("ERR the transaction is larger than client-query-buffer-limit");
    }

    pub(crate) fn exec(&mut self, key: ClientKey) -> CommandResult {
        let changed = self.clients.watched_changed(&self.keyspace, key, self.clock);
        let session = self.clients.get(key).and_then(|client| client.session.as_ref());
        let watches = session.is_some_and(|session| session.watched() > 0);
        let Some(mut open) = self.clients.end_transaction(&mut self.keyspace, key) else {
            return Err(CommandError::text("ERR EXEC without MULTI"));
        };
        if open.aborted {
            return Err(CommandError::text("EXECABORT Transaction discarded because of previous errors."));
        }
        if watches {
            self.clients.note_read(&self.log, &self.tunables, key); // the reply shows whether the watched keys have changed
        }
        if changed {
            self.reply(key).nil_array();
            return Ok(());
        }
        let copies = write_copies(&self.log) - 1;
        if !open.reservation.is_empty() {
            // Small writes do not consult the budget, so they may have used some of the reserved memory.
            let largest = open.requests().map(|args| command_bytes(Args::new(&args))).max().unwrap_or(0);
            open.reservation
                .resize(open.bytes * copies + largest)
                .map_err(|error| discarded(&error.into()))?;
            open.reservation.release(largest);
        }
        let written = |server: &Self| server.clients.get(key).map_or(0, |client| client.output.len());
        let start = written(self);
        self.reply(key).array(open.len());
        let header = start..written(self);
        let mut may_move = !watches && open.can_move();
        self.clients.set_executing(key, true);
        let before = self.log.offset();
        let (mut progress, mut outcome) = (Progress::default(), Ok(()));
        let mut growth = self.clients.get(key).is_some_and(Client::is_budgeted).then(Growth::start);
        self.atomically(|server| {
            for queued in open.queued {
                let args = queued.args();
                let args = Args::new(&args);
                if !open.reservation.is_empty() {
                    open.reservation.release(command_bytes(args) * copies);
                }
                server.execution.confinement.begin_command(std::mem::take(&mut may_move));
                let (dirty, reply_start) = (server.stats.dirty, written(server));
                let reply = reply_start.saturating_sub(start);
                let result = progress
                    .check(queued.spec, args)
                    .and_then(|()| server.authorizer().permit(key, (queued.spec, args), Moment::Exec))
                    .and_then(|()| {
                        Ok(growth.as_mut().map_or(Ok(()), |growth| growth.check(queued.spec, reply))?)
                    })
                    .inspect_err(|error| server.refuse(key, error))
                    .and_then(|()| server.run_command(key, queued.spec, args));
                if server.execution.confinement.end_command() {
                    // The script's redirect replaces the transaction's reply.
                    if let Some(client) =
                        server.clients.get_mut(key).filter(|it| it.output.len() >= header.end)
                    {
                        client.output.drain(header);
                    }
                    break;
                }
                match progress.record((queued.spec, args), server.stats.dirty != dirty, result) {
                    None => {}
                    Some(Refusal::Command(error)) => {
                        server
                            .clients
                            .get_mut(key)
                            .into_iter()
                            .for_each(|client| client.output.truncate(reply_start));
                        server.reply(key).error(error.to_string());
                    }
                    Some(Refusal::Transaction(error)) => {
                        outcome = Err(error);
                        break;
                    }
                }
            }
        });
        self.clients.set_executing(key, false);
        self.switch_aof_if_due();
        if let Some(client) = self.clients.get_mut(key) {
            client.last_command = "exec";
            if outcome.is_err() {
                discard_reply(client, start);
            }
        }
        self.clients.note_written(&self.log, key, before);
        outcome
    }

    /// Clears all session state, on disconnect or RESET.
    pub(crate) fn end_session(&mut self, key: ClientKey) {
        self.clients.unwatch(&mut self.keyspace, key);
        self.waits.queues.end_wait(&mut self.clients, &mut self.keyspace, key);
        self.registrar().forget_subscriptions(key);
        self.tracking.disable(&mut self.clients, &mut self.keyspace, key);
        self.counters.forget_monitor(key);
        if let Some(client) = self.clients.get_mut(key) {
            client.session = None;
        }
    }
}
