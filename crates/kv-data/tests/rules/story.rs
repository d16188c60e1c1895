//! The clients of one key, and what they may rely on.
//!
//! The key goes through *generations*. One site creates a generation, and its clients extend the TTL in time until
//! they abandon it. Clients at other sites use the key whenever they find it. The next generation starts only after
//! every TTL of the previous one has elapsed, but the sites may not have exchanged any writes by then.

use kv_crdt::Context;

use crate::master::Master;
use crate::world::{Outcome, World};

pub const LOST: &str = "a key in use, or one of its writes, is lost";
pub const MERGED_WITH_EXPIRED: &str = "expired data is part of a later key";
const NEVER_EXPIRES: &str = "a key outlives all of its TTLs";
const DELETED: &str = "a deleted or flushed key is back";
const INCOMPLETE: &str = "a site has only part of a key";
const DIFFERENT: &str = "the sites have different data";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Type {
    String,
    Counter,
    /// A counter that is created with `SET`, as rate limiters do.
    Limiter,
    Hash,
    HashCounter,
    Set,
    SortedSet,
}

impl Type {
    pub const ALL: [Self; 7] = [
        Self::String,
        Self::Counter,
        Self::Limiter,
        Self::Hash,
        Self::HashCounter,
        Self::Set,
        Self::SortedSet,
    ];
}

#[derive(Debug, Default)]
struct Generation {
    home: usize,
    /// The expiry time that the home site last set, and the latest that any site set. `u64::MAX` is no expiry.
    home_expiry: u64,
    last_expiry: u64,
    is_abandoned: bool,
    /// The numbers that were written at the home site, and at all sites. Each is a different power of two.
    from_home: u64,
    from_all: u64,
    /// The home site's context after it created the key.
    created: Context,
    is_evicted: bool,
    predates_flush: bool,
    has_lost_increments: bool,
    /// The numbers that were written when a site deleted the key. Afterwards, clients only extend its TTL.
    deleted: Option<u64>,
}

#[derive(Debug)]
pub struct Story {
    pub key: String,
    kind: Type,
    writes: u32,
    current: Option<Generation>,
}

impl Story {
    pub fn new(index: usize, kind: Type) -> Self {
        Self { key: format!("{{06S}}{index}"), kind, writes: 0, current: None }
    }

    /// The numbers in the key, as a bit set.
    fn read(&self, master: &mut Master) -> Option<u64> {
        let command = match self.kind {
            Type::String | Type::Counter | Type::Limiter => "get",
            Type::Hash | Type::HashCounter => "hvals",
            Type::Set => "smembers",
            Type::SortedSet => "zrange",
        };
        let range = if self.kind == Type::SortedSet { " 0 -1" } else { "" };
        let words = master.run(&format!("{command} {}{range}", self.key)).expect("a key of one type");
        let numbers = words.iter().map(|word| word.trim_start_matches('v').parse::<u64>().expect("a number"));
        numbers.reduce(|sum, number| sum + number)
    }

    fn write(&mut self, world: &mut World, site: usize) -> u64 {
        let (key, number) = (&self.key, 1 << self.writes);
        self.writes += 1;
        world.command(
            site,
            &match self.kind {
                Type::String => format!("set {key} v{number} keepttl"),
                Type::Counter | Type::Limiter => format!("incrby {key} {number}"),
                Type::Hash => format!("hset {key} f{number} {number}"),
                Type::HashCounter => format!("hincrby {key} f {number}"),
                Type::Set => format!("sadd {key} {number}"),
                Type::SortedSet => format!("zadd {key} 1 {number}"),
            },
        );
        number
    }

    /// Sets an expiry time that is later than both `after` and the site's current one, and returns it.
    fn extend(&self, world: &mut World, site: usize, after: u64) -> u64 {
        let key = &self.key;
        let current =
            world.sites[site].run(&format!("pexpiretime {key}")).expect("a reply")[0].parse().unwrap_or(0);
        if after == u64::MAX || world.random.u8(..16) == 0 {
            // PERSIST has no effect on a key without a TTL, and the TTL may be on its way.
            world.command(site, &format!("pexpireat {key} {}", i64::MAX));
            world.command(site, &format!("persist {key}"));
            return u64::MAX;
        }
        let time = after.max(current) + world.random.u64(10..300);
        world.command(site, &format!("pexpireat {key} {time}"));
        time
    }

    /// Lets a client of `site` use the key.
    pub fn act(&mut self, world: &mut World, site: usize) {
        let (now, is_visible) = (world.time, self.read(&mut world.sites[site]).is_some());
        if self.writes > 40 {
            return;
        }
        let Some(mut current) = self.current.take_if(|it| it.last_expiry >= now - 1 || it.deleted.is_some())
        else {
            if !is_visible {
                self.create(world, site);
            }
            return;
        };
        match world.random.u8(..20) {
            _ if !is_visible => {}
            0..2 if site == current.home => current.is_abandoned = true,
            2 if world.deletes => {
                world.command(site, &format!("del {}", self.key));
                current.deleted = Some(current.from_all);
            }
            3..10 if current.deleted.is_none() && (site == current.home || self.kind != Type::String) => {
                let number = self.write(world, site);
                current.from_all |= number;
                current.from_home |= if site == current.home { number } else { 0 };
            }
            10.. if current.last_expiry != u64::MAX => {
                let time = self.extend(world, site, now);
                current.last_expiry = current.last_expiry.max(time);
                current.home_expiry = if site == current.home { time } else { current.home_expiry };
            }
            _ => {}
        }
        self.current = Some(current);
    }

    fn create(&mut self, world: &mut World, site: usize) {
        world.count(if self.current.is_some() { "later generation" } else { "first generation" });
        if self.kind == Type::Limiter {
            world.command(site, &format!("set {} 0 nx", self.key));
        }
        let number = self.write(world, site);
        let time = if world.random.u8(..8) == 0 { u64::MAX } else { self.extend(world, site, world.time) };
        self.current = Some(Generation {
            home: site,
            created: world.sites[site].context(),
            home_expiry: time,
            last_expiry: time,
            from_home: number,
            from_all: number,
            ..Generation::default()
        });
    }

    /// Extends the TTL at the home site if the key would otherwise expire before `time`.
    pub fn keep_alive(&mut self, world: &mut World, time: u64) {
        let Some(mut current) = self.current.take() else { return };
        current.is_abandoned |= self.read(&mut world.sites[current.home]).is_none();
        if !current.is_abandoned && current.home_expiry <= time {
            current.home_expiry = self.extend(world, current.home, time);
            current.last_expiry = current.last_expiry.max(current.home_expiry);
            world.sites[current.home].commit();
        }
        self.current = Some(current);
    }

    /// Whether `site` may evict the key. A site does not evict keys that its clients keep using.
    pub fn may_evict(&mut self, site: usize) -> bool {
        let Some(current) = &mut self.current else { return true };
        let may_evict = site != current.home || current.is_abandoned;
        current.is_evicted |= may_evict;
        may_evict
    }

    pub fn note_flush(&mut self, seen: &Context) {
        let Some(current) = &mut self.current else { return };
        current.predates_flush = true;
        if seen.covers_all(&current.created) {
            current.deleted = Some(current.from_all);
        }
    }

    /// Checks what must hold at all times: the home site has a key that is in use, with everything written there.
    pub fn check(&mut self, world: &mut World) -> Outcome {
        let shown: Vec<_> = world.sites.iter_mut().map(|master| self.read(master)).collect();
        let Some(current) = &mut self.current else { return Ok(()) };
        let expected = match self.kind {
            Type::String => 1 << current.from_home.ilog2(),
            _ => current.from_home,
        };
        if current.is_abandoned
            || current.deleted.is_some()
            || shown[current.home].unwrap_or(0) & expected == expected
        {
            return Ok(());
        }
        let has_expired =
            world.sites.iter().any(|master| master.has_expired(&self.key, current.created.latest()));
        // A cache drops a key if it cannot tell whether a site has changed it before evicting it.
        let may_have_changed = world.has_forgotten || current.from_all != current.from_home;
        // If two sites rewrite a counter because a third has expired it, only one site's latest increments survive.
        let is_rewritten_twice = world.sites.len() > 2
            && matches!(self.kind, Type::Counter | Type::Limiter | Type::HashCounter)
            && current.from_all != current.from_home
            && shown[current.home].is_some()
            && has_expired;
        // A flush can also remove an older write that its site received later, and then evicted or expired.
        let is_flushed = current.predates_flush && (current.is_evicted || has_expired);
        let is_excused = is_rewritten_twice
            || is_flushed
            || (world.evicts(current.home) && current.is_evicted && may_have_changed);
        current.is_abandoned = true;
        current.has_lost_increments |= is_rewritten_twice;
        world.check(is_excused, LOST, &(&self.key, &shown, current))
    }

    /// Checks what must hold once the sites have exchanged all writes.
    pub fn check_healed(&mut self, world: &mut World) -> Outcome {
        let shown: Vec<_> = world.sites.iter_mut().map(|master| self.read(master)).collect();
        let command = format!("pexpiretime {}", self.key);
        let ttls: Vec<_> = world.sites.iter_mut().map(|master| master.run(&command)).collect();
        let Some(current) = &self.current else { return Ok(()) };
        let details = &(&self.key, &shown, &ttls, current);
        let has_expired =
            world.sites.iter().any(|master| master.has_expired(&self.key, current.created.latest()));
        let is_same = shown.iter().zip(&ttls).all(|it| it == (&shown[0], &ttls[0]));
        world.check(is_same || world.has_evicted, DIFFERENT, details)?;
        for numbers in shown.iter().flatten() {
            world.check(current.last_expiry >= world.time, NEVER_EXPIRES, details)?;
            world.check(numbers & !current.from_all == 0, MERGED_WITH_EXPIRED, details)?;
            // A write that is concurrent with the deletion survives, and so does a key that was rewritten because
            // another site had expired it.
            let first = current.from_all & current.from_all.wrapping_neg();
            let is_excused = world.has_forgotten || has_expired;
            let is_collection = matches!(self.kind, Type::Hash | Type::Set | Type::SortedSet);
            let is_back = if is_collection { numbers & first != 0 } else { current.deleted == Some(first) };
            world.check(current.deleted.is_none() || !is_back || is_excused, DELETED, details)?;
            let is_whole = numbers & first != 0 || self.kind == Type::String;
            // If every site has evicted or expired the key, a site cannot always tell that later writes belong to it.
            let is_nowhere = current.is_evicted && (has_expired || world.is_mixed());
            let is_removed =
                current.has_lost_increments || current.predates_flush || current.deleted.is_some();
            world.check(is_whole || is_nowhere || is_removed, INCOMPLETE, details)?;
        }
        let is_undisturbed = !has_expired && !world.has_evicted && current.deleted.is_none();
        let has_all = shown[0] == Some(current.from_all) || self.kind == Type::String;
        world.check(has_all || !is_undisturbed || current.is_abandoned, LOST, details)
    }
}
