//! The reference model: which contents each item may have at a given time. Does no I/O.
//!
//! A write can be visible from when it was sent until a durable write that started after its completion has
//! completed. All times are Unix microseconds.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::data::{Content, EXPIRATION, Item, Key};

/// How far a busy node's cached clock may be from ours when it decides whether a key has expired.
const EXPIRY_SLACK: u64 = 2_000_000;

const NEVER: u64 = u64::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Acknowledged,
    /// The write must have had no effect.
    Refused,
    Unknown,
}

#[derive(Clone, Copy, Debug)]
struct Event {
    content: Option<Content>,
    /// The active-active site. Writes at different sites do not supersede each other.
    site: Option<usize>,
    sent: u64,
    completed: u64,
    outcome: Outcome,
}

impl Event {
    fn observed(content: Option<Content>, time: u64) -> Self {
        Self { content, site: None, sent: time, completed: time, outcome: Outcome::Acknowledged }
    }
}

/// Everything that was read from a cluster.
#[derive(Default)]
pub(super) struct Dump {
    pub items: BTreeMap<Item, Content>,
    /// The elements of each list and stream, in order.
    pub sequences: Vec<Vec<Item>>,
    /// Keys that a full node refused to return.
    pub refused: BTreeSet<Key>,
    pub read: Range<u64>,
}

#[derive(Default)]
pub(super) struct Model {
    events: Vec<Event>,
    /// The indexes of each item's events.
    items: BTreeMap<Item, Vec<usize>>,
    /// The indexes of each database's flushes.
    flushes: BTreeMap<u8, Vec<usize>>,
    /// The periods in which acknowledged writes may have been lost.
    lossy: Vec<Range<u64>>,
    evicts: bool,
}

impl Model {
    /// If `evicts` is set, any key with a TTL may be missing.
    pub fn new(evicts: bool) -> Self {
        Self { evicts, ..Self::default() }
    }

    /// Records a write before it is sent, and returns its index for [`Model::complete`].
    pub fn write(&mut self, item: &Item, content: Option<Content>, site: Option<usize>, now: u64) -> usize {
        let index = self.begin(content, site, now);
        self.items.entry(item.clone()).or_default().push(index);
        index
    }

    /// Like [`Model::write`], for `FLUSHDB`.
    pub fn flush(&mut self, db: u8, site: Option<usize>, now: u64) -> usize {
        let index = self.begin(None, site, now);
        self.flushes.entry(db).or_default().push(index);
        index
    }

    fn begin(&mut self, content: Option<Content>, site: Option<usize>, sent: u64) -> usize {
        self.events.push(Event { content, site, sent, completed: NEVER, outcome: Outcome::Unknown });
        self.events.len() - 1
    }

    pub fn complete(&mut self, index: usize, outcome: Outcome, now: u64) {
        if let Some(event) = self.events.get_mut(index).filter(|_| outcome != Outcome::Unknown) {
            (event.outcome, event.completed) = (outcome, now);
        }
    }

    /// Allows the loss of writes that are acknowledged from `since` until [`Model::healed`].
    pub fn allow_loss(&mut self, since: u64) {
        self.lossy.push(since..NEVER);
    }

    /// Declares that all faults are over, and that no write is in flight.
    pub fn healed(&mut self, now: u64) {
        self.lossy.iter_mut().for_each(|period| period.end = period.end.min(now));
        self.events.iter_mut().for_each(|event| event.completed = event.completed.min(now));
    }

    fn events<'a>(&'a self, indexes: Option<&'a Vec<usize>>) -> impl Iterator<Item = Event> + 'a {
        let events = indexes.into_iter().flatten().filter_map(|index| self.events.get(*index).copied());
        events.filter(|event| event.outcome != Outcome::Refused)
    }

    /// The writes that can determine an item's content at some time in `period`.
    fn candidates(&self, item: &Item, period: &Range<u64>) -> Vec<Event> {
        let mut all = vec![Event::observed(None, 0)];
        // An element that survives an active-active flush keeps the key's TTL.
        let flushes = self.events(self.flushes.get(&item.key.db)).map(|flush| match flush.site {
            Some(_) if item.element == EXPIRATION => Event { outcome: Outcome::Unknown, ..flush },
            _ => flush,
        });
        all.extend(self.events(self.items.get(item)).chain(flushes));
        let is_durable = |event: &Event| {
            event.outcome == Outcome::Acknowledged
                && !self.lossy.iter().any(|lossy| lossy.contains(&event.completed))
        };
        let supersedes = |new: &Event, old: &Event| {
            old.completed < new.sent
                && new.completed < period.start
                && new.site.zip(old.site).is_none_or(|(a, b)| a == b)
                && is_durable(new)
        };
        let is_visible =
            |old: &&Event| old.sent <= period.end && !all.iter().rev().any(|new| supersedes(new, old));
        all.iter().filter(is_visible).copied().collect()
    }

    fn may_vanish(&self, event: &Event, by: u64) -> bool {
        let expires = event.content.and_then(|content| content.expires);
        expires.is_some_and(|time_ms| self.evicts || time_ms * 1000 <= by + EXPIRY_SLACK)
    }

    /// Checks an item that was read during `read`, and should show the state of some time in `as_of`.
    pub fn check_item(
        &self,
        item: &Item,
        found: Option<Content>,
        as_of: &Range<u64>,
        read: &Range<u64>,
    ) -> Result<(), String> {
        let candidates = self.candidates(item, as_of);
        let explains =
            |event: &Event| event.content == found || (found.is_none() && self.may_vanish(event, read.end));
        let has_expired = found
            .and_then(|content| content.expires)
            .is_some_and(|time_ms| time_ms * 1000 + EXPIRY_SLACK < read.start);
        if !has_expired && candidates.iter().any(explains) {
            return Ok(());
        }
        let Item { key, element } = item;
        Err(format!(
            "element {element} of {key} is {found:?} as of {as_of:?}, but the possible writes are {candidates:?}"
        ))
    }

    /// Checks that a dump has no missing, outdated, unexpected or reordered items.
    pub fn check(&self, dump: &Dump, as_of: &Range<u64>) -> Result<(), String> {
        let unexpected = dump.items.keys().filter(|item| !self.items.contains_key(item));
        let items = self.items.keys().chain(unexpected).filter(|item| !dump.refused.contains(&item.key));
        let mut wrong = items
            .filter_map(|item| self.check_item(item, dump.items.get(item).copied(), as_of, &dump.read).err());
        if let Some(first) = wrong.next() {
            return Err(format!("{first}; {} more of {} items are wrong", wrong.count(), self.items.len()));
        }
        let appended = |item| self.events(self.items.get(item)).next();
        for (a, b) in dump.sequences.iter().flat_map(|items| items.iter().zip(items.iter().skip(1))) {
            if appended(a).zip(appended(b)).is_some_and(|(a, b)| b.completed < a.sent) {
                return Err(format!(
                    "elements {} and {} of {} are out of order",
                    a.element, b.element, a.key
                ));
            }
        }
        Ok(())
    }

    /// The items with several possible contents, except those that may expire or be evicted.
    fn ambiguous(&self, read: &Range<u64>) -> Vec<Item> {
        let is_ambiguous = |item: &&Item| {
            let candidates = self.candidates(item, read);
            candidates.len() > 1 && !candidates.iter().any(|event| self.may_vanish(event, read.end))
        };
        self.items.keys().filter(is_ambiguous).cloned().collect()
    }

    /// Checks that two valid dumps agree wherever the model allows several contents.
    pub fn check_equal(&self, first: &Dump, second: &Dump) -> Result<(), String> {
        for item in self.ambiguous(&second.read) {
            let [a, b] = [first, second].map(|dump| dump.items.get(&item));
            if a != b {
                return Err(format!(
                    "element {} of {} is {a:?} at one site and {b:?} at the other",
                    item.element, item.key
                ));
            }
        }
        Ok(())
    }

    /// Resolves uncertain writes from a complete dump, so that later reads and all other copies must agree.
    pub fn adopt(&mut self, dump: &Dump) {
        for item in self.ambiguous(&dump.read) {
            self.events.push(Event::observed(dump.items.get(&item).copied(), dump.read.end));
            self.items.entry(item).or_default().push(self.events.len() - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Outcome::{Acknowledged, Refused, Unknown};
    use super::*;
    use crate::swarm::data::Kind;

    fn item() -> Item {
        Key::new(0, Kind::String, "a").item(0)
    }

    /// Version N is sent at time 10 N, and has its outcome 5 later.
    fn written(outcomes: &[Outcome]) -> Model {
        let mut model = Model::default();
        for (version, outcome) in (1..).zip(outcomes) {
            let index = model.write(&item(), Some(Content::new(version, 0)), None, 10 * version);
            model.complete(index, *outcome, 10 * version + 5);
        }
        model
    }

    /// Version 0 is a missing key.
    fn dump(version: u64, time: u64) -> Dump {
        let items = (version > 0).then(|| (item(), Content::new(version, 0))).into_iter().collect();
        Dump { items, read: time..time, ..Dump::default() }
    }

    fn allowed(model: &Model, time: u64) -> Vec<u64> {
        (0..5).filter(|version| model.check(&dump(*version, time), &(time..time)).is_ok()).collect()
    }

    #[test]
    fn only_the_last_acknowledged_write_and_concurrent_ones_are_visible() {
        let model = written(&[Acknowledged, Acknowledged, Refused]);
        assert_eq!(
            [5, 17, 22, 99].map(|time| allowed(&model, time)),
            [vec![0], vec![1], vec![1, 2], vec![2]]
        );
        assert_eq!(allowed(&written(&[]), 99), [0]);
    }

    #[test]
    fn an_uncertain_write_cannot_appear_after_it_was_seen_missing() {
        let mut model = written(&[Acknowledged, Unknown]);
        model.healed(50);
        assert_eq!(allowed(&model, 60), [1, 2]);
        assert!(model.check_equal(&dump(1, 60), &dump(2, 60)).is_err());
        model.adopt(&dump(1, 60));
        assert_eq!(allowed(&model, 70), [1]);
    }

    #[test]
    fn only_the_unreplicated_tail_may_be_lost() {
        let mut model = written(&[Acknowledged; 3]);
        model.allow_loss(30);
        model.healed(50);
        assert_eq!(allowed(&model, 60), [2, 3]);
    }

    #[test]
    fn a_flush_empties_only_its_database() {
        for (db, expected) in [(0, 0), (1, 1)] {
            let mut model = written(&[Acknowledged]);
            let index = model.flush(db, None, 20);
            model.complete(index, Acknowledged, 25);
            assert_eq!(allowed(&model, 30), [expected]);
        }
    }

    #[test]
    fn a_key_is_present_until_it_expires_or_is_evicted() {
        for (evicts, second, expected) in
            [(false, 1, [true, false]), (true, 1, [true, true]), (false, 99, [false, true])]
        {
            let (mut model, content) = (Model::new(evicts), Some(Content::expiration(50_000)));
            let index = model.write(&item(), content, None, 1);
            model.complete(index, Acknowledged, 2);
            let read = second * 1_000_000..second * 1_000_000;
            assert_eq!(
                [content, None].map(|found| model.check_item(&item(), found, &read, &read).is_ok()),
                expected
            );
        }
    }
}
