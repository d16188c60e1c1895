//! Commands that read objects, or values of any type.

use super::request::Request;
use crate::command::{Args, CommandError, CommandResult, Ctx, help};
use crate::resp::{Protocol, Reply};
use crate::types::json::document::Document;
use crate::types::json::error::{JsonError, Result};
use crate::types::json::limits::Budget;
use crate::types::json::number::Number;
use crate::types::json::path::Path;
use crate::types::json::reader::{Kind, Node, Reader};
use crate::types::json::render::{Format, Selection, check_decoding, write_resp};
use crate::types::json::text::unquote;
use crate::value::ModuleValue;

const DEBUG_HELP: &[&str] = &[
    "JSON.DEBUG <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "MEMORY <key> [<path>]",
    "    Return the memory usage of the values at <path>, in bytes.",
];

pub(super) fn get(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (budget, mut format, mut paths) = (Budget::new(ctx), Format::default(), Vec::new());
    let mut indexes = 2..args.len();
    while let Some(index) = indexes.next() {
        let options =
            [("INDENT", &mut format.indent), ("NEWLINE", &mut format.newline), ("SPACE", &mut format.space)];
        match args.choice(index, options) {
            Some(option) => *option = args.at(indexes.next().ok_or(CommandError::Syntax)?),
            None if args.is(index, "NOESCAPE") => {}
            None if args.is(index, "FORMAT") && index + 1 < args.len() => {
                indexes.next().filter(|next| args.is(*next, "STRING")).ok_or(CommandError::Syntax)?;
            }
            None => budget.push(&mut paths, Path::parse(args.at(index), &budget)?)?,
        }
    }
    if paths.is_empty() {
        paths.push(Path::parse(b".", &budget)?);
    }
    match ctx.keyspace.read_value(ctx.at(), args.at(1))? {
        Some(document) => Selection::new(document, &paths, format, &budget)?.write(&mut ctx.reply)?,
        None => ctx.reply.nil(),
    }
    Ok(())
}

pub(super) fn mget(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (path, keys) = args.from(1).split_last().ok_or(CommandError::Syntax)?;
    let (at, budget, mut selections) = (ctx.at(), Budget::new(ctx), Vec::new());
    let paths = [Path::parse(path, &budget)?];
    // Record the accesses first, because the selections borrow all documents at the same time.
    keys.iter().for_each(|key| _ = ctx.keyspace.read_value::<Document>(at, key));
    for key in keys {
        let document = ctx.keyspace.peek_value(at, key).ok().flatten();
        let selection = match document.map(|it| Selection::new(it, &paths, Format::default(), &budget)) {
            Some(Err(JsonError::NoPath(_))) => None,
            selection => selection.transpose()?,
        };
        budget.push(&mut selections, selection)?;
    }
    ctx.reply.array(selections.len());
    for selection in selections {
        match selection {
            Some(selection) => selection.write(&mut ctx.reply)?,
            None => ctx.reply.nil(),
        }
    }
    Ok(())
}

pub(super) fn resp(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let request = Request::parse(ctx, args, 0)?;
    let Some(document) = ctx.keyspace.read_value(ctx.at(), request.key)? else {
        ctx.reply.nil();
        return Ok(());
    };
    let reader = Reader::new(document, &request.budget);
    let check = |node| check_decoding(reader, node).map(|()| node);
    let nodes = request.each(reader, &request.matches(reader)?, None, check)?;
    request.reply(&mut ctx.reply, nodes, |reply, node| write_resp(reply, reader, node));
    Ok(())
}

pub(super) fn kind(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let request = Request::parse(ctx, args, 0)?;
    let names = |document| -> Result<Vec<_>> {
        let reader = Reader::new(document, &request.budget);
        let name = |node| match reader.kind(node) {
            Kind::Number if matches!(reader.number(node), Some(Number::Integer(_))) => "integer",
            kind => kind.name(),
        };
        Ok(request.matches(reader)?.into_iter().map(name).map(Some).collect())
    };
    let names = ctx.keyspace.read_value(ctx.at(), request.key)?.map(names).transpose()?;
    if ctx.reply.protocol() == Protocol::Resp3 {
        ctx.reply.array(1);
    }
    ctx.reply
        .or_nil(names, |reply, names| request.reply(reply, names, |reply, name| reply.bulk(name.as_bytes())));
    Ok(())
}

pub(super) fn objkeys(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let check = |reader: Reader<'_>, node| {
        reader
            .children(node, 0)
            .try_for_each(|member| reader.budget.ensure(2 * reader.name(member).len()))?;
        Ok(node)
    };
    Request::parse(ctx, args, 0)?.inspect(ctx, Kind::Object, check, |reply, reader, node| {
        reply.array(reader.len(node));
        reader.children(node, 0).for_each(|member| reply.bulk(&unquote(reader.name(member))));
    })
}

pub(super) fn objlen(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let request = Request::parse(ctx, args, 0)?;
    request.inspect(ctx, Kind::Object, |reader, node| Ok(reader.len(node)), |reply, _, len| reply.count(len))
}

pub(super) fn debug(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    if args.is(1, "HELP") {
        return help::reply(&mut ctx.reply, args.len(), DEBUG_HELP);
    }
    if !args.is(1, "MEMORY") {
        return Err(help::unknown(args));
    }
    if !(3..=4).contains(&args.len()) {
        return Err(CommandError::Arity("json.debug|memory".into()));
    }
    let request = Request::new(ctx, args.at(2), args.get(3))?;
    let sizes = match ctx.keyspace.read_value::<Document>(ctx.at(), request.key)? {
        Some(document) => {
            let reader = Reader::new(document, &request.budget);
            let size =
                |node| Ok(if node == Node::ROOT { document.memory() } else { reader.range(node).len() });
            request.each(reader, &request.matches(reader)?, None, size)?
        }
        None if request.path.is_legacy => vec![Some(0)],
        None => Vec::new(),
    };
    request.reply(&mut ctx.reply, sizes, Reply::count);
    Ok(())
}
