//! One simulation run: its sites, their clients, and the final invariants.

use std::collections::BTreeMap;
use std::fmt::Arguments;
use std::rc::Rc;

use fastrand::Rng;
use kv_crdt::protocol::MOST_SITES;
use kv_crdt::{Dot, Kind, Missing, Update, Wire};
use kv_types::slot::Slot;

use super::link::Link;
use super::oracle::{Has, Oracle, Writes};
use super::{Command, ELEMENTS, KEYS, Key, Master, SLOTS, Updates, slot_of};

pub const HOUR: u64 = 3_600_000;

/// The retention limit for counter resets.
const BOUND: u64 = 24 * HOUR;

const STEPS: usize = 150;

/// Events that must occur often enough across all runs to give meaningful coverage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Event {
    Write,
    Merge,
    Expiry,
    Eviction,
    Forgetting,
    Partition,
    Failover,
    /// A site recovered one of its own lost writes.
    Return,
    Move,
    Membership,
}

impl Event {
    pub const ALL: [Self; 10] = {
        use Event::{
            Eviction, Expiry, Failover, Forgetting, Membership, Merge, Move, Partition, Return, Write,
        };
        [Write, Merge, Expiry, Eviction, Forgetting, Partition, Failover, Return, Move, Membership]
    };
}

pub type Tally = BTreeMap<Event, u64>;

/// A transaction in the stream of a shard.
pub struct Entry {
    pub slot: Slot,
    /// `None` if the slot was purged.
    pub updates: Option<Rc<Updates>>,
    /// The client write that produced this entry, if any.
    pub write: Writes,
    /// The slot's writes that the shard has after this entry.
    pub has: Writes,
}

pub struct Shard<M> {
    pub master: M,
    pub stream: Vec<Entry>,
    pub has: [Writes; SLOTS.len()],
    /// The master's clock skew.
    pub skew: i64,
}

impl<M> Shard<M> {
    fn push(&mut self, entry: Entry) {
        self.has[usize::from(entry.slot)] = entry.has;
        self.stream.push(entry);
    }
}

pub struct Site<M> {
    pub shards: Vec<Shard<M>>,
    pub owners: [usize; SLOTS.len()],
    /// Changes with every failover and slot migration.
    pub term: u32,
    pub is_member: bool,
    /// The writes made by this site's clients.
    pub made: [Writes; SLOTS.len()],
}

/// A run's mix of commands and faults. Rare interleavings occur only in runs where little else happens.
pub struct Mix {
    keys: usize,
    kinds: Vec<Kind>,
    commands: Vec<u8>,
    pub faults: Vec<u8>,
    pub most_skew: i64,
    /// Whether partitions outlast the retention limit, or sites have no room for counter resets.
    pub passes_bound: bool,
    evicts: bool,
}

pub struct World<M> {
    pub random: Rng,
    pub mix: Mix,
    pub sites: Vec<Site<M>>,
    pub links: Vec<Link>,
    pub oracles: [Oracle; SLOTS.len()],
    pub time: u64,
    /// The latest clock reading at any write.
    latest: u64,
    tally: Tally,
    is_told: bool,
}

/// A non-empty random sample of `choices`.
fn some<T: Copy>(random: &mut Rng, choices: &[T]) -> Vec<T> {
    (0..random.usize(1..=2 * choices.len())).map(|_| choices[random.usize(..choices.len())]).collect()
}

fn last_dot(updates: &[(Key, Vec<u8>)]) -> Dot {
    match updates.last().map(|(_, bytes)| Update::decode(bytes)) {
        Some(Ok(Update::Delta(delta))) => delta.span.expect("a write has a span").last,
        other => panic!("a write has left no delta\n{other:?}"),
    }
}

impl<M: Master> World<M> {
    pub fn new(seed: u64, is_told: bool) -> Self {
        let mut random = Rng::with_seed(seed);
        let mut kinds = some(&mut random, &Kind::VALUES);
        kinds.truncate(random.usize(1..=4));
        let evicts = random.u8(..4) == 0;
        if evicts {
            kinds.extend([Kind::Whole; 3]);
        }
        let mix = Mix {
            keys: random.usize(1..=KEYS.len()),
            kinds,
            commands: [
                if evicts { vec![1, 1, 1, 3] } else { vec![0, 3] },
                some(&mut random, &[0, 0, 1, 1, 2, 3, 4, 5]),
            ]
            .concat(),
            faults: some(&mut random, &[0, 0, 1, 1, 2, 2, 3, 4, 5]),
            most_skew: [0, 20, HOUR, HOUR, 2 * BOUND][random.usize(..5)].cast_signed(),
            passes_bound: random.u8(..if evicts { 2 } else { 5 }) == 0,
            evicts,
        };
        let mut world = Self {
            random,
            mix,
            sites: Vec::new(),
            links: Vec::new(),
            oracles: Default::default(),
            time: 1_800_000_000_000,
            latest: 0,
            tally: Tally::new(),
            is_told,
        };
        for _ in 0..world.random.usize(2..=MOST_SITES) {
            let shards: Vec<_> = (0..world.random.usize(1..=2)).map(|_| world.empty_shard()).collect();
            let owners = SLOTS.map(|_| world.random.usize(..shards.len()));
            world.sites.push(Site { shards, owners, term: 0, is_member: true, made: Default::default() });
        }
        world.links = Link::all(&world.sites);
        world
    }

    pub fn run(mut self) -> Tally {
        let (writes, reads) = (self.random.u8(15..40), self.random.u8(25..50));
        for _ in 0..STEPS {
            self.time += self.random.u64(..3);
            let site = self.random.usize(..self.sites.len());
            let shard = self.random.usize(..self.sites[site].shards.len());
            let draw = self.random.u8(..writes + reads + 18);
            match draw.checked_sub(writes + reads) {
                None if draw < writes => self.write(site),
                None => self.follow_some(site),
                Some(0..7) => self.fault(site, shard),
                Some(7..10) if self.oracles.iter().all(|oracle| oracle.room() > 16) => {
                    self.expire(site, shard)
                }
                Some(12..) if self.mix.evicts => self.evict(site),
                Some(10) if self.mix.passes_bound => self.forget(site, shard, 0, false),
                _ => self.forget(site, shard, BOUND, false),
            }
        }
        self.converge();
        self.assert_nothing_is_left();
        self.tally
    }

    pub fn tell(&self, what: Arguments<'_>) {
        if self.is_told {
            println!("{} {what}", self.time);
        }
    }

    pub fn count(&mut self, event: Event) {
        *self.tally.entry(event).or_default() += 1;
    }

    pub fn now(&self, site: usize, shard: usize) -> u64 {
        self.time.saturating_add_signed(self.sites[site].shards[shard].skew)
    }

    pub fn owner(&self, site: usize, slot: Slot) -> usize {
        self.sites[site].owners[usize::from(slot)]
    }

    /// Appends an applied entry to a master's stream, and checks the slot.
    pub fn record(&mut self, site: usize, shard: usize, entry: Entry) {
        let slot = entry.slot;
        self.sites[site].shards[shard].push(entry);
        self.check(site, shard, slot);
    }

    /// A shard's state for a slot, assuming that it has `writes`.
    fn has_with(&self, site: usize, shard: usize, slot: Slot, writes: Writes) -> Has {
        let atoms = || self.sites[site].shards[shard].master.atoms(slot);
        self.oracles[usize::from(slot)].has(writes, || atoms().iter().map(|it| it.atom.dot).collect())
    }

    pub fn has(&self, site: usize, shard: usize, slot: Slot) -> Has {
        self.has_with(site, shard, slot, self.sites[site].shards[shard].has[usize::from(slot)])
    }

    pub fn check(&mut self, site: usize, shard: usize, slot: Slot) {
        let has = self.has(site, shard, slot);
        let (shard, at) = (&mut self.sites[site].shards[shard], usize::from(slot));
        for key in (0..self.mix.keys).filter(|key| slot_of(*key) == slot) {
            self.oracles[at].check(has, key, shard.master.view(key).as_ref());
        }
    }

    fn command(&mut self, now: u64) -> Command {
        let random = &mut self.random;
        let kind = self.mix.kinds[random.usize(..self.mix.kinds.len())];
        let element = if kind == Kind::Whole { 0 } else { random.usize(..ELEMENTS.len()) };
        let expire_at = [0, now + random.u64(1..40), now + 2 * HOUR][random.usize(..3)];
        let text = match kind {
            Kind::Set => String::new(),
            Kind::Whole | Kind::Hash if random.u8(..4) < if self.mix.evicts { 3 } else { 1 } => {
                format!("v{}", random.u16(..))
            }
            _ => (100_000 * random.u32(..100)).to_string(),
        };
        match (self.mix.commands[random.usize(..self.mix.commands.len())], kind) {
            (0, Kind::Set) => Command::Put(kind, element, text),
            (0, _) => Command::Increment(kind, element, random.i64(1..1000) * [1, 1, -1][random.usize(..3)]),
            (1, Kind::Whole) => Command::Set(text, expire_at),
            (1, _) => Command::Put(kind, element, text),
            (2, Kind::Whole) | (3, _) => Command::Delete,
            (2, _) => Command::Remove(kind, element),
            (4, _) => Command::Expire(expire_at),
            _ => Command::Push(format!("i{}", random.u8(..))),
        }
    }

    fn write(&mut self, site: usize) {
        let key = self.random.usize(..self.mix.keys);
        let shard = self.owner(site, slot_of(key));
        let (slot, now) = (usize::from(slot_of(key)), self.now(site, shard));
        let (command, has) = (self.command(now), self.has(site, shard, slot_of(key)));
        if self.oracles[slot].room() > 32 && self.oracles[slot].has_effect(has, key, &command, now) {
            self.tell(format_args!("site {site} at {now}: key {key} {command:?}"));
            let updates = self.sites[site].shards[shard].master.write(key, &command, now);
            self.count(Event::Write);
            self.wrote(site, shard, has, &command, updates);
        }
    }

    fn evict(&mut self, site: usize) {
        let key = self.random.usize(..self.mix.keys);
        let shard = self.owner(site, slot_of(key));
        let has = self.has(site, shard, slot_of(key));
        for (key, update) in self.sites[site].shards[shard].master.evict(key) {
            self.evicted(site, shard, has, key, update);
            self.check(site, shard, slot_of(key));
        }
    }

    fn evicted(&mut self, site: usize, shard: usize, has: Has, key: Key, update: Vec<u8>) {
        self.tell(format_args!("site {site} evicts key {key}"));
        self.count(Event::Eviction);
        assert!(Update::route(&update).is_none(), "an eviction leaves its site");
        self.oracles[usize::from(slot_of(key))].evict(has, key);
        let updates = Some(vec![(key, update)].into());
        self.sites[site].shards[shard].push(Entry { slot: slot_of(key), updates, write: 0, has: has.all });
    }

    /// Records a write made by a shard whose previous state was `has`.
    fn wrote(&mut self, site: usize, shard: usize, has: Has, command: &Command, updates: Updates) {
        let (dot, now, key) = (last_dot(&updates), self.now(site, shard), updates[0].0);
        self.latest = self.latest.max(now);
        assert!((now..=self.latest).contains(&dot.unix_ms()), "a write has a time that no clock has shown");
        let slot = usize::from(slot_of(key));
        let write = self.oracles[slot].write(has, key, command, now, dot);
        self.tell(format_args!("  is write {} of slot {slot}, {dot:?}", write.trailing_zeros()));
        self.sites[site].made[slot] |= write;
        let entry = Entry { slot: slot_of(key), updates: Some(updates.into()), write, has: has.all | write };
        let after = self.has_with(site, shard, slot_of(key), entry.has);
        let shard = &mut self.sites[site].shards[shard];
        self.oracles[slot].check(after, key, shard.master.view(key).as_ref());
        shard.push(entry);
    }

    /// Removes expired keys without waiting for the other sites, as a master does when its memory is full.
    fn expire(&mut self, site: usize, shard: usize) {
        let now = self.now(site, shard);
        let before = SLOTS.map(|slot| self.has(site, shard, slot));
        for (key, update) in self.sites[site].shards[shard].master.expire(now) {
            let slot = usize::from(slot_of(key));
            let has = Has { all: self.sites[site].shards[shard].has[slot], ..before[slot] };
            assert!(self.oracles[slot].is_over(has, key, now), "a key is removed before it expires");
            if Update::route(&update).is_none() {
                self.evicted(site, shard, has, key, update);
                continue;
            }
            self.tell(format_args!("site {site} at {now}: key {key} expires"));
            let live =
                self.oracles[slot].view(has, key).is_some() || has.evicted & self.oracles[slot].of(key) == 0;
            assert!(live, "an evicted key loses its time to live at the other sites");
            self.count(Event::Expiry);
            self.wrote(site, shard, has, &Command::Delete, vec![(key, update)]);
        }
    }

    /// Purges counter resets that are spent or older than `bound`. If `is_harmless` is set, this must not
    /// change any counter.
    fn forget(&mut self, site: usize, shard: usize, bound: u64, is_harmless: bool) {
        let now = self.now(site, shard);
        let before_ms = if bound == 0 { u64::MAX } else { now - bound };
        for (key, update) in self.sites[site].shards[shard].master.forget(now, before_ms) {
            self.tell(format_args!("site {site} at {now}: forgets in key {key}, before {before_ms}"));
            let slot = slot_of(key);
            let has = self.sites[site].shards[shard].has[usize::from(slot)];
            if !is_harmless {
                self.oracles[usize::from(slot)].pass_bound(has, key, before_ms);
            }
            self.latest = self.latest.max(now);
            self.count(Event::Forgetting);
            let updates = vec![(key, update)];
            self.oracles[usize::from(slot)].sweep(key, last_dot(&updates));
            self.record(site, shard, Entry { slot, updates: Some(updates.into()), write: 0, has });
        }
        if self.mix.evicts {
            self.oracles.iter_mut().for_each(|oracle| oracle.forget_tombstones(before_ms));
        }
    }

    fn members(&self) -> impl Iterator<Item = usize> + use<'_, M> {
        (0..self.sites.len()).filter(|site| self.sites[*site].is_member)
    }

    /// Heals the links, then checks that all sites have every write that any of them held, and are identical
    /// apart from evictions.
    fn converge(&mut self) {
        self.tell(format_args!("the links heal"));
        let has = |world: &Self, site: usize, slot| {
            world.sites[site].shards[world.owner(site, slot)].has[usize::from(slot)]
        };
        let held = SLOTS.map(|slot| self.members().fold(0, |held, site| held | has(self, site, slot)));
        self.heal_links();
        for slot in SLOTS {
            let mut first = None;
            for site in self.members() {
                // A site may end up with more, because a slot's former owner can have writes in its stream
                // that the current owner has lost.
                let missing = held[usize::from(slot)] & !has(self, site, slot);
                assert!(missing == 0, "a write that a site held is lost");
                let master = &self.sites[site].shards[self.owner(site, slot)].master;
                let mut state = (master.context(slot), master.atoms(slot));
                state.1.retain(|it| !self.oracles[usize::from(slot)].is_evicted(it.atom.dot));
                match &first {
                    None => first = Some(state),
                    Some(first) => assert!(*first == state, "the sites differ\n{first:#?}\n{state:#?}"),
                }
            }
        }
    }

    /// Checks that after the retention limit, only visible keys and the resets that their counters need
    /// remain in memory.
    fn assert_nothing_is_left(&mut self) {
        self.time += 6 * BOUND + self.latest.saturating_sub(self.time);
        let site = self.members().next().expect("a site is left");
        for shard in 0..self.sites[site].shards.len() {
            self.expire(site, shard);
        }
        self.heal_links();
        self.time += 6 * BOUND;
        for shard in 0..self.sites[site].shards.len() {
            self.forget(site, shard, BOUND, true);
        }
        self.converge();
        for slot in SLOTS {
            let owner = self.owner(site, slot);
            let (shard, oracle) = (&self.sites[site].shards[owner], &self.oracles[usize::from(slot)]);
            let atoms = shard.master.atoms(slot);
            for Missing { key, place, atom, .. } in &atoms {
                let is_counted = |other: &Missing<'_>| {
                    (&other.key, &other.place) == (key, place) && other.atom.count().is_some()
                };
                let is_over = oracle.is_over(self.has(site, owner, slot), super::key_of(key), self.time);
                let is_needed = !is_over && (atom.reset().is_none() || atoms.iter().any(is_counted));
                assert!(is_needed, "an atom is kept for ever\n{atom:?}");
            }
        }
    }
}
