//! SORT: sorts the elements of a list, set or sorted set, by their own values or by values of other keys.

use std::cmp::Ordering;
use std::ops::Range;

use kv_types::key_groups::KeyGroups;

use super::data::loaded;
use super::{Args, CommandError, CommandResult, Ctx, DataHandler, Event};
use crate::keyspace::{Expire, ExpiryMode};
use crate::resp::{element_bytes, parse_f64};
use crate::value::{End, List, ValueRef};

crate::commands! { DataHandler, Generic;
    "sort" -2 [WRITE DENYOOM LOOKUP MOVABLE_KEYS] => |ctx, args| run(ctx, args, true),
        keys: FirstAndStore { options_at: 2 } [Value(RO ACCESS), Value(RO ACCESS UNKNOWN), Overwrite(OW UPDATE UNKNOWN)],
        scope: KeyPatterns(pattern_option), acl: [SET SORTEDSET LIST DANGEROUS], proxy: Forward, merge: PrimaryResult,
        summary: "Sorts a collection by value or by external keys, and returns or stores the result.",
        usage: "key [BY pattern] [LIMIT offset count] [GET pattern]... [ASC | DESC] [ALPHA] [STORE destination]",
        since: "1.0.0", complexity: "O(N log N), where N is the number of elements. O(N) if sorting is skipped.";
    "sort_ro" -2 [READONLY MOVABLE_KEYS] => |ctx, args| run(ctx, args, false),
        keys: FIRST [Value(RO ACCESS), Value(RO ACCESS UNKNOWN)],
        scope: KeyPatterns(pattern_option), acl: [SET SORTEDSET LIST DANGEROUS], proxy: AtMaster,
        summary: "Like SORT, but read-only.",
        usage: "key [BY pattern] [LIMIT offset count] [GET pattern]... [ASC | DESC] [ALPHA]", since: "7.0.0",
        complexity: "O(N log N), where N is the number of elements. O(N) if sorting is skipped.";
}

type Element = Box<[u8]>;

/// A BY or GET pattern, which maps an element to a value.
#[derive(Clone, Copy, Debug)]
enum Pattern<'a> {
    /// `#`: the element itself.
    Itself,
    /// A pattern without `*`, which never resolves to a value.
    Nowhere,
    /// The key `before` + element + `after`, or a field of the hash at that key.
    Key { before: &'a [u8], after: &'a [u8], field: Option<&'a [u8]> },
}

impl<'a> Pattern<'a> {
    fn parse(text: &'a [u8]) -> Self {
        if text == b"#" {
            return Self::Itself;
        }
        let Some(star) = text.iter().position(|byte| *byte == b'*') else { return Self::Nowhere };
        let (before, rest) = (text.get(..star).unwrap_or_default(), text.get(star + 1..).unwrap_or_default());
        let arrow = rest.windows(2).position(|pair| pair == b"->").filter(|at| at + 2 < rest.len());
        let after = rest.get(..arrow.unwrap_or(rest.len())).unwrap_or_default();
        Self::Key { before, after, field: arrow.and_then(|at| rest.get(at + 2..)) }
    }

    /// Looks up the pattern's value for `element`.
    fn follow(self, ctx: &mut Ctx<'_>, element: &[u8]) -> Result<Option<Element>, CommandError> {
        ctx.reply.ensure(element.len())?;
        let (before, after, field) = match self {
            Self::Itself => return Ok(Some(element.into())),
            Self::Nowhere => return Ok(None),
            Self::Key { before, after, field } => (before, after, field),
        };
        let (at, key) = (ctx.at(), [before, element, after].concat());
        let stub = ctx.keyspace.tier().and_then(|_| ctx.keyspace.peek_entry(at, &key)?.stub());
        if let Some(stub) = stub {
            ctx.reply.ensure(stub.load_bytes())?;
            ctx.keyspace.load_value(at, &key)?;
        }
        let copy = match field {
            Some(field) => {
                // Replicas re-execute SORT with STORE, and would see an expired field unless it is actually
                // deleted.
                if ctx.keyspace.expiry_mode() == ExpiryMode::Delete {
                    ctx.keyspace.lapse_if_due(at, &key, std::iter::once(field));
                }
                let hash = ctx.keyspace.read_hash(at, &key).ok().flatten();
                let value = hash.and_then(|hash| hash.get(field)).map(|value| ctx.reply.meter().copy(&value));
                if ctx.keyspace.tier().is_some() {
                    ctx.keyspace.release_chunks(at.db, &key);
                    ctx.keyspace.check_reads()?;
                }
                value
            }
            None => ctx.keyspace.read_str(at, &key).ok().flatten().map(|value| ctx.reply.meter().copy(value)),
        };
        // Nothing else spills values while the command runs, and it may look up more keys than fit in memory.
        if stub
            .and_then(|_| ctx.keyspace.tier()?.budget)
            .is_some_and(|budget| ctx.keyspace.used_memory() > budget)
        {
            ctx.keyspace.spill_key(at.db, &key, false);
        }
        Ok(copy.transpose()?)
    }

    /// Whether every key that the pattern can produce is in the same slot as `key`.
    fn stays_with(text: &[u8], key: &[u8], groups: &KeyGroups) -> bool {
        let head = text.split(|byte| *byte == b'*').next().unwrap_or_default();
        groups.slot_of_all(head) == Some(groups.slot(key))
    }
}

/// The options of SORT.
#[derive(Debug, Default)]
struct Options<'a> {
    /// The pattern by which to sort; `None` to sort by the elements themselves.
    by: Option<Pattern<'a>>,
    get: Vec<Pattern<'a>>,
    store: Option<&'a [u8]>,
    /// The index of the first element to return, and the number of elements (negative: all).
    limit: Option<(i64, i64)>,
    descending: bool,
    alphabetic: bool,
    /// The command is part of a script or a transaction.
    is_part: bool,
}

impl<'a> Options<'a> {
    fn parse(ctx: &Ctx<'_>, args: Args<'a>, may_store: bool) -> Result<Self, CommandError> {
        let (mut options, mut index) = (Self { is_part: ctx.settings.is_part, ..Self::default() }, 2);
        let pattern = |index: usize, option: &str, free: bool| {
            let text = args.at(index);
            if ctx.settings.cluster_enabled
                && !free
                && !Pattern::stays_with(text, args.at(1), ctx.keyspace.groups())
            {
                return Err(CommandError::text(format!(
                    "ERR {option} option of SORT denied in Cluster mode when keys formed by the pattern may be in different slots."
                )));
            }
            Ok(Pattern::parse(text))
        };
        while index < args.len() {
            let left = args.len() - index - 1;
            let used = if args.is(index, "ASC") {
                options.descending = false;
                0
            } else if args.is(index, "DESC") {
                options.descending = true;
                0
            } else if args.is(index, "ALPHA") {
                options.alphabetic = true;
                0
            } else if args.is(index, "LIMIT") && left >= 2 {
                options.limit = Some((args.integer(index + 1)?, args.integer(index + 2)?));
                2
            } else if args.is(index, "STORE") && left >= 1 && may_store {
                options.store = args.get(index + 1);
                1
            } else if args.is(index, "BY") && left >= 1 {
                options.by = Some(pattern(index + 1, "BY", !args.at(index + 1).contains(&b'*'))?);
                1
            } else if args.is(index, "GET") && left >= 1 {
                options.get.push(pattern(index + 1, "GET", args.at(index + 1) == b"#")?);
                1
            } else {
                return Err(CommandError::Syntax);
            };
            index += 1 + used;
        }
        Ok(options)
    }

    /// Whether the elements keep their stored order. A set is always sorted if the result is stored, because
    /// set order differs between nodes. As in Redis, it is also sorted when called from a script.
    fn is_unsorted(&self, is_set: bool) -> bool {
        matches!(self.by, Some(Pattern::Nowhere | Pattern::Itself))
            && !(is_set && (self.store.is_some() || self.is_part))
    }

    /// The range of elements to read. LIMIT narrows it only if no sorting is needed.
    fn window(&self, len: usize, is_set: bool) -> Range<usize> {
        let Some((first, count)) = self.limit.filter(|_| self.is_unsorted(is_set)) else { return 0..len };
        let first = usize::try_from(first).unwrap_or(0).min(len);
        let end = first.saturating_add(usize::try_from(count).unwrap_or(usize::MAX)).min(len);
        if self.descending { len - end..len - first } else { first..end }
    }

    /// Sorts the elements, unless sorting is disabled.
    fn order(
        &self,
        ctx: &mut Ctx<'_>,
        elements: Vec<Element>,
        is_set: bool,
    ) -> Result<Vec<Element>, CommandError> {
        if self.is_unsorted(is_set) {
            return Ok(if self.descending { elements.into_iter().rev().collect() } else { elements });
        }
        let (by, alphabetic) =
            if self.is_unsorted(false) { (None, true) } else { (self.by, self.alphabetic) };
        let mut meter = ctx.reply.meter();
        let mut weighed = Vec::with_capacity(elements.len());
        for element in elements {
            let weight = match by {
                None => Some(ctx.reply.meter().copy(&element)?),
                Some(pattern) => pattern.follow(ctx, &element)?,
            };
            meter.element(weight.as_deref().filter(|_| alphabetic).unwrap_or_default())?;
            weighed.push((Weight::of(weight, alphabetic)?, element));
        }
        weighed.sort_by(|a, b| {
            let order = a.0.order(&b.0).then_with(|| a.1.cmp(&b.1));
            if self.descending { order.reverse() } else { order }
        });
        Ok(weighed.into_iter().map(|(_, element)| element).collect())
    }

    fn cut(&self, elements: &mut Vec<Element>, is_set: bool) {
        let Some((first, count)) = self.limit.filter(|_| !self.is_unsorted(is_set)) else { return };
        let first = usize::try_from(first).unwrap_or(0).min(elements.len());
        elements.drain(..first);
        elements.truncate(usize::try_from(count).unwrap_or(usize::MAX));
    }
}

/// An element's sort key.
#[derive(Debug)]
enum Weight {
    Text(Option<Element>),
    Number(f64),
}

impl Weight {
    fn of(text: Option<Element>, alphabetic: bool) -> Result<Self, CommandError> {
        if alphabetic {
            return Ok(Self::Text(text));
        }
        // Parse numbers as Redis does: stop at the first NUL byte, and treat an empty string as 0.
        let digits = text.as_deref().and_then(|text| text.split(|byte| *byte == 0).next());
        match digits {
            Some(digits) if !digits.is_empty() => parse_f64(digits)
                .map(Self::Number)
                .ok_or(CommandError::text("ERR One or more scores can't be converted into double")),
            _ => Ok(Self::Number(0.0)),
        }
    }

    fn order(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Text(a), Self::Text(b)) => a.cmp(b),
            (Self::Number(a), Self::Number(b)) => a.partial_cmp(b).unwrap_or(Ordering::Equal),
            _ => Ordering::Equal,
        }
    }
}

/// Returns the required elements of `key` in stored order, and whether the key holds a set.
fn elements(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    options: &Options<'_>,
) -> Result<(Vec<Element>, bool), CommandError> {
    let at = ctx.at();
    let mut meter = ctx.reply.meter();
    Ok(match loaded(ctx.keyspace.use_entry(at, key))?.map(|entry| entry.value) {
        None => (Vec::new(), false),
        Some(ValueRef::List(list)) => {
            let range = options.window(list.len(), false);
            (list.range(range).map(|item| meter.copy(&item)).collect::<Result<_, _>>()?, false)
        }
        Some(ValueRef::Set(set)) => {
            let Range { start, end } = options.window(set.len(), true);
            (
                set.iter()
                    .take(end)
                    .skip(start)
                    .map(|member| meter.copy(&member))
                    .collect::<Result<_, _>>()?,
                true,
            )
        }
        Some(ValueRef::ZSet(set)) => {
            let range = options.window(set.len(), false);
            (set.range(range).map(|(_, member)| meter.copy(&member)).collect::<Result<_, _>>()?, false)
        }
        Some(_) => return Err(CommandError::WrongType),
    })
}

fn run(ctx: &mut Ctx<'_>, args: Args<'_>, may_store: bool) -> CommandResult {
    let options = Options::parse(ctx, args, may_store)?;
    let (found, is_set) = elements(ctx, args.at(1), &options)?;
    let mut sorted = options.order(ctx, found, is_set)?;
    options.cut(&mut sorted, is_set);
    let shown: Vec<Option<Element>> = if options.get.is_empty() {
        sorted.into_iter().map(Some).collect()
    } else {
        let all = sorted.iter().flat_map(|element| options.get.iter().map(move |pattern| (pattern, element)));
        let (mut meter, mut values) = (ctx.reply.meter(), Vec::new());
        for (pattern, element) in all {
            let value = pattern.follow(ctx, element)?;
            meter.element(value.as_deref().unwrap_or_default())?;
            values.push(value);
        }
        values
    };
    ctx.keyspace.check_reads()?;
    ctx.reply.ensure(shown.iter().map(|item| element_bytes(item.as_deref().unwrap_or_default())).sum())?;
    match options.store {
        Some(target) => store(ctx, target, shown),
        None => {
            ctx.reply.array(shown.len());
            shown.iter().for_each(|item| ctx.reply.bulk_or_nil(item.as_deref()));
        }
    }
    Ok(())
}

fn store(ctx: &mut Ctx<'_>, target: &[u8], items: Vec<Option<Element>>) {
    let at = ctx.at();
    ctx.reply.count(items.len());
    if items.is_empty() {
        let removed = ctx.keyspace.remove(at, target);
        ctx.changed(target, Event::DEL, usize::from(removed));
        return;
    }
    let mut list = List::default();
    items.iter().for_each(|item| list.push(End::Right, item.as_deref().unwrap_or_default()));
    ctx.keyspace.set_value(at, target, list.into(), Expire::Never);
    ctx.keyspace.chunk_key_if_outgrown(at.db, target);
    ctx.changed(target, Event::List("sortstore"), items.len());
}

/// Returns the option, if any, that makes SORT read other keys by pattern.
fn pattern_option(args: Args<'_>) -> Option<&'static str> {
    let mut index = 2;
    while index + 1 < args.len() {
        if args.is(index, "BY") && args.at(index + 1).contains(&b'*') {
            return Some("BY");
        }
        if args.is(index, "GET") {
            return Some("GET");
        }
        let values = if args.is(index, "LIMIT") {
            2
        } else {
            usize::from(args.is(index, "BY") || args.is(index, "STORE"))
        };
        index += 1 + values;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For unsorted input, the window must equal the corresponding slice of all elements. The differential
    /// test covers sorted input.
    #[test]
    fn of_what_is_not_sorted_only_the_window_is_read() {
        let all: Vec<usize> = (0..10).collect();
        for (first, count) in [(0, 3), (2, 3), (8, 5), (12, 1), (-4, 2), (3, -1), (0, 0)] {
            for descending in [false, true] {
                let by = Some(Pattern::Nowhere);
                let options = Options { by, limit: Some((first, count)), descending, ..Options::default() };
                let mut window = all[options.window(all.len(), false)].to_vec();
                let mut whole = all.clone();
                if descending {
                    window.reverse();
                    whole.reverse();
                }
                let max = usize::try_from(count).unwrap_or(usize::MAX);
                let expected: Vec<_> = whole.into_iter().skip(first.max(0) as usize).take(max).collect();
                assert_eq!(window, expected, "LIMIT {first} {count}, descending: {descending}");
            }
        }
        let sorts = Options { limit: Some((1, 1)), ..Options::default() };
        assert_eq!(sorts.window(10, false), 0..10);
    }
}
