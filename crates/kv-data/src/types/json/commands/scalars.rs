//! Commands on strings, numbers and booleans.

use super::request::{Request, arity_error, parse_value};
use crate::command::{Args, CommandResult, Ctx};
use crate::resp::{Protocol, Reply};
use crate::types::json::error::JsonError;
use crate::types::json::number::{Number, Operation};
use crate::types::json::reader::{Kind, Reader};
use crate::types::json::render::write_number;
use crate::types::json::text::{inside_quotes, unquoted_len};

pub(super) fn strlen(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let len = |reader: Reader<'_>, node| Ok(unquoted_len(reader.token(node)));
    Request::parse(ctx, args, 0)?.inspect(ctx, Kind::String, len, |reply, _, len| reply.count(len))
}

pub(super) fn strappend(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (path, suffix) = match *args.from(2) {
        [suffix] => (None, suffix),
        [path, suffix] => (Some(path), suffix),
        _ => return Err(arity_error(args)),
    };
    let request = Request::new(ctx, args.at(1), path)?;
    let suffix = parse_value(suffix, &request.budget)?.text;
    if !suffix.starts_with(b"\"") {
        return Err(JsonError::Argument("string").into());
    }
    let lengths = request.update(ctx, Kind::String, "json.strappend", |editor, node| {
        editor.append(node, false, &[inside_quotes(&suffix)])?;
        Ok(unquoted_len(editor.reader.token(node)) + unquoted_len(&suffix))
    })?;
    request.reply(&mut ctx.reply, lengths, Reply::count);
    Ok(())
}

pub(super) fn toggle(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let text = |value| if value { "true" } else { "false" }.as_bytes();
    let request = Request::parse(ctx, args, 0)?;
    let values = request.update(ctx, Kind::Boolean, "json.toggle", |editor, node| {
        let value = editor.reader.token(node) == text(false);
        editor.replace(editor.reader.range(node), &[text(value)]).map(|()| value)
    })?;
    request.reply(&mut ctx.reply, values, |reply, value| match request.path.is_legacy {
        true => reply.bulk(text(value)),
        false => reply.one_or_zero(value),
    });
    Ok(())
}

pub(super) fn numincrby(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    calculate(ctx, args, Operation::Add, "json.numincrby")
}

pub(super) fn nummultby(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    calculate(ctx, args, Operation::Multiply, "json.nummultby")
}

pub(super) fn numpowby(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    calculate(ctx, args, Operation::Power, "json.numpowby")
}

fn calculate(ctx: &mut Ctx<'_>, args: Args<'_>, operation: Operation, event: &'static str) -> CommandResult {
    let mut request = Request::parse(ctx, args, 1)?;
    let is_resp3 = ctx.reply.protocol() == Protocol::Resp3;
    // In RESP3, the reply is an array for both path syntaxes.
    request.path.is_legacy &= !is_resp3;
    let operand = Number::parse(&parse_value(args.at(3), &request.budget)?.text)
        .ok_or(JsonError::Argument("number"))?;
    let results = request.update(ctx, Kind::Number, event, |editor, node| {
        let result = editor.reader.number(node).and_then(|number| number.apply(operation, operand));
        let result = result.ok_or(JsonError::NumberRange)?;
        editor.replace(editor.reader.range(node), &[&result.text()]).map(|()| result)
    })?;
    if is_resp3 {
        request.reply(&mut ctx.reply, results, write_number);
    } else if request.path.is_legacy {
        request.reply(&mut ctx.reply, results, |reply, number| reply.bulk(&number.text()));
    } else {
        let mut text = vec![b'['];
        for (index, result) in results.into_iter().enumerate() {
            text.extend((index > 0).then_some(b','));
            text.extend_from_slice(result.map(Number::text).as_deref().unwrap_or(b"null"));
        }
        text.push(b']');
        ctx.reply.bulk(&text);
    }
    Ok(())
}
