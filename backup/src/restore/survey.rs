//! Scans a stream before it is replayed, to find out which keys it accesses and how much memory they need.

use std::collections::BTreeSet;
use std::hash::BuildHasher;

use super::commands::{Commands, Write};
use super::footprint::{CHUNKED, INDEX_DIVISOR, LONGEST_SPILLED_KEY, largest_spilled};
use crate::budget::Budget;
use crate::error::Result;

/// An upper estimate of a key's memory usage in addition to its name, once its value has been spilled.
const KEY_OVERHEAD: usize = 64;

/// Above this size, reading and rewriting a spilled value takes much longer than the command that modifies it.
const SLOW_TO_SPILL: usize = 16 * 1024;

/// With more `SORT` patterns than this, every key is assumed to match one.
const MAX_PREFIXES: usize = 64;

/// A Bloom filter of key hashes, with one bit per key.
pub(super) struct Filter {
    words: Vec<u64>,
    /// One bit for each word that is not zero. It fits in the CPU cache, and answers most queries if there are few keys.
    summary: Vec<u64>,
}

impl Filter {
    const WORDS: usize = 1 << 18;

    pub(super) fn new() -> Self {
        Self { words: vec![0; Self::WORDS], summary: vec![0; Self::WORDS / 64] }
    }

    fn position(hash: u64) -> (usize, u64) {
        ((hash >> 32) as usize % Self::WORDS, 1 << (hash >> 58))
    }

    /// Returns whether the hash is new.
    pub(super) fn insert(&mut self, hash: u64) -> bool {
        let (index, bit) = Self::position(hash);
        self.summary.get_mut(index / 64).into_iter().for_each(|used| *used |= 1 << (index % 64));
        self.words.get_mut(index).is_some_and(|word| std::mem::replace(word, *word | bit) & bit == 0)
    }

    pub(super) fn contains(&self, hash: u64) -> bool {
        let (index, bit) = Self::position(hash);
        self.summary.get(index / 64).is_some_and(|used| used & 1 << (index % 64) != 0)
            && self.words.get(index).is_some_and(|word| word & bit != 0)
    }
}

/// Estimates the memory that keys need during a replay.
#[derive(Clone, Copy)]
pub(super) struct Demand {
    largest_spilled: usize,
    pinned: usize,
    spillable: usize,
    /// The spillable bytes in large values that are spilled whole. A replay should keep these in memory.
    pub slow_to_spill: usize,
}

impl Demand {
    pub(super) fn new(budget: Budget) -> Self {
        Self {
            largest_spilled: largest_spilled(budget.keyspace()),
            pinned: 0,
            spillable: 0,
            slow_to_spill: 0,
        }
    }

    pub(super) fn add_key(&mut self, key: &[u8]) {
        self.pinned += key.len() + KEY_OVERHEAD;
    }

    pub(super) fn add_value(&mut self, key: &[u8], bytes: usize, is_collection: bool) {
        if key.len() > LONGEST_SPILLED_KEY || (!is_collection && bytes > self.largest_spilled) {
            self.pinned += bytes;
            return;
        }
        self.spillable += bytes;
        if bytes > SLOW_TO_SPILL && !(is_collection && bytes > CHUNKED) {
            self.slow_to_spill += bytes;
        }
    }

    /// The bytes that must stay in memory. Active-active data cannot be spilled, and carries metadata.
    pub(super) fn pinned(self, is_active: bool) -> usize {
        self.pinned + if is_active { 2 * self.spillable } else { self.spillable / INDEX_DIVISOR }
    }
}

pub(super) struct Survey {
    hasher: foldhash::quality::RandomState,
    named: Filter,
    /// Prefixes of the keys that commands may read without naming them.
    prefixes: BTreeSet<Vec<u8>>,
    /// For each database of the snapshot, its number after all swaps, or `None` if it is flushed.
    destinations: Vec<Option<usize>>,
    /// An upper bound for the number of keys in commands that [link keys](Write::links_keys).
    pub linked_keys: u64,
    pub demand: Demand,
    /// Whether the stream comes from an active-active site.
    pub is_active: bool,
    pub changes_libraries: bool,
}

impl Survey {
    /// The [identity](Self::identity) of all keys that are read by pattern.
    pub(super) const BY_PATTERN: u64 = 0;

    pub(super) fn of(commands: &Commands, budget: Budget) -> Result<Self> {
        let mut survey = Self {
            hasher: foldhash::quality::RandomState::default(),
            named: Filter::new(),
            prefixes: BTreeSet::new(),
            destinations: vec![None; commands.databases],
            linked_keys: 0,
            demand: Demand::new(budget),
            is_active: false,
            changes_libraries: false,
        };
        let mut origins: Vec<_> = (0..commands.databases).map(Some).collect();
        survey.changes_libraries = commands.each_write(|write| {
            survey.is_active |= write.row.spec.name == "crdt";
            match (write.flushed(), write.row.spec.name) {
                (Some(None), _) => origins.fill(None),
                (Some(Some(db)), _) => origins.get_mut(db).into_iter().for_each(|origin| *origin = None),
                (_, "swapdb") => {
                    origins.swap(commands.database(write.args, 1)?, commands.database(write.args, 2)?)
                }
                _ => survey.add(write),
            }
            Ok(())
        })?;
        for (db, origin) in origins.into_iter().enumerate() {
            if let Some(destination) = origin.and_then(|origin| survey.destinations.get_mut(origin)) {
                *destination = Some(db);
            }
        }
        Ok(survey)
    }

    fn add(&mut self, write: Write<'_>) {
        let Some(first) = write.keys().next() else { return self.add_prefix(b"") };
        for key in write.keys() {
            if self.named.insert(self.hasher.hash_one(key)) {
                self.demand.add_key(key);
            }
        }
        for word in write.args.from(2) {
            self.demand.add_value(first, word.len(), false);
        }
        let padding = padding(write);
        // Count a value again only when its size has doubled, since a bitmap is typically written many times.
        if padding > 0 && self.named.insert(self.hasher.hash_one((first, padding.ilog2()))) {
            self.demand.add_value(first, padding, false);
        }
        if write.row.spec.name == "append" {
            // The string may become too large to spill.
            self.demand.pinned += write.args.at(2).len();
        }
        if write.links_keys() {
            self.linked_keys += write.keys().count() as u64;
        }
        if write.reads_by_pattern() {
            for pattern in write.args.from(2).iter().filter(|word| word.contains(&b'*')) {
                self.add_prefix(pattern.split(|byte| *byte == b'*').next().unwrap_or_default());
            }
        }
    }

    fn add_prefix(&mut self, prefix: &[u8]) {
        self.prefixes.insert(if self.prefixes.len() < MAX_PREFIXES { prefix.to_vec() } else { Vec::new() });
    }

    /// A hash that is equal for keys that cannot be told apart. Each survey uses a different hash function.
    pub(super) fn identity(&self, key: &[u8]) -> u64 {
        match self.prefixes.iter().any(|prefix| key.starts_with(prefix)) {
            true => Self::BY_PATTERN,
            false => self.hasher.hash_one(key),
        }
    }

    /// Whether the stream may access the key other than by flushing or swapping its database.
    pub(super) fn accesses(&self, key: &[u8]) -> bool {
        let identity = self.identity(key);
        identity == Self::BY_PATTERN || self.named.contains(identity)
    }

    /// The final database of a snapshot key that the stream does not access, or `None` if the key is flushed.
    pub(super) fn destination(&self, db: u64) -> Option<usize> {
        *self.destinations.get(usize::try_from(db).ok()?)?
    }
}

/// Roughly how large a value the command can create beyond the size of its arguments.
fn padding(write: Write<'_>) -> usize {
    let number =
        |index| write.args.integer(index).ok().and_then(|n| u32::try_from(n).ok()).unwrap_or(0) as usize;
    match write.row.spec.name {
        "setrange" => number(2),
        "setbit" => number(2) / 8,
        "bf.reserve" => 2 * number(3),
        _ => 0,
    }
}
