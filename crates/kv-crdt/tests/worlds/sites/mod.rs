//! The simulation, for any [`Master`]. `kv-data` runs it on its keyspace.

mod faults;
mod link;
pub mod oracle;
mod world;

use kv_crdt::{Admission, Context, Kind, Missing, SlotCopy, Wire};
use kv_types::slot::Slot;

use world::{Tally, World};

/// The keys. Two are in slot 0, and two in slot 1.
pub const KEYS: [&[u8]; 4] = [b"{06S}a", b"{Qi}a", b"{06S}b", b"{Qi}b"];
pub const SLOTS: [Slot; 2] = [0, 1];

/// The fields and members.
pub const ELEMENTS: [&[u8]; 2] = [b"x", b"y"];

/// An index into [`KEYS`].
pub type Key = usize;

pub const fn slot_of(key: Key) -> Slot {
    SLOTS[key % SLOTS.len()]
}

/// Encoded updates, each with its key.
pub type Updates = Vec<(Key, Vec<u8>)>;

/// A client write. Elements are indices into [`ELEMENTS`]; strings use index 0.
#[derive(Clone, Debug)]
pub enum Command {
    /// `SET`, with an expiry time or 0.
    Set(String, u64),
    /// `RPUSH`, representing the non-mergeable types.
    Push(String),
    /// `HSET`, `SADD` or `ZADD`.
    Put(Kind, usize, String),
    /// `HDEL`, `SREM` or `ZREM`.
    Remove(Kind, usize),
    /// `INCRBY`, `HINCRBY` or `ZINCRBY`.
    Increment(Kind, usize, i64),
    /// `PEXPIREAT`, or `PERSIST` if the time is 0.
    Expire(u64),
    /// `DEL`.
    Delete,
}

/// A key as seen by clients until it expires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View<V = Vec<u8>> {
    pub kind: Kind,
    pub is_list: bool,
    pub expire_at: u64,
    /// One value per element. List items are concatenated.
    pub values: [Option<V>; ELEMENTS.len()],
}

/// A shard's data under test. The updates returned by `write`, `evict`, `expire` and `forget` have already
/// been applied.
pub trait Master {
    /// Creates an empty master whose origins are derived from `seed`.
    fn new(seed: u64) -> Self;
    fn view(&mut self, key: Key) -> Option<View>;
    fn context(&self, slot: Slot) -> Context;
    /// Runs a command that has an effect.
    fn write(&mut self, key: Key, command: &Command, now: u64) -> Updates;
    /// Evicts a key, if its type allows that.
    fn evict(&mut self, key: Key) -> Updates;
    /// Removes expired keys, and removes or evicts orphaned TTLs.
    fn expire(&mut self, now: u64) -> Updates;
    /// Purges [spent](kv_crdt::Register::spent_resets) counter resets, and tombstones older than `before_ms`.
    fn forget(&mut self, now: u64, before_ms: u64) -> Updates;
    fn admit(&self, key: Key, update: &[u8]) -> Admission;
    fn apply(&mut self, key: Key, update: &[u8], now: u64);
    /// Returns an encoded [`SlotCopy`], or `None` if `base` is already up to date.
    fn copy(&self, slot: Slot, base: Context) -> Option<Vec<u8>>;
    /// The updates that merge a copy. Empty if it is not applicable or contains nothing new.
    fn merge(&self, copy: &SlotCopy<'_>) -> Updates;
    /// The updates that migrate a slot to another shard.
    fn send(&self, slot: Slot) -> Updates;
    /// Deletes a slot that now belongs to another shard.
    fn purge(&mut self, slot: Slot, now: u64);

    /// All atoms of a slot, sorted by dot.
    fn atoms(&self, slot: Slot) -> Vec<Missing<'static>> {
        let Some(bytes) = self.copy(slot, Context::default()) else { return Vec::new() };
        let owned = |Missing { db, key, place, atom }: Missing<'_>| Missing {
            db,
            key: key.into_owned().into(),
            place: kv_crdt::Place::new(place.kind, place.name.into_owned()),
            atom: atom.into_owned(),
        };
        let mut atoms: Vec<_> =
            SlotCopy::decode(&bytes).expect("a copy").missing.into_iter().map(owned).collect();
        atoms.sort_by_key(|missing| missing.atom.dot);
        atoms
    }
}

pub fn key_of(name: &[u8]) -> Key {
    KEYS.iter().position(|key| *key == name).expect("a key of the simulation")
}

pub fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} is a number")))
}

/// Runs the seeds selected by environment variables, or `seeds` of them by default. `test` holds the
/// `cargo test` arguments for replaying one.
pub fn run_worlds<M: Master>(seeds: u64, test: &str) {
    if let Some(seed) = number("WORLD") {
        World::<M>::new(seed, true).run();
        return;
    }
    let (from, seeds) = (number("FROM").unwrap_or(0), number("SEEDS").unwrap_or(seeds));
    let mut all = Tally::new();
    for seed in from..from + seeds {
        let tally = std::panic::catch_unwind(|| World::<M>::new(seed, false).run())
            .unwrap_or_else(|_| panic!("replay with WORLD=N cargo test {test}, N one of [{seed}]"));
        tally.into_iter().for_each(|(event, count)| *all.entry(event).or_default() += count);
    }
    println!("{seeds} worlds: {all:?}");
    for event in world::Event::ALL {
        let count = all.get(&event).copied().unwrap_or(0);
        assert!(count >= seeds / 100, "{count} times {event:?} in {seeds} worlds: too few to tell anything");
    }
}
