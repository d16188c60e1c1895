//! Lists.

use super::data::{
    length, limit, negatable, pop_count, pop_keys, positive, resolve_index, resolve_range, timeout_ms,
};
use super::long_reply::{Elements, Form};
use super::row::Words;
use super::{Args, CommandError, CommandResult, Ctx, DataHandler, Event};
use crate::resp::element_bytes;
use crate::value::{Collection, End, List, ValueRef};

crate::commands! { DataHandler, List;
    "lpush" -3 [WRITE DENYOOM FAST] => |ctx, args| push(ctx, args, End::Left, true),
        keys: FIRST [Value(RW INSERT)], acl: [LIST], proxy: Forward, merge: Primary,
        summary: "Pushes elements onto the head of a new or existing list.",
        usage: "key element...", since: "1.0.0", complexity: "O(N), where N is the number of arguments.",
        history: ["2.4.0" "Accepts multiple elements."];
    "rpush" -3 [WRITE DENYOOM FAST] => |ctx, args| push(ctx, args, End::Right, true),
        keys: FIRST [Value(RW INSERT)], acl: [LIST], proxy: Forward, merge: Primary,
        summary: "Pushes elements onto the tail of a new or existing list.",
        usage: "key element...", since: "1.0.0", complexity: "O(N), where N is the number of arguments.",
        history: ["2.4.0" "Accepts multiple elements."];
    "lpushx" -3 [WRITE DENYOOM FAST] => |ctx, args| push(ctx, args, End::Left, false),
        keys: FIRST [Value(RW INSERT)], acl: [LIST], proxy: Forward, merge: Primary,
        summary: "Like LPUSH, but never creates the list.", usage: "key element...",
        since: "2.2.0", complexity: "O(N), where N is the number of arguments.",
        history: ["4.0.0" "Accepts multiple elements."];
    "rpushx" -3 [WRITE DENYOOM FAST] => |ctx, args| push(ctx, args, End::Right, false),
        keys: FIRST [Value(RW INSERT)], acl: [LIST], proxy: Forward, merge: Primary,
        summary: "Like RPUSH, but never creates the list.", usage: "key element...", since: "2.2.0",
        complexity: "O(N), where N is the number of arguments.",
        history: ["4.0.0" "Accepts multiple elements."];
    "lpop" -2 [WRITE DELETES FAST] => |ctx, args| pop(ctx, args, End::Left),
        keys: FIRST [Value(RW ACCESS DELETE)], acl: [LIST], proxy: Forward, merge: Primary,
        summary: "Pops elements from the head of a list.",
        usage: "key [count]", since: "1.0.0", complexity: "O(N), where N is the number of elements popped.",
        history: ["6.2.0" "New argument: a count."];
    "rpop" -2 [WRITE DELETES FAST] => |ctx, args| pop(ctx, args, End::Right),
        keys: FIRST [Value(RW ACCESS DELETE)], acl: [LIST], proxy: Forward, merge: Primary,
        summary: "Pops elements from the tail of a list.",
        usage: "key [count]", since: "1.0.0", complexity: "O(N), where N is the number of elements popped.",
        history: ["6.2.0" "New argument: a count."];
    "lmpop" -4 [WRITE DELETES MOVABLE_KEYS] => |ctx, args| pop_first(ctx, args, false),
        keys: NUMBERED [Value(RW ACCESS DELETE)], acl: [LIST], proxy: Forward, merge: Primary,
        summary: "Pops elements from the first non-empty list.",
        usage: "numkeys key... <LEFT | RIGHT> [COUNT count]", since: "7.0.0",
        complexity: "O(K + N), where K is the number of keys and N is the number of elements popped.";
    "llen" 2 [READONLY FAST] => |ctx, args| length(ctx, args, List::len), keys: FIRST [Value(RO)], acl: [LIST], proxy: Forward,
        summary: "Returns a list's length.", usage: "key", since: "1.0.0", complexity: "O(1)";
    "lrange" 4 [READONLY] => lrange, keys: FIRST [Value(RO ACCESS)], acl: [LIST], proxy: Forward,
        summary: "Returns the list elements in an index range.", usage: "key start stop", since: "1.0.0",
        complexity: "O(N + M), where N is the number of elements before the range and M is the number of elements in the range.";
    "lindex" 3 [READONLY] => lindex, keys: FIRST [Value(RO ACCESS)], acl: [LIST], proxy: Forward,
        summary: "Returns the list element at an index.", usage: "key index", since: "1.0.0",
        complexity: "O(N), where N is the length of the list. O(1) near the head or tail.";
    "lset" 4 [WRITE DENYOOM] => lset, keys: FIRST [Value(RW UPDATE)], acl: [LIST], proxy: Forward, merge: Primary,
        summary: "Sets the list element at an index.", usage: "key index element", since: "1.0.0",
        complexity: "O(N), where N is the length of the list. O(1) near the head or tail.";
    "linsert" 5 [WRITE DENYOOM] => linsert, keys: FIRST [Value(RW INSERT)], acl: [LIST], proxy: Forward, merge: Primary,
        summary: "Inserts a list element before or after the first occurrence of a pivot.",
        usage: "key <BEFORE | AFTER> pivot element", since: "2.2.0", complexity: "O(N), where N is the length of the list.";
    "lrem" 4 [WRITE DELETES] => lrem, keys: FIRST [Value(RW DELETE)], acl: [LIST], proxy: Forward, merge: Primary,
        summary: "Deletes occurrences of a value in a list.",
        usage: "key count element", since: "1.0.0", complexity: "O(N), where N is the length of the list.";
    "ltrim" 4 [WRITE DELETES] => ltrim, keys: FIRST [Value(RW DELETE)], acl: [LIST], proxy: Forward, merge: Primary,
        summary: "Trims a list to a range. Deletes the list if no elements remain.",
        usage: "key start stop", since: "1.0.0", complexity: "O(N), where N is the number of elements removed.";
    "lpos" -3 [READONLY] => lpos, keys: FIRST [Value(RO ACCESS)], acl: [LIST], proxy: Forward,
        summary: "Returns the indexes at which a value occurs in a list.",
        usage: "key element [RANK rank] [COUNT num-matches] [MAXLEN len]", since: "6.0.6",
        complexity: "O(N), where N is the length of the list.";
    "lmove" 5 [WRITE DENYOOM BRIEF] => |ctx, args| shift(ctx, args, end(args, 3)?, end(args, 4)?).map(drop),
        keys: TWO [Value(RW ACCESS DELETE), Value(RW INSERT)], acl: [LIST], proxy: Forward, merge: Primary,
        per_key: |args, at, value| shift_per_key(args, at, value, end(args, at + 2).ok()?),
        summary: "Moves an element from either end of one list to either end of another.",
        usage: "source destination <LEFT | RIGHT> <LEFT | RIGHT>", since: "6.2.0", complexity: "O(1)";
    "rpoplpush" 3 [WRITE DENYOOM BRIEF] => |ctx, args| shift(ctx, args, End::Right, End::Left).map(drop),
        keys: TWO [Value(RW ACCESS DELETE), Value(RW INSERT)], acl: [LIST], proxy: Forward, merge: Primary,
        per_key: |args, at, value| shift_per_key(args, at, value, if at == 1 { End::Right } else { End::Left }),
        summary: "Moves an element from the tail of one list to the head of another.",
        usage: "source destination", since: "1.2.0", complexity: "O(1)";
    "blpop" -3 [WRITE DELETES BLOCKING] => |ctx, args| blocking_pop(ctx, args, End::Left),
        keys: ALL_BUT_LAST [Value(RW ACCESS DELETE)], acl: [LIST], proxy: Forward, merge: Primary,
        summary: "Pops the head of the first non-empty list. Blocks if all lists are empty.",
        usage: "key... timeout", since: "2.0.0", complexity: "O(N), where N is the number of keys.",
        history: ["6.0.0" "Accepts a fractional timeout."];
    "brpop" -3 [WRITE DELETES BLOCKING] => |ctx, args| blocking_pop(ctx, args, End::Right),
        keys: ALL_BUT_LAST [Value(RW ACCESS DELETE)], acl: [LIST], proxy: Forward, merge: Primary,
        summary: "Pops the tail of the first non-empty list. Blocks if all lists are empty.",
        usage: "key... timeout", since: "2.0.0", complexity: "O(N), where N is the number of keys.",
        history: ["6.0.0" "Accepts a fractional timeout."];
    "blmpop" -5 [WRITE DELETES BLOCKING MOVABLE_KEYS] => |ctx, args| pop_first(ctx, args, true),
        keys: Numbered { count_at: 2, also: None } [Value(RW ACCESS DELETE)], acl: [LIST], proxy: Forward, merge: Primary,
        summary: "Like LMPOP, but blocks if all the lists are empty.",
        usage: "timeout numkeys key... <LEFT | RIGHT> [COUNT count]", since: "7.0.0",
        complexity: "O(K + N), where K is the number of keys and N is the number of elements popped.";
    "blmove" 6 [WRITE DENYOOM BLOCKING] => blmove, keys: TWO [Value(RW ACCESS DELETE), Value(RW INSERT)], acl: [LIST],
        proxy: Forward, merge: Primary,
        summary: "Like LMOVE, but blocks if the source is empty.",
        usage: "source destination <LEFT | RIGHT> <LEFT | RIGHT> timeout", since: "6.2.0", complexity: "O(1)";
    "brpoplpush" 4 [WRITE DENYOOM BLOCKING] => brpoplpush, keys: TWO [Value(RW ACCESS DELETE), Value(RW INSERT)],
        acl: [LIST], proxy: Forward, merge: Primary,
        summary: "Like RPOPLPUSH, but blocks if the source is empty.",
        usage: "source destination timeout", since: "2.2.0", complexity: "O(1)",
        history: ["6.0.0" "Accepts a fractional timeout."];
}

/// The name of the type.
const LIST: &str = "list";

fn pushed(end: End) -> Event {
    Event::List(if end == End::Left { "lpush" } else { "rpush" })
}

fn popped(end: End) -> Event {
    Event::List(if end == End::Left { "lpop" } else { "rpop" })
}

fn push(ctx: &mut Ctx<'_>, args: Args<'_>, end: End, create: bool) -> CommandResult {
    let key = args.at(1);
    let at = ctx.at();
    if !create && ctx.keyspace.read_value::<List>(at, key)?.is_none() {
        ctx.reply.integer(0);
        return Ok(());
    }
    let items = args.from(2);
    let len = ctx.keyspace.upsert_value(at, key, |list: &mut List| {
        items.iter().for_each(|item| list.push(end, item));
        list.len()
    })?;
    ctx.changed(key, pushed(end), items.len());
    ctx.reply.count(len);
    Ok(())
}

/// Checks that there is enough memory to pop `count` elements and reply with them.
fn ensure_pop(ctx: &Ctx<'_>, key: &[u8], end: End, count: usize) -> CommandResult {
    let Some(list) = ctx.keyspace.peek_value::<List>(ctx.at(), key)? else { return Ok(()) };
    Ok(ctx.reply.ensure(pop_bytes(list, end, count))?)
}

/// An estimate of the memory for `count` popped elements and the reply.
fn pop_bytes(list: &List, end: End, count: usize) -> usize {
    let (len, count) = (list.len(), count.min(list.len()));
    let bytes = match list.chunked() {
        Some(chunked) => chunked.range_bytes(if end == End::Left { 0..count } else { len - count..len }),
        None => list.chunk_bytes(end, count),
    };
    2 * (bytes + count * element_bytes(&[]))
}

/// Removes up to `count` elements. Returns `None` if there is no list.
fn take(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    end: End,
    count: usize,
) -> Result<Option<Vec<Box<[u8]>>>, CommandError> {
    let at = ctx.at();
    if count == 0 {
        return Ok(ctx.keyspace.read_value::<List>(at, key)?.map(|_| Vec::new()));
    }
    ensure_pop(ctx, key, end, count)?;
    let items = ctx.keyspace.modify_value(at, key, |list: &mut List| {
        let count = count.min(list.len());
        (0..count).map_while(|_| list.pop(end)).collect::<Vec<_>>()
    })?;
    ctx.changed(key, popped(end), items.as_ref().map_or(0, Vec::len));
    Ok(items)
}

fn pop(ctx: &mut Ctx<'_>, args: Args<'_>, end: End) -> CommandResult {
    if args.len() > 3 {
        return Err(CommandError::Arity(String::from_utf8_lossy(args.at(0)).to_ascii_lowercase()));
    }
    if args.len() == 2 {
        // Checking inside the closure saves a second lookup.
        let (at, reply) = (ctx.at(), &ctx.reply);
        let pop = |list: &mut List| reply.ensure(pop_bytes(list, end, 1)).map(|()| list.pop(end));
        let item = ctx.keyspace.modify_value(at, args.at(1), pop)?.transpose()?.flatten();
        ctx.changed(args.at(1), popped(end), usize::from(item.is_some()));
        ctx.reply.bulk_or_nil(item.as_deref());
        return Ok(());
    }
    let count = positive(args, 2)?;
    match take(ctx, args.at(1), end, count)? {
        Some(items) => ctx.reply.strings(&items),
        None => ctx.reply.nil_array(),
    }
    Ok(())
}

fn end(args: Args<'_>, index: usize) -> Result<End, CommandError> {
    args.choice(index, [("LEFT", End::Left), ("RIGHT", End::Right)]).ok_or(CommandError::Syntax)
}

/// Pops from the first existing list, like LMPOP. If `waits` is set, the first argument is a timeout.
fn pop_first(ctx: &mut Ctx<'_>, args: Args<'_>, waits: bool) -> CommandResult {
    let (keys, index) = pop_keys(args, waits)?;
    let end = end(args, index)?;
    let count = pop_count(args, index + 1)?;
    let timeout_ms = waits.then(|| timeout_ms(args, 1)).transpose()?;
    for key in keys {
        let Some(items) = take(ctx, key, end, count)? else { continue };
        let command: &[u8] = if end == End::Left { b"LPOP" } else { b"RPOP" };
        ctx.effects.replicate(&[command, key, itoa::Buffer::new().format(items.len()).as_bytes()]);
        ctx.reply.array(2);
        ctx.reply.bulk(key);
        ctx.reply.strings(&items);
        return Ok(());
    }
    ctx.reply.nil_array();
    if let Some(timeout_ms) = timeout_ms {
        ctx.wait(keys, LIST, timeout_ms);
    }
    Ok(())
}

fn blocking_pop(ctx: &mut Ctx<'_>, args: Args<'_>, end: End) -> CommandResult {
    let last = args.len() - 1;
    let timeout_ms = timeout_ms(args, last)?;
    let keys = args.from(1).get(..last - 1).unwrap_or_default();
    for key in keys {
        let Some(item) = take(ctx, key, end, 1)?.and_then(|items| items.into_iter().next()) else { continue };
        let command: &[u8] = if end == End::Left { b"LPOP" } else { b"RPOP" };
        ctx.effects.replicate(&[command, key]);
        ctx.reply.strings(&[(*key).into(), item]);
        return Ok(());
    }
    ctx.reply.nil_array();
    ctx.wait(keys, LIST, timeout_ms);
    Ok(())
}

fn lrange(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (start, stop) = (args.integer(2)?, args.integer(3)?);
    let Some(list) = ctx.keyspace.read_value::<List>(ctx.at(), args.at(1))? else {
        ctx.reply.array(0);
        return Ok(());
    };
    let range = resolve_range(start, stop, list.len());
    ctx.reply.array(range.len());
    let elements =
        Elements { range: range.clone(), ..Elements::all(args.at(1), ValueRef::List(list), Form::Items) };
    elements.reply(&mut ctx.reply, ctx.effects, ctx.settings, |reply| {
        list.range(range).for_each(|item| reply.bulk(&item))
    })
}

fn lindex(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let Some(list) = ctx.keyspace.read_value::<List>(ctx.at(), args.at(1))? else {
        ctx.reply.nil();
        return Ok(());
    };
    let index = resolve_index(args.integer(2)?, list.len());
    ctx.reply.bulk_or_nil(index.and_then(|index| list.get(index)).as_deref());
    Ok(())
}

fn lset(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let at = ctx.at();
    let len =
        ctx.keyspace.read_value::<List>(at, args.at(1))?.map(List::len).ok_or(CommandError::NoSuchKey)?;
    let index = resolve_index(args.integer(2)?, len).ok_or(CommandError::IndexOutOfRange)?;
    ctx.keyspace.modify_value(at, args.at(1), |list: &mut List| list.set(index, args.at(3)))?;
    ctx.changed(args.at(1), Event::List("lset"), 1);
    ctx.reply.ok();
    Ok(())
}

fn linsert(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let after = args.choice(2, [("BEFORE", 0), ("AFTER", 1)]).ok_or(CommandError::Syntax)?;
    let at = ctx.at();
    let Some(list) = ctx.keyspace.read_value::<List>(at, args.at(1))? else {
        ctx.reply.integer(0);
        return Ok(());
    };
    let Some(&pivot) = Search::FIRST.run(list, args.at(3)).first() else {
        ctx.reply.integer(-1);
        return Ok(());
    };
    let len = ctx.keyspace.modify_value(at, args.at(1), |list: &mut List| {
        list.insert(pivot + after, args.at(4));
        list.len()
    })?;
    ctx.changed(args.at(1), Event::List("linsert"), 1);
    ctx.reply.count(len.unwrap_or(0));
    Ok(())
}

fn lrem(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let count = negatable(args, 2)?;
    let from = if count < 0 { End::Right } else { End::Left };
    let limit = usize::try_from(count.unsigned_abs()).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    let removed = ctx
        .keyspace
        .modify_value(ctx.at(), args.at(1), |list: &mut List| list.remove(from, limit, args.at(3)));
    let removed = removed?.unwrap_or(0);
    ctx.changed(args.at(1), Event::List("lrem"), removed);
    ctx.reply.count(removed);
    Ok(())
}

fn ltrim(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (start, stop) = (args.integer(2)?, args.integer(3)?);
    let removed = ctx.keyspace.modify_value(ctx.at(), args.at(1), |list: &mut List| {
        let before = list.len();
        list.keep(resolve_range(start, stop, before));
        before - list.len()
    })?;
    ctx.changed(args.at(1), Event::List("ltrim"), removed.unwrap_or(0));
    ctx.reply.ok();
    Ok(())
}

/// The options of LPOS: which match to show first, how many matches, and how many elements to compare.
#[derive(Debug)]
struct Search {
    backwards: bool,
    skip: usize,
    count: Option<usize>,
    max_len: usize,
}

impl Search {
    const FIRST: Self = Self { backwards: false, skip: 0, count: None, max_len: usize::MAX };

    fn parse(args: Args<'_>) -> Result<Self, CommandError> {
        let mut search = Self::FIRST;
        let mut index = 3;
        while index < args.len() {
            if index + 1 >= args.len() {
                return Err(CommandError::Syntax);
            } else if args.is(index, "RANK") {
                let rank = negatable(args, index + 1)?;
                let skip = rank.unsigned_abs().checked_sub(1).ok_or(CommandError::text(
                    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to \
                     start from the end of the list",
                ))?;
                search.backwards = rank < 0;
                search.skip = usize::try_from(skip).unwrap_or(usize::MAX);
            } else if args.is(index, "COUNT") {
                search.count = Some(limit(args, index + 1, "COUNT")?);
            } else if args.is(index, "MAXLEN") {
                search.max_len = limit(args, index + 1, "MAXLEN")?;
            } else {
                return Err(CommandError::Syntax);
            }
            index += 2;
        }
        Ok(search)
    }

    fn run(&self, list: &List, item: &[u8]) -> Vec<usize> {
        let (mut found, mut compared, mut equal) = (Vec::new(), 0, 0);
        list.search(if self.backwards { End::Right } else { End::Left }, |other| {
            compared += 1;
            if other == item {
                equal += 1;
                found.extend(
                    (equal > self.skip)
                        .then(|| if self.backwards { list.len() - compared } else { compared - 1 }),
                );
            }
            compared < self.max_len && found.len() < self.count.unwrap_or(1)
        });
        found
    }
}

fn lpos(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let search = Search::parse(args)?;
    let list = ctx.keyspace.read_value::<List>(ctx.at(), args.at(1))?;
    let found = list.map(|list| search.run(list, args.at(2))).unwrap_or_default();
    if search.count.is_some() {
        ctx.reply.array(found.len());
        found.into_iter().for_each(|position| ctx.reply.count(position));
    } else {
        ctx.reply.or_nil(found.first(), |reply, position| reply.count(*position));
    }
    Ok(())
}

/// Moves an element from the list at the first key to the one at the second. Returns whether there was an element.
fn shift(ctx: &mut Ctx<'_>, args: Args<'_>, from_end: End, to_end: End) -> Result<bool, CommandError> {
    let (from, to) = (args.at(1), args.at(2));
    let at = ctx.at();
    if ctx.keyspace.read_value::<List>(at, from)?.is_none() {
        ctx.reply.nil();
        return Ok(false);
    }
    ensure_pop(ctx, from, from_end, 1)?;
    let item = if from == to {
        ctx.keyspace.modify_value(at, from, |list: &mut List| {
            let item = list.pop(from_end)?;
            list.push(to_end, &item);
            Some(item)
        })?
    } else {
        // Make sure that the push can succeed before popping the element.
        if let Some(chunked) = ctx.keyspace.read_value::<List>(at, to)?.and_then(List::chunked) {
            let end = if to_end == End::Left { 0 } else { chunked.len() - 1 };
            chunked.touch_items(end..end + 1);
        }
        ctx.keyspace.modify_value(at, from, |list: &mut List| list.pop(from_end))?
    };
    let Some(item) = item.flatten() else {
        ctx.reply.nil();
        return Ok(false);
    };
    if from != to {
        ctx.keyspace.upsert_value(at, to, |list: &mut List| list.push(to_end, &item))?;
    }
    ctx.changed(to, pushed(to_end), 1);
    ctx.notify(at.db, from, popped(from_end));
    ctx.reply.bulk(&item);
    Ok(true)
}

/// Expresses the effect of [`shift`] on the key at index `at` as a single-key pop or push.
fn shift_per_key<'a>(args: Args<'a>, at: usize, value: Option<ValueRef<'_>>, end: End) -> Option<Words<'a>> {
    let (is_left, key) = (matches!(end, End::Left), args.at(at).into());
    if at == 1 {
        return Some(vec![if is_left { b"LPOP" } else { b"RPOP" }.into(), key]);
    }
    let list = List::of_ref(value?)?;
    let item = list.get(if is_left { 0 } else { list.len().checked_sub(1)? })?;
    Some(vec![if is_left { b"LPUSH" } else { b"RPUSH" }.into(), key, item.to_vec().into()])
}

fn blmove(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (from_end, to_end) = (end(args, 3)?, end(args, 4)?);
    let timeout_ms = timeout_ms(args, 5)?;
    if shift(ctx, args, from_end, to_end)? {
        ctx.effects.replicate(&[b"LMOVE", args.at(1), args.at(2), args.at(3), args.at(4)]);
    } else {
        ctx.wait(&[args.at(1)], LIST, timeout_ms);
    }
    Ok(())
}

fn brpoplpush(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let timeout_ms = timeout_ms(args, 3)?;
    if shift(ctx, args, End::Right, End::Left)? {
        ctx.effects.replicate(&[b"RPOPLPUSH", args.at(1), args.at(2)]);
    } else {
        ctx.wait(&[args.at(1)], LIST, timeout_ms);
    }
    Ok(())
}
