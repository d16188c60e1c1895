//! SCAN and KEYS, and the options that HSCAN, SSCAN and ZSCAN share with them.

use super::glob::glob_match;
use super::{Args, CommandError, CommandResult, Ctx, DataHandler};
use crate::keyspace::{At, ExpiryMode};
use crate::resp::Reply;
use crate::types;

crate::commands! { DataHandler, Generic;
    "scan" -2 [READONLY] => scan, keys: None, acl: [KEYSPACE], proxy: Scan,
        summary: "Iterates over the keyspace with a cursor.",
        usage: "cursor [MATCH pattern] [COUNT count] [TYPE type]", since: "2.8.0",
        complexity: "O(N), where N is the value of COUNT. A full iteration visits every element.",
        tips: "nondeterministic_output request_policy:special response_policy:special",
        history: ["6.0.0" "New option: TYPE."];
    "keys" 2 [READONLY] => keys, keys: None, acl: [KEYSPACE DANGEROUS], proxy: Masters(Concat),
        summary: "Returns the keys that match a glob pattern, scanning the entire keyspace.", usage: "pattern", since: "1.0.0",
        complexity: "O(N), where N is the number of keys in the database.", tips: "request_policy:all_shards nondeterministic_output_order";
    "randomkey" 1 [READONLY] => randomkey, keys: None, acl: [KEYSPACE], proxy: Masters(Random),
        summary: "Returns a randomly selected key.", usage: "", since: "1.0.0",
        complexity: "O(1), unless most keys have expired.",
        tips: "request_policy:all_shards response_policy:special nondeterministic_output";
    "dbsize" 1 [READONLY FAST] => dbsize, keys: None, acl: [KEYSPACE], proxy: Masters(Sum),
        summary: "Counts the selected database's keys.", usage: "", since: "1.0.0", complexity: "O(1)",
        tips: "request_policy:all_shards response_policy:agg_sum";
}

/// The options that omit values or scores from the reply, and the command that accepts each.
const BARE: [(&str, &str); 2] = [("NOVALUES", "HSCAN"), ("NOSCORES", "ZSCAN")];

/// The command-specific option that a scan command accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Own {
    /// No extra option.
    Nothing,
    /// `TYPE`, for SCAN.
    Type,
    /// A keyword that omits values or scores from the reply.
    Bare(&'static str),
}

/// The options of SCAN and related commands.
#[derive(Debug)]
pub(super) struct ScanOptions<'a> {
    pub(super) cursor: u64,
    pub(super) count: usize,
    /// Whether to omit values or scores from the reply.
    pub(super) bare: bool,
    pattern: Option<&'a [u8]>,
    type_name: Option<&'a [u8]>,
}

impl<'a> ScanOptions<'a> {
    /// Parses the cursor at `index`.
    pub(super) fn cursor(args: Args<'_>, index: usize) -> Result<u64, CommandError> {
        let cursor =
            args.text(index).ok().and_then(|text| if text == "-0" { Some(0) } else { text.parse().ok() });
        cursor.ok_or(CommandError::text("ERR invalid cursor"))
    }

    /// Parses the cursor at `index` and the options after it.
    pub(super) fn parse(args: Args<'a>, index: usize, own: Own) -> Result<Self, CommandError> {
        let cursor = Self::cursor(args, index)?;
        let mut options = Self { cursor, count: 10, bare: false, pattern: None, type_name: None };
        let mut index = index + 1;
        while index < args.len() {
            if let Some((word, command)) = BARE.into_iter().find(|(word, _)| args.is(index, word)) {
                if own != Own::Bare(word) {
                    return Err(CommandError::text(format!(
                        "ERR {word} option can only be used in {command}"
                    )));
                }
                options.bare = true;
                index += 1;
                continue;
            }
            let value = args.get(index + 1).ok_or(CommandError::Syntax)?;
            if args.is(index, "COUNT") {
                let count = usize::try_from(args.integer(index + 1)?).unwrap_or(0);
                options.count = if count > 0 { count } else { return Err(CommandError::Syntax) };
            } else if args.is(index, "MATCH") {
                options.pattern = (value != b"*").then_some(value);
            } else if args.is(index, "TYPE") && own == Own::Type {
                if !types::names().any(|name| args.is(index + 1, name)) {
                    let name = String::from_utf8_lossy(value);
                    return Err(CommandError::text(format!("ERR unknown type name '{name}'")));
                }
                options.type_name = Some(value);
            } else {
                return Err(CommandError::Syntax);
            }
            index += 2;
        }
        Ok(options)
    }

    /// Whether `name` matches the pattern. Always true if there is no pattern.
    pub(super) fn shows(&self, name: &[u8]) -> bool {
        self.pattern.is_none_or(|pattern| glob_match(pattern, name))
    }
}

impl Ctx<'_> {
    /// Replies as SCAN does: the cursor, then the items.
    pub(super) fn reply_scan<T: AsRef<[u8]>>(&mut self, cursor: u64, items: &[T]) {
        self.begin_scan_reply(cursor);
        self.reply.strings(items);
    }

    fn begin_scan_reply(&mut self, cursor: u64) {
        self.reply.array(2);
        self.reply.bulk(itoa::Buffer::new().format(cursor).as_bytes());
    }
}

/// The timestamp that this command uses for expiry checks.
fn expiry_clock(ctx: &Ctx<'_>) -> u64 {
    if ctx.keyspace.expiry_mode() == ExpiryMode::Ignore { 0 } else { ctx.now }
}

/// On a master, also deletes the expired keys that match the scan.
fn scan(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let options = ScanOptions::parse(args, 1, Own::Type)?;
    let (mut keys, mut count) = (Vec::with_capacity(1024), 0);
    let mut shown = Reply::new(&mut keys, ctx.reply.protocol());
    let mut meter = ctx.reply.meter();
    let mut expired: Vec<Box<[u8]>> = Vec::new();
    let (at, now) = (ctx.at(), expiry_clock(ctx));
    let next =
        ctx.keyspace.scan_across_changes(At { now: 0, ..at }, options.cursor, options.count, |entry| {
            let of_type =
                options.type_name.is_none_or(|name| name.eq_ignore_ascii_case(entry.type_name().as_bytes()));
            if of_type && options.shows(entry.key) && meter.element(entry.key).is_ok() {
                if entry.is_expired(now) {
                    return expired.push(entry.key.into());
                }
                shown.bulk(entry.key);
                count += 1;
            }
        });
    meter.status()?;
    expired.iter().for_each(|key| ctx.keyspace.expire_if_due(at, key));
    ctx.begin_scan_reply(next);
    ctx.reply.array(count);
    ctx.reply.raw(&keys);
    Ok(())
}

fn keys(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let pattern = args.at(1);
    let names = ctx.keyspace.iter(ctx.at()).map(|entry| entry.key);
    let found =
        ctx.reply.meter().collect(names.filter(|name| pattern == b"*" || glob_match(pattern, name)))?;
    ctx.reply.strings(&found);
    Ok(())
}

/// A master deletes any expired keys that it samples. A node that cannot delete them returns an expired key
/// if it finds no other, because its database is not empty. Redis and Valkey do the same.
fn randomkey(ctx: &mut Ctx<'_>, _args: Args<'_>) -> CommandResult {
    const ATTEMPTS: usize = 100;
    let (at, mut drawn) = (ctx.at(), None::<Box<[u8]>>);
    for _ in 0..ATTEMPTS {
        drawn = ctx.keyspace.random_key(At { now: 0, ..at }, ctx.random).map(Box::from);
        let Some(key) = drawn.as_ref().filter(|key| ctx.keyspace.peek_entry(at, key).is_none()) else {
            break;
        };
        ctx.keyspace.expire_if_due(at, key);
        drawn = drawn.filter(|_| ctx.keyspace.expiry_mode() != ExpiryMode::Delete);
    }
    ctx.reply.bulk_or_nil(drawn.as_deref());
    Ok(())
}

fn dbsize(ctx: &mut Ctx<'_>, _args: Args<'_>) -> CommandResult {
    ctx.reply.count(ctx.keyspace.shown_len(ctx.db));
    Ok(())
}
