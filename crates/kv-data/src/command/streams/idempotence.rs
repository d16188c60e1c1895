//! Idempotent writes to streams: the `IDMP` and `IDMPAUTO` options of XADD, XCFGSET and XIDMPRECORD.
//!
//! Only a master decides whether a message is a duplicate, so the entries of a replica do not depend on its clock.

use std::borrow::Cow;

use xxhash_rust::xxh3::Xxh3Default;

use super::{id, reply_id, unsigned};
use crate::command::{Args, CommandError, CommandResult, Ctx};
use crate::value::Stream;
use crate::value::stream::{Idempotence, Message, Retention, StreamId, Totals};

/// Maximum length of a producer ID or an idempotent ID from a client, in bytes.
const MAX_ID_BYTES: usize = 4096;

/// Maximum number of unexpired idempotent IDs that clients can add to a stream.
const MAX_IDS: usize = 1_000_000;

/// A duplicate is replicated as an XDEL of this ID, which no entry can have. Redis applies that command without an
/// error or any effect, even if it no longer has the original entry or its idempotent ID.
const DUPLICATE: &[u8] = b"0-0";

/// `IDMP producer id` or `IDMPAUTO producer`.
#[derive(Clone, Copy, Debug)]
pub(super) struct IdmpOption<'a> {
    pub producer: &'a [u8],
    id: Option<&'a [u8]>,
}

impl<'a> IdmpOption<'a> {
    /// Parses the option at `index`, if there is one.
    pub fn at(args: Args<'a>, index: usize) -> Result<Option<Self>, CommandError> {
        let (name, id) = match args.from(index + 1) {
            [_, id, ..] if args.is(index, "IDMP") => ("IDMP", Some(*id)),
            [_, ..] if args.is(index, "IDMPAUTO") => ("IDMPAUTO", None),
            _ => return Ok(None),
        };
        let empty =
            |what| CommandError::text(format!("ERR syntax error, {name} requires a non-empty {what} ID"));
        match (args.at(index + 1), id) {
            ([], _) => Err(empty("producer")),
            (_, Some([])) => Err(empty("idempotent")),
            (producer, id) => Ok(Some(Self { producer, id })),
        }
    }

    /// The number of arguments after the keyword.
    pub fn values(self) -> usize {
        1 + usize::from(self.id.is_some())
    }

    /// The idempotent ID of an entry with these fields and values.
    pub fn id(self, fields: &[&[u8]]) -> Cow<'a, [u8]> {
        self.id.map_or_else(|| content_id(fields).into(), Cow::from)
    }
}

/// A digest that ignores the order of the fields. It equals the ID that Redis 8.8 stores for `IDMPAUTO`, so retries
/// are recognized across a migration.
fn content_id(fields: &[&[u8]]) -> Vec<u8> {
    let (mut low_sum, mut high_sum, mut parity) = (0_u64, 0_u64, 0_u128);
    for [field, value] in fields.as_chunks().0 {
        let mut hasher = Xxh3Default::new();
        [*field, &(field.len() as u64).to_le_bytes(), *value]
            .into_iter()
            .for_each(|part| hasher.update(part));
        let hash = hasher.digest128();
        low_sum = low_sum.wrapping_add(hash as u64);
        high_sum = high_sum.wrapping_add((hash >> 64) as u64);
        parity ^= hash;
    }
    let halves =
        [low_sum ^ ((parity >> 64) as u64).rotate_left(1), high_sum ^ (parity as u64).rotate_left(1)];
    halves.map(u64::to_le_bytes).concat()
}

fn state<'c>(ctx: &'c Ctx<'_>, key: &[u8]) -> Result<Option<&'c Idempotence>, CommandError> {
    Ok(ctx.keyspace.peek_value::<Stream>(ctx.at(), key)?.and_then(Stream::idempotence))
}

fn change(ctx: &mut Ctx<'_>, key: &[u8], change: impl FnOnce(&mut Idempotence)) -> CommandResult {
    ctx.keyspace.modify_silently(ctx.at(), key, |stream: &mut Stream| stream.change_idempotence(change))?;
    Ok(())
}

/// Fails if a client's message would exceed a limit. IDs that have expired at `now` do not count.
pub(super) fn check_limits(ctx: &Ctx<'_>, key: &[u8], message: Message<'_>, now: u64) -> CommandResult {
    if ctx.settings.obeys {
        Ok(())
    } else if message.producer.len().max(message.id.len()) > MAX_ID_BYTES {
        Err(CommandError::text(format!(
            "ERR producer IDs and idempotent IDs must have at most {MAX_ID_BYTES} bytes"
        )))
    } else if state(ctx, key)?.is_some_and(|state| state.is_full(message.producer, MAX_IDS, now)) {
        Err(CommandError::text(format!(
            "ERR the stream already tracks {MAX_IDS} idempotent IDs: use fewer producer IDs, or lower IDMP-DURATION \
             or IDMP-MAXSIZE with XCFGSET"
        )))
    } else {
        Ok(())
    }
}

/// Completes an `XADD ... *` and returns true if its message is a duplicate.
pub(super) fn reply_if_duplicate(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    message: Message<'_>,
) -> Result<bool, CommandError> {
    // Redis replicates a new entry with its ID, and a duplicate with `*`. The latter must never add an entry.
    let obeys = ctx.settings.obeys;
    let find =
        |state: &Idempotence| if obeys { state.entry(message) } else { state.live_entry(message, ctx.now) };
    let Some(entry) = state(ctx, key)?.and_then(find) else {
        if obeys {
            ctx.reply.nil();
        }
        return Ok(obeys);
    };
    change(ctx, key, Idempotence::count_duplicate)?;
    // Because the retry counts as a write, its reply waits until the original entry is durable.
    ctx.effects.changed(1);
    ctx.effects.replicate(&[b"XDEL", key, DUPLICATE]);
    reply_id(&mut ctx.reply, entry);
    Ok(true)
}

/// Counts a duplicate and returns true if an XDEL stands for one. See [`DUPLICATE`].
pub(super) fn count_replicated_duplicate(ctx: &mut Ctx<'_>, args: Args<'_>) -> Result<bool, CommandError> {
    let is_duplicate = ctx.settings.obeys && args.from(2) == [DUPLICATE] && state(ctx, args.at(1))?.is_some();
    if is_duplicate {
        change(ctx, args.at(1), Idempotence::count_duplicate)?;
        ctx.effects.changed(1);
    }
    Ok(is_duplicate)
}

/// Frees expired IDs and remembers the message of a new entry. This is separate from adding the entry, which is
/// rolled back if a chunk cannot be read.
pub(super) fn note_entry(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    message: Option<Message<'_>>,
    entry: StreamId,
) -> CommandResult {
    // With the entry's timestamp, a replica that applies the write later frees the same IDs.
    let now = ctx.now.min(entry.ms);
    change(ctx, key, |state| {
        state.expire(now);
        message.into_iter().for_each(|message| state.record(message, entry));
    })
}

/// `XIDMPRECORD key producer idempotent-id entry-id`
///
/// In a replication stream or a transfer, the entry may have been deleted.
pub(super) fn xidmprecord(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (key, entry, obeys) = (args.at(1), id(args.at(4), 0)?, ctx.settings.obeys);
    let message = Message { producer: args.at(2), id: args.at(3) };
    for (what, text) in [("producer", message.producer), ("idempotent", message.id)] {
        if text.is_empty() {
            return Err(CommandError::text(format!("ERR {what} ID must be non-empty")));
        }
    }
    let stream = ctx.keyspace.read_value::<Stream>(ctx.at(), key)?.ok_or(CommandError::NoSuchKey)?;
    if !obeys && !stream.contains(entry) {
        return Err(CommandError::text("ERR No such message in stream"));
    }
    let state = stream.idempotence();
    let is_repeated = state.and_then(|state| state.entry(message)) == Some(entry);
    if !is_repeated {
        if !obeys && state.is_some_and(|state| state.live_entry(message, ctx.now).is_some()) {
            return Err(CommandError::text(
                "ERR IID already exists for this producer with a different stream ID",
            ));
        }
        // This command frees nothing, so expired IDs count towards the limit.
        check_limits(ctx, key, message, 0)?;
        change(ctx, key, |state| state.record(message, entry))?;
    }
    ctx.effects.changed(usize::from(!is_repeated));
    ctx.reply.ok();
    Ok(())
}

/// `XCFGSET key [IDMP-DURATION seconds] [IDMP-MAXSIZE count]`
///
/// A transfer also sends `XCFGSET key IDMP-TOTALS added duplicates`, which clients cannot use.
pub(super) fn xcfgset(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let key = args.at(1);
    let stream = ctx.keyspace.read_value::<Stream>(ctx.at(), key)?.ok_or(CommandError::NoSuchKey)?;
    let before = stream.idempotence().map(Idempotence::retention).unwrap_or_default();
    if ctx.settings.obeys && args.is(2, "IDMP-TOTALS") {
        let (added, duplicates) =
            unsigned(args.at(3)).zip(unsigned(args.at(4))).ok_or(CommandError::Syntax)?;
        change(ctx, key, |state| state.totals = Totals { added, duplicates })?;
        ctx.effects.changed(1);
    } else if let after = parse_retention(args, before)?
        && after != before
    {
        change(ctx, key, |state| state.reset(after))?;
        ctx.effects.changed(1);
    }
    ctx.reply.ok();
    Ok(())
}

fn parse_retention(args: Args<'_>, before: Retention) -> Result<Retention, CommandError> {
    if args.len() == 2 {
        return Err(CommandError::text("ERR At least one parameter must be specified"));
    }
    let (mut seconds, mut per_producer) = (None, None);
    for index in (2..args.len()).step_by(2) {
        let options = [
            ("IDMP-DURATION", &mut seconds, Retention::SECONDS, "seconds"),
            ("IDMP-MAXSIZE", &mut per_producer, Retention::PER_PRODUCER, "entries"),
        ];
        let option = options.into_iter().find(|(name, ..)| args.is(index, name) && index + 1 < args.len());
        let (name, value, range, unit) = option.ok_or(CommandError::Syntax)?;
        if value.is_some() {
            return Err(CommandError::text(format!("ERR {name} specified multiple times")));
        }
        *value = u64::try_from(args.integer(index + 1)?).ok().filter(|number| range.contains(number));
        if value.is_none() {
            let (min, max) = range.into_inner();
            return Err(CommandError::text(format!("ERR {name} must be between {min} and {max} {unit}")));
        }
    }
    Ok(Retention {
        seconds: seconds.unwrap_or(before.seconds),
        per_producer: per_producer.unwrap_or(before.per_producer),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_ids_equal_those_in_a_dump_from_redis() {
        let expected = 0x7795_396a_4ed4_28d8_7c53_3140_85f2_bb41_u128.to_be_bytes();
        assert_eq!(content_id(&[b"abc", b"xy", b"d", b"e", b"qq", b"7", b"zz", b""]), expected);
        assert_eq!(content_id(&[b"zz", b"", b"d", b"e", b"qq", b"7", b"abc", b"xy"]), expected);
    }
}
