//! `KV RESTORE`: writes archived keys while clients are being served. See [`kv_protocol::backup::keys`].
//!
//! Progress markers and staged values are stored in the last database, where few applications see them. The token
//! of a staged value is its expiry time, which increases with every part.

use std::sync::LazyLock;

use kv_data::rdb::payload;
use kv_data::resp::Shortfall;
use kv_data::value::ValueRef;
use kv_protocol::backup::keys::{Answer, Counts, Job, NAMESPACE, REFUSED};
use kv_types::id::ClusterUid;
use kv_types::slot::{SLOT_COUNT, Slot, key_slot};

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

/// Runs a `KV RESTORE` request. The reply is held until the data that it describes is replicated.
pub(crate) fn run(server: &mut Server, client: ClientKey, args: Args<'_>) -> CommandResult {
    server.routing.check_target(&ClusterUid(args.text(3)?.to_owned()), number(args.at(4))?)?;
    let job: &Job = &serde_json::from_slice(args.at(5)).map_err(|_| CommandError::Syntax)?;
    if !server.routing.may_write() {
        return Err(Refusal::NotMaster.into());
    }
    let before = server.log.offset();
    let answer = match (args.at(2).to_ascii_lowercase().as_slice(), args.from(6)) {
        (b"probe", keys) if keys.len().is_multiple_of(2) => probe(server, job, keys.as_chunks().0),
        (b"fit", [bytes]) => {
            check_copies(number(bytes)?, STAGED_COPIES + RENAME_COPIES).map(|()| Answer::Written)
        }
        (b"stage", [key, token, commands]) => stage(server, job, key, number(token)?, commands),
        (b"write", entries) if entries.len().is_multiple_of(5) => write(server, job, entries.as_chunks().0),
        (b"count", []) => count(server, job),
        (b"clear", []) => clear(server),
        _ => Err(CommandError::Syntax),
    };
    let Server { clients, log, tunables, .. } = &mut *server;
    clients.note_read(log, tunables, client);
    clients.note_written(log, client, before);
    server.reply(client).bulk(&serde_json::to_vec(&answer?).unwrap_or_default());
    Ok(())
}

fn check_job(server: &Server, job: &Job) -> CommandResult {
    let Server { keyspace, routing, replication, .. } = server;
    if replication.site.is_standby() || (keyspace.is_active() && replication.active.writer.primary.is_some())
    {
        return Err(refused("keys can be restored only at the primary site"));
    }
    if keyspace.is_active() && !replication.active.writer.is_primary() {
        return Err(CommandError::text("TRYAGAIN this shard must first sync with all sites"));
    }
    routing.check_groups_agreed(keyspace)?;
    match routing.groups().groups == job.groups {
        true => Ok(()),
        false => Err(refused("the key groups have changed since the preview; run the restore again")),
    }
}

/// The key's slot. Fails unless this master serves it.
fn served_slot(server: &Server, job: &Job, key: &[u8]) -> Outcome<Slot> {
    let slot = job.groups.slot(key);
    match server.routing.route(slot, true, false, Side::default()) {
        Route::Here => Ok(slot),
        _ => Err(CommandError::text(format!("TRYAGAIN slot {slot} belongs to another shard"))),
    }
}

fn database(server: &Server, word: &[u8]) -> Outcome<usize> {
    match number(word)? {
        db if db < server.keyspace.databases() => Ok(db),
        db => Err(refused(format_args!("database {db} does not exist; raise the databases directive"))),
    }
}

fn now_in(server: &Server, db: usize) -> At {
    At { db, now: server.clock.unix_ms }
}

fn internal_db(server: &Server) -> usize {
    server.keyspace.databases() - 1
}

fn internal_key(server: &Server, slot: Slot, name: &str) -> Outcome<Vec<u8>> {
    let tag = TAGS.get(usize::from(slot)).unwrap_or(&0);
    let key = |padding: &str| format!("{{{padding}{tag}}}{NAMESPACE}{name}");
    // A leading zero byte does not change the tag's CRC, and keeps the tag out of groups with a numeric prefix.
    let mut keys = ["", "\0"].into_iter().map(|padding| key(padding).into_bytes());
    keys.find(|key| server.keyspace.groups().slot(key) == slot).ok_or_else(|| {
        refused(format_args!("the restore needs the key {}, which is in a key group", key("")))
    })
}

fn exists(server: &Server, db: usize, key: &[u8]) -> bool {
    server.keyspace.peek_entry(now_in(server, db), key).is_some()
}

fn staged_token(server: &Server, staged: &[u8]) -> u64 {
    server.keyspace.peek_entry(now_in(server, internal_db(server)), staged).map_or(0, |it| it.expire_at)
}

/// Whether a client's write to these slots would have to wait. Fails if the write would be rejected.
fn is_paused(server: &Server, flags: Flags, mut slots: impl Iterator<Item = Slot>) -> Outcome<bool> {
    let Server { pauses, clients, log, clock, .. } = server;
    match server.check_state(flags, flags) {
        Verdict::Refuse(error) | Verdict::Redirect(error) => Err(error),
        Verdict::Hold | Verdict::Queue => Ok(true),
        Verdict::Run => {
            Ok(slots.any(|slot| pauses.blocks_slot(slot)) || has_lagging_replica(clients, log, *clock))
        }
    }
}

fn execute(server: &mut Server, db: usize, words: &[&[u8]]) -> CommandResult {
    let outcome = if server.keyspace.is_active() {
        execute_at_site(server, db, Args::new(words)).map_err(|error| error.to_string())
    } else {
        let outcome = server.execute_silently(db, Args::new(words));
        outcome.map(|()| server.replicate(Cause::Client, db, words))
    };
    outcome.map_err(|why| {
        crate::warning!("A key cannot be restored: {why}");
        refused("a key cannot be restored; see this node's log for details")
    })
}

/// Runs a command as a write that reaches the other active-active sites.
fn execute_at_site(server: &mut Server, db: usize, args: Args<'_>) -> CommandResult {
    let spec = table::lookup(args.at(0)).ok_or(CommandError::Syntax)?;
    let Handler::Data(handler) = spec.handler else { return Err(CommandError::Syntax) };
    spec.check(args)?;
    server.run_data(Origin::SiteRestore { db }, (spec, handler), args).map(drop)
}

/// Fails if an active-active site would reject one of the commands after it has deleted the existing key.
fn check_field_ttls(server: &Server, bytes: &[u8]) -> CommandResult {
    let has_ttls = |args: Args<'_>| {
        let restored = args.is(0, "restore").then(|| payload::restore(args.at(3)).ok()).flatten();
        let value = restored.as_ref().map(|restored| ValueRef::from(&restored.value));
        args.is(0, "hpexpireat") || matches!(value, Some(ValueRef::Hash(hash)) if hash.first_expiry() != 0)
    };
    if server.keyspace.is_active() && commands(bytes)?.iter().any(|(words, _)| has_ttls(Args::new(words))) {
        return Err(refused(
            "an active-active site does not support the field TTLs of a hash; exclude that key",
        ));
    }
    Ok(())
}

/// Fails, and deletes the staged value, if this is an active-active site without the memory to rename it.
fn check_rename_memory(server: &mut Server, staged: &[u8]) -> CommandResult {
    let (keyspace, db) = (&server.keyspace, internal_db(server));
    let entry = keyspace.peek_entry(now_in(server, db), staged).filter(|_| keyspace.is_active());
    let Some(value) = entry.and_then(|entry| entry.value.resident()) else { return Ok(()) };
    let bytes = value.memory() + kv_data::active::hidden_memory(keyspace, db, staged);
    check_copies(bytes, RENAME_COPIES)
        .or_else(|error| execute(server, db, &[b"UNLINK", staged]).and(Err(error)))
}

/// Runs commands on `key` instead of the key that they name. If one fails, the incomplete value is deleted.
fn build(server: &mut Server, db: usize, key: &[u8], bytes: &[u8]) -> CommandResult {
    for (original, _) in commands(bytes)? {
        let (args, mut words) = (Args::new(&original), original.clone());
        for index in table::lookup(args.at(0)).into_iter().flat_map(|spec| spec.keys.indices(args)) {
            words.get_mut(index).into_iter().for_each(|word| *word = key);
        }
        // If expired fields were stored, their deletion could empty a staged hash between two parts.
        if args.is(0, "hpexpireat") && number::<u64>(args.at(2))? <= server.clock.unix_ms {
            words = [&[&b"HDEL"[..], key][..], args.from(5)].concat();
        }
        if let Err(error) = execute(server, db, &words) {
            return execute(server, db, &[b"UNLINK", key]).and(Err(error));
        }
    }
    Ok(())
}

fn probe(server: &Server, job: &Job, keys: &[[&[u8]; 2]]) -> Outcome {
    check_job(server, job)?;
    let size = |[db, key]: &[&[u8]; 2]| -> Outcome<Option<u64>> {
        served_slot(server, job, key)?;
        let entry = server.keyspace.peek_entry(now_in(server, database(server, db)?), key);
        Ok(entry.map(|entry| (key.len() + entry.stored_bytes()) as u64))
    };
    keys.iter().map(size).collect::<Outcome<_>>().map(Answer::Sizes)
}

fn stage(server: &mut Server, job: &Job, key: &[u8], token: u64, commands: &[u8]) -> Outcome {
    check_job(server, job)?;
    let slot = served_slot(server, job, key)?;
    if is_paused(server, Flags::WRITE | Flags::DENYOOM, [slot].into_iter())? {
        return Ok(Answer::Paused);
    }
    let (db, staged) = (internal_db(server), internal_key(server, slot, STAGED)?);
    check_field_ttls(server, commands)?;
    let present = staged_token(server, &staged);
    if token != 0 && token != present {
        return Ok(Answer::NeedsValue);
    }
    let next = (server.clock.unix_ms + STAGED_TTL_MS).max(present.saturating_add(1)).to_string();
    server.atomically(|server| {
        if token == 0 {
            execute(server, db, &[b"UNLINK", &staged])?;
        }
        build(server, db, &staged, commands)?;
        execute(server, db, &[b"PEXPIREAT", &staged, next.as_bytes()])
    })?;
    Ok(Answer::Staged(staged_token(server, &staged)))
}

fn write(server: &mut Server, job: &Job, entries: &[[&[u8]; 5]]) -> Outcome {
    check_job(server, job)?;
    let mut all = Vec::new();
    for &[db, key, ordinal, token, commands] in entries {
        let (db, slot) = (database(server, db)?, served_slot(server, job, key)?);
        all.push(Entry { db, key, slot, ordinal: number(ordinal)?, token: number(token)?, commands });
    }
    if is_paused(server, Flags::WRITE | Flags::DENYOOM, all.iter().map(|entry| entry.slot))? {
        return Ok(Answer::Paused);
    }
    for entries in all.chunk_by(|one, next| one.slot == next.slot) {
        let answer = server.atomically(|server| write_slot(server, job, entries))?;
        if answer != Answer::Written {
            return Ok(answer);
        }
    }
    Ok(Answer::Written)
}

/// Writes keys of one slot, and updates its progress marker even if only some of them were written.
fn write_slot(server: &mut Server, job: &Job, entries: &[Entry<'_>]) -> Outcome {
    let marker = internal_key(server, entries.first().map_or(0, |entry| entry.slot), MARKER)?;
    let before = read_marker(server, job, &marker)?;
    let mut counts = before;
    let outcome = (entries.iter().map(|entry| write_key(server, job, entry, &mut counts)))
        .find(|outcome| !matches!(outcome, Ok(Answer::Written)));
    if counts != before {
        let value = serde_json::to_vec(&(&job.id, counts)).unwrap_or_default();
        let expiry = (server.clock.unix_ms + MARKER_TTL_MS).to_string();
        let db = internal_db(server);
        execute(server, db, &[b"SET", &marker, &value, b"PXAT", expiry.as_bytes()])?;
    }
    outcome.unwrap_or(Ok(Answer::Written))
}

fn write_key(server: &mut Server, job: &Job, entry: &Entry<'_>, counts: &mut Counts) -> Outcome {
    let &Entry { db, key, slot, ordinal, token, commands } = entry;
    if ordinal != counts.total() {
        return Ok(if ordinal < counts.total() { Answer::Written } else { Answer::Gap });
    }
    let (internal, staged) = (internal_db(server), internal_key(server, slot, STAGED)?);
    if commands.is_empty() {
        counts.expired += 1;
    } else if !job.replaces && exists(server, db, key) {
        counts.existing += 1;
    } else {
        check_field_ttls(server, commands)?;
        if token != 0 {
            if token != staged_token(server, &staged) {
                return Ok(Answer::NeedsValue);
            }
            check_rename_memory(server, &staged)?;
            if db != internal {
                execute(server, internal, &[b"MOVE", &staged, db.to_string().as_bytes()])?;
            }
            execute(server, db, &[b"UNLINK", key])?;
            execute(server, db, &[b"RENAME", &staged, key])?;
        }
        build(server, db, key, commands)?;
        *(if exists(server, db, key) { &mut counts.restored } else { &mut counts.expired }) += 1;
    }
    if token != 0 && exists(server, internal, &staged) {
        execute(server, internal, &[b"UNLINK", &staged])?;
    }
    Ok(Answer::Written)
}

fn read_marker(server: &mut Server, job: &Job, marker: &[u8]) -> Outcome<Counts> {
    let (at, keyspace) = (now_in(server, internal_db(server)), &mut server.keyspace);
    keyspace.load_value(at, marker).map_err(|error| CommandError::text(format!("ERR {error}")))?;
    let text = keyspace.peek_entry(at, marker).and_then(|entry| entry.value.resident_string());
    let stored = text.and_then(|text| serde_json::from_slice::<(String, Counts)>(text).ok());
    Ok(stored.filter(|(id, _)| *id == job.id).map(|(_, counts)| counts).unwrap_or_default())
}

fn count(server: &mut Server, job: &Job) -> Outcome {
    let slots = server.routing.config().ok_or(Refusal::NotMaster)?.slots.clone();
    let mut sum = Counts::default();
    for slot in slots.iter() {
        let marker = internal_key(server, slot, MARKER)?;
        sum = sum.plus(read_marker(server, job, &marker)?);
    }
    Ok(Answer::Counts(slots, sum))
}

fn clear(server: &mut Server) -> Outcome {
    let slots = server.routing.config().ok_or(Refusal::NotMaster)?.slots.clone();
    let (db, mut keys) = (internal_db(server), Vec::new());
    for slot in slots.iter() {
        let names = [MARKER, STAGED].into_iter().filter_map(|name| internal_key(server, slot, name).ok());
        keys.extend(names.filter(|key| exists(server, db, key)).map(|key| (slot, key)));
    }
    if !keys.is_empty() && is_paused(server, Flags::WRITE, keys.iter().map(|(slot, _)| *slot))? {
        return Ok(Answer::Paused);
    }
    keys.iter().try_for_each(|(_, key)| execute(server, db, &[b"UNLINK", key]))?;
    Ok(Answer::Counts(slots, Counts::default()))
}
