//! Sets.

use super::data::{counted, length, limit, positive};
use super::long_reply::{Elements, Form};
use super::operands::{Operand, Subtrahend, without_repeats};
use super::scan::{Own, ScanOptions};
use super::{Args, CommandError, CommandResult, Ctx, DataHandler, Event, sample};
use crate::keyspace::{At, Expire, Keyspace, WrongType};
use crate::resp::{Meter, Shortfall, element_bytes};
use crate::value::{Collection, Kind, LONG, Set, Text, ValueRef};

crate::commands! { DataHandler, Set;
    "sadd" -3 [WRITE DENYOOM FAST MEMBER] => sadd, keys: FIRST [Value(RW INSERT)], acl: [SET], proxy: Forward,
        merge: Elements(|_| Named::from(2, 1, Always)),
        summary: "Adds members to a new or existing set.", usage: "key member...",
        since: "1.0.0", complexity: "O(N), where N is the number of arguments.",
        history: ["2.4.0" "Accepts multiple elements."];
    "srem" -3 [WRITE DELETES FAST MEMBER] => srem, keys: FIRST [Value(RW DELETE)], acl: [SET], proxy: Forward,
        merge: Elements(|_| Named::from(2, 1, Always)),
        summary: "Removes set members. Deletes the key if the set becomes empty.",
        usage: "key member...", since: "1.0.0", complexity: "O(N), where N is the number of arguments.",
        history: ["2.4.0" "Accepts multiple elements."];
    "smembers" 2 [READONLY] => smembers, keys: FIRST [Value(RO ACCESS)], acl: [SET], proxy: Forward,
        summary: "Returns every member of a set.", usage: "key", since: "1.0.0",
        complexity: "O(N), where N is the number of elements in the reply.", tips: "nondeterministic_output_order";
    "sismember" 3 [READONLY FAST MEMBER] => sismember, keys: FIRST [Value(RO)], acl: [SET], proxy: Forward,
        summary: "Returns whether a value is a member of a set.", usage: "key member", since: "1.0.0",
        complexity: "O(1)";
    "smismember" -3 [READONLY FAST MEMBER] => smismember, keys: FIRST [Value(RO ACCESS)], acl: [SET], proxy: Forward,
        summary: "Like SISMEMBER, for several values.", usage: "key member...", since: "6.2.0",
        complexity: "O(N), where N is the number of arguments.";
    "scard" 2 [READONLY FAST] => |ctx, args| length(ctx, args, Set::len), keys: FIRST [Value(RO)], acl: [SET], proxy: Forward,
        summary: "Returns a set's cardinality.", usage: "key", since: "1.0.0", complexity: "O(1)";
    "spop" -2 [WRITE DELETES FAST] => spop, keys: FIRST [Value(RW ACCESS DELETE)], acl: [SET], proxy: Forward, merge: Taken,
        summary: "Removes and returns randomly selected set members.",
        usage: "key [count]", since: "1.0.0", complexity: "O(N), where N is the number of elements popped.",
        tips: "nondeterministic_output",
        history: ["3.2.0" "New argument: a count."];
    "srandmember" -2 [READONLY] => srandmember, keys: FIRST [Value(RO ACCESS)], acl: [SET], proxy: Forward,
        summary: "Returns randomly selected set members.", usage: "key [count]", since: "1.0.0",
        complexity: "O(N), where N is the number of elements in the reply.", tips: "nondeterministic_output",
        history: ["2.6.0" "New argument: a count."];
    "smove" 4 [WRITE FAST] => smove, keys: TWO [Value(RW ACCESS DELETE), Value(RW INSERT)], acl: [SET], proxy: Forward,
        merge: Elements(|_| Named::from(3, 1, IfChanged)),
        per_key: |args, at, _| Some(vec![if at == 1 { b"SREM" } else { b"SADD" }.into(), args.at(at).into(), args.at(3).into()]),
        summary: "Moves a member from the source set to the destination set.", usage: "source destination member", since: "1.0.0",
        complexity: "O(1)";
    "sinter" -2 [READONLY] => sinter, keys: ALL [Value(RO ACCESS)], acl: [SET], proxy: Split(Compute),
        summary: "Returns the intersection of the specified sets.", usage: "key...", since: "1.0.0",
        complexity: "O(N * K), where N is the size of the smallest set and K is the number of sets.", tips: "nondeterministic_output_order";
    "sinterstore" -3 [WRITE DENYOOM LOOKUP] =>
        |ctx, args| store(ctx, args, "sinterstore", |sets, meter| collect(common(sets), meter)),
        keys: ALL [Overwrite(OW UPDATE), Value(RO ACCESS)], acl: [SET], proxy: Forward, merge: Whole,
        summary: "Like SINTER, but stores the result in a key.", usage: "destination key...", since: "1.0.0",
        complexity: "O(N * K), where N is the size of the smallest set and K is the number of sets.";
    "sintercard" -3 [READONLY MOVABLE_KEYS] => sintercard, keys: NUMBERED [Value(RO ACCESS)], acl: [SET],
        proxy: Split(Compute),
        summary: "Returns the cardinality of the intersection of the specified sets.",
        usage: "numkeys key... [LIMIT limit]", since: "7.0.0",
        complexity: "O(N * K), where N is the size of the smallest set and K is the number of sets.";
    "sunion" -2 [READONLY] => sunion,
        keys: ALL [Value(RO ACCESS)], acl: [SET], proxy: Split(Compute),
        summary: "Returns the union of the specified sets.", usage: "key...", since: "1.0.0",
        complexity: "O(N), where N is the combined size of the sets.", tips: "nondeterministic_output_order";
    "sunionstore" -3 [WRITE DENYOOM LOOKUP] => |ctx, args| store(ctx, args, "sunionstore", union),
        keys: ALL [Overwrite(OW UPDATE), Value(RO ACCESS)], acl: [SET], proxy: Forward, merge: Whole,
        summary: "Like SUNION, but stores the result in a key.", usage: "destination key...", since: "1.0.0",
        complexity: "O(N), where N is the combined size of the sets.";
    "sdiff" -2 [READONLY] => sdiff,
        keys: ALL [Value(RO ACCESS)], acl: [SET], proxy: Split(Compute),
        summary: "Returns the difference between the first set and the other sets.", usage: "key...", since: "1.0.0",
        complexity: "O(N), where N is the combined size of the sets.", tips: "nondeterministic_output_order";
    "sdiffstore" -3 [WRITE DENYOOM LOOKUP] =>
        |ctx, args| store(ctx, args, "sdiffstore", |sets, mut meter| collect(difference(sets, &mut meter)?, meter)),
        keys: ALL [Overwrite(OW UPDATE), Value(RO ACCESS)], acl: [SET], proxy: Forward, merge: Whole,
        summary: "Like SDIFF, but stores the result in a key.", usage: "destination key...", since: "1.0.0",
        complexity: "O(N), where N is the combined size of the sets.";
    "sscan" -3 [READONLY] => sscan, keys: FIRST [Value(RO ACCESS)], acl: [SET], proxy: AtMaster,
        summary: "Iterates over a set with a cursor.",
        usage: "key cursor [MATCH pattern] [COUNT count]", since: "2.8.0",
        complexity: "O(N), where N is the value of COUNT. A full iteration visits every element.", tips: "nondeterministic_output";
}

fn sadd(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let added = ctx.keyspace.upsert_value(ctx.at(), args.at(1), |set: &mut Set| {
        args.from(2).iter().filter(|member| set.insert(member)).count()
    })?;
    ctx.changed(args.at(1), Event::Set("sadd"), added);
    ctx.reply.count(added);
    Ok(())
}

fn srem(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let removed = ctx.keyspace.modify_value(ctx.at(), args.at(1), |set: &mut Set| {
        args.from(2).iter().filter(|member| set.remove(member)).count()
    })?;
    let removed = removed.unwrap_or(0);
    ctx.changed(args.at(1), Event::Set("srem"), removed);
    ctx.reply.count(removed);
    Ok(())
}

fn smembers(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let set = ctx.keyspace.read_value::<Set>(ctx.at(), args.at(1))?;
    ctx.reply.set(set.map_or(0, Set::len));
    let Some(set) = set else { return Ok(()) };
    let elements = Elements::all(args.at(1), ValueRef::Set(set), Form::Items);
    elements.reply(&mut ctx.reply, ctx.effects, ctx.settings, |reply| {
        set.iter().for_each(|member| reply.bulk(&member))
    })
}

fn sismember(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let set = ctx.keyspace.read_value::<Set>(ctx.at(), args.at(1))?;
    ctx.reply.one_or_zero(set.is_some_and(|set| set.contains(args.at(2))));
    Ok(())
}

fn smismember(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let set = ctx.keyspace.read_value::<Set>(ctx.at(), args.at(1))?;
    ctx.reply.array(args.len() - 2);
    for member in args.from(2) {
        ctx.reply.one_or_zero(set.is_some_and(|set| set.contains(member)));
    }
    Ok(())
}

/// Maximum number of members per replicated command. Replicas older than Redis 7.0 accept at most 1024 x 1024
/// arguments.
const MAX_ARGS: usize = 1024 * 1024 - 2;

/// Removes `count` random members, and replicates their names.
fn take(ctx: &mut Ctx<'_>, key: &[u8], count: usize) -> Result<Vec<Box<[u8]>>, CommandError> {
    let at = ctx.at();
    if let Some(set) = ctx.keyspace.peek_value::<Set>(at, key)? {
        // Estimate from the average size, since the members are not chosen yet. Each is copied out of the
        // set, into the reply, and twice for replication.
        let average = ValueRef::Set(set).memory() / set.len().max(1) + element_bytes(&[]);
        ctx.reply.ensure(4 * average * count.min(set.len()))?;
    }
    let (random, mut meter) = (&mut *ctx.random, ctx.reply.meter());
    let members = ctx.keyspace.modify_value(at, key, |set: &mut Set| {
        let is_large = ValueRef::Set(set).memory() >= LONG;
        let mut taken = Vec::<Box<[u8]>>::new();
        while taken.len() < count && !set.is_empty() {
            let index = random.usize(..set.len());
            // A member can be far larger than the average.
            if is_large && let Err(shortfall) = meter.add(set.nth(index).map_or(0, |member| 3 * member.len()))
            {
                taken.into_iter().for_each(|member| _ = set.insert(&member));
                return Err(shortfall);
            }
            let Some(member) = set.take_nth(index) else { break };
            taken.push(member);
        }
        Ok(taken)
    })?;
    let members = members.transpose()?.unwrap_or_default();
    if members.is_empty() {
        return Ok(members);
    }
    ctx.changed(key, Event::Set("spop"), members.len());
    ctx.note_taken(key, |_| members.clone());
    if count > 1 && ctx.keyspace.peek_entry(at, key).is_none() {
        ctx.replicate_removal(key);
    } else {
        for some in members.chunks(MAX_ARGS) {
            let mut argv: Vec<&[u8]> = vec![b"SREM", key];
            argv.extend(some.iter().map(|member| &**member));
            ctx.effects.replicate(&argv);
        }
    }
    Ok(members)
}

fn spop(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    if args.len() > 3 {
        return Err(CommandError::Syntax);
    }
    if args.len() == 2 {
        let members = take(ctx, args.at(1), 1)?;
        ctx.reply.bulk_or_nil(members.first().map(|member| &**member));
        return Ok(());
    }
    let count = positive(args, 2)?;
    let members = take(ctx, args.at(1), count)?;
    ctx.reply.string_set(&members);
    Ok(())
}

fn srandmember(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    if args.len() > 3 {
        return Err(CommandError::Syntax);
    }
    if args.len() == 2 {
        let set = ctx.keyspace.read_value::<Set>(ctx.at(), args.at(1))?;
        let member = set.and_then(|set| set.nth(ctx.random.usize(..set.len().max(1))));
        ctx.reply.bulk_or_nil(member.as_deref());
        return Ok(());
    }
    let count = sample::count(args, 2)?;
    let set = ctx.keyspace.read_value::<Set>(ctx.at(), args.at(1))?;
    let len = set.map_or(0, Set::len);
    sample::ensure::<Text<'_>>(&ctx.reply, len, count)?;
    let picked = sample::pick(ctx.random, len, count);
    ctx.reply.array(picked.len());
    let members = set.map(|set| set.pick(&picked)).unwrap_or_default();
    members.iter().for_each(|member| ctx.reply.bulk(member));
    Ok(())
}

fn smove(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (from, to, member) = (args.at(1), args.at(2), args.at(3));
    let at = ctx.at();
    ctx.keyspace.expire_if_due(at, to);
    let Some(entry) = ctx.keyspace.use_entry(at, from) else {
        ctx.reply.integer(0);
        return Ok(());
    };
    let found = entry.value.resident().and_then(Set::of_ref).ok_or(WrongType)?.contains(member);
    let has = ctx.keyspace.peek_value::<Set>(at, to)?.is_some_and(|set| set.contains(member));
    if found && from != to {
        ctx.keyspace.modify_value(at, from, |set: &mut Set| set.remove(member))?;
        ctx.changed(from, Event::Set("srem"), 1);
        if !has {
            ctx.keyspace.upsert_value(at, to, |set: &mut Set| set.insert(member))?;
            ctx.notify(at.db, to, Event::Set("sadd"));
        }
    }
    ctx.reply.one_or_zero(found);
    Ok(())
}

/// The sets at `keys`, in order, with `None` for each missing key.
fn sets<'k>(
    keyspace: &'k mut Keyspace,
    at: At,
    keys: &[&[u8]],
) -> Result<Vec<Option<&'k Set>>, CommandError> {
    keys.iter().for_each(|key| _ = keyspace.use_entry(at, key));
    let keyspace = &*keyspace;
    keys.iter().map(|key| Ok(keyspace.peek_value::<Set>(at, key)?)).collect()
}

/// The intersection of the sets, computed by iterating over the smallest.
fn common<'a>(sets: &[Option<&'a Set>]) -> impl Iterator<Item = Text<'a>> {
    let mut sets = without_repeats(sets).into_iter().collect::<Option<Vec<&Set>>>().unwrap_or_default();
    sets.sort_by_key(|set| set.len());
    let candidates = sets.first().copied().into_iter().flat_map(Set::iter);
    candidates.filter(move |member| sets.iter().skip(1).all(|set| set.contains(member)))
}

fn union(sets: &[Option<&Set>], mut meter: Meter) -> Result<Set, Shortfall> {
    /// A set with at least this many members is copied, because that is faster than adding its members one by one.
    const COPIED: usize = 1000;
    let sets = without_repeats(sets);
    let largest =
        sets.iter().flatten().copied().filter(|set| set.len() >= COPIED).max_by_key(|set| set.len());
    meter.add(largest.map_or(0, |set| ValueRef::Set(set).memory()))?;
    let mut union = largest.cloned().unwrap_or_default();
    let others =
        sets.iter().flatten().filter(|set| largest.is_none_or(|largest| !std::ptr::eq(largest, **set)));
    for member in others.flat_map(|set| set.iter()) {
        // A long member is charged before it is copied. Short ones are charged afterwards, which saves a lookup.
        let is_long = member.len() >= LONG;
        if is_long && !union.contains(&member) {
            meter.element(&member)?;
        }
        if union.insert(&member) && !is_long {
            meter.element(&member)?;
        }
    }
    Ok(union)
}

fn difference<'a>(
    sets: &[Option<&'a Set>],
    meter: &mut Meter,
) -> Result<impl Iterator<Item = Text<'a>> + use<'a>, Shortfall> {
    let first = sets.first().copied().flatten();
    let others: Vec<_> = sets.iter().skip(1).copied().map(Operand::from).collect();
    let others = Subtrahend::new(first.into(), &others, meter)?;
    Ok(first.into_iter().flat_map(Set::iter).filter(move |member| !others.contains(member)))
}

fn sunion(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let set = union(&sets(ctx.keyspace, ctx.at(), args.from(1))?, ctx.reply.meter())?;
    let members = ctx.reply.meter().collect(set.iter())?;
    ctx.reply.string_set(&members);
    Ok(())
}

fn sdiff(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let mut meter = ctx.reply.meter();
    let members = difference(&sets(ctx.keyspace, ctx.at(), args.from(1))?, &mut meter)?;
    ctx.reply.string_set(&meter.collect(members)?);
    Ok(())
}

/// Stores the result of a set operation.
fn store(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    event: &'static str,
    combine: fn(&[Option<&Set>], Meter) -> Result<Set, Shortfall>,
) -> CommandResult {
    let set = combine(&sets(ctx.keyspace, ctx.at(), args.from(2))?, ctx.reply.meter())?;
    ctx.keyspace.check_reads()?;
    let (at, key) = (ctx.at(), args.at(1));
    ctx.reply.count(set.len());
    if set.is_empty() {
        let removed = ctx.keyspace.remove(at, key);
        ctx.changed(key, Event::DEL, usize::from(removed));
        return Ok(());
    }
    ctx.keyspace.set_value(at, key, set.into_value(), Expire::Never);
    ctx.keyspace.chunk_key_if_outgrown(at.db, key);
    ctx.changed(key, Event::Set(event), 1);
    Ok(())
}

fn collect<'a>(members: impl Iterator<Item = Text<'a>>, mut meter: Meter) -> Result<Set, Shortfall> {
    let mut set = Set::default();
    for member in members {
        meter.element(&member)?;
        set.insert(&member);
    }
    Ok(set)
}

fn sinter(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let members = ctx.reply.meter().collect(common(&sets(ctx.keyspace, ctx.at(), args.from(1))?))?;
    ctx.reply.string_set(&members);
    Ok(())
}

fn sintercard(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let count = counted(args, 1, "numkeys should be greater than 0")?;
    let too_many = || CommandError::text("ERR Number of keys can't be greater than number of args");
    let keys = args.from(2).get(..count).ok_or_else(too_many)?;
    let mut max = usize::MAX;
    let mut index = 2 + count;
    while index < args.len() {
        if !args.is(index, "LIMIT") || index + 1 >= args.len() {
            return Err(CommandError::Syntax);
        }
        max = limit(args, index + 1, "LIMIT")?;
        index += 2;
    }
    let len = common(&sets(ctx.keyspace, ctx.at(), keys)?).take(max).count();
    ctx.reply.count(len);
    Ok(())
}

fn sscan(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let cursor = ScanOptions::cursor(args, 2)?;
    let Some(set) = ctx.keyspace.read_value::<Set>(ctx.at(), args.at(1))? else {
        ctx.reply_scan::<&[u8]>(0, &[]);
        return Ok(());
    };
    let options = ScanOptions::parse(args, 2, Own::Nothing)?;
    let mut members: Vec<Box<[u8]>> = Vec::new();
    let mut meter = ctx.reply.meter();
    let next = set.scan(cursor, options.count, |member| {
        if options.shows(member) && meter.element(member).is_ok() {
            members.push(member.into());
        }
    });
    meter.status()?;
    ctx.reply_scan(next, &members);
    Ok(())
}
