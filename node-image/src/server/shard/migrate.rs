//! `MIGRATE`: moves keys to another server. Only the calling client blocks, but writes to the affected keys
//! are held until the keys have been deleted locally or are known to stay.

use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};

use crate::command::events::Events;
use crate::command::{Args, CommandError, CommandResult, CommandSpec, Flags};
use crate::keyspace::{At, ExpiryMode};
use crate::memory::budget;
use crate::migrate_sender::{MigrateSender, Parcel, Receipt};
use crate::outside::Login;
use crate::persist::rdb::payload;
use crate::resp::encode;
use crate::server::{Blocked, Cause, ClientKey, Event, Mailbox, Server};

/// Maximum number of concurrent target servers.
const MAX_TARGETS: usize = 64;

/// How long an idle connection to a target is cached.
const KEPT: Duration = Duration::from_secs(10);

/// A client's `MIGRATE` request.
#[derive(Debug)]
pub(crate) struct Migrate<'a> {
    /// The host and port of the target.
    pub(crate) target: (String, u16),
    pub(crate) db: u64,
    pub(crate) timeout: Duration,
    pub(crate) copy: bool,
    pub(crate) replace: bool,
    pub(crate) login: Option<Login>,
    pub(crate) keys: Vec<&'a [u8]>,
}

/// Keys that are being sent to other servers.
#[derive(Debug, Default)]
pub(crate) struct Migrations {
    senders: BTreeMap<(String, u16), (MigrateSender, Instant)>,
    under_way: BTreeMap<u64, Migration>,
    /// Keys locked against writes, by database.
    locked: BTreeMap<usize, HashSet<Box<[u8]>>>,
    next_id: u64,
}

#[derive(Debug)]
struct Migration {
    client: ClientKey,
    /// The client's ID. Its `ClientKey` may have been reused by the time the migration completes.
    client_id: u64,
    db: usize,
    keys: Vec<Box<[u8]>>,
    copy: bool,
    receipt: Option<Receipt>,
}

impl Migrations {
    /// Whether no migration is in progress.
    pub(crate) fn is_idle(&self) -> bool {
        self.under_way.is_empty()
    }

    /// Whether a command would change a key that is being sent.
    #[inline(always)]
    pub(in crate::server) fn hold(&self, spec: &CommandSpec, args: Args<'_>) -> bool {
        !self.locked.is_empty() && self.writes_locked(spec, args)
    }

    fn writes_locked(&self, spec: &CommandSpec, args: Args<'_>) -> bool {
        let may_write = spec.flags.contains(Flags::WRITE)
            || (spec.flags.contains(Flags::MAY_REPLICATE) && !spec.flags.contains(Flags::PUBSUB));
        if !may_write {
            return false;
        }
        let mut keys = spec.keys.indices(args).peekable();
        // Check all databases: a transaction can select another database, and MOVE and COPY can write across databases.
        keys.peek().is_none()
            || keys.any(|at| self.locked.values().any(|locked| locked.contains(args.at(at))))
    }

    fn lock(&mut self, db: usize, keys: &[Box<[u8]>]) {
        self.locked.entry(db).or_default().extend(keys.iter().cloned());
    }

    fn unlock(&mut self, db: usize, keys: &[Box<[u8]>]) {
        if let Some(locked) = self.locked.get_mut(&db) {
            keys.iter().for_each(|key| _ = locked.remove(key));
            if locked.is_empty() {
                self.locked.remove(&db);
            }
        }
    }

    /// Number of target servers for which MIGRATE has a cached connection.
    pub(crate) fn target_count(&self) -> usize {
        self.senders.len()
    }

    fn send_parcel(
        &mut self,
        mailbox: &Mailbox,
        target: (String, u16),
        parcel: Parcel,
        now: Instant,
    ) -> CommandResult {
        if let Some((sender, used)) = self.senders.get_mut(&target) {
            *used = now;
            sender.send(parcel);
            return Ok(());
        }
        if self.senders.len() >= MAX_TARGETS {
            return Err(CommandError::text(format!(
                "ERR keys are already being migrated to {MAX_TARGETS} other servers; try again in {} s",
                KEPT.as_secs()
            )));
        }
        let mailbox = mailbox.clone();
        let sender =
            MigrateSender::start(target.clone(), move |receipt| mailbox.send(Event::Migrated(receipt)))
                .map_err(|error| {
                    CommandError::text(format!("ERR cannot start a thread for MIGRATE: {error}"))
                })?;
        sender.send(parcel);
        self.senders.insert(target, (sender, now));
        Ok(())
    }
}

impl Server {
    /// Sends keys to another server and replies to the client once they have arrived. Fails if a thread
    /// cannot be spawned.
    pub(crate) fn migrate(&mut self, key: ClientKey, asked: Migrate<'_>) -> CommandResult {
        let Some(client) = self.clients.get(key) else { return Ok(()) };
        let (db, client_id) = (client.db, client.id);
        let (mut requests, mut keys) = (Vec::new(), Vec::new());
        let at = At { db, now: self.clock.unix_ms };
        let name: &[u8] = if self.tunables.cluster_enabled { b"RESTORE-ASKING" } else { b"RESTORE" };
        for key in &asked.keys {
            let Some(entry) = self.keyspace.peek_entry(at, key) else { continue };
            // The payload is built first, and then copied into the request.
            budget::check(2 * entry.loaded_bytes(), requests.len())?;
            // The expiry is sent as an absolute time, because the transfer may be slow.
            let (time, payload) = (
                entry.expire_at.to_string(),
                self.keyspace
                    .with_resident(&entry, |entry| payload::dump_in(self.keyspace.dialect(), entry.value))?,
            );
            let words: [&[u8]; 6] = [name, key, time.as_bytes(), &payload, b"ABSTTL", b"REPLACE"];
            encode(&mut requests, words.get(..5 + usize::from(asked.replace)).unwrap_or(&words));
            keys.push(Box::from(*key));
        }
        if keys.is_empty() {
            self.reply(key).simple("NOKEY");
            return Ok(());
        }
        self.shard.migrations.next_id += 1;
        let id = self.shard.migrations.next_id;
        let parcel = Parcel {
            id,
            login: asked.login,
            tls: self.tls.peer_identity(&self.config, &self.routing).filter(|_| !self.routing.is_managed()),
            db: asked.db,
            timeout: asked.timeout,
            requests,
            count: keys.len(),
        };
        self.shard.migrations.send_parcel(&self.mailbox, asked.target, parcel, self.clock.instant)?;
        if !asked.copy {
            self.shard.migrations.lock(db, &keys);
        }
        let migration = Migration { client: key, client_id, db, keys, copy: asked.copy, receipt: None };
        self.shard.migrations.under_way.insert(id, migration);
        if let Some(client) = self.clients.get_mut(key) {
            client.blocked = Some(Blocked::Migrate);
        }
        Ok(())
    }

    /// Handles the target's reply.
    pub(in crate::server) fn on_migrated(&mut self, receipt: Receipt) {
        if let Some(migration) = self.shard.migrations.under_way.get_mut(&receipt.id) {
            migration.receipt = Some(receipt);
        }
        self.settle_migrations();
        self.heed_replicas(); // the next MIGRATE may follow immediately
    }

    /// Completes migrations whose target has replied. If writes are paused, the keys stay locked until they
    /// resume.
    pub(super) fn settle_migrations(&mut self) {
        let over: Vec<u64> = self
            .shard
            .migrations
            .under_way
            .iter()
            .filter(|(_, migration)| {
                migration.receipt.is_some() && (migration.copy || !self.pauses.blocks_writes())
            })
            .map(|(id, _)| *id)
            .collect();
        for id in over {
            if let Some(migration) = self.shard.migrations.under_way.remove(&id) {
                self.end_migration(migration);
            }
        }
    }

    fn end_migration(&mut self, migration: Migration) {
        let Migration { client, client_id, db, keys, copy, receipt } = migration;
        let Some(Receipt { taken, mut error, .. }) = receipt else { return };
        if !copy {
            self.shard.migrations.unlock(db, &keys);
            let taken = keys.iter().zip(taken).filter(|(_, taken)| *taken);
            let gone: Vec<&[u8]> = taken.map(|(key, _)| &**key).collect();
            if self.may_remove_keys() {
                self.delete_migrated(db, &gone);
            } else if !gone.is_empty() {
                let text =
                    "ERR this node is no longer a master: the keys now exist both here and on the target";
                error.get_or_insert(text.to_owned());
            }
            self.retry_held();
        }
        if self.clients.get(client).is_none_or(|found| found.id != client_id) {
            return;
        }
        self.clients.unblock(client);
        let offset = self.log.offset();
        if let Some(client) = self.clients.get_mut(client) {
            client.write_offset = offset;
        }
        match error {
            Some(text) => self.reply(client).error(&text),
            None => self.reply(client).ok(),
        }
    }

    fn delete_migrated(&mut self, db: usize, keys: &[&[u8]]) {
        let at = At { db, now: self.clock.unix_ms };
        // A key that has expired in the meantime must be removed on the replicas as well.
        self.keyspace.set_expiry_mode(ExpiryMode::Ignore);
        let lazily = self.keyspace.lazily().server_del;
        let mut words: Vec<&[u8]> = vec![b"DEL"];
        words.extend(keys.iter().filter(|key| self.keyspace.delete(at, key, lazily)));
        if words.len() > 1 {
            self.keyspace.settle_touched(true);
            self.stats.dirty += words.len() as u64 - 1;
            self.replicate(Cause::Client, db, &words);
            if self.notifies_events() {
                words
                    .iter()
                    .skip(1)
                    .for_each(|key| self.notify_event(db, key, (Events::GENERIC, "del"), None));
            }
        }
    }

    /// Called periodically to close idle connections.
    pub(in crate::server) fn tick_migrations(&mut self) {
        self.settle_migrations();
        let now = self.clock.instant;
        self.shard.migrations.senders.retain(|_, (_, used)| now.saturating_duration_since(*used) < KEPT);
    }
}
