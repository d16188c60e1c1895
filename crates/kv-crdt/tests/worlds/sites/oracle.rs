//! Computes a site's expected data from the client writes that it has. The oracle does not use atoms,
//! contexts or runs: it keeps every write forever, along with the writes that it replaced, and sums
//! individual increments. All that it takes from the implementation is each write's dot.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use kv_crdt::{Dot, Kind};

use super::{Command, ELEMENTS, KEYS, Key, View};

/// A bit set of one slot's writes.
pub type Writes = u128;

/// The writes that a site has.
#[derive(Clone, Copy, Debug)]
pub struct Has {
    pub all: Writes,
    /// The writes that are still live but are missing at this site because some site evicted them.
    pub evicted: Writes,
}

fn each(mut writes: Writes) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let next = (writes != 0).then(|| writes.trailing_zeros() as usize);
        writes &= writes.wrapping_sub(1);
        next
    })
}

#[derive(Debug)]
enum Effect {
    Value {
        text: String,
        is_list: bool,
        expire_at: u64,
    },
    /// An increment, with the expiry time that the writing site saw.
    Increment(i64, u64),
    Expiry(u64),
    Removal,
}

#[derive(Debug)]
struct Write {
    key: Key,
    place: (Kind, usize),
    effect: Effect,
    dot: Dot,
    /// The writes that the writing site had. `ends` is the subset that this write superseded.
    past: Writes,
    ends: Writes,
}

#[derive(Debug)]
pub enum Expected<'a> {
    Text(&'a str),
    /// An exact value, unless a counter reset was purged at the retention limit.
    Sum(RangeInclusive<i64>),
}

/// All writes that were ever made in a slot.
#[derive(Debug, Default)]
pub struct Oracle {
    writes: Vec<Write>,
    of_key: [Writes; KEYS.len()],
    /// The increments whose removal was past the retention limit when a site purged counter resets.
    beyond_bound: Writes,
    /// The writes that any site has evicted.
    evicted: Writes,
    /// The writes that only purged counter resets.
    sweeps: Vec<(Key, Dot)>,
    /// The writes whose tombstones some site may have purged.
    forgotten: Vec<Dot>,
}

impl Oracle {
    /// How many more writes the oracle can record.
    pub fn room(&self) -> usize {
        Writes::BITS as usize - self.writes.len()
    }

    /// The writes to a key.
    pub fn of(&self, key: Key) -> Writes {
        self.of_key[key]
    }

    fn those(&self, among: Writes, is_wanted: impl Fn(&Write) -> bool) -> Writes {
        each(among).filter(|at| is_wanted(&self.writes[*at])).fold(0, |writes, at| writes | 1 << at)
    }

    fn all(&self, writes: Writes) -> impl Iterator<Item = &Write> {
        each(writes).map(|at| &self.writes[at])
    }

    /// The writes to a key that have not been superseded at a site with the writes `has`.
    fn live(&self, has: Writes, key: Key) -> Writes {
        let all = has & self.of_key[key];
        let ended = self.all(all).fold(0, |ended, write| ended | write.ends);
        self.those(all & !ended, |write| !matches!(write.effect, Effect::Removal))
    }

    /// Records that a site with the writes `has` evicts a key.
    pub fn evict(&mut self, has: Has, key: Key) {
        let live = self.live(has.all, key) & !has.evicted;
        let may_go = |write: &Write| match &write.effect {
            Effect::Value { text, is_list: false, .. } => {
                write.place.0 == Kind::Whole && text.starts_with('v')
            }
            effect => matches!(effect, Effect::Expiry(_)),
        };
        assert!(self.all(live).all(may_go), "what is evicted is no string, or a number");
        self.evicted |= live;
    }

    /// Whether any site has evicted the write with this dot.
    pub fn is_evicted(&self, dot: Dot) -> bool {
        self.all(self.evicted).any(|write| write.dot == dot)
    }

    /// Derives a site's state from its writes and the dots of its atoms.
    pub fn has(&self, all: Writes, dots: impl FnOnce() -> Vec<Dot>) -> Has {
        if all & self.evicted == 0 {
            return Has { all, evicted: 0 };
        }
        let (dots, live) = (dots(), (0..KEYS.len()).fold(0, |live, key| live | self.live(all, key)));
        Has { all, evicted: self.those(live & self.evicted, |write| !dots.contains(&write.dot)) }
    }

    fn winner(&self, live: Writes, place: (Kind, usize)) -> Option<&Write> {
        let values =
            self.all(live).filter(|it| it.place == place && matches!(it.effect, Effect::Value { .. }));
        values.max_by_key(|write| (matches!(write.effect, Effect::Value { is_list: true, .. }), write.dot))
    }

    fn value(&self, has: Writes, live: Writes, place: (Kind, usize)) -> Option<Expected<'_>> {
        let text = self.winner(live, place).and_then(|write| match &write.effect {
            Effect::Value { text, .. } => Some(text.as_str()),
            _ => None,
        });
        let increments = |among| {
            self.all(among).filter_map(|write| match write.effect {
                Effect::Increment(by, _) if write.place == place => Some((write, by)),
                _ => None,
            })
        };
        let sum = increments(live).map(|(_, by)| by).reduce(|sum, by| sum + by);
        let Some(sum) = sum.and_then(|sum| Some(text.unwrap_or("0").parse::<i64>().ok()? + sum)) else {
            return text.map(Expected::Text);
        };
        let (mut least, mut most) = (sum, sum);
        for (old, by) in increments(has & self.beyond_bound & !live) {
            if increments(live).any(|(new, _)| (new.key, new.dot.origin) == (old.key, old.dot.origin)) {
                (least, most) = (least + by.min(0), most + by.max(0));
            }
        }
        Some(Expected::Sum(least..=most))
    }

    /// The expiry time of a counter with no surviving TTL write: the latest that any writer expected.
    fn expected_end(&self, live: Writes) -> u64 {
        let by_origin: BTreeMap<_, _> = self
            .all(live)
            .filter_map(|write| match write.effect {
                Effect::Increment(_, end) if write.place.0 == Kind::Whole => Some((write.dot.origin, end)),
                _ => None,
            })
            .collect();
        by_origin.into_values().reduce(|a, b| if a.min(b) == 0 { 0 } else { a.max(b) }).unwrap_or(0)
    }

    pub fn view(&self, has: Has, key: Key) -> Option<View<Expected<'_>>> {
        let live = self.live(has.all, key) & !has.evicted;
        let order = [Kind::Whole, Kind::Hash, Kind::Set, Kind::SortedSet];
        let kind = order.into_iter().find(|kind| self.all(live).any(|write| write.place.0 == *kind))?;
        let whole = self.winner(live, (Kind::Whole, 0));
        let expiries = self.all(live).filter(|write| write.place.0 == Kind::Expiry);
        let expire_at = match expiries.chain(whole).max_by_key(|write| write.dot).map(|write| &write.effect) {
            Some(Effect::Value { expire_at, .. } | Effect::Expiry(expire_at)) => *expire_at,
            _ => self.expected_end(live),
        };
        let is_list = whole.is_some_and(|write| matches!(write.effect, Effect::Value { is_list: true, .. }));
        let values = std::array::from_fn(|element| self.value(has.all, live, (kind, element)));
        Some(View { kind, is_list, expire_at, values })
    }

    fn unexpired(&self, has: Has, key: Key, now: u64) -> Option<View<Expected<'_>>> {
        self.view(has, key).filter(|view| view.expire_at == 0 || view.expire_at >= now)
    }

    /// Whether a command would succeed and modify data.
    pub fn has_effect(&self, has: Has, key: Key, command: &Command, now: u64) -> bool {
        let Some(view) = self.unexpired(has, key, now) else {
            return match command {
                Command::Delete => self.view(has, key).is_some() || has.evicted & self.of_key[key] != 0,
                Command::Remove(..) | Command::Expire(_) => false,
                _ => true,
            };
        };
        match *command {
            Command::Set(..) | Command::Delete => true,
            Command::Push(_) => view.is_list,
            Command::Put(kind, ..) => view.kind == kind,
            Command::Remove(kind, element) => view.kind == kind && view.values[element].is_some(),
            Command::Increment(kind, element, _) => {
                view.kind == kind
                    && !matches!(view.values[element], Some(Expected::Text(text)) if text.parse::<i64>().is_err())
            }
            Command::Expire(time) => time != 0 || view.expire_at != 0,
        }
    }

    /// Whether the key is missing or expired, as seen by clients.
    pub fn is_over(&self, has: Has, key: Key, now: u64) -> bool {
        self.unexpired(has, key, now).is_none()
    }

    /// Records a command that [has an effect](Self::has_effect), and returns its bit.
    pub fn write(&mut self, has: Has, key: Key, command: &Command, now: u64, dot: Dot) -> Writes {
        assert!(
            self.all(has.all).all(|seen| seen.dot < dot),
            "a write is not later than one that it knew of"
        );
        let (live, view) = (self.live(has.all, key), self.unexpired(has, key, now));
        let shown = view.as_ref().map(|view| view.kind);
        // A write to part of an existing key does not supersede evicted writes.
        let seen = if shown.is_some() { live & !has.evicted } else { live };
        let hidden =
            self.those(seen, |it| shown.is_none_or(|kind| ![kind, Kind::Expiry].contains(&it.place.0)));
        let at = |place| hidden | self.those(seen, |write| write.place == place);
        let value = |text: &str, is_list, expire_at| Effect::Value { text: text.into(), is_list, expire_at };
        let (whole, expiry) = ((Kind::Whole, 0), (Kind::Expiry, 0));
        let (place, effect, ends) = match (command, &view) {
            (Command::Set(text, expire_at), _) => (whole, value(text, false, *expire_at), live),
            (
                Command::Push(item),
                Some(View { values: [Some(Expected::Text(items)), ..], expire_at, .. }),
            ) => (whole, value(&format!("{items}{item}"), true, *expire_at), live),
            (Command::Push(item), _) => (whole, value(item, true, 0), live),
            (&Command::Put(kind, name, ref text), _) => {
                ((kind, name), value(text, false, 0), at((kind, name)))
            }
            (&Command::Remove(kind, name), Some(view)) if view.values.iter().flatten().count() > 1 => {
                ((kind, name), Effect::Removal, at((kind, name)))
            }
            (Command::Remove(..) | Command::Delete, _) => (whole, Effect::Removal, live),
            (&Command::Increment(kind, name, by), _) => {
                ((kind, name), Effect::Increment(by, view.as_ref().map_or(0, |view| view.expire_at)), hidden)
            }
            (&Command::Expire(time), _) => (expiry, Effect::Expiry(time), at(expiry)),
        };
        let bit = 1 << self.writes.len();
        self.writes.push(Write { key, place, effect, dot, past: has.all, ends });
        self.of_key[key] |= bit;
        bit
    }

    /// The combined causal past of these writes.
    pub fn past(&self, writes: Writes) -> Writes {
        self.all(writes).fold(0, |past, write| past | write.past)
    }

    /// Records that a site purged counter resets older than `before_ms`, although other sites may not have
    /// received them.
    pub fn pass_bound(&mut self, has: Writes, key: Key, before_ms: u64) {
        let old = self.all(has & self.of_key[key]).filter(|write| write.dot.unix_ms() < before_ms);
        self.beyond_bound |= old.fold(0, |ended, write| ended | write.ends);
    }

    /// Records an internal write that no client made.
    pub fn sweep(&mut self, key: Key, dot: Dot) {
        self.sweeps.push((key, dot));
    }

    fn dots(&self) -> impl Iterator<Item = (Key, Dot)> {
        self.writes.iter().map(|write| (write.key, write.dot)).chain(self.sweeps.iter().copied())
    }

    /// Records that a site purged tombstones older than `before_ms`.
    pub fn forget_tombstones(&mut self, before_ms: u64) {
        let is_forgotten = |dot: &Dot| dot.unix_ms() < before_ms || self.forgotten.contains(dot);
        self.forgotten = self.dots().map(|(_, dot)| dot).filter(is_forgotten).collect();
    }

    /// Fails if a merge dropped a write that another site had merely evicted. That is allowed only if the
    /// receiver missed a later write to the same key, or one whose tombstone was purged.
    pub fn check_merge(&self, before: Has, after: Has, was_missed: impl Fn(Dot) -> bool) {
        for lost in self.all(after.evicted & before.all & !before.evicted) {
            let mut later = self.dots().filter(|(_, dot)| *dot > lost.dot && was_missed(*dot));
            let is_in_doubt = later.any(|(key, dot)| key == lost.key || self.forgotten.contains(&dot));
            assert!(is_in_doubt, "an eviction spreads by a merge\n{lost:?}");
        }
    }

    /// Asserts that a site with the writes `has` shows the expected value.
    pub fn check(&self, has: Has, key: Key, shown: Option<&View>) {
        let expected = self.view(has, key);
        let fault = match (&expected, shown) {
            (None, None) => None,
            (None, Some(_)) => Some("a key is back from the dead"),
            (Some(_), None) => Some("a key is lost"),
            (Some(expected), Some(shown)) => difference(expected, shown),
        };
        if let Some(fault) = fault {
            let texts =
                shown.map(|it| it.values.each_ref().map(|it| it.as_deref().map(String::from_utf8_lossy)));
            panic!("{fault}\nkey {key} should be {expected:?}\nand is {shown:?}: {texts:?}");
        }
    }
}

fn difference(expected: &View<Expected<'_>>, shown: &View) -> Option<&'static str> {
    if (expected.kind, expected.is_list) != (shown.kind, shown.is_list) {
        return Some("a key has the wrong type");
    }
    let of_element = |element: usize| match (&expected.values[element], &shown.values[element]) {
        (None, None) => None,
        (None, Some(_)) => Some("an element is back from the dead"),
        (Some(_), None) => Some("an element is lost"),
        (Some(Expected::Text(text)), Some(bytes)) => {
            (text.as_bytes() != bytes).then_some("the wrong write wins")
        }
        (Some(Expected::Sum(range)), Some(bytes)) => {
            let sum = str::from_utf8(bytes).ok().and_then(|text| text.parse().ok());
            (!sum.is_some_and(|sum| range.contains(&sum))).then_some("a counter is wrong")
        }
    };
    let expiry = (expected.expire_at != shown.expire_at).then_some("a key has the wrong time to live");
    (0..ELEMENTS.len()).find_map(of_element).or(expiry)
}
