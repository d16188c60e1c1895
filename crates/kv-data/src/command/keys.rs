//! Commands on keys of any type: existence, type, renaming, moving and removal.

use super::data::loaded;
use super::{Args, CommandError, CommandResult, Ctx, DataHandler, Event, help};
use crate::keyspace::{At, Expire, Tracking};
use crate::types;
use crate::value::Value;

crate::commands! { DataHandler, Generic;
    "del" -2 [WRITE DELETES] => |ctx, args| delete(ctx, args, ctx.keyspace.lazily().user_del),
        keys: ALL [Overwrite(RM DELETE)], acl: [KEYSPACE], proxy: Split(Count), merge: Whole,
        summary: "Deletes the specified keys.", usage: "key...", since: "1.0.0",
        complexity: "O(N), where N is the number of keys. Freeing their elements takes additional time.",
        tips: "request_policy:multi_shard response_policy:agg_sum";
    "unlink" -2 [WRITE DELETES FAST] => |ctx, args| delete(ctx, args, true),
        keys: ALL [Overwrite(RM DELETE)], acl: [KEYSPACE], proxy: Split(Count), merge: Whole,
        summary: "Like DEL, but can free memory asynchronously.", usage: "key...", since: "4.0.0",
        complexity: "O(N), where N is the number of keys. Large values are freed in the background.",
        tips: "request_policy:multi_shard response_policy:agg_sum";
    "exists" -2 [READONLY FAST] => exists, keys: ALL [Metadata(RO)], acl: [KEYSPACE], proxy: Split(Count),
        summary: "Returns how many of the specified keys exist.", usage: "key...", since: "1.0.0",
        complexity: "O(N), where N is the number of arguments.", tips: "request_policy:multi_shard response_policy:agg_sum",
        history: ["3.0.3" "Accepts multiple keys."];
    "touch" -2 [READONLY FAST] => touch, keys: ALL [Metadata(RO)], acl: [KEYSPACE], proxy: Split(Count),
        summary: "Updates the last access time of keys, and returns how many exist.",
        usage: "key...", since: "3.2.1", complexity: "O(N), where N is the number of arguments.",
        tips: "request_policy:multi_shard response_policy:agg_sum";
    "type" 2 [READONLY FAST] => type_, keys: FIRST [Metadata(RO)], acl: [KEYSPACE], proxy: Forward,
        summary: "Returns a key's data type.", usage: "key", since: "1.0.0", complexity: "O(1)";
    "rename" 3 [WRITE] => rename, keys: TWO [Value(RW ACCESS DELETE), Overwrite(OW UPDATE)], acl: [KEYSPACE],
        proxy: Forward, merge: Whole,
        summary: "Renames a key, replacing any key that has the new name.", usage: "key newkey", since: "1.0.0",
        complexity: "O(1) for a collection. O(N) for a string, where N is its length in bytes.";
    "renamenx" 3 [WRITE FAST] => renamenx, keys: TWO [Value(RW ACCESS DELETE), Overwrite(OW INSERT)], acl: [KEYSPACE],
        proxy: Forward, merge: Whole,
        summary: "Renames a key if no key has the new name.", usage: "key newkey", since: "1.0.0",
        complexity: "O(1) for a collection. O(N) for a string, where N is its length in bytes.",
        history: ["3.2.0" "A key can be renamed to itself without an error."];
    "copy" -3 [WRITE DENYOOM] => copy, keys: TWO [Value(RO ACCESS), Overwrite(OW UPDATE)],
        scope: Databases(databases_of_copy), acl: [KEYSPACE], proxy: Forward, merge: Conditional,
        summary: "Copies a key to a destination key.", usage: "source destination [DB destination-db] [REPLACE]",
        since: "6.2.0", complexity: "O(N), where N is the size of the value in bytes.";
    "move" 3 [WRITE FAST] => move_, keys: FIRST [Value(RW ACCESS UPDATE)], scope: Databases(|_| vec![2]),
        acl: [KEYSPACE], proxy: Forward, merge: Conditional,
        summary: "Moves a key from the selected database to the specified one.", usage: "key db", since: "1.0.0",
        complexity: "O(1) for a collection. O(N) for a string, where N is its length in bytes.";
    "flushdb" -1 [WRITE DELETES] => flushdb, keys: None, acl: [KEYSPACE DANGEROUS], proxy: Masters(First), merge: Whole,
        summary: "Deletes every key in the selected database.", usage: "[ASYNC | SYNC]", since: "1.0.0",
        complexity: "O(N), where N is the number of keys. With ASYNC, memory is freed in the background.",
        tips: "request_policy:all_shards response_policy:all_succeeded",
        history: ["4.0.0" "New option: ASYNC.", "6.2.0" "New option: SYNC."];
    "flushall" -1 [WRITE DELETES] => flushall, keys: None, scope: AllDatabases, acl: [KEYSPACE DANGEROUS],
        proxy: Masters(First), merge: Whole,
        summary: "Deletes every key in every database.", usage: "[ASYNC | SYNC]", since: "1.0.0",
        complexity: "O(N), where N is the number of keys. With ASYNC, memory is freed in the background.",
        tips: "request_policy:all_shards response_policy:all_succeeded",
        history: ["4.0.0" "New option: ASYNC.", "6.2.0" "New option: SYNC."];
    "swapdb" 3 [WRITE FAST] => swapdb, keys: None, scope: Databases(|_| vec![1, 2]), acl: [KEYSPACE DANGEROUS],
        proxy: Masters(First), merge: Never(NO_KEYS),
        summary: "Swaps the contents of two databases.", usage: "index1 index2", since: "4.0.0",
        complexity: "O(N), where N is the number of keys that clients are watching or blocked on.";
    "object" -2 [READONLY NO_KEYMISS] => object, keys: SECOND, acl: [], proxy: AtMaster,
        summary: "Shows how the value of a key is stored.", usage: "", since: "2.2.3",
        complexity: "Depends on the subcommand.",
        subcommands: {
            "object|encoding" 3 [READONLY NO_KEYMISS], keys: SECOND [Value(RO)], acl: [KEYSPACE], proxy: AtMaster,
                summary: "Returns the encoding used to store a value.", usage: "key", since: "2.2.3", complexity: "O(1)",
                tips: "nondeterministic_output";
            "object|freq" 3 [READONLY NO_KEYMISS], keys: SECOND [Metadata(RO)], acl: [KEYSPACE], proxy: AtMaster,
                summary: "Returns a key's LFU access frequency, on a logarithmic scale.", usage: "key", since: "4.0.0",
                complexity: "O(1)", tips: "nondeterministic_output";
            "object|help" 2 [LOADING STALE], keys: None, acl: [KEYSPACE], proxy: AtMaster,
                summary: "Lists the subcommands.", usage: "", since: "6.2.0", complexity: "O(1)";
            "object|idletime" 3 [READONLY NO_KEYMISS], keys: SECOND [Metadata(RO)], acl: [KEYSPACE], proxy: AtMaster,
                summary: "Returns a key's idle time in seconds.", usage: "key", since: "2.2.3",
                complexity: "O(1)", tips: "nondeterministic_output";
            "object|refcount" 3 [READONLY NO_KEYMISS], keys: SECOND [Metadata(RO)], acl: [KEYSPACE], proxy: AtMaster,
                summary: "Returns a value's reference count.", usage: "key", since: "2.2.3", complexity: "O(1)",
                tips: "nondeterministic_output";
        };
}

fn delete(ctx: &mut Ctx<'_>, args: Args<'_>, lazily: bool) -> CommandResult {
    let at = ctx.at();
    let mut removed = 0;
    for key in args.from(1) {
        if ctx.keyspace.delete(at, key, lazily) {
            ctx.changed(key, Event::DEL, 1);
            removed += 1;
        }
    }
    ctx.reply.count(removed);
    Ok(())
}

fn touch(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let at = ctx.at();
    let found = args.from(1).iter().filter(|key| ctx.keyspace.use_entry(at, key).is_some()).count();
    ctx.reply.count(found);
    Ok(())
}

fn exists(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let at = ctx.at();
    let found = args.from(1).iter().filter(|key| ctx.keyspace.find_entry(at, key).is_some()).count();
    ctx.reply.count(found);
    Ok(())
}

fn type_(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let at = ctx.at();
    let name = ctx.keyspace.find_entry(at, args.at(1)).map_or("none", |entry| entry.type_name());
    ctx.reply.simple(name);
    Ok(())
}

/// Renames a key. Unless `replace` is set, the destination must not exist. Returns whether the key was
/// renamed.
fn rename_key(ctx: &mut Ctx<'_>, args: Args<'_>, replace: bool) -> Result<bool, CommandError> {
    let (from, to) = (args.at(1), args.at(2));
    let at = ctx.at();
    if ctx.keyspace.use_entry(at, from).is_none() {
        return Err(CommandError::NoSuchKey);
    }
    if from == to || (!replace && ctx.keyspace.use_entry(at, to).is_some()) {
        return Ok(false);
    }
    let access = loaded(ctx.keyspace.peek_entry(at, from))?.and_then(|entry| entry.access);
    if let Some((value, expire_at)) = ctx.keyspace.take_value(at, from) {
        ctx.keyspace.set_value(at, to, value, Expire::time(expire_at));
        ctx.keyspace.set_access(at, to, access);
        ctx.changed(from, Event::Generic("rename_from"), 1);
        ctx.notify(at.db, to, Event::Generic("rename_to"));
    }
    Ok(true)
}

fn rename(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    rename_key(ctx, args, true)?;
    ctx.reply.ok();
    Ok(())
}

fn renamenx(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let renamed = rename_key(ctx, args, false)?;
    ctx.reply.one_or_zero(renamed);
    Ok(())
}

/// The database number at `index`.
fn database(ctx: &Ctx<'_>, args: Args<'_>, index: usize) -> Result<usize, CommandError> {
    let number = i32::try_from(args.integer(index)?).map_err(|_| {
        CommandError::text("ERR value is out of range, value must between -2147483648 and 2147483647")
    })?;
    let db = usize::try_from(number).ok().filter(|db| *db < ctx.settings.databases);
    db.ok_or(CommandError::text("ERR DB index is out of range"))
}

const SAME_OBJECT: CommandError =
    CommandError::Text(std::borrow::Cow::Borrowed("ERR source and destination objects are the same"));

/// The argument indices of COPY's database numbers.
fn databases_of_copy(args: Args<'_>) -> Vec<usize> {
    let (mut places, mut index) = (Vec::new(), 3);
    while index < args.len() {
        if args.is(index, "DB") {
            places.push(index + 1);
            index += 1;
        }
        index += 1;
    }
    places
}

fn copy(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (from, to) = (args.at(1), args.at(2));
    let mut target = ctx.at();
    let mut replace = false;
    let mut index = 3;
    while index < args.len() {
        if args.is(index, "REPLACE") {
            replace = true;
        } else if args.is(index, "DB") && index + 1 < args.len() {
            index += 1;
            if ctx.settings.is_cluster_without_databases() && args.integer(index)? > 0 {
                return Err(CommandError::text(
                    "ERR Copying to another database is not allowed in cluster mode",
                ));
            }
            target.db = database(ctx, args, index)?;
        } else {
            return Err(CommandError::Syntax);
        }
        index += 1;
    }
    if target.db == ctx.db && from == to {
        return Err(SAME_OBJECT);
    }
    let at = ctx.at();
    ctx.notify_if_missing(from);
    // Copying a chunked collection does not load its chunks from disk.
    let in_memory =
        loaded(ctx.keyspace.peek_entry(at, from))?.filter(|entry| entry.value.chunked().is_none());
    ctx.reply.ensure(in_memory.map_or(0, |entry| entry.value.memory()))?;
    let source =
        loaded(ctx.keyspace.use_entry(at, from))?.map(|entry| (entry.value.to_value(), entry.expire_at));
    let Some((value, expire_at)) = source.filter(|_| replace || ctx.keyspace.use_entry(target, to).is_none())
    else {
        ctx.reply.one_or_zero(false);
        return Ok(());
    };
    if let Value::Module(value) = &value {
        types::check_limits(ctx, &**value)?;
    }
    ctx.keyspace.set_value(target, to, value, Expire::time(expire_at));
    ctx.effects.changed(1);
    ctx.notify(target.db, to, Event::Generic("copy_to"));
    ctx.reply.one_or_zero(true);
    Ok(())
}

fn move_(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    if ctx.settings.is_cluster_without_databases() {
        return Err(CommandError::text("ERR MOVE is not allowed in cluster mode"));
    }
    let key = args.at(1);
    let target = At { db: database(ctx, args, 2)?, now: ctx.now };
    if target.db == ctx.db {
        return Err(SAME_OBJECT);
    }
    let free = ctx.keyspace.find_entry(target, key).is_none();
    let at = ctx.at();
    let access = loaded(ctx.keyspace.use_entry(at, key))?.and_then(|entry| entry.access);
    let moved = if free { ctx.keyspace.take_value(at, key) } else { None };
    ctx.reply.one_or_zero(moved.is_some());
    if let Some((value, expire_at)) = moved {
        ctx.keyspace.set_value(target, key, value, Expire::time(expire_at));
        ctx.keyspace.set_access(target, key, access);
        ctx.changed(key, Event::Generic("move_from"), 1);
        ctx.notify(target.db, key, Event::Generic("move_to"));
    }
    Ok(())
}

/// Whether FLUSHALL or FLUSHDB frees the memory on a separate thread.
pub(crate) fn flushes_lazily(ctx: &Ctx<'_>, args: Args<'_>) -> Result<bool, CommandError> {
    match args.len() {
        1 => Ok(ctx.keyspace.lazily().user_flush),
        2 if args.is(1, "ASYNC") => Ok(true),
        2 if args.is(1, "SYNC") => Ok(false),
        _ => Err(CommandError::Syntax),
    }
}

fn flushdb(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let lazily = flushes_lazily(ctx, args)?;
    if !super::flush::flush_own_slots(ctx, lazily) {
        ctx.keyspace.flush(ctx.db, lazily);
        ctx.effects.changed(1);
    }
    ctx.reply.ok();
    Ok(())
}

fn flushall(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let lazily = flushes_lazily(ctx, args)?;
    ctx.keyspace.flush_all(lazily);
    ctx.effects.changed(1);
    ctx.reply.ok();
    Ok(())
}

fn swapdb(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    if ctx.settings.cluster_enabled {
        return Err(CommandError::text("ERR SWAPDB is not allowed in cluster mode"));
    }
    let index = |index: usize, which: &str| {
        let number = args.integer(index).ok().and_then(|number| i32::try_from(number).ok());
        let number = number.ok_or_else(|| CommandError::text(format!("ERR invalid {which} DB index")))?;
        Ok::<_, CommandError>(usize::try_from(number).unwrap_or(usize::MAX))
    };
    let (first, second) = (index(1, "first")?, index(2, "second")?);
    if !ctx.keyspace.swap_databases_at(first, second, ctx.now) {
        return Err(CommandError::text("ERR DB index is out of range"));
    }
    ctx.effects.changed(1);
    ctx.reply.ok();
    Ok(())
}

fn object(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    if args.is(1, "HELP") {
        return help::reply(&mut ctx.reply, args.len(), help::OBJECT);
    }
    let name = String::from_utf8_lossy(args.at(1)).to_ascii_lowercase();
    if !["encoding", "refcount", "idletime", "freq"].contains(&&*name) {
        return Err(help::unknown(args));
    }
    if args.len() != 3 {
        return Err(CommandError::Arity(format!("object|{name}")));
    }
    let (at, key) = (ctx.at(), args.at(2));
    let Some(entry) = ctx.keyspace.find_entry(at, key) else {
        ctx.reply.nil();
        return Ok(());
    };
    let encoding = entry.value.resident().map(|value| value.encoding());
    let idle_seconds = ctx.keyspace.known_idle_seconds(at, key);
    let by_frequency = matches!(ctx.keyspace.tracking(), Tracking::Frequency { .. });
    match &*name {
        "encoding" => ctx.reply.bulk(encoding.ok_or(CommandError::WrongType)?.as_bytes()),
        "refcount" => ctx.reply.integer(1),
        "idletime" if by_frequency => return Err(not_tracked("is selected, idle time")),
        "idletime" => ctx.reply.integer(idle_seconds.ok_or_else(idle_time_unknown)?.into()),
        _ if by_frequency => ctx.reply.integer(ctx.keyspace.frequency(at, key).unwrap_or(0).into()),
        _ => return Err(not_tracked("is not selected, access frequency")),
    }
    Ok(())
}

fn idle_time_unknown() -> CommandError {
    CommandError::text(
        "ERR Idle time is not tracked for this key. It is recorded only when a key is accessed while maxmemory-policy is \
         allkeys-lru or volatile-lru.",
    )
}

fn not_tracked(what: &str) -> CommandError {
    CommandError::text(format!(
        "ERR An LFU maxmemory policy {what} not tracked. Please note that when switching between policies at runtime \
         LRU and LFU data will take some time to adjust."
    ))
}
