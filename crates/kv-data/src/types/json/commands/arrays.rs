//! Commands on arrays.

use super::request::{Outcome, Request, parse_value};
use crate::command::{Args, CommandResult, Ctx};
use crate::resp::Reply;
use crate::types::json::error::JsonError;
use crate::types::json::limits::check_depth;
use crate::types::json::path::{clamp_index, from_start};
use crate::types::json::reader::{Kind, Reader};
use crate::types::json::text::{fingerprint, first_token, tokens};

fn integer_or(args: Args<'_>, index: usize, default: i64) -> Outcome<i64> {
    if index < args.len() { args.integer(index) } else { Ok(default) }
}

pub(super) fn len(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let request = Request::parse(ctx, args, 0)?;
    request.inspect(ctx, Kind::Array, |reader, node| Ok(reader.len(node)), |reply, _, len| reply.count(len))
}

pub(super) fn index(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let request = Request::parse(ctx, args, 3)?;
    let (start, stop) = (integer_or(args, 4, 0)?, integer_or(args, 5, 0)?);
    let value = parse_value(args.at(3), &request.budget)?;
    let (token, hash) = (first_token(&value.text), fingerprint(tokens(&value.text)));
    let find = |reader: Reader<'_>, array| {
        let len = reader.len(array);
        let range = clamp_index(start, len)..if stop == 0 { len } else { clamp_index(stop, len) };
        let is_equal = |node| reader.token(node) == token && reader.fingerprint(node) == hash;
        let found = reader.children(array, range.start).take(range.len()).position(is_equal);
        Ok(found.map_or(-1, |found| (range.start + found) as i64))
    };
    request.inspect(ctx, Kind::Array, find, |reply, _, index| reply.integer(index))
}

pub(super) fn append(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    add(ctx, args, None, args.from(3), "json.arrappend")
}

pub(super) fn insert(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    add(ctx, args, Some(args.integer(3)?), args.from(4), "json.arrinsert")
}

/// Inserts values before `index`, or at the end.
fn add(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    index: Option<i64>,
    values: &[&[u8]],
    event: &'static str,
) -> CommandResult {
    let request = Request::parse(ctx, args, usize::MAX)?;
    let (mut text, mut depth) = (Vec::new(), 0);
    for value in values {
        let value = parse_value(value, &request.budget)?;
        request.budget.check_size(text.len())?;
        request.budget.allocate(value.text.len())?;
        text.extend((!text.is_empty()).then_some(b','));
        text.extend_from_slice(&value.text);
        depth = depth.max(value.depth);
    }
    let lengths = request.update(ctx, Kind::Array, event, |editor, array| {
        check_depth(array.depth + 1 + depth)?;
        let len = editor.reader.len(array);
        let index = index.map_or(Ok(len), |index| usize::try_from(from_start(index, len)));
        if index == Ok(len) {
            editor.append(array, len > 0, &[&text])?;
        } else {
            let next =
                index.ok().and_then(|index| editor.reader.child(array, index)).ok_or(JsonError::Index)?;
            editor.replace(next.start..next.start, &[&text, b","])?;
        }
        Ok(len + values.len())
    })?;
    request.reply(&mut ctx.reply, lengths, Reply::count);
    Ok(())
}

pub(super) fn pop(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (request, index) = (Request::parse(ctx, args, 1)?, integer_or(args, 3, -1)?);
    let elements = request.update(ctx, Kind::Array, "json.arrpop", |editor, array| {
        let (reader, len) = (editor.reader, editor.reader.len(array));
        let index = clamp_index(index, len).min(len.saturating_sub(1));
        let Some(element) = reader.child(array, index) else { return Ok(None) };
        let range = reader.range(element);
        reader.budget.spend(range.len())?;
        // The element is copied here, and again into the reply.
        reader.budget.allocate(2 * range.len())?;
        editor.remove(&[element])?;
        Ok(Some(reader.document.copy(range)))
    })?;
    request.reply(&mut ctx.reply, elements, |reply, text| reply.bulk_or_nil(text.as_deref()));
    Ok(())
}

pub(super) fn trim(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (request, start, stop) = (Request::parse(ctx, args, 2)?, args.integer(3)?, args.integer(4)?);
    let lengths = request.update(ctx, Kind::Array, "json.arrtrim", |editor, array| {
        let (reader, len) = (editor.reader, editor.reader.len(array));
        let kept = clamp_index(start, len)..len.min(clamp_index(stop, len) + 1);
        let Some(first) = reader.child(array, kept.start).filter(|_| !kept.is_empty()) else {
            return editor.clear(array).map(|()| 0);
        };
        if kept.start > 0 {
            editor.replace(array.start + 1..first.start, &[])?;
        }
        if let Some(next) = reader.child(array, kept.end) {
            editor.replace(next.start - 1..reader.range(array).end - 1, &[])?;
        }
        Ok(kept.len())
    })?;
    request.reply(&mut ctx.reply, lengths, Reply::count);
    Ok(())
}
