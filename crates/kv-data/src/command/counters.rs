//! Counter commands: INCR, DECR and their variants.

use super::decimal::{NoSum, sum};
use super::{Args, CommandError, CommandResult, Ctx, DataHandler, Event};
use crate::keyspace::Expire;
use crate::resp::parse_i64;

crate::commands! { DataHandler, String;
    "incr" 2 [WRITE DENYOOM FAST] => |ctx, args| add(ctx, args.at(1), 1),
        keys: FIRST [Value(RW ACCESS UPDATE)], acl: [STRING], proxy: Forward, merge: Counter,
        summary: "Increments a counter by 1. A missing key is treated as 0.",
        usage: "key", since: "1.0.0", complexity: "O(1)";
    "decr" 2 [WRITE DENYOOM FAST] => |ctx, args| add(ctx, args.at(1), -1),
        keys: FIRST [Value(RW ACCESS UPDATE)], acl: [STRING], proxy: Forward, merge: Counter,
        summary: "Decrements a counter by 1. A missing key is treated as 0.",
        usage: "key", since: "1.0.0", complexity: "O(1)";
    "incrby" 3 [WRITE DENYOOM FAST] => |ctx, args| add(ctx, args.at(1), args.integer(2)?),
        keys: FIRST [Value(RW ACCESS UPDATE)], acl: [STRING], proxy: Forward, merge: Counter,
        summary: "Increments a counter by an integer. A missing key is treated as 0.",
        usage: "key increment", since: "1.0.0", complexity: "O(1)";
    "decrby" 3 [WRITE DENYOOM FAST] => decrby, keys: FIRST [Value(RW ACCESS UPDATE)], acl: [STRING], proxy: Forward,
        merge: Counter,
        summary: "Decrements a counter by an integer. A missing key is treated as 0.",
        usage: "key decrement", since: "1.0.0", complexity: "O(1)";
    "incrbyfloat" 3 [WRITE DENYOOM FAST] => incrbyfloat, keys: FIRST [Value(RW ACCESS UPDATE)], acl: [STRING],
        proxy: Forward, merge: Counter,
        summary: "Increments a counter by a floating-point number. A missing key is treated as 0.",
        usage: "key increment", since: "2.6.0", complexity: "O(1)";
    "increx" -2 [WRITE DENYOOM FAST] => super::increx::increx, keys: FIRST [Value(RW ACCESS UPDATE)], acl: [STRING],
        proxy: Forward, merge: Counter,
        summary: "Increments a counter within optional bounds, and optionally changes its TTL.",
        usage: "key [BYFLOAT float | BYINT integer] [SATURATE] [LBOUND lowerbound] [UBOUND upperbound] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST] [ENX]",
        since: "8.8.0", complexity: "O(1)";
}

fn add(ctx: &mut Ctx<'_>, key: &[u8], by: i64) -> CommandResult {
    let at = ctx.at();
    let (before, expire) = match ctx.keyspace.find_entry(at, key) {
        Some(entry) => {
            let text = entry.value.resident_string().ok_or(CommandError::WrongType)?;
            (parse_i64(text).ok_or(CommandError::NotInteger)?, Expire::time(entry.expire_at))
        }
        None => (0, Expire::Never),
    };
    let overflow = || CommandError::text("ERR increment or decrement would overflow");
    let after = before.checked_add(by).ok_or_else(overflow)?;
    let mut digits = itoa::Buffer::new();
    ctx.keyspace.set_str(at, key, digits.format(after).as_bytes(), expire);
    ctx.changed(key, Event::String("incrby"), 1);
    ctx.reply.integer(after);
    Ok(())
}

fn decrby(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let by = args.integer(2)?.checked_neg();
    add(ctx, args.at(1), by.ok_or_else(|| CommandError::text("ERR decrement would overflow"))?)
}

fn incrbyfloat(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let key = args.at(1);
    let at = ctx.at();
    let before = ctx.keyspace.read_str(at, key)?.unwrap_or(b"0");
    let after = sum(before, args.at(2)).map_err(|error| match error {
        NoSum::First | NoSum::Second => CommandError::NotFloat,
        NoSum::NotFinite => CommandError::text("ERR increment would produce NaN or Infinity"),
    })?;
    ctx.keyspace.set_str(at, key, after.as_bytes(), Expire::Keep);
    ctx.changed(key, Event::String("incrbyfloat"), 1);
    // Replicate the result, so that a replica with different floating-point arithmetic stores the same value.
    ctx.effects.replicate(&[b"SET", key, after.as_bytes(), b"KEEPTTL"]);
    ctx.reply.bulk(after.as_bytes());
    Ok(())
}
