//! Segment accounting. Decides, without any I/O, which segments can be deleted and which are worth
//! compacting.

use std::collections::BTreeMap;

use crate::locator::{Locator, SEGMENT_MAX, SEGMENTS};

/// The target segment size is 1/`SEGMENT_PART` of the live bytes, which keeps the segment count in the
/// hundreds.
const SEGMENT_PART: u64 = 100;
const SEGMENT_MIN: u64 = 256 * 1024;

/// Compaction starts when garbage exceeds 1/`GARBAGE_PART` of the live bytes, and aims for half that
/// threshold.
const GARBAGE_PART: u64 = 6;
/// One compaction copies at most 1/`COPIED_PART` of the live bytes, because the copies need disk space in
/// addition to the originals.
const COPIED_PART: u64 = 12;

/// Records of at least this many bytes are tracked, because reading them takes significant memory.
const LONG: usize = 512 * 1024;

/// Disk usage of all segments, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// Size of the records that are still referenced.
    pub live: u64,
    /// Size of the segment files.
    pub files: u64,
    /// Size of the segments that only the AOF still needs. An AOF rewrite frees them.
    pub kept: u64,
}

#[derive(Debug, Default)]
struct Account {
    len: u64,
    live: u64,
    references: usize,
    /// The size of the record for each reference to a long record.
    long: Vec<usize>,
    /// The latest pin number at the time a record was last released.
    died: u64,
    /// Whether the AOF may refer to this segment.
    is_kept: bool,
    /// Whether the segment has an unreadable record, which cannot be copied.
    is_damaged: bool,
}

impl Account {
    fn longest(&self) -> usize {
        self.long.iter().copied().max().unwrap_or(0)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Ledger {
    accounts: BTreeMap<u32, Account>,
    /// The segment to which new records are appended.
    open: Option<u32>,
    last: u32,
    live: u64,
    /// The size of the longest long record that may be read.
    longest: usize,
    /// If set, `longest` is recomputed once this pin and all earlier ones are gone.
    longest_died: Option<u64>,
    /// Segments with a longer record are not compacted.
    pub(crate) copy_limit: Option<usize>,
    pins: Vec<u64>,
    latest_pin: u64,
}

impl Ledger {
    /// Registers a segment left by a previous process. It is kept until the AOF is known not to refer to it.
    pub(crate) fn found(&mut self, number: u32, len: u64) {
        self.accounts.insert(number, Account { len, is_kept: true, ..Account::default() });
        self.last = self.last.max(number);
    }

    /// The segment and the offset for the next record, if a segment is open and has room.
    pub(crate) fn end(&self) -> Option<(u32, u64)> {
        let max = (self.live / SEGMENT_PART).clamp(SEGMENT_MIN, SEGMENT_MAX);
        Some((self.open?, self.accounts.get(&self.open?)?.len)).filter(|(_, len)| *len < max)
    }

    /// Opens a new segment with a header of `head` bytes. Returns `None` if all segment numbers are in use.
    pub(crate) fn begin(&mut self, head: u64) -> Option<u32> {
        let mut numbers = (self.last + 1..SEGMENTS).chain(0..=self.last);
        self.last = numbers.find(|number| !self.accounts.contains_key(number))?;
        self.accounts.insert(self.last, Account { len: head, ..Account::default() });
        self.open = Some(self.last);
        self.open
    }

    /// Accounts for a newly appended record and its initial reference.
    pub(crate) fn append(&mut self, locator: Locator) {
        if let Some(account) = self.accounts.get_mut(&locator.segment) {
            account.len = locator.end();
        }
        self.retain(locator);
    }

    /// Adds a reference to a record. Returns false if the record does not exist.
    pub(crate) fn retain(&mut self, locator: Locator) -> bool {
        let account = self.accounts.get_mut(&locator.segment).filter(|account| locator.end() <= account.len);
        let Some(account) = account else { return false };
        account.live += locator.extent();
        account.references += 1;
        if locator.size() >= LONG {
            account.long.push(locator.size());
            self.longest = self.longest.max(locator.size());
        }
        self.live += locator.extent();
        true
    }

    pub(crate) fn release(&mut self, locator: Locator) {
        let Some(account) = self.accounts.get_mut(&locator.segment) else { return };
        debug_assert!(
            account.live >= locator.extent(),
            "a record was released more often than it was retained"
        );
        account.live = account.live.saturating_sub(locator.extent());
        account.references = account.references.saturating_sub(1);
        account.died = self.latest_pin;
        if locator.size() >= LONG
            && let Some(index) = account.long.iter().position(|size| *size == locator.size())
        {
            account.long.swap_remove(index);
            // A pin may still read this record after the longest one has become unreadable.
            if locator.size() == self.longest || self.longest_died.is_some() {
                self.longest_died = Some(self.latest_pin);
            }
        }
        self.live = self.live.saturating_sub(locator.extent());
    }

    pub(crate) fn live(&self) -> u64 {
        self.live
    }

    pub(crate) fn longest(&self) -> usize {
        self.longest
    }

    pub(crate) fn note_damage(&mut self, segment: u32) {
        self.accounts.get_mut(&segment).into_iter().for_each(|account| account.is_damaged = true);
    }

    pub(crate) fn forget_damage(&mut self) {
        self.accounts.values_mut().for_each(|account| account.is_damaged = false);
    }

    pub(crate) fn pin(&mut self) -> u64 {
        self.latest_pin += 1;
        self.pins.push(self.latest_pin);
        self.latest_pin
    }

    pub(crate) fn unpin(&mut self, pin: u64) {
        if let Ok(index) = self.pins.binary_search(&pin) {
            self.pins.remove(index);
        }
    }

    /// Marks as kept every segment that has had a live record since `pin`. If `only` is set, unmarks all
    /// other segments.
    pub(crate) fn keep(&mut self, pin: u64, only: bool) {
        for account in self.accounts.values_mut() {
            account.is_kept = account.live > 0 || account.died >= pin || (account.is_kept && !only);
        }
    }

    pub(crate) fn keep_nothing(&mut self) {
        self.accounts.values_mut().for_each(|account| account.is_kept = false);
    }

    /// Removes the segments that are no longer needed and not `busy`, and returns their numbers.
    pub(crate) fn take_dead(&mut self, busy: impl Fn(u32) -> bool) -> Vec<u32> {
        let oldest = self.pins.first().copied().unwrap_or(u64::MAX);
        if self.longest_died.take_if(|died| *died < oldest).is_some() {
            self.longest = self.accounts.values().map(Account::longest).max().unwrap_or(0);
        }
        let is_dead = |account: &Account| account.live == 0 && account.died < oldest && !account.is_kept;
        let dead = self.accounts.extract_if(.., |number, account| is_dead(account) && !busy(*number));
        dead.map(|(number, _)| number).collect()
    }

    pub(crate) fn space(&self) -> Space {
        let all = || self.accounts.values();
        let kept =
            all().filter(|account| account.live == 0 && account.is_kept).map(|account| account.len).sum();
        Space { live: self.live, files: all().map(|account| account.len).sum(), kept }
    }

    fn can_copy(&self, account: &Account) -> bool {
        !account.is_damaged && self.copy_limit.is_none_or(|limit| account.longest() <= limit)
    }

    pub(crate) fn unreclaimable(&self) -> u64 {
        let skipped = self.accounts.values().filter(|account| account.live > 0 && !self.can_copy(account));
        skipped.map(|account| account.len.saturating_sub(account.live)).sum()
    }

    /// Returns the segments to compact, in ascending order, or none if there is little garbage. Unless only
    /// one is returned, they hold at most `max` records in total, because partly copying a segment frees
    /// nothing.
    pub(crate) fn victims(&self, max: usize) -> Vec<u32> {
        let may_go = |(number, account): &(&u32, &Account)| {
            account.live > 0 && self.can_copy(account) && self.open != Some(**number)
        };
        let mut sparse: Vec<_> = self.accounts.iter().filter(may_go).collect();
        let garbage_of = |account: &Account| account.len.saturating_sub(account.live);
        let mut garbage: u64 = sparse.iter().map(|(_, account)| garbage_of(account)).sum();
        if garbage <= (self.live / GARBAGE_PART).max(SEGMENT_MIN) {
            return Vec::new();
        }
        sparse.sort_by_key(|(_, account)| account.live * 1000 / account.len.max(1));
        let (mut victims, mut copied, mut records) = (Vec::new(), 0, 0);
        for (number, account) in sparse {
            records += account.references;
            let is_enough = copied > self.live / COPIED_PART || (records > max && copied > 0);
            if garbage <= self.live / GARBAGE_PART / 2 || is_enough {
                break;
            }
            victims.push(*number);
            (garbage, copied) = (garbage - garbage_of(account), copied + account.live);
        }
        victims.sort_unstable();
        victims
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_record_limits_compaction_until_it_is_released() {
        const MB: usize = 1 << 20;
        let mut ledger = Ledger::default();
        let segment = ledger.begin(0).unwrap();
        let [garbage, long, short] = [(0, MB), (2 * MB, 3 * MB), (6 * MB, 10)]
            .map(|(offset, len)| Locator::new(segment, offset as u32, len, 0));
        [garbage, long, short].into_iter().for_each(|record| ledger.append(record));
        ledger.begin(0);
        ledger.release(garbage);
        assert_eq!((ledger.victims(10), ledger.unreclaimable()), (vec![segment], 0));
        ledger.copy_limit = Some(2 * MB);
        assert!(ledger.victims(10).is_empty());
        assert_eq!(ledger.unreclaimable(), ledger.space().files - ledger.space().live);
        let pin = ledger.pin();
        ledger.release(long);
        ledger.take_dead(|_| false);
        assert_eq!((ledger.victims(10), ledger.longest()), (vec![segment], 3 * MB));
        ledger.unpin(pin);
        ledger.take_dead(|_| false);
        assert_eq!(ledger.longest(), 0);
    }

    #[test]
    fn a_pinned_record_still_counts_after_a_longer_one_is_gone() {
        let mut ledger = Ledger::default();
        let segment = ledger.begin(0).unwrap();
        let [longer, pinned] =
            [(0, 3 << 20), (4 << 20, 2 << 20)].map(|(offset, len)| Locator::new(segment, offset, len, 0));
        [longer, pinned].into_iter().for_each(|record| ledger.append(record));
        ledger.release(longer);
        let pin = ledger.pin();
        ledger.release(pinned);
        ledger.take_dead(|_| false);
        assert!(ledger.longest() >= pinned.size());
        ledger.unpin(pin);
        ledger.take_dead(|_| false);
        assert_eq!(ledger.longest(), 0);
    }
}
