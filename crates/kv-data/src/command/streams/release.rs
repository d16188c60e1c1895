//! XNACK: releases pending entries, so that any consumer can claim them immediately.

use super::claims::{Taker, existing_group};
use super::{ids, stream_and_group};
use crate::command::data::counted;
use crate::command::{Args, CommandError, CommandResult, Ctx};
use crate::value::stream::StreamId;

/// The memory for releasing one entry, in bytes.
const RELEASE_BYTES: usize = 256;

/// What happens to the delivery count of a released entry.
#[derive(Clone, Copy, Debug)]
enum Deliveries {
    Decrement,
    Keep,
    Set(u64),
}

#[derive(Debug)]
struct Request {
    ids: Vec<StreamId>,
    deliveries: Deliveries,
    /// Whether to release entries that are not pending, too.
    force: bool,
}

impl Request {
    fn parse(args: Args<'_>) -> Result<Self, CommandError> {
        let modes = [
            ("SILENT", Deliveries::Decrement),
            ("FAIL", Deliveries::Keep),
            ("FATAL", Deliveries::Set(u64::MAX)),
        ];
        let mut deliveries =
            args.choice(3, modes).ok_or(CommandError::text("ERR mode must be SILENT, FAIL, or FATAL"))?;
        let (mut texts, mut force, mut index) = (None, false, 4);
        while index < args.len() {
            let has_value = index + 1 < args.len();
            if has_value && args.is(index, "IDS") {
                let count = counted(args, index + 1, "numids must be a positive integer")?;
                let too_few = CommandError::text("ERR number of IDs doesn't match numids");
                texts = Some(args.from(index + 2).get(..count).ok_or(too_few)?);
                index += 1 + count;
            } else if has_value && args.is(index, "RETRYCOUNT") {
                index += 1;
                let negative = |_| CommandError::text("ERR Invalid RETRYCOUNT value, must be >= 0");
                deliveries = Deliveries::Set(u64::try_from(args.integer(index)?).map_err(negative)?);
            } else if args.is(index, "FORCE") {
                force = true;
            } else {
                let option = String::from_utf8_lossy(args.at(index));
                return Err(CommandError::text(format!("ERR Unrecognized XNACK option '{option}'")));
            }
            index += 1;
        }
        let texts = texts.ok_or(CommandError::text("ERR syntax error, expected IDS keyword"))?;
        Ok(Self { ids: ids(texts)?, deliveries, force })
    }
}

/// `XNACK key group SILENT | FAIL | FATAL IDS count id ... [RETRYCOUNT count] [FORCE]`
pub(super) fn xnack(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    existing_group(ctx.keyspace, ctx.at(), args)?;
    let Request { mut ids, deliveries, force } = Request::parse(args)?;
    ctx.reply.ensure(ids.len().saturating_mul(RELEASE_BYTES))?;
    let taker = Taker { key: args.at(1), group: args.at(2), consumer: b"" };
    if let Some((stream, group)) = stream_and_group(ctx.keyspace, ctx.at(), taker.key, taker.group)? {
        ids.retain(|id| group.pending().contains_key(id) || (force && stream.contains(*id)));
    }
    taker.change(ctx, |group| {
        for id in &ids {
            let before = group.pending().get(id).map_or(0, |pending| pending.deliveries);
            let after = match deliveries {
                Deliveries::Decrement => before.saturating_sub(1),
                Deliveries::Keep => before,
                Deliveries::Set(count) => count,
            };
            group.release(*id, after);
        }
    })?;
    ctx.effects.changed(ids.len());
    ctx.reply.count(ids.len());
    Ok(())
}
