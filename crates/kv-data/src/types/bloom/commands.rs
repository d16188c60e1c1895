//! Bloom filter commands, compatible with valkey-bloom. A new filter is replicated with all of its
//! properties.

use std::str::FromStr;

use kv_value::bloom::redis_format::{bloom_header, bloom_of_header};
use kv_value::bloom::valkey_format::decode_bloom;

use super::{Bloom, BloomError, Plan, Scheme};
use crate::command::{Args, CommandError, CommandResult, Ctx, DataHandler, Event};
use crate::keyspace::Expire;
use crate::value::ModuleValue;

crate::commands! { DataHandler, Bloom;
    "bf.add" 3 [WRITE DENYOOM FAST] => add, keys: FIRST [Value(RW INSERT)], acl: [BLOOM], proxy: Forward, merge: Primary,
        summary: "Adds an item to a Bloom filter, which is created if it does not exist.", usage: "key item",
        since: "8.0.0",
        complexity: "O(N * L * K), where N is the number of items, L is the number of sub-filters, and K is the number of hash functions.";
    "bf.madd" -3 [WRITE DENYOOM FAST] => madd, keys: FIRST [Value(RW INSERT)], acl: [BLOOM], proxy: Forward, merge: Primary,
        summary: "Adds items to a Bloom filter, which is created if it does not exist.", usage: "key item...",
        since: "8.0.0",
        complexity: "O(N * L * K), where N is the number of items, L is the number of sub-filters, and K is the number of hash functions.";
    "bf.insert" -2 [WRITE DENYOOM FAST] => insert, keys: FIRST [Value(RW INSERT)], acl: [BLOOM], proxy: Forward,
        merge: Primary,
        summary: "Adds items to a Bloom filter, which may be created with the given properties.",
        usage: "key [CAPACITY capacity] [ERROR error-rate] [EXPANSION factor] [SEED seed] [TIGHTENING ratio] [VALIDATESCALETO count] [NONSCALING] [NOCREATE] [ITEMS item...]",
        since: "8.0.0",
        complexity: "O(N * L * K), where N is the number of items, L is the number of sub-filters, and K is the number of hash functions.";
    "bf.reserve" -4 [WRITE DENYOOM FAST] => reserve, keys: FIRST [Value(RW INSERT)], acl: [BLOOM], proxy: Forward,
        merge: Primary,
        summary: "Creates an empty Bloom filter.", usage: "key error-rate capacity [EXPANSION factor | NONSCALING]",
        since: "8.0.0", complexity: "O(N), where N is the size of the value in bytes.";
    "bf.load" 3 [WRITE DENYOOM] => load, keys: FIRST [Value(RW INSERT)], acl: [BLOOM], proxy: Forward, merge: Primary,
        summary: "Creates a Bloom filter from its valkey-bloom serialization.", usage: "key filter",
        since: "8.0.0", complexity: "O(N), where N is the size of the value in bytes.";
    "bf.loadchunk" 4 [WRITE DENYOOM] => loadchunk, keys: FIRST [Value(RW INSERT)], acl: [BLOOM], proxy: Forward,
        merge: Primary,
        summary: "Restores a Bloom filter chunk returned by BF.SCANDUMP.", usage: "key position chunk",
        since: "8.0.0", complexity: "O(N), where N is the size of the value in bytes.";
    "bf.scandump" 3 [READONLY] => scandump, keys: FIRST [Value(RO ACCESS)], acl: [BLOOM], proxy: Forward,
        summary: "Dumps a Bloom filter incrementally, in chunks.", usage: "key position", since: "8.0.0",
        complexity: "O(N), where N is the size of the value in bytes.";
    "bf.exists" 3 [READONLY FAST] => exists, keys: FIRST [Value(RO ACCESS)], acl: [BLOOM], proxy: Forward,
        summary: "Returns whether an item may have been added to a Bloom filter.", usage: "key item", since: "8.0.0",
        complexity: "O(N * L * K), where N is the number of items, L is the number of sub-filters, and K is the number of hash functions.";
    "bf.mexists" -3 [READONLY FAST] => mexists, keys: FIRST [Value(RO ACCESS)], acl: [BLOOM], proxy: Forward,
        summary: "Returns whether items may have been added to a Bloom filter.", usage: "key item...", since: "8.0.0",
        complexity: "O(N * L * K), where N is the number of items, L is the number of sub-filters, and K is the number of hash functions.";
    "bf.card" 2 [READONLY FAST] => card, keys: FIRST [Value(RO ACCESS)], acl: [BLOOM], proxy: Forward,
        summary: "Returns the number of items that were added to a Bloom filter.", usage: "key", since: "8.0.0",
        complexity: "O(L), where L is the number of sub-filters.";
    "bf.info" -2 [READONLY FAST] => info, keys: FIRST [Value(RO ACCESS)], acl: [BLOOM], proxy: Forward,
        summary: "Describes a Bloom filter.",
        usage: "key [CAPACITY | SIZE | FILTERS | ITEMS | ERROR | EXPANSION | TIGHTENING | MAXSCALEDCAPACITY]",
        since: "8.0.0", complexity: "O(L), where L is the number of sub-filters.";
}

/// Maximum size in bytes of a filter replicated from a master, whose configured limit may differ from ours.
const MAX_OBEYED: usize = u32::MAX as usize;

impl From<BloomError> for CommandError {
    fn from(error: BloomError) -> Self {
        Self::text(error.to_string())
    }
}

fn max_bytes(ctx: &Ctx<'_>) -> usize {
    if ctx.settings.obeys { MAX_OBEYED } else { ctx.keyspace.tuning().bloom_bytes.min(MAX_OBEYED) }
}

/// Rejects a filter that exceeds the size limit.
pub(super) fn check_size(ctx: &Ctx<'_>, bloom: &dyn ModuleValue) -> CommandResult {
    if bloom.memory() > max_bytes(ctx) { Err(BloomError::TooLarge.into()) } else { Ok(()) }
}

fn wrong_arity(args: Args<'_>) -> CommandError {
    CommandError::Arity(String::from_utf8_lossy(args.at(0)).to_ascii_lowercase())
}

fn not_found() -> CommandError {
    CommandError::text("ERR not found")
}

fn number<T: FromStr>(word: &[u8]) -> Option<T> {
    std::str::from_utf8(word).ok()?.parse().ok()
}

/// Parses a rate strictly between 0 and 1. `name` is used in error messages.
fn rate(word: &[u8], name: &str) -> Result<f64, CommandError> {
    match number::<f64>(word) {
        Some(rate) if rate > 0.0 && rate < 1.0 => Ok(rate),
        Some(_) => Err(CommandError::text(format!("ERR (0 < {name} range < 1)"))),
        None => Err(CommandError::text(format!("ERR bad {name}"))),
    }
}

fn capacity(word: &[u8]) -> Result<u64, CommandError> {
    match number::<i64>(word) {
        Some(count @ 1..) => Ok(count.cast_unsigned()),
        Some(0) => Err(CommandError::text("ERR (capacity should be larger than 0)")),
        _ => Err(CommandError::text("ERR bad capacity")),
    }
}

fn expansion(word: &[u8]) -> Result<u32, CommandError> {
    number(word).filter(|factor| *factor > 0).ok_or(CommandError::text("ERR bad expansion"))
}

/// The configured defaults for a new filter. Only RedisBloom replicates a new filter without a seed, so such
/// filters use its hashing scheme and have identical bits on all nodes.
fn usual(ctx: &mut Ctx<'_>) -> Plan {
    if ctx.settings.obeys {
        return Plan { scheme: Scheme::Redis, ..Plan::default() };
    }
    let mut plan = ctx.keyspace.tuning().bloom;
    if ctx.keyspace.tuning().random_seeds {
        ctx.random.fill(&mut plan.seed);
    }
    plan
}

/// Adds items to the filter at `key`, creating it from `plan` if it is missing. Returns whether each item was
/// new, stopping at the first item that does not fit.
fn add_items(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    plan: Option<Plan>,
    items: &[&[u8]],
) -> Result<Vec<Result<bool, BloomError>>, CommandError> {
    let (at, max) = (ctx.at(), max_bytes(ctx));
    let created = match ctx.keyspace.read_value::<Bloom>(at, key)? {
        Some(bloom) => {
            ctx.reply.ensure(bloom.growth(items.len(), max))?;
            None
        }
        None => Some(plan.ok_or_else(not_found)?.as_asked()),
    };
    if let Some(plan) = created {
        let bloom = Bloom::new(plan, max)?;
        // The blocks are allocated by later insertions, but a filter that could never be filled is refused now.
        ctx.reply.ensure(bloom.memory().max(bloom.growth(items.len(), max)))?;
        ctx.keyspace.set_value(at, key, bloom.into(), Expire::Never);
    }
    let mut outcomes: Vec<Result<bool, BloomError>> = Vec::with_capacity(items.len());
    ctx.keyspace.modify_value(at, key, |bloom: &mut Bloom| {
        for item in items {
            outcomes.push(bloom.insert(item, max));
            if outcomes.last().is_some_and(Result::is_err) {
                break;
            }
        }
    })?;
    let added: Vec<&[u8]> =
        items.iter().zip(&outcomes).filter(|(_, it)| **it == Ok(true)).map(|(item, _)| *item).collect();
    let event = Event::Generic(if items.is_empty() { "bloom.reserve" } else { "bloom.add" });
    ctx.changed(key, event, added.len() + usize::from(created.is_some()));
    match created {
        Some(plan) => replicate_creation(ctx, key, &plan, &added),
        // Replicas use a different size limit, so rejected items must not be replicated.
        None if !added.is_empty() && outcomes.last().is_some_and(Result::is_err) => {
            ctx.effects.replicate(&[&[b"BF.MADD", key], &added[..]].concat());
        }
        None => {}
    }
    Ok(outcomes)
}

fn replicate_creation(ctx: &mut Ctx<'_>, key: &[u8], plan: &Plan, items: &[&[u8]]) {
    let Plan { capacity, error_rate, expansion, tightening, seed, .. } = plan;
    let growth = if *expansion == 0 { "NONSCALING".to_owned() } else { format!("EXPANSION {expansion}") };
    let options = format!("CAPACITY {capacity} ERROR {error_rate} TIGHTENING {tightening} {growth} SEED");
    let mut words: Vec<&[u8]> = vec![b"BF.INSERT", key];
    words.extend(options.split(' ').map(str::as_bytes));
    words.push(seed);
    if !items.is_empty() {
        words.push(b"ITEMS");
        words.extend(items);
    }
    ctx.effects.replicate(&words);
}

fn reply_outcomes(ctx: &mut Ctx<'_>, outcomes: &[Result<bool, BloomError>]) {
    ctx.reply.array(outcomes.len());
    for outcome in outcomes {
        match outcome {
            Ok(is_new) => ctx.reply.one_or_zero(*is_new),
            Err(error) => ctx.reply.error(error.to_string()),
        }
    }
}

fn add(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let plan = usual(ctx);
    let outcome = add_items(ctx, args.at(1), Some(plan), args.from(2))?.pop();
    // RedisBloom replicates the command even if it rejected the item.
    let is_new = outcome.filter(|it| !(ctx.settings.obeys && *it == Err(BloomError::Full))).transpose()?;
    ctx.reply.one_or_zero(is_new == Some(true));
    Ok(())
}

fn madd(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let plan = usual(ctx);
    let outcomes = add_items(ctx, args.at(1), Some(plan), args.from(2))?;
    reply_outcomes(ctx, &outcomes);
    Ok(())
}

/// `BF.RESERVE key error-rate capacity [EXPANSION factor | NONSCALING]`
fn reserve(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    if args.len() > 6 {
        return Err(wrong_arity(args));
    }
    let mut plan =
        Plan { error_rate: rate(args.at(2), "error rate")?, capacity: capacity(args.at(3))?, ..usual(ctx) };
    match args.len() {
        4 => {}
        5 if args.is(4, "NONSCALING") => plan.expansion = 0,
        6 if args.is(4, "EXPANSION") => plan.expansion = expansion(args.at(5))?,
        _ => return Err(CommandError::Syntax),
    }
    if ctx.keyspace.read_value::<Bloom>(ctx.at(), args.at(1))?.is_some() {
        return Err(CommandError::text("ERR item exists"));
    }
    add_items(ctx, args.at(1), Some(plan), &[])?;
    ctx.reply.ok();
    Ok(())
}

/// `BF.LOAD key filter`
fn load(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (at, key) = (ctx.at(), args.at(1));
    if ctx.keyspace.read_value::<Bloom>(at, key)?.is_some() {
        return Err(CommandError::text("BUSYKEY Target key name already exists."));
    }
    let bloom = decode_bloom(args.at(2)).ok_or(CommandError::text("ERR bloom object decoding failed"))?;
    check_size(ctx, &bloom)?;
    ctx.keyspace.set_value(at, key, bloom.into(), Expire::Never);
    ctx.changed(key, Event::Generic("bloom.reserve"), 1);
    ctx.reply.ok();
    Ok(())
}

/// Parses the cursor of BF.SCANDUMP and BF.LOADCHUNK. The cursor is 1 after the header, and each chunk
/// advances it by its length in bytes.
fn position(args: Args<'_>) -> Result<usize, CommandError> {
    let position = args.integer(2).map_err(|_| CommandError::text("ERR Second argument must be numeric"))?;
    Ok(usize::try_from(position).unwrap_or(usize::MAX))
}

/// `BF.SCANDUMP key position`
fn scandump(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    /// Maximum chunk size in bytes.
    const CHUNK: usize = 1 << 20;
    let bloom = ctx.keyspace.read_value::<Bloom>(ctx.at(), args.at(1))?.ok_or_else(not_found)?;
    let (next, chunk) = match position(args)? {
        0 => (1, bloom_header(bloom)),
        from => bloom.read(from - 1, CHUNK).map(|chunk| (from + chunk.len(), chunk)).unwrap_or_default(),
    };
    ctx.reply.array(2);
    ctx.reply.count(next);
    ctx.reply.bulk(&chunk);
    Ok(())
}

/// `BF.LOADCHUNK key position chunk`
fn loadchunk(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (at, key, end, chunk, max) = (ctx.at(), args.at(1), position(args)?, args.at(3), max_bytes(ctx));
    let bad = || CommandError::text("ERR received bad data");
    match ctx.keyspace.read_value::<Bloom>(at, key)? {
        None if end == 1 => {
            let bloom = bloom_of_header(chunk, max).filter(|bloom| bloom.memory() <= max).ok_or_else(bad)?;
            ctx.reply.ensure(bloom.memory())?;
            ctx.keyspace.set_value(at, key, bloom.into(), Expire::Never);
        }
        None => return Err(not_found()),
        Some(bloom) => {
            let offset = end.checked_sub(chunk.len() + 1).ok_or_else(bad)?;
            let room =
                bloom.room_at(offset).ok_or(CommandError::text("ERR invalid offset - no link found"))?;
            if chunk.len() > room {
                return Err(CommandError::text("ERR invalid chunk - Too big for current filter"));
            }
            ctx.keyspace.modify_value(at, key, |bloom: &mut Bloom| bloom.write(offset, chunk))?;
        }
    }
    ctx.changed(key, Event::Generic("bloom.add"), 1);
    ctx.reply.ok();
    Ok(())
}

/// `BF.INSERT key [option ...] [ITEMS item ...]`
fn insert(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (mut plan, mut creates, mut wanted) = (usual(ctx), true, None);
    let mut words = args.from(2).iter();
    while let Some(word) = words.next() {
        let mut value = || words.next().copied().ok_or_else(|| wrong_arity(args));
        match word.to_ascii_lowercase().as_slice() {
            b"capacity" => plan.capacity = capacity(value()?)?,
            b"error" => plan.error_rate = rate(value()?, "error rate")?,
            b"tightening" => plan.tightening = rate(value()?, "tightening ratio")?,
            b"expansion" => plan.expansion = expansion(value()?)?,
            b"seed" => {
                plan.seed = value()?.try_into().map_err(|_| CommandError::text("ERR invalid seed"))?;
                plan.scheme = Scheme::Valkey;
            }
            b"validatescaleto" => wanted = Some(capacity(value()?)?),
            b"nonscaling" => plan.expansion = 0,
            b"nocreate" => creates = false,
            b"items" if words.len() == 0 => return Err(wrong_arity(args)),
            b"items" => break,
            _ => return Err(CommandError::text("ERR unknown argument received")),
        }
    }
    wanted.map_or(Ok(()), |wanted| check_reach(&plan, wanted, max_bytes(ctx)))?;
    let outcomes = add_items(ctx, args.at(1), creates.then_some(plan), words.as_slice())?;
    reply_outcomes(ctx, &outcomes);
    Ok(())
}

/// Rejects a plan whose filter could never scale to `wanted` items.
fn check_reach(plan: &Plan, wanted: u64, max: usize) -> CommandResult {
    Err(CommandError::text(match plan.reach(max) {
        _ if plan.expansion == 0 => "ERR cannot use NONSCALING and VALIDATESCALETO options together",
        (items, _) if items >= wanted => return Ok(()),
        (_, BloomError::TooExact) => "ERR provided VALIDATESCALETO causes false positive to degrade to 0",
        _ => "ERR provided VALIDATESCALETO causes bloom object to exceed memory limit",
    }))
}

fn exists(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let bloom = ctx.keyspace.read_value::<Bloom>(ctx.at(), args.at(1))?;
    ctx.reply.one_or_zero(bloom.is_some_and(|bloom| bloom.contains(args.at(2))));
    Ok(())
}

fn mexists(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let bloom = ctx.keyspace.read_value::<Bloom>(ctx.at(), args.at(1))?;
    ctx.reply.array(args.len() - 2);
    args.from(2)
        .iter()
        .for_each(|item| ctx.reply.one_or_zero(bloom.is_some_and(|bloom| bloom.contains(item))));
    Ok(())
}

fn card(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let items = ctx.keyspace.read_value::<Bloom>(ctx.at(), args.at(1))?.map_or(0, Bloom::items);
    ctx.reply.unsigned(items);
    Ok(())
}

/// A field value in the BF.INFO reply.
enum Fact {
    Count(u64),
    Rate(f64),
    Nothing,
}

/// `BF.INFO key [fact]`
fn info(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    if args.len() > 3 {
        return Err(wrong_arity(args));
    }
    let max = max_bytes(ctx);
    let bloom = ctx.keyspace.read_value::<Bloom>(ctx.at(), args.at(1))?.ok_or_else(not_found)?;
    let (plan, grows) = (bloom.plan(), bloom.plan().expansion > 0);
    // RedisBloom's fields come first and in the same order, because some clients read them by position.
    let mut facts = vec![
        ("CAPACITY", "Capacity", Fact::Count(bloom.capacity())),
        ("SIZE", "Size", Fact::Count(bloom.memory() as u64)),
        ("FILTERS", "Number of filters", Fact::Count(bloom.layers().len() as u64)),
        ("ITEMS", "Number of items inserted", Fact::Count(bloom.items())),
        (
            "EXPANSION",
            "Expansion rate",
            if grows { Fact::Count(plan.expansion.into()) } else { Fact::Nothing },
        ),
        ("ERROR", "Error rate", Fact::Rate(plan.error_rate)),
    ];
    if grows {
        facts.push(("TIGHTENING", "Tightening ratio", Fact::Rate(plan.tightening)));
        facts.push(("MAXSCALEDCAPACITY", "Max scaled capacity", Fact::Count(plan.reach(max).0)));
    }
    let is_all = args.len() == 2;
    facts.retain(|(word, ..)| is_all || args.is(2, word));
    if facts.is_empty() {
        return Err(CommandError::text("ERR invalid information value"));
    }
    if is_all {
        ctx.reply.array(facts.len() * 2);
    }
    for (_, name, fact) in facts {
        if is_all {
            ctx.reply.simple(name);
        }
        match fact {
            Fact::Count(count) => ctx.reply.unsigned(count),
            Fact::Rate(rate) => ctx.reply.double(rate),
            Fact::Nothing => ctx.reply.nil(),
        }
    }
    Ok(())
}
