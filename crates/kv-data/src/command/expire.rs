//! Key TTL commands. TTLs are always replicated as absolute timestamps.

use super::data::invalid_expire;
use super::{Args, CommandError, CommandResult, Ctx, DataHandler, Event};

crate::commands! { DataHandler, Generic;
    "expire" -3 [WRITE FAST] => |ctx, args| set_expiry(ctx, args, true, ctx.now),
        keys: FIRST [Metadata(RW UPDATE)], acl: [KEYSPACE], proxy: Forward, merge: Expiry,
        summary: "Sets a key's TTL in seconds.", usage: "key seconds [NX | XX | GT | LT]",
        since: "1.0.0", complexity: "O(1)",
        history: ["7.0.0" "New options: NX, XX, GT and LT."];
    "pexpire" -3 [WRITE FAST] => |ctx, args| set_expiry(ctx, args, false, ctx.now),
        keys: FIRST [Metadata(RW UPDATE)], acl: [KEYSPACE], proxy: Forward, merge: Expiry,
        summary: "Sets a key's TTL in milliseconds.", usage: "key milliseconds [NX | XX | GT | LT]",
        since: "2.6.0", complexity: "O(1)",
        history: ["7.0.0" "New options: NX, XX, GT and LT."];
    "expireat" -3 [WRITE FAST] => |ctx, args| set_expiry(ctx, args, true, 0),
        keys: FIRST [Metadata(RW UPDATE)], acl: [KEYSPACE], proxy: Forward, merge: Expiry,
        summary: "Sets a key to expire at a Unix timestamp in seconds.",
        usage: "key unix-time-seconds [NX | XX | GT | LT]", since: "1.2.0", complexity: "O(1)",
        history: ["7.0.0" "New options: NX, XX, GT and LT."];
    "pexpireat" -3 [WRITE FAST] => |ctx, args| set_expiry(ctx, args, false, 0),
        keys: FIRST [Metadata(RW UPDATE)], acl: [KEYSPACE], proxy: Forward, merge: Expiry,
        summary: "Sets a key to expire at a Unix timestamp in milliseconds.",
        usage: "key unix-time-milliseconds [NX | XX | GT | LT]", since: "2.6.0", complexity: "O(1)",
        history: ["7.0.0" "New options: NX, XX, GT and LT."];
    "persist" 2 [WRITE DELETES FAST] => persist, keys: FIRST [Metadata(RW UPDATE)], acl: [KEYSPACE], proxy: Forward, merge: Expiry,
        summary: "Removes a key's TTL.", usage: "key", since: "2.2.0", complexity: "O(1)";
    "ttl" 2 [READONLY FAST] => ttl, keys: FIRST [Metadata(RO ACCESS)], acl: [KEYSPACE], proxy: Forward,
        summary: "Returns a key's remaining TTL in seconds.", usage: "key", since: "1.0.0", complexity: "O(1)",
        tips: "nondeterministic_output",
        history: ["2.8.0" "Returns -2 for a missing key."];
    "pttl" 2 [READONLY FAST] => |ctx, args| reply_expiry(ctx, args.at(1), u64::saturating_sub),
        keys: FIRST [Metadata(RO ACCESS)], acl: [KEYSPACE], proxy: Forward,
        summary: "Returns a key's remaining TTL in milliseconds.", usage: "key", since: "2.6.0",
        complexity: "O(1)", tips: "nondeterministic_output",
        history: ["2.8.0" "Returns -2 for a missing key."];
    "expiretime" 2 [READONLY FAST] =>
        |ctx, args| reply_expiry(ctx, args.at(1), |time, _| time.saturating_add(500) / 1000),
        keys: FIRST [Metadata(RO ACCESS)], acl: [KEYSPACE], proxy: Forward,
        summary: "Returns the Unix timestamp in seconds at which a key expires.", usage: "key", since: "7.0.0",
        complexity: "O(1)";
    "pexpiretime" 2 [READONLY FAST] => |ctx, args| reply_expiry(ctx, args.at(1), |time, _| time),
        keys: FIRST [Metadata(RO ACCESS)], acl: [KEYSPACE], proxy: Forward,
        summary: "Returns the Unix timestamp in milliseconds at which a key expires.", usage: "key", since: "7.0.0",
        complexity: "O(1)";
}

/// The conditions under which EXPIRE and related commands have an effect.
#[derive(Debug, Default)]
pub(super) struct Conditions {
    nx: bool,
    xx: bool,
    gt: bool,
    lt: bool,
}

impl Conditions {
    /// Parses the arguments at `indices`.
    pub(super) fn parse(args: Args<'_>, indices: impl Iterator<Item = usize>) -> Result<Self, CommandError> {
        let mut conditions = Self::default();
        for index in indices {
            let Self { nx, xx, gt, lt } = &mut conditions;
            let Some(flag) = args.choice(index, [("NX", nx), ("XX", xx), ("GT", gt), ("LT", lt)]) else {
                let option = String::from_utf8_lossy(args.at(index));
                return Err(CommandError::text(format!("ERR Unsupported option {option}")));
            };
            *flag = true;
        }
        let Self { nx, xx, gt, lt } = conditions;
        if nx && (xx || gt || lt) {
            let text = "ERR NX and XX, GT or LT options at the same time are not compatible";
            return Err(CommandError::text(text));
        }
        if gt && lt {
            return Err(CommandError::text("ERR GT and LT options at the same time are not compatible"));
        }
        Ok(conditions)
    }

    /// Whether the conditions allow changing the expiry from `current` (0 means never) to `time`.
    pub(super) fn allow(&self, current: i64, time: i64) -> bool {
        !(self.nx && current != 0
            || self.xx && current == 0
            || self.gt && (current == 0 || time <= current)
            || self.lt && current != 0 && time >= current)
    }
}

fn set_expiry(ctx: &mut Ctx<'_>, args: Args<'_>, seconds: bool, base: u64) -> CommandResult {
    let key = args.at(1);
    let conditions = Conditions::parse(args, 3..args.len())?;
    let scale = if seconds { 1000 } else { 1 };
    let base = i64::try_from(base).unwrap_or(i64::MAX);
    let time = args.integer(2)?.checked_mul(scale).and_then(|time| time.checked_add(base));
    let time = time.ok_or_else(|| invalid_expire(args))?;
    let at = ctx.at();
    let current =
        ctx.keyspace.use_entry(at, key).map(|entry| i64::try_from(entry.expire_at).unwrap_or(i64::MAX));
    let changes = current.is_some_and(|current| conditions.allow(current, time));
    ctx.reply.one_or_zero(changes);
    if !changes {
        return Ok(());
    }
    // Clamp the timestamp to at least 1 ms, because 0 means no expiry.
    let time = u64::try_from(time).unwrap_or(0).max(1);
    if ctx.keyspace.is_past(time, ctx.now) {
        ctx.keyspace.expire_now(at, key);
    } else {
        ctx.changed(key, Event::Generic("expire"), 1);
        ctx.keyspace.set_expire(at, key, time);
        ctx.effects.replicate(&[b"PEXPIREAT", key, itoa::Buffer::new().format(time).as_bytes()]);
    }
    Ok(())
}

fn persist(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let at = ctx.at();
    let expires = ctx.keyspace.use_entry(at, args.at(1)).is_some_and(|entry| entry.expire_at != 0);
    if expires {
        ctx.keyspace.set_expire(at, args.at(1), 0);
        ctx.changed(args.at(1), Event::Generic("persist"), 1);
    }
    ctx.reply.one_or_zero(expires);
    Ok(())
}

/// Replies -2 if the key does not exist, and -1 if it does not expire. Otherwise `show` computes the reply from the
/// expiry and the present time.
fn reply_expiry(ctx: &mut Ctx<'_>, key: &[u8], show: fn(u64, u64) -> u64) -> CommandResult {
    let at = ctx.at();
    let number = match ctx.keyspace.find_entry(at, key).map(|entry| entry.expire_at) {
        None => -2,
        Some(0) => -1,
        Some(time) => i64::try_from(show(time, at.now)).unwrap_or(i64::MAX),
    };
    ctx.reply.integer(number);
    Ok(())
}

fn ttl(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    reply_expiry(ctx, args.at(1), |time, now| time.saturating_sub(now).saturating_add(500) / 1000)
}
