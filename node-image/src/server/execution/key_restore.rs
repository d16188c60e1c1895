//! `KV RESTORE`: writes archived keys while clients are being served. See [`kv_core::backup::keys`].
//!
//! Progress markers and staged values are stored in the last database, where few applications see them. The token
//! of a staged value is its expiry time, which increases with every part.

use std::sync::LazyLock;

use kv_core::backup::keys::{Answer, Counts, Job, NAMESPACE, REFUSED};
use kv_core::id::ClusterUid;
use kv_core::slot::{SLOT_COUNT, Slot, key_slot};
use kv_data::rdb::payload;
use kv_data::resp::Shortfall;
use kv_data::value::ValueRef;

use super::run::Origin;
use crate::command::{Args, CommandError, CommandResult, Flags, Handler, table};
use crate::keyspace::At;
use crate::memory::budget;
use crate::server::gate::verdict::Verdict;
use crate::server::replication::sites::{commands, has_lagging_replica};
use crate::server::{Cause, ClientKey, Refusal, Route, Server, Side};

/// The TTLs of progress markers and staged values, which remove the remains of an abandoned restore.
const MARKER_TTL_MS: u64 = 30 * 24 * 3600 * 1000;
const STAGED_TTL_MS: u64 = 3600 * 1000;

/// At an active-active site, renaming a staged value copies it into two updates, the replication stream and the AOF
/// buffer.
const RENAME_COPIES: usize = 4;
/// The staged value itself, and a margin for the preview's estimate of its size.
const STAGED_COPIES: usize = 2;

const MARKER: &str = "progress";
const STAGED: &str = "value";

/// For each slot, a number that hashes to it.
static TAGS: LazyLock<Vec<u32>> = LazyLock::new(|| {
    let (mut tags, mut missing, mut number) = (vec![0; SLOT_COUNT.into()], SLOT_COUNT, 0);
    while missing > 0 {
        number += 1;
        let slot = key_slot(itoa::Buffer::new().format(number).as_bytes());
        if let Some(tag) = tags.get_mut(usize::from(slot)).filter(|tag| **tag == 0) {
            (*tag, missing) = (number, missing - 1);
        }
    }
    tags
});

type Outcome<T = Answer> = Result<T, CommandError>;

fn refused(why: impl std::fmt::Display) -> CommandError {
    CommandError::text(format!("{REFUSED} {why}"))
}

fn check_copies(bytes: usize, copies: usize) -> CommandResult {
    budget::check_incoming(copies.saturating_mul(bytes), 0).map_err(|Shortfall { needed, available }| {
        refused(format_args!(
            "replicating the largest key to the other sites needs {needed} bytes of memory, but only {available} are \
             available; raise the memory limit, or exclude that key"
        ))
    })
}

fn number<T: std::str::FromStr>(word: &[u8]) -> Outcome<T> {
    std::str::from_utf8(word).ok().and_then(|text| text.parse().ok()).ok_or(CommandError::NotInteger)
}

/// The arguments of `WRITE` for one key.
struct Entry<'a> {
    db: usize,
    key: &'a [u8],
    slot: Slot,
    ordinal: u64,
    token: u64,
    commands: &'a [u8],
}

/// One `KV RESTORE` request.
pub(crate) struct KeyRestore<'a> {
    server: &'a mut Server,
    job: Job,
}

impl<'a> KeyRestore<'a> {
    /// Fails if the request is for another cluster or shard.
    pub(crate) fn new(server: &'a mut Server, args: Args<'_>) -> Outcome<Self> {
        server.routing.check_target(&ClusterUid(args.text(3)?.to_owned()), number(args.at(4))?)?;
        let job = serde_json::from_slice(args.at(5)).map_err(|_| CommandError::Syntax)?;
        Ok(Self { server, job })
    }

    /// Runs the request. The reply is held until the data that it describes is replicated.
    pub(crate) fn run(mut self, client: ClientKey, args: Args<'_>) -> CommandResult {
        if !self.server.routing.may_write() {
            return Err(Refusal::NotMaster.into());
        }
        let before = self.server.log.offset();
        let answer = match (args.at(2).to_ascii_lowercase().as_slice(), args.from(6)) {
            (b"probe", keys) if keys.len().is_multiple_of(2) => self.probe(keys.as_chunks().0),
            (b"fit", [bytes]) => {
                check_copies(number(bytes)?, STAGED_COPIES + RENAME_COPIES).map(|()| Answer::Written)
            }
            (b"stage", [key, token, commands]) => self.stage(key, number(token)?, commands),
            (b"write", entries) if entries.len().is_multiple_of(5) => self.write(entries.as_chunks().0),
            (b"count", []) => self.count(),
            (b"clear", []) => self.clear(),
            _ => Err(CommandError::Syntax),
        };
        let Server { clients, log, tunables, .. } = &mut *self.server;
        clients.note_read(log, tunables, client);
        clients.note_written(log, client, before);
        self.server.reply(client).bulk(&serde_json::to_vec(&answer?).unwrap_or_default());
        Ok(())
    }

    fn check_job(&self) -> CommandResult {
        let Server { keyspace, routing, replication, .. } = &*self.server;
        if replication.site.is_standby()
            || (keyspace.is_active() && replication.active.writer.primary.is_some())
        {
            return Err(refused("keys can be restored only at the primary site"));
        }
        if keyspace.is_active() && !replication.active.writer.is_primary() {
            return Err(CommandError::text("TRYAGAIN this shard must first sync with all sites"));
        }
        routing.check_groups_agreed(keyspace)?;
        match routing.groups().groups == self.job.groups {
            true => Ok(()),
            false => Err(refused("the key groups have changed since the preview; run the restore again")),
        }
    }

    /// The key's slot. Fails unless this master serves it.
    fn slot(&self, key: &[u8]) -> Outcome<Slot> {
        let slot = self.job.groups.slot(key);
        match self.server.routing.route(slot, true, false, Side::default()) {
            Route::Here => Ok(slot),
            _ => Err(CommandError::text(format!("TRYAGAIN slot {slot} belongs to another shard"))),
        }
    }

    fn database(&self, word: &[u8]) -> Outcome<usize> {
        match number(word)? {
            db if db < self.server.keyspace.databases() => Ok(db),
            db => Err(refused(format_args!("database {db} does not exist; raise the databases directive"))),
        }
    }

    fn at(&self, db: usize) -> At {
        At { db, now: self.server.clock.unix_ms }
    }

    fn internal_db(&self) -> usize {
        self.server.keyspace.databases() - 1
    }

    fn internal_key(&self, slot: Slot, name: &str) -> Outcome<Vec<u8>> {
        let tag = TAGS.get(usize::from(slot)).unwrap_or(&0);
        let key = |padding: &str| format!("{{{padding}{tag}}}{NAMESPACE}{name}");
        // A leading zero byte does not change the tag's CRC, and keeps the tag out of groups with a numeric prefix.
        let mut keys = ["", "\0"].into_iter().map(|padding| key(padding).into_bytes());
        keys.find(|key| self.server.keyspace.groups().slot(key) == slot).ok_or_else(|| {
            refused(format_args!("the restore needs the key {}, which is in a key group", key("")))
        })
    }

    fn exists(&self, db: usize, key: &[u8]) -> bool {
        self.server.keyspace.peek_entry(self.at(db), key).is_some()
    }

    fn token(&self, staged: &[u8]) -> u64 {
        self.server.keyspace.peek_entry(self.at(self.internal_db()), staged).map_or(0, |it| it.expire_at)
    }

    /// Whether a client's write to these slots would have to wait. Fails if the write would be rejected.
    fn is_paused(&self, flags: Flags, mut slots: impl Iterator<Item = Slot>) -> Outcome<bool> {
        let Server { pauses, clients, log, clock, .. } = &*self.server;
        match self.server.check_state(flags, flags) {
            Verdict::Refuse(error) | Verdict::Redirect(error) => Err(error),
            Verdict::Hold | Verdict::Queue => Ok(true),
            Verdict::Run => {
                Ok(slots.any(|slot| pauses.blocks_slot(slot)) || has_lagging_replica(clients, log, *clock))
            }
        }
    }

    fn execute(&mut self, db: usize, words: &[&[u8]]) -> CommandResult {
        let outcome = if self.server.keyspace.is_active() {
            self.execute_at_site(db, Args::new(words)).map_err(|error| error.to_string())
        } else {
            let outcome = self.server.execute_silently(db, Args::new(words));
            outcome.map(|()| self.server.replicate(Cause::Client, db, words))
        };
        outcome.map_err(|why| {
            crate::warning!("A key cannot be restored: {why}");
            refused("a key cannot be restored; see this node's log for details")
        })
    }

    /// Runs a command as a write that reaches the other active-active sites.
    fn execute_at_site(&mut self, db: usize, args: Args<'_>) -> CommandResult {
        let spec = table::lookup(args.at(0)).ok_or(CommandError::Syntax)?;
        let Handler::Data(handler) = spec.handler else { return Err(CommandError::Syntax) };
        spec.check(args)?;
        self.server.run_data(Origin::SiteRestore { db }, (spec, handler), args).map(drop)
    }

    /// Fails if an active-active site would reject one of the commands after it has deleted the existing key.
    fn check_field_ttls(&self, bytes: &[u8]) -> CommandResult {
        let has_ttls = |args: Args<'_>| {
            let restored = args.is(0, "restore").then(|| payload::restore(args.at(3)).ok()).flatten();
            let value = restored.as_ref().map(|restored| ValueRef::from(&restored.value));
            args.is(0, "hpexpireat")
                || matches!(value, Some(ValueRef::Hash(hash)) if hash.first_expiry() != 0)
        };
        if self.server.keyspace.is_active()
            && commands(bytes)?.iter().any(|(words, _)| has_ttls(Args::new(words)))
        {
            return Err(refused(
                "an active-active site does not support the field TTLs of a hash; exclude that key",
            ));
        }
        Ok(())
    }

    /// Fails, and deletes the staged value, if this is an active-active site without the memory to rename it.
    fn check_rename_memory(&mut self, staged: &[u8]) -> CommandResult {
        let (keyspace, db) = (&self.server.keyspace, self.internal_db());
        let entry = keyspace.peek_entry(self.at(db), staged).filter(|_| keyspace.is_active());
        let Some(value) = entry.and_then(|entry| entry.value.resident()) else { return Ok(()) };
        let bytes = value.memory() + kv_data::active::hidden_memory(keyspace, db, staged);
        check_copies(bytes, RENAME_COPIES)
            .or_else(|error| self.execute(db, &[b"UNLINK", staged]).and(Err(error)))
    }

    /// Runs commands on `key` instead of the key that they name. If one fails, the incomplete value is deleted.
    fn build(&mut self, db: usize, key: &[u8], bytes: &[u8]) -> CommandResult {
        for (original, _) in commands(bytes)? {
            let (args, mut words) = (Args::new(&original), original.clone());
            for index in table::lookup(args.at(0)).into_iter().flat_map(|spec| spec.keys.indices(args)) {
                words.get_mut(index).into_iter().for_each(|word| *word = key);
            }
            // If expired fields were stored, their deletion could empty a staged hash between two parts.
            if args.is(0, "hpexpireat") && number::<u64>(args.at(2))? <= self.server.clock.unix_ms {
                words = [&[&b"HDEL"[..], key][..], args.from(5)].concat();
            }
            if let Err(error) = self.execute(db, &words) {
                return self.execute(db, &[b"UNLINK", key]).and(Err(error));
            }
        }
        Ok(())
    }

    fn probe(&self, keys: &[[&[u8]; 2]]) -> Outcome {
        self.check_job()?;
        let size = |[db, key]: &[&[u8]; 2]| -> Outcome<Option<u64>> {
            self.slot(key)?;
            let entry = self.server.keyspace.peek_entry(self.at(self.database(db)?), key);
            Ok(entry.map(|entry| (key.len() + entry.stored_bytes()) as u64))
        };
        keys.iter().map(size).collect::<Outcome<_>>().map(Answer::Sizes)
    }

    fn stage(&mut self, key: &[u8], token: u64, commands: &[u8]) -> Outcome {
        self.check_job()?;
        let slot = self.slot(key)?;
        if self.is_paused(Flags::WRITE | Flags::DENYOOM, [slot].into_iter())? {
            return Ok(Answer::Paused);
        }
        let (db, staged) = (self.internal_db(), self.internal_key(slot, STAGED)?);
        self.check_field_ttls(commands)?;
        let present = self.token(&staged);
        if token != 0 && token != present {
            return Ok(Answer::NeedsValue);
        }
        let next = (self.server.clock.unix_ms + STAGED_TTL_MS).max(present.saturating_add(1)).to_string();
        self.atomically(|restore| {
            if token == 0 {
                restore.execute(db, &[b"UNLINK", &staged])?;
            }
            restore.build(db, &staged, commands)?;
            restore.execute(db, &[b"PEXPIREAT", &staged, next.as_bytes()])
        })?;
        Ok(Answer::Staged(self.token(&staged)))
    }

    fn write(&mut self, entries: &[[&[u8]; 5]]) -> Outcome {
        self.check_job()?;
        let mut all = Vec::new();
        for &[db, key, ordinal, token, commands] in entries {
            let (db, slot) = (self.database(db)?, self.slot(key)?);
            all.push(Entry { db, key, slot, ordinal: number(ordinal)?, token: number(token)?, commands });
        }
        if self.is_paused(Flags::WRITE | Flags::DENYOOM, all.iter().map(|entry| entry.slot))? {
            return Ok(Answer::Paused);
        }
        for entries in all.chunk_by(|one, next| one.slot == next.slot) {
            let answer = self.atomically(|restore| restore.write_slot(entries))?;
            if answer != Answer::Written {
                return Ok(answer);
            }
        }
        Ok(Answer::Written)
    }

    /// Writes keys of one slot, and updates its progress marker even if only some of them were written.
    fn write_slot(&mut self, entries: &[Entry<'_>]) -> Outcome {
        let marker = self.internal_key(entries.first().map_or(0, |entry| entry.slot), MARKER)?;
        let before = self.read_marker(&marker)?;
        let mut counts = before;
        let outcome = (entries.iter().map(|entry| self.write_key(entry, &mut counts)))
            .find(|outcome| !matches!(outcome, Ok(Answer::Written)));
        if counts != before {
            let value = serde_json::to_vec(&(&self.job.id, counts)).unwrap_or_default();
            let expiry = (self.server.clock.unix_ms + MARKER_TTL_MS).to_string();
            self.execute(self.internal_db(), &[b"SET", &marker, &value, b"PXAT", expiry.as_bytes()])?;
        }
        outcome.unwrap_or(Ok(Answer::Written))
    }

    fn write_key(&mut self, entry: &Entry<'_>, counts: &mut Counts) -> Outcome {
        let &Entry { db, key, slot, ordinal, token, commands } = entry;
        if ordinal != counts.total() {
            return Ok(if ordinal < counts.total() { Answer::Written } else { Answer::Gap });
        }
        let (internal, staged) = (self.internal_db(), self.internal_key(slot, STAGED)?);
        if commands.is_empty() {
            counts.expired += 1;
        } else if !self.job.replaces && self.exists(db, key) {
            counts.existing += 1;
        } else {
            self.check_field_ttls(commands)?;
            if token != 0 {
                if token != self.token(&staged) {
                    return Ok(Answer::NeedsValue);
                }
                self.check_rename_memory(&staged)?;
                if db != internal {
                    self.execute(internal, &[b"MOVE", &staged, db.to_string().as_bytes()])?;
                }
                self.execute(db, &[b"UNLINK", key])?;
                self.execute(db, &[b"RENAME", &staged, key])?;
            }
            self.build(db, key, commands)?;
            *(if self.exists(db, key) { &mut counts.restored } else { &mut counts.expired }) += 1;
        }
        if token != 0 && self.exists(internal, &staged) {
            self.execute(internal, &[b"UNLINK", &staged])?;
        }
        Ok(Answer::Written)
    }

    fn read_marker(&mut self, marker: &[u8]) -> Outcome<Counts> {
        let (at, keyspace) = (self.at(self.internal_db()), &mut self.server.keyspace);
        keyspace.load_value(at, marker).map_err(|error| CommandError::text(format!("ERR {error}")))?;
        let text = keyspace.peek_entry(at, marker).and_then(|entry| entry.value.resident_string());
        let stored = text.and_then(|text| serde_json::from_slice::<(String, Counts)>(text).ok());
        Ok(stored.filter(|(id, _)| *id == self.job.id).map(|(_, counts)| counts).unwrap_or_default())
    }

    fn count(&mut self) -> Outcome {
        let slots = self.server.routing.config().ok_or(Refusal::NotMaster)?.slots.clone();
        let mut sum = Counts::default();
        for slot in slots.iter() {
            sum = sum.plus(self.read_marker(&self.internal_key(slot, MARKER)?)?);
        }
        Ok(Answer::Counts(slots, sum))
    }

    fn clear(&mut self) -> Outcome {
        let slots = self.server.routing.config().ok_or(Refusal::NotMaster)?.slots.clone();
        let (db, mut keys) = (self.internal_db(), Vec::new());
        for slot in slots.iter() {
            let names = [MARKER, STAGED].into_iter().filter_map(|name| self.internal_key(slot, name).ok());
            keys.extend(names.filter(|key| self.exists(db, key)).map(|key| (slot, key)));
        }
        if !keys.is_empty() && self.is_paused(Flags::WRITE, keys.iter().map(|(slot, _)| *slot))? {
            return Ok(Answer::Paused);
        }
        keys.iter().try_for_each(|(_, key)| self.execute(db, &[b"UNLINK", key]))?;
        Ok(Answer::Counts(slots, Counts::default()))
    }

    /// Replicates everything that `work` writes as one transaction.
    fn atomically<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> T {
        let begins = self.server.log.begin_group();
        let result = work(self);
        if begins {
            self.server.log.end_group();
        }
        result
    }
}
