//! XGROUP: creates, modifies and deletes consumer groups.

use super::claims::Taker;
use super::{bound, id};
use crate::command::{Args, CommandError, CommandResult, Ctx, Event, help};
use crate::value::Stream;
use crate::value::stream::{Group, StreamId};

/// `XGROUP CREATE | SETID | DESTROY | CREATECONSUMER | DELCONSUMER key group ...`
pub(super) fn xgroup(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    match args.at(1).to_ascii_lowercase().as_slice() {
        b"create" => create(ctx, args),
        b"setid" => set_id(ctx, args),
        b"destroy" => destroy(ctx, args),
        b"createconsumer" => create_consumer(ctx, args),
        b"delconsumer" => delete_consumer(ctx, args),
        _ => help::reply(&mut ctx.reply, args.len(), help::XGROUP),
    }
}

/// The options after the ID in CREATE and SETID.
#[derive(Debug, Default)]
struct Options {
    make_stream: bool,
    read: Option<u64>,
}

impl Options {
    fn parse(args: Args<'_>, creates: bool) -> Result<Self, CommandError> {
        let (mut options, mut index) = (Self::default(), 5);
        while index < args.len() {
            if creates && args.is(index, "MKSTREAM") {
                options.make_stream = true;
            } else if args.is(index, "ENTRIESREAD") && index + 1 < args.len() {
                index += 1;
                options.read = match args.integer(index)? {
                    -1 => None,
                    count => Some(u64::try_from(count).map_err(|_| {
                        CommandError::text("ERR value for ENTRIESREAD must be positive or -1")
                    })?),
                };
            } else {
                return Err(help::malformed("XGROUP", args.at(1)));
            }
            index += 1;
        }
        Ok(options)
    }
}

/// Looks up the stream, which must exist, and the requested group.
fn existing<'k>(
    ctx: &'k mut Ctx<'_>,
    args: Args<'_>,
) -> Result<(&'k Stream, Option<&'k Group>), CommandError> {
    let stream = ctx.keyspace.read_value::<Stream>(ctx.at(), args.at(2))?.ok_or(CommandError::text(
        "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM \
         option to create an empty stream automatically.",
    ))?;
    Ok((stream, stream.group(args.at(3))))
}

/// Returns the stream's last ID. Fails unless both the stream and the group exist.
fn require(ctx: &mut Ctx<'_>, args: Args<'_>) -> Result<StreamId, CommandError> {
    let (stream, group) = existing(ctx, args)?;
    let last = stream.marks().last;
    group.map(|_| last).ok_or_else(|| missing(args.at(2), args.at(3)))
}

pub(super) fn missing(key: &[u8], name: &[u8]) -> CommandError {
    let (key, name) = (String::from_utf8_lossy(key), String::from_utf8_lossy(name));
    CommandError::text(format!("NOGROUP No such consumer group '{name}' for key name '{key}'"))
}

fn create(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let options = Options::parse(args, true)?;
    let (at, key, name) = (ctx.at(), args.at(2), args.at(3));
    let stream = match options.make_stream {
        true => ctx.keyspace.read_value::<Stream>(at, key)?,
        false => Some(existing(ctx, args)?.0),
    };
    if args.len() > 8 {
        return Err(help::malformed("XGROUP", args.at(1))); // duplicate option
    }
    let (exists, last) = (stream.is_some(), stream.map_or(StreamId::MIN, |stream| stream.marks().last));
    let last = if args.at(4) == b"$" { last } else { id(args.at(4), 0)? };
    let group = Group::new(last, options.read);
    let added = match exists {
        // Creating a group does not notify clients that read or watch the stream.
        true => ctx.keyspace.modify_silently(at, key, |stream: &mut Stream| stream.add_group(name, group))?,
        false => {
            Some(ctx.keyspace.upsert_value(at, key, |stream: &mut Stream| stream.add_group(name, group))?)
        }
    };
    if added != Some(true) {
        return Err(CommandError::text("BUSYGROUP Consumer Group name already exists"));
    }
    ctx.changed(key, Event::Stream("xgroup-create"), 1);
    ctx.reply.ok();
    Ok(())
}

fn set_id(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let options = Options::parse(args, false)?;
    let last = require(ctx, args)?;
    if args.len() > 7 {
        return Err(help::malformed("XGROUP", args.at(1)));
    }
    let last = if args.at(4) == b"$" { last } else { bound(args.at(4), 0)? };
    let taker = Taker { key: args.at(2), group: args.at(3), consumer: b"" };
    taker.change(ctx, |group| (group.last, group.read) = (last, options.read))?;
    ctx.changed(args.at(2), Event::Stream("xgroup-setid"), 1);
    ctx.reply.ok();
    Ok(())
}

fn destroy(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let is_there = existing(ctx, args)?.1.is_some();
    if is_there {
        let at = ctx.at();
        ctx.keyspace
            .modify_silently(at, args.at(2), |stream: &mut Stream| stream.remove_group(args.at(3)))?;
        // Wake clients that are blocked on this group.
        ctx.keyspace.call_waiting(at.db, args.at(2));
        ctx.changed(args.at(2), Event::Stream("xgroup-destroy"), 1);
    }
    ctx.reply.one_or_zero(is_there);
    Ok(())
}

fn create_consumer(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    require(ctx, args)?;
    let now = ctx.now;
    let taker = Taker { key: args.at(2), group: args.at(3), consumer: args.at(4) };
    let is_new = taker
        .change(ctx, |group| group.consumer(args.at(4)).is_none() && group.see(args.at(4), now, false))?;
    ctx.changed(args.at(2), Event::Stream("xgroup-createconsumer"), usize::from(is_new == Some(true)));
    ctx.reply.one_or_zero(is_new == Some(true));
    Ok(())
}

fn delete_consumer(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    require(ctx, args)?;
    let taker = Taker { key: args.at(2), group: args.at(3), consumer: args.at(4) };
    let pending = taker.change(ctx, |group| group.remove(args.at(4)))?.flatten();
    ctx.changed(args.at(2), Event::Stream("xgroup-delconsumer"), usize::from(pending.is_some()));
    ctx.reply.count(pending.unwrap_or(0));
    Ok(())
}
