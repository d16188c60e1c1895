//! DUMP and RESTORE, which serialize values for transfer between servers.

use super::data::{invalid_expire, loaded};
use super::{Args, CommandError, CommandResult, Ctx, DataHandler, Event};
use crate::keyspace::{Expire, Usage};
use crate::rdb::payload;
use crate::types;
use crate::value::stream::StreamId;
use crate::value::{Hash, ValueRef};

crate::commands! { DataHandler, Generic;
    "dump" 2 [READONLY] => dump, keys: FIRST [Value(RO ACCESS)], acl: [KEYSPACE], proxy: Forward,
        summary: "Serializes a key's value for RESTORE.", usage: "key", since: "2.6.0",
        complexity: "O(N), where N is the size of the value in bytes.", tips: "nondeterministic_output";
    "restore" -4 [WRITE DENYOOM] => restore, keys: FIRST [Overwrite(OW UPDATE)], acl: [KEYSPACE DANGEROUS],
        proxy: Forward, merge: Payload,
        summary: "Deserializes a DUMP payload into the specified key.",
        usage: "key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]", since: "2.6.0",
        complexity: "O(N), where N is the size of the value in bytes.",
        history: ["3.0.0" "New option: REPLACE.", "5.0.0" "New options: ABSTTL, IDLETIME and FREQ."];
    "restore-asking" -4 [WRITE DENYOOM ASKING] => restore, keys: FIRST [Overwrite(OW UPDATE)],
        acl: [KEYSPACE DANGEROUS], proxy: Forward, merge: Payload,
        summary: "Like RESTORE with an implicit ASKING. Used by MIGRATE.",
        usage: "key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]", since: "3.0.0",
        complexity: "O(N), where N is the size of the value in bytes.",
        history: ["3.0.0" "New option: REPLACE.", "5.0.0" "New options: ABSTTL, IDLETIME and FREQ."];
}

fn dump(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (at, dialect) = (ctx.at(), ctx.keyspace.dialect());
    // The payload is built first, and then copied into the reply.
    ctx.reply.ensure(2 * ctx.value_bytes(args.at(1)))?;
    let payload =
        loaded(ctx.keyspace.use_entry(at, args.at(1)))?.map(|entry| payload::dump_in(dialect, entry.value));
    ctx.reply.bulk_or_nil(payload.as_deref());
    Ok(())
}

/// The options of RESTORE.
#[derive(Debug, Default)]
struct Options {
    replace: bool,
    absolute: bool,
    usage: Option<Usage>,
}

impl Options {
    fn parse(args: Args<'_>) -> Result<Self, CommandError> {
        let mut options = Self::default();
        let mut index = 4;
        while index < args.len() {
            let has_value = index + 1 < args.len();
            if args.is(index, "REPLACE") {
                options.replace = true;
            } else if args.is(index, "ABSTTL") {
                options.absolute = true;
            } else if args.is(index, "IDLETIME")
                && has_value
                && !matches!(options.usage, Some(Usage::Frequency(_)))
            {
                index += 1;
                let seconds = u64::try_from(args.integer(index)?)
                    .map_err(|_| CommandError::text("ERR Invalid IDLETIME value, must be >= 0"))?;
                options.usage = Some(Usage::Idle(seconds));
            } else if args.is(index, "FREQ") && has_value && !matches!(options.usage, Some(Usage::Idle(_))) {
                index += 1;
                let frequency = u8::try_from(args.integer(index)?)
                    .map_err(|_| CommandError::text("ERR Invalid FREQ value, must be >= 0 and <= 255"))?;
                options.usage = Some(Usage::Frequency(frequency));
            } else {
                return Err(CommandError::Syntax);
            }
            index += 1;
        }
        Ok(options)
    }
}

/// Rejects a value that exceeds the size limits that other commands enforce. A payload can be far smaller
/// than the value it decodes to.
fn check_limits(ctx: &Ctx<'_>, value: ValueRef<'_>) -> CommandResult {
    let longest = match value {
        ValueRef::Module(value) => return types::check_limits(ctx, value),
        _ if value.memory() <= ctx.settings.max_bulk => None,
        ValueRef::Str { bytes, .. } => Some(bytes.len()),
        ValueRef::List(list) => list.iter().map(|item| item.len()).max(),
        ValueRef::Set(set) => set.iter().map(|member| member.len()).max(),
        ValueRef::ZSet(zset) => zset.iter().map(|(_, member)| member.len()).max(),
        ValueRef::Hash(hash) => hash.iter().map(|(field, value)| field.len().max(value.len())).max(),
        ValueRef::Stream(stream) => {
            let entries = stream.entries(StreamId::MIN, StreamId::MAX);
            entries
                .filter_map(|entry| entry.fields().map(|(field, value)| field.len().max(value.len())).max())
                .max()
        }
    };
    ctx.check_length(longest.unwrap_or(0))
}

/// The highest compression ratio of LZF.
const MAX_EXPANSION: usize = 88;

fn restore(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let options = Options::parse(args)?;
    let (at, key, payload) = (ctx.at(), args.at(1), args.at(3));
    let exists = ctx.keyspace.find_entry(at, key).is_some();
    if exists && !options.replace {
        return Err(CommandError::text("BUSYKEY Target key name already exists."));
    }
    let time = u64::try_from(args.integer(2)?)
        .map_err(|_| CommandError::text("ERR Invalid TTL value, must be >= 0"))?;
    // The value exists twice while it is decoded or serialized for the replicas, and replication copies the payload.
    // An invalid payload is decoded too, for its error message, and may expand before the error is found.
    let bytes = payload::decoded_bytes(payload).unwrap_or(payload.len().saturating_mul(MAX_EXPANSION));
    ctx.reply.ensure(bytes.saturating_mul(2).saturating_add(payload.len()))?;
    let restored = payload::restore(payload).map_err(|error| CommandError::text(error.to_string()))?;
    check_limits(ctx, (&restored.value).into())?;
    let expire_at = if time == 0 || options.absolute { Some(time) } else { time.checked_add(ctx.now) };
    let expire_at = expire_at.filter(|at| i64::try_from(*at).is_ok()).ok_or_else(|| invalid_expire(args))?;
    ctx.reply.ok();
    if ctx.keyspace.is_past(expire_at, ctx.now) {
        if exists {
            ctx.keyspace.remove(at, key);
            ctx.changed(key, Event::DEL, 1);
            ctx.replicate_removal(key);
        }
        return Ok(());
    }
    match options.usage {
        None => ctx.keyspace.set_value(at, key, restored.value, Expire::time(expire_at)),
        usage => ctx.keyspace.import_with_usage(at, key, restored.value, expire_at, usage),
    }
    ctx.changed(key, Event::Generic("restore"), 1);
    // Replicas may run a different Redis version. If some versions cannot read this payload, serialize the
    // value again in a format that all of them support.
    let times_follow = key.len() <= payload::LONGEST_REPEATED_KEY;
    let common = match loaded(ctx.keyspace.find_entry(at, key))?.map(|entry| entry.value) {
        // Field TTLs have no portable encoding, so they are replicated as separate commands.
        Some(ValueRef::Hash(hash)) if hash.first_expiry() != 0 && times_follow => {
            Some(payload::dump_without_times(hash))
        }
        Some(value) if !restored.is_common => Some(payload::dump(value)),
        _ => None,
    };
    let time = expire_at.to_string();
    let payload = common.as_deref().unwrap_or(payload);
    let mut effect: Vec<&[u8]> = vec![b"RESTORE", key, time.as_bytes(), payload];
    effect.extend((!options.replace).then_some(&b"REPLACE"[..]));
    effect.extend(args.from(4));
    effect.extend((!options.absolute).then_some(&b"ABSTTL"[..]));
    ctx.effects.replicate(&effect);
    let hash = ctx.keyspace.peek_value::<Hash>(at, key).ok().flatten().filter(|_| times_follow);
    for (time, field) in hash.into_iter().flat_map(Hash::expiring) {
        ctx.effects.replicate(&[b"HPEXPIREAT", key, time.to_string().as_bytes(), b"FIELDS", b"1", field]);
    }
    ctx.keyspace.chunk_key_if_outgrown(at.db, key);
    Ok(())
}
