//! INCREX: an increment with bounds and a TTL. It is replicated as a SET of the result.

use super::decimal::{compare, difference, sum};
use super::strings::{is_moment_option, moment_of_option, replicate_set};
use super::{Args, CommandError, CommandResult, Ctx, Event};
use crate::keyspace::Expire;
use crate::resp::{Protocol, parse_f64, parse_i64};

/// The argument index of each option that is present.
#[derive(Debug, Default)]
struct Options {
    by: Option<usize>,
    lower: Option<usize>,
    upper: Option<usize>,
    saturate: Option<usize>,
    ttl: Option<usize>,
    persist: Option<usize>,
    /// `ENX`: an existing TTL is kept.
    keep_ttl: Option<usize>,
}

impl Options {
    fn parse(args: Args<'_>) -> Result<Self, CommandError> {
        let (mut options, mut index) = (Self::default(), 2);
        while index < args.len() {
            let (option, len) = match index {
                _ if args.is(index, "BYINT") || args.is(index, "BYFLOAT") => (&mut options.by, 2),
                _ if args.is(index, "LBOUND") => (&mut options.lower, 2),
                _ if args.is(index, "UBOUND") => (&mut options.upper, 2),
                _ if args.is(index, "SATURATE") => (&mut options.saturate, 1),
                _ if args.is(index, "PERSIST") => (&mut options.persist, 1),
                _ if args.is(index, "ENX") => (&mut options.keep_ttl, 1),
                _ if is_moment_option(args, index) => (&mut options.ttl, 2),
                _ => return Err(CommandError::Syntax),
            };
            if option.replace(index).is_some() || index + len > args.len() {
                return Err(CommandError::Syntax);
            }
            index += len;
        }
        match options {
            Self { persist: Some(_), .. } if options.ttl.or(options.keep_ttl).is_some() => {
                Err(CommandError::Syntax)
            }
            Self { keep_ttl: Some(_), ttl: None, .. } => {
                Err(CommandError::text("ERR ENX flag requires an expiration"))
            }
            _ => Ok(options),
        }
    }

    /// Parses the increment and the two bounds. `expected` describes their type in error messages.
    fn numbers<'a, T>(
        &self,
        args: Args<'a>,
        expected: &str,
        parse: impl Fn(&'a [u8]) -> Option<T>,
    ) -> Result<[Option<T>; 3], CommandError> {
        let number = |name: &str, option: Option<usize>| {
            let invalid = || CommandError::text(format!("ERR {name} is not {expected}"));
            option.map(|index| parse(args.at(index + 1)).ok_or_else(invalid)).transpose()
        };
        Ok([number("Increment", self.by)?, number("LBOUND", self.lower)?, number("UBOUND", self.upper)?])
    }
}

fn inverted_bounds() -> CommandError {
    CommandError::text("ERR LBOUND can't be greater than UBOUND")
}

/// Returns the counter's value and the applied increment, which is `None` if a bound has prevented it.
fn add_integer(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    options: &Options,
) -> Result<(i64, Option<i64>), CommandError> {
    let [by, lower, upper] = options.numbers(args, "an integer or out of range", parse_i64)?;
    let (by, lower, upper) = (by.unwrap_or(1), lower.unwrap_or(i64::MIN), upper.unwrap_or(i64::MAX));
    if lower > upper {
        return Err(inverted_bounds());
    }
    let before = ctx
        .keyspace
        .read_str(ctx.at(), args.at(1))?
        .map_or(Some(0), parse_i64)
        .ok_or(CommandError::NotInteger)?;
    let after = before.saturating_add(by).clamp(lower, upper);
    if before.checked_add(by) != Some(after) && options.saturate.is_none() {
        return Ok((before, None));
    }
    let applied =
        after.checked_sub(before).ok_or(CommandError::text("ERR applied increment would overflow"))?;
    Ok((after, Some(applied)))
}

/// Like [`add_integer`], with the arithmetic of INCRBYFLOAT.
fn add_float(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    options: &Options,
) -> Result<(String, Option<String>), CommandError> {
    let [by, lower, upper] = options.numbers(args, "a valid float", |text| parse_f64(text).map(|_| text))?;
    let (by, lower, upper) = (by.unwrap_or(b"1"), lower.unwrap_or(b"-inf"), upper.unwrap_or(b"inf"));
    if parse_f64(by).is_some_and(f64::is_infinite) {
        return Err(CommandError::text("ERR BYFLOAT increment cannot be Infinity"));
    }
    if compare(lower, upper).is_gt() {
        return Err(inverted_bounds());
    }
    let before = ctx.keyspace.read_str(ctx.at(), args.at(1))?.unwrap_or(b"0");
    if parse_f64(before).ok_or(CommandError::NotFloat)?.is_infinite() {
        return Err(CommandError::text("ERR value cannot be Infinity"));
    }
    let not_finite = |_| CommandError::text("ERR increment would produce NaN or Infinity");
    let mut after = sum(before, by).map_err(not_finite)?;
    let below = compare(after.as_bytes(), lower).is_lt().then_some(lower);
    if let Some(bound) = below.or(compare(after.as_bytes(), upper).is_gt().then_some(upper)) {
        after = sum(bound, b"0").map_err(not_finite)?;
        if options.saturate.is_none() {
            return Ok((sum(before, b"0").map_err(not_finite)?, None));
        }
    }
    let applied = difference(after.as_bytes(), before).map_err(not_finite)?;
    Ok((after, Some(applied)))
}

/// `INCREX key [BYINT n | BYFLOAT n] [SATURATE] [LBOUND n] [UBOUND n] [EX seconds | ... | PERSIST] [ENX]`
pub(super) fn increx(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let options = Options::parse(args)?;
    let expire_at = options.ttl.map(|index| moment_of_option(ctx, args, index)).transpose()?;
    let (event, result) = if options.by.is_some_and(|index| args.is(index, "BYFLOAT")) {
        let (value, applied) = add_float(ctx, args, &options)?;
        ctx.reply.array(2);
        for number in [&value, applied.as_deref().unwrap_or("0")] {
            match ctx.reply.protocol() {
                Protocol::Resp2 => ctx.reply.bulk(number.as_bytes()),
                Protocol::Resp3 => ctx.reply.digits(number),
            }
        }
        ("incrbyfloat", applied.map(|_| value))
    } else {
        let (value, applied) = add_integer(ctx, args, &options)?;
        ctx.reply.array(2);
        ctx.reply.integer(value);
        ctx.reply.integer(applied.unwrap_or(0));
        ("incrby", applied.map(|_| value.to_string()))
    };
    let (Some(result), at, key) = (result, ctx.at(), args.at(1)) else { return Ok(()) };
    let has_ttl = ctx.keyspace.peek_entry(at, key).is_some_and(|entry| entry.expire_at != 0);
    let (expire, ttl_event) = match expire_at.filter(|_| !has_ttl || options.keep_ttl.is_none()) {
        Some(time) if ctx.keyspace.is_past(time, at.now) => {
            if ctx.keyspace.remove(at, key) {
                ctx.changed(key, Event::DEL, 1);
                ctx.replicate_removal(key);
            }
            return Ok(());
        }
        Some(time) => (Expire::At(time), Some("expire")),
        None if has_ttl && options.persist.is_some() => (Expire::Never, Some("persist")),
        None => (Expire::Keep, None),
    };
    ctx.keyspace.set_str(at, key, result.as_bytes(), expire);
    ctx.changed(key, Event::String(event), 1);
    ttl_event.into_iter().for_each(|event| ctx.notify(at.db, key, Event::Generic(event)));
    replicate_set(ctx, key, result.as_bytes(), expire);
    Ok(())
}
