//! String commands: reads, writes and partial updates.

use kv_value::page::entry::STRING_MAX;

use super::comparison::Comparison;
use super::data::{clamp_range, invalid_expire};
use super::row::{Access, KeyFlags, Need};
use super::{Args, CommandError, CommandResult, Ctx, DataHandler, Event};
use crate::keyspace::Expire;
use crate::value::LONG;

crate::commands! { DataHandler, String;
    "get" 2 [READONLY FAST] => get, keys: FIRST [Value(RO ACCESS)], acl: [STRING], proxy: Forward,
        summary: "Returns a key's string value.", usage: "key", since: "1.0.0", complexity: "O(1)";
    "set" -3 [WRITE DENYOOM BRIEF] => set, keys: FIRST [Value(RW ACCESS UPDATE VARIABLE_FLAGS)],
        variable: access_of_set, acl: [STRING], proxy: Forward, merge: Set,
        summary: "Sets a key to a string, replacing any existing value.",
        usage: "key value [NX | XX | IFEQ comparison-value | IFNE comparison-value | IFDEQ digest | IFDNE digest] [GET] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL]",
        since: "1.0.0", complexity: "O(1)",
        history: ["2.6.12" "New options: EX, PX, NX and XX.", "6.0.0" "New option: KEEPTTL.",
            "6.2.0" "New options: GET, EXAT and PXAT.", "7.0.0" "NX can be combined with GET.",
            "8.1.0" "New option: IFEQ."];
    "setnx" 3 [WRITE DENYOOM FAST] => setnx, keys: FIRST [Overwrite(OW INSERT)], acl: [STRING], proxy: Forward,
        merge: Set,
        summary: "Sets a key to a string if the key does not exist.", usage: "key value", since: "1.0.0",
        complexity: "O(1)";
    "setex" 4 [WRITE DENYOOM] => |ctx, args| set_for(ctx, args, true),
        keys: FIRST [Overwrite(OW UPDATE)], acl: [STRING], proxy: Forward, merge: Set,
        summary: "Sets a key to a string with a TTL in seconds.",
        usage: "key seconds value", since: "2.0.0", complexity: "O(1)";
    "psetex" 4 [WRITE DENYOOM] => |ctx, args| set_for(ctx, args, false),
        keys: FIRST [Overwrite(OW UPDATE)], acl: [STRING], proxy: Forward, merge: Set,
        summary: "Sets a key to a string with a TTL in milliseconds.",
        usage: "key milliseconds value", since: "2.6.0", complexity: "O(1)";
    "getset" 3 [WRITE DENYOOM FAST LOOKUP] => getset, keys: FIRST [Value(RW ACCESS UPDATE)], acl: [STRING],
        proxy: Forward, merge: Set,
        summary: "Sets a key to a string, and returns the previous value.", usage: "key value",
        since: "1.0.0", complexity: "O(1)";
    "getdel" 2 [WRITE DELETES FAST LOOKUP] => getdel, keys: FIRST [Value(RW ACCESS DELETE)], acl: [STRING], proxy: Forward,
        merge: Whole,
        summary: "Deletes a key and returns its string value.", usage: "key", since: "6.2.0",
        complexity: "O(1)";
    "delifeq" 3 [WRITE DELETES FAST] => delifeq, keys: FIRST [Value(RM DELETE)], acl: [STRING], proxy: Forward, merge: Conditional,
        summary: "Deletes a key if its string value equals the given value.", usage: "key value", since: "8.4.0",
        complexity: "O(1)";
    "getex" -2 [WRITE FAST LOOKUP] => getex, keys: FIRST [Value(RW ACCESS UPDATE)], acl: [STRING], proxy: Forward,
        merge: Expiry,
        summary: "Returns a key's string value, and optionally sets or removes its TTL.",
        usage: "key [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST]",
        since: "6.2.0", complexity: "O(1)";
    "delex" -2 [WRITE DELETES FAST] => delex, keys: FIRST [Value(RW DELETE)], acl: [STRING], proxy: Forward, merge: Conditional,
        summary: "Deletes a key, optionally depending on its value.",
        usage: "key [IFEQ comparison-value | IFNE comparison-value | IFDEQ digest | IFDNE digest]", since: "8.4.0",
        complexity: "O(N), where N is the length of the string in bytes.";
    "mget" -2 [READONLY FAST] => mget, keys: ALL [Value(RO ACCESS)], acl: [STRING], proxy: Split(Values),
        summary: "Returns the string value of each specified key, atomically.", usage: "key...", since: "1.0.0",
        complexity: "O(N), where N is the number of arguments.", tips: "request_policy:multi_shard";
    "mset" -3 [WRITE DENYOOM] => mset, keys: PAIRS [Overwrite(OW UPDATE)], acl: [STRING], proxy: Split(Pairs), merge: Whole,
        summary: "Sets multiple keys to string values atomically.", usage: "<key value>...",
        since: "1.0.1", complexity: "O(N), where N is the number of arguments.",
        tips: "request_policy:multi_shard response_policy:all_succeeded";
    "msetnx" -3 [WRITE DENYOOM] => msetnx, keys: PAIRS [Overwrite(OW INSERT)], acl: [STRING], proxy: Forward, merge: Conditional,
        summary: "Like MSET, but sets nothing if any of the keys exists.",
        usage: "<key value>...", since: "1.0.1", complexity: "O(N), where N is the number of arguments.";
    "msetex" -4 [WRITE DENYOOM MOVABLE_KEYS] => msetex, keys: NumberedPairs { count_at: 1 } [Overwrite(OW UPDATE)],
        acl: [STRING], proxy: Forward, merge: Conditional,
        summary: "Atomically sets the string values of one or more keys, with a shared expiration time, if all or none of them exist.",
        usage: "numkeys <key value>... [NX | XX] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL]",
        since: "8.4.0", complexity: "O(N), where N is the number of arguments.",
        tips: "request_policy:multi_shard response_policy:all_succeeded";
    "append" 3 [WRITE DENYOOM FAST] => append, keys: FIRST [Value(RW INSERT)], acl: [STRING], proxy: Forward, merge: Edit,
        summary: "Appends bytes to a new or existing string.", usage: "key value",
        since: "2.0.0",
        complexity: "O(N), where N is the number of bytes written. The string is copied first if it must be reallocated or is being saved.";
    "strlen" 2 [READONLY FAST] => strlen, keys: FIRST [Value(RO)], acl: [STRING], proxy: Forward,
        summary: "Returns a string's length in bytes.", usage: "key", since: "2.2.0", complexity: "O(1)";
    "getrange" 4 [READONLY] => getrange, keys: FIRST [Value(RO ACCESS)], acl: [STRING], proxy: Forward,
        summary: "Returns the substring between two byte offsets.", usage: "key start end", since: "2.4.0",
        complexity: "O(N), where N is the number of bytes in the range.";
    "substr" 4 [READONLY] => getrange, keys: FIRST [Value(RO ACCESS)], acl: [STRING], proxy: Forward,
        summary: "An alias for GETRANGE.", usage: "key start end", since: "1.0.0",
        complexity: "O(N), where N is the number of bytes in the range.";
    "setrange" 4 [WRITE DENYOOM] => setrange, keys: FIRST [Value(RW UPDATE)], acl: [STRING], proxy: Forward, merge: Edit,
        summary: "Overwrites a string starting at an offset, padding with zero bytes as needed.",
        usage: "key offset value", since: "2.2.0",
        complexity: "O(N), where N is the number of bytes written. The string is copied first if it must be reallocated or is being saved.";
}

/// How SET and GETEX change the TTL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ttl {
    Unchanged,
    Keep,
    Persist,
    /// Sets the TTL with EX, PX, EXAT or PXAT. Holds the index of the option, which is followed by its value.
    Until(usize),
}

fn reply_string(ctx: &mut Ctx<'_>, key: &[u8]) -> Result<bool, CommandError> {
    let at = ctx.at();
    let value = ctx.keyspace.read_str(at, key)?;
    ctx.reply.ensure(value.map_or(0, <[u8]>::len))?;
    ctx.reply.bulk_or_nil(value);
    Ok(value.is_some())
}

fn get(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let value = ctx.keyspace.read_str(ctx.at(), args.at(1))?;
    match value.map(<[u8]>::len) {
        Some(len) if len > LONG => ctx.reply_long_string(args.at(1), 0..len),
        _ => ctx.reply.bulk_or_nil(value),
    }
    Ok(())
}

/// The reply is streamed from the first value that is on disk, or that makes the reply long and can be shared.
fn mget(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (at, budget) = (ctx.at(), ctx.effects.streaming_budget(ctx.settings));
    ctx.reply.array(args.len() - 1);
    let (end, reply, mut deferred) = (ctx.reply.position() + LONG, &mut ctx.reply, 0);
    ctx.keyspace.for_each_key(
        at.db,
        args.from(1),
        |key| *key,
        |keyspace, key| match keyspace.read_str(at, key) {
            _ if deferred > 0 => deferred += 1,
            Ok(Some(bytes))
                if bytes.len() > STRING_MAX && reply.position() + bytes.len() > end && budget.is_some() =>
            {
                deferred = 1
            }
            Ok(value) => reply.bulk_or_nil(value),
            Err(_) => match budget.and_then(|_| keyspace.peek_entry(at, key)?.stub()) {
                Some(_) => deferred = 1,
                None => reply.nil(),
            },
        },
    );
    match budget {
        Some(budget) if deferred > 0 => ctx.defer_strings(args.from(args.len() - deferred), budget),
        _ => Ok(()),
    }
}

fn strlen(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let at = ctx.at();
    let len = ctx.keyspace.read_str(at, args.at(1))?.map_or(0, <[u8]>::len);
    ctx.reply.count(len);
    Ok(())
}

/// Converts the argument at `index`, in seconds or milliseconds since `base`, to Unix milliseconds.
fn moment(args: Args<'_>, index: usize, seconds: bool, base: u64) -> Result<u64, CommandError> {
    let number = args.integer(index)?;
    let scale = if seconds { 1000 } else { 1 };
    let base = i64::try_from(base).unwrap_or(i64::MAX);
    let time = number.checked_mul(scale).and_then(|time| time.checked_add(base)).filter(|_| number > 0);
    time.and_then(|time| u64::try_from(time).ok()).ok_or_else(|| invalid_expire(args))
}

pub(super) fn moment_of_option(ctx: &Ctx<'_>, args: Args<'_>, option: usize) -> Result<u64, CommandError> {
    let absolute = args.is(option, "EXAT") || args.is(option, "PXAT");
    let seconds = args.is(option, "EX") || args.is(option, "EXAT");
    moment(args, option + 1, seconds, if absolute { 0 } else { ctx.now })
}

pub(super) fn is_moment_option(args: Args<'_>, index: usize) -> bool {
    ["EX", "PX", "EXAT", "PXAT"].iter().any(|word| args.is(index, word))
}

#[derive(Debug)]
struct SetOptions<'a> {
    nx: bool,
    xx: bool,
    comparison: Option<Comparison<'a>>,
    get: bool,
    ttl: Ttl,
}

impl<'a> SetOptions<'a> {
    /// Parses the options starting at `index`.
    fn parse(args: Args<'a>, mut index: usize) -> Result<Self, CommandError> {
        let mut options = Self { nx: false, xx: false, comparison: None, get: false, ttl: Ttl::Unchanged };
        while index < args.len() {
            if args.is(index, "NX") && !options.xx && options.comparison.is_none() {
                options.nx = true;
            } else if args.is(index, "XX") && !options.nx && options.comparison.is_none() {
                options.xx = true;
            } else if args.is(index, "GET") {
                options.get = true;
            } else if args.is(index, "KEEPTTL") && matches!(options.ttl, Ttl::Unchanged | Ttl::Keep) {
                options.ttl = Ttl::Keep;
            } else if let Some(ttl) = until(args, index, options.ttl) {
                options.ttl = ttl;
                index += 1;
            } else if let Some(comparison) = Comparison::at(args, index)
                && !(options.nx || options.xx || options.comparison.is_some())
            {
                options.comparison = Some(comparison);
                index += 1;
            } else {
                return Err(CommandError::Syntax);
            }
            index += 1;
        }
        Ok(options)
    }

    fn expire(&self, ctx: &Ctx<'_>, args: Args<'_>) -> Result<Expire, CommandError> {
        Ok(match self.ttl {
            Ttl::Until(option) => Expire::At(moment_of_option(ctx, args, option)?),
            Ttl::Keep => Expire::Keep,
            Ttl::Unchanged | Ttl::Persist => Expire::Never,
        })
    }
}

/// Parses the expiry option at `index`, if it has a value and is compatible with `before`. An option may be
/// repeated, but different expiry options are mutually exclusive.
fn until(args: Args<'_>, index: usize, before: Ttl) -> Option<Ttl> {
    let agrees = match before {
        Ttl::Unchanged => true,
        Ttl::Until(other) => args.at(other).eq_ignore_ascii_case(args.at(index)),
        Ttl::Keep | Ttl::Persist => false,
    };
    (is_moment_option(args, index) && agrees && index + 1 < args.len()).then_some(Ttl::Until(index))
}

/// Whether `SET` has an option that compares with the old value.
pub(crate) fn set_compares(args: Args<'_>) -> bool {
    (3..args.len()).any(|index| Comparison::at(args, index).is_some())
}

/// Without GET, SET does not need read permission. Without a comparison, it does not need the old value
/// either.
fn access_of_set(args: Args<'_>) -> Option<Access> {
    let mut options = 3..args.len();
    let need = if set_compares(args) { Need::Value } else { Need::Overwrite };
    (!options.any(|index| args.is(index, "GET")))
        .then_some(Access { need, flags: KeyFlags::OW | KeyFlags::UPDATE })
}

fn set(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (key, value) = (args.at(1), args.at(2));
    let options = SetOptions::parse(args, 3)?;
    let expire = options.expire(ctx, args)?;
    ctx.check_length(value.len())?;
    let at = ctx.at();
    let differs = match options.comparison {
        Some(comparison) => !comparison.holds(ctx.keyspace.read_str(at, key)?)?,
        None => false,
    };
    if options.get {
        ctx.notify_if_missing(key);
        reply_string(ctx, key)?;
    }
    let found = (options.nx || options.xx) && ctx.keyspace.use_entry(at, key).is_some();
    if (options.nx && found) || (options.xx && !found) || differs {
        if !options.get {
            ctx.reply.nil();
        }
        return Ok(());
    }
    if !options.get {
        ctx.reply.ok();
    }
    match expire {
        Expire::At(time) if ctx.keyspace.is_past(time, at.now) => ctx.keyspace.expire_now(at, key),
        _ => store(ctx, key, value, expire, args.len() > 3 && !(args.len() == 5 && args.is(3, "PXAT"))),
    }
    Ok(())
}

/// Sets a string. With `rewrite` it is replicated as a plain SET instead of the command itself.
fn store(ctx: &mut Ctx<'_>, key: &[u8], value: &[u8], expire: Expire, rewrite: bool) {
    ctx.keyspace.set_str(ctx.at(), key, value, expire);
    ctx.changed(key, Event::String("set"), 1);
    if matches!(expire, Expire::At(_)) {
        ctx.notify(ctx.db, key, Event::Generic("expire"));
    }
    if rewrite {
        replicate_set(ctx, key, value, expire);
    }
}

pub(super) fn replicate_set(ctx: &mut Ctx<'_>, key: &[u8], value: &[u8], expire: Expire) {
    match expire {
        Expire::Never => ctx.effects.replicate(&[b"SET", key, value]),
        Expire::Keep => ctx.effects.replicate(&[b"SET", key, value, b"KEEPTTL"]),
        Expire::At(time) => {
            let mut digits = itoa::Buffer::new();
            ctx.effects.replicate(&[b"SET", key, value, b"PXAT", digits.format(time).as_bytes()]);
        }
    }
}

fn setnx(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let absent = ctx.keyspace.use_entry(ctx.at(), args.at(1)).is_none();
    if absent {
        ctx.check_length(args.at(2).len())?;
        store(ctx, args.at(1), args.at(2), Expire::Never, true);
    }
    ctx.reply.one_or_zero(absent);
    Ok(())
}

fn set_for(ctx: &mut Ctx<'_>, args: Args<'_>, seconds: bool) -> CommandResult {
    let time = moment(args, 2, seconds, ctx.now)?;
    ctx.check_length(args.at(3).len())?;
    store(ctx, args.at(1), args.at(3), Expire::At(time), true);
    ctx.reply.ok();
    Ok(())
}

fn getset(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    ctx.check_length(args.at(2).len())?;
    reply_string(ctx, args.at(1))?;
    store(ctx, args.at(1), args.at(2), Expire::Never, true);
    Ok(())
}

fn delete(ctx: &mut Ctx<'_>, key: &[u8]) {
    if ctx.keyspace.remove(ctx.at(), key) {
        ctx.changed(key, Event::DEL, 1);
        ctx.effects.replicate(&[b"DEL", key]);
    }
}

fn getdel(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    if reply_string(ctx, args.at(1))? {
        delete(ctx, args.at(1));
    }
    Ok(())
}

/// Deletes a key if it has the given value. Typically used to release a lock.
fn delifeq(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let at = ctx.at();
    let equal = ctx.keyspace.read_str(at, args.at(1))? == Some(args.at(2));
    if equal {
        delete(ctx, args.at(1));
    }
    ctx.reply.one_or_zero(equal);
    Ok(())
}

/// `DELEX key [IFEQ value | IFNE value | IFDEQ digest | IFDNE digest]`
fn delex(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    if ![2, 4].contains(&args.len()) {
        return Err(CommandError::Arity("delex".to_owned()));
    }
    let deletes =
        match ctx.keyspace.find_entry(ctx.at(), args.at(1)).map(|entry| entry.value.resident_string()) {
            None => false,
            Some(_) if args.len() == 2 => true,
            Some(None) => {
                return Err(CommandError::text(
                    "ERR Key should be of string type if conditions are specified",
                ));
            }
            Some(value) => {
                let unknown = CommandError::text("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE");
                Comparison::at(args, 2).ok_or(unknown)?.holds(value)?
            }
        };
    if deletes {
        delete(ctx, args.at(1));
    }
    ctx.reply.one_or_zero(deletes);
    Ok(())
}

fn getex_option(args: Args<'_>) -> Result<Ttl, CommandError> {
    let mut ttl = Ttl::Unchanged;
    let mut index = 2;
    while index < args.len() {
        if args.is(index, "PERSIST") && matches!(ttl, Ttl::Unchanged | Ttl::Persist) {
            ttl = Ttl::Persist;
        } else if let Some(until) = until(args, index, ttl) {
            ttl = until;
            index += 1;
        } else {
            return Err(CommandError::Syntax);
        }
        index += 1;
    }
    Ok(ttl)
}

fn getex(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let key = args.at(1);
    let ttl = getex_option(args)?;
    let at = ctx.at();
    let time = match ttl {
        Ttl::Until(option) => Some(moment_of_option(ctx, args, option)?),
        _ => None,
    };
    if !reply_string(ctx, key)? {
        return Ok(());
    }
    match (ttl, time) {
        (_, Some(time)) if ctx.keyspace.is_past(time, at.now) => {
            ctx.keyspace.expire_now(at, key);
        }
        (_, Some(time)) => {
            ctx.keyspace.set_expire(at, key, time);
            ctx.changed(key, Event::Generic("expire"), 1);
            ctx.effects.replicate(&[b"PEXPIREAT", key, itoa::Buffer::new().format(time).as_bytes()]);
        }
        (Ttl::Persist, None)
            if ctx.keyspace.peek_entry(at, key).is_some_and(|entry| entry.expire_at != 0) =>
        {
            ctx.keyspace.set_expire(at, key, 0);
            ctx.changed(key, Event::Generic("persist"), 1);
            ctx.effects.replicate(&[b"PERSIST", key]);
        }
        _ => {}
    }
    Ok(())
}

type Pair<'a> = (&'a [u8], &'a [u8]);

/// The keys and values of MSET and MSETNX.
fn pairs<'a>(ctx: &Ctx<'_>, args: Args<'a>) -> Result<Vec<Pair<'a>>, CommandError> {
    if args.len().is_multiple_of(2) {
        let name = String::from_utf8_lossy(args.at(0)).to_ascii_lowercase();
        return Err(CommandError::Arity(name));
    }
    paired(ctx, args.from(1))
}

fn paired<'a>(ctx: &Ctx<'_>, words: &[&'a [u8]]) -> Result<Vec<Pair<'a>>, CommandError> {
    let pairs: Vec<Pair<'a>> = words.as_chunks::<2>().0.iter().map(|[key, value]| (*key, *value)).collect();
    pairs.iter().try_for_each(|(_, value)| ctx.check_length(value.len()))?;
    Ok(pairs)
}

fn mset(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (at, pairs) = (ctx.at(), pairs(ctx, args)?);
    ctx.keyspace.reserve_strings(at, &pairs);
    ctx.keyspace.for_each_key(
        at.db,
        &pairs,
        |(key, _)| *key,
        |keyspace, (key, value)| {
            keyspace.set_str(at, key, value, Expire::Never);
        },
    );
    pairs.iter().for_each(|(key, _)| ctx.changed(key, Event::String("set"), 1));
    ctx.reply.ok();
    Ok(())
}

fn msetnx(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let pairs = pairs(ctx, args)?;
    let at = ctx.at();
    let free = pairs.iter().all(|(key, _)| ctx.keyspace.use_entry(at, key).is_none());
    if free {
        for (key, value) in pairs {
            store(ctx, key, value, Expire::Never, false);
        }
    }
    ctx.reply.one_or_zero(free);
    Ok(())
}

fn msetex(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let count = args.integer(1).ok().filter(|count| (1..=i64::from(i32::MAX)).contains(count));
    let count = count.and_then(|count| usize::try_from(count).ok());
    let count = count.ok_or(CommandError::text("ERR invalid numkeys value or out of range"))?;
    let words = args.from(2).get(..count.saturating_mul(2)).ok_or(CommandError::Syntax)?;
    let options = SetOptions::parse(args, 2 + words.len())?;
    if options.get || options.comparison.is_some() {
        return Err(CommandError::Syntax);
    }
    let expire = options.expire(ctx, args)?;
    let (at, pairs) = (ctx.at(), paired(ctx, words)?);
    let mut exists = pairs.iter().map(|(key, _)| ctx.keyspace.use_entry(at, key).is_some());
    let fits =
        if options.nx { !exists.any(|exists| exists) } else { !options.xx || exists.all(|exists| exists) };
    if fits {
        for (key, value) in pairs {
            store(ctx, key, value, expire, true);
        }
    }
    ctx.reply.one_or_zero(fits);
    Ok(())
}

fn append(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (key, tail) = (args.at(1), args.at(2));
    let at = ctx.at();
    let len = ctx.keyspace.read_str(at, key)?.map(<[u8]>::len);
    let total = len.unwrap_or(0) + tail.len();
    ctx.check_length(total)?;
    if let Some(len) = len {
        ctx.ensure_edit(key, len, total)?;
        ctx.keyspace.patch_str(at, key, len, tail)?;
    } else {
        ctx.keyspace.set_str(at, key, tail, Expire::Never);
    }
    ctx.changed(key, Event::String("append"), 1);
    ctx.reply.count(total);
    Ok(())
}

fn getrange(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (start, end) = (args.integer(2)?, args.integer(3)?);
    let at = ctx.at();
    let bytes = ctx.keyspace.read_str(at, args.at(1))?.unwrap_or_default();
    let reversed = start < 0 && end < 0 && start > end;
    let range = if reversed { 0..0 } else { clamp_range(start, end, bytes.len()) };
    if range.len() > LONG {
        ctx.reply_long_string(args.at(1), range);
    } else {
        ctx.reply.bulk(bytes.get(range).unwrap_or_default());
    }
    Ok(())
}

fn setrange(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (key, part) = (args.at(1), args.at(3));
    let offset =
        usize::try_from(args.integer(2)?).map_err(|_| CommandError::text("ERR offset is out of range"))?;
    let at = ctx.at();
    let len = ctx.keyspace.read_str(at, key)?.map_or(0, <[u8]>::len);
    if part.is_empty() {
        ctx.reply.count(len);
        return Ok(());
    }
    ctx.check_length(offset.saturating_add(part.len()))?;
    ctx.ensure_edit(key, len, offset + part.len())?;
    ctx.keyspace.patch_str(at, key, offset, part)?;
    ctx.changed(key, Event::String("setrange"), 1);
    ctx.reply.count(len.max(offset + part.len()));
    Ok(())
}
