//! The clients of one key, and what they may rely on.
//!
//! The key goes through *generations*. One site creates a generation, and its clients extend the TTL in time until
//! they abandon it. Clients at other sites use the key whenever they find it. The next generation starts only after
//! every TTL of the previous one has elapsed, but the sites may not have exchanged any writes by then.

use kv_crdt::{Context, Dot};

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
    /// A hybrid time just before the key was created.
    started: u64,
    is_evicted: bool,
    /// Whether a site that lacked the key has added an element and removed it again.
    is_emptied: bool,
    is_extended_by_peer: bool,
    /// Whether the home site had evicted an earlier generation, and so could not know when that one expired.
    follows_eviction: bool,
    /// Whether the home site has set a TTL after another site had removed it. A write that a site makes after that
    /// TTL has elapsed creates a new key, even if the site does not know it yet.
    is_shortened: bool,
    predates_flush: bool,
    has_lost_writes: bool,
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
            0..5 if !is_visible
                && self.kind == Type::Set
                && world.sites[site].context().covers_all(&current.created)
                && current.deleted.is_none()
                && !current.predates_flush =>
            {
                // This creates and empties another key with the same name.
                world.command(site, &format!("sadd {} 0", self.key));
                world.command(site, &format!("srem {} 0", self.key));
                current.is_emptied = true;
            }
            5 if !is_visible
                && world.deletes
                && !world.has_evicted
                && !world.forgets
                && world.sites[site].context().covers_all(&current.created)
                && current.deleted.is_none()
                && !current.predates_flush =>
            {
                world.command(site, &format!("del {}", self.key));
                current.deleted = Some(current.from_all);
                world.count("deletion of an expired key");
            }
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
                current.is_extended_by_peer |= site != current.home;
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
            started: Dot::last_time_at(world.time - 1),
            follows_eviction: world.sites[site].has_evicted(&self.key, 0),
            home_expiry: time,
            last_expiry: time,
            from_home: number,
            from_all: number,
            ..Generation::default()
        });
    }

    /// Extends the TTL at the home site if the key would otherwise expire before `time`.
    pub fn keep_alive(&mut self, world: &mut World, time: u64) {
        let Some(mut current) = self.current.take_if(|it| !it.is_abandoned) else { return };
        current.is_abandoned = self.read(&mut world.sites[current.home]).is_none();
        if !current.is_abandoned && current.home_expiry <= time {
            current.is_shortened |= current.last_expiry == u64::MAX;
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

    fn is_rescued_by_peer(&self, world: &World, generation: &Generation) -> bool {
        let mut peers = world.sites.iter().enumerate().filter(|(site, _)| *site != generation.home);
        peers.any(|(_, master)| master.has_rescued(&self.key, generation.created.latest()))
    }

    /// Checks what must hold at all times: the home site has a key that is in use, with everything written there.
    pub fn check(&mut self, world: &mut World) -> Outcome {
        let in_use = self.current.as_ref().filter(|it| !it.is_abandoned && it.deleted.is_none());
        let Some(&Generation { home, from_home, .. }) = in_use else { return Ok(()) };
        let expected = if self.kind == Type::String { 1 << from_home.ilog2() } else { from_home };
        if self.read(&mut world.sites[home]).unwrap_or(0) & expected == expected {
            return Ok(());
        }
        let shown: Vec<_> = world.sites.iter_mut().map(|master| self.read(master)).collect();
        let is_rescued_by_peer = self.current.as_ref().is_some_and(|it| self.is_rescued_by_peer(world, it));
        let Some(current) = &mut self.current else { return Ok(()) };
        let created = current.created.latest();
        let has_expired = world.sites.iter().any(|master| master.has_expired(&self.key, created));
        current.is_evicted |= world.sites.iter().any(|master| master.has_evicted(&self.key, current.started));
        // A cache drops a key if it cannot tell whether a site has changed it before evicting it.
        let may_have_changed = world.has_forgotten
            || current.is_emptied
            || current.is_extended_by_peer
            || current.from_all != current.from_home;
        let is_rescued_elsewhere = world.sites.len() > 2 && is_rescued_by_peer;
        let is_in_doubt = has_expired && current.is_evicted && world.has_reported_purge();
        let is_skipped = current.is_evicted && world.sites[current.home].may_lack_writes;
        // A flush can also remove an older write that its site received later, and then evicted or expired.
        let is_flushed = current.predates_flush && (current.is_evicted || has_expired);
        let is_dropped = world.evicts(current.home) && current.is_evicted && may_have_changed;
        current.is_abandoned = true;
        current.has_lost_writes |= is_rescued_elsewhere || is_skipped || is_in_doubt;
        let exceptions = [
            (is_rescued_elsewhere, "exception: a third site has rescued a key without its latest writes"),
            (is_flushed, "exception: a flush has removed an older write that arrived later"),
            (is_dropped, "exception: a cache has dropped a key that another cache evicted"),
            (is_skipped, "exception: a resync from a cache has skipped the writes of a third site"),
            (is_in_doubt, "exception: an expiration has passed for a deletion after purged tombstones"),
        ];
        world.check_unless(false, &exceptions, LOST, &(&self.key, &shown, current))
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
        let is_rescued_by_peer = self.is_rescued_by_peer(world, current);
        let is_same = shown.iter().zip(&ttls).all(|it| it == (&shown[0], &ttls[0]));
        world.check(is_same || world.has_evicted, DIFFERENT, details)?;
        for numbers in shown.iter().flatten() {
            let was_removed = current.predates_flush || current.deleted.is_some();
            let exception =
                (was_removed && current.is_evicted, "exception: a write that survived a deletion has no TTL");
            world.check_unless(current.last_expiry >= world.time, &[exception], NEVER_EXPIRES, details)?;
            let exceptions = [
                (current.follows_eviction, "exception: a key has joined the evicted key before it"),
                (world.has_forgotten, "exception: a key has joined an expired key after purged tombstones"),
            ];
            world.check_unless(
                numbers & !current.from_all == 0,
                &exceptions,
                MERGED_WITH_EXPIRED,
                details,
            )?;
            // A write that is concurrent with the deletion survives, and so does a key that was rewritten because
            // another site had expired it.
            let first = current.from_all & current.from_all.wrapping_neg();
            let is_collection = matches!(self.kind, Type::Hash | Type::Set | Type::SortedSet);
            let is_back = if is_collection { numbers & first != 0 } else { current.deleted == Some(first) };
            let exceptions = [
                (
                    has_expired && (world.sites.len() > 2 || is_rescued_by_peer || current.is_evicted),
                    "exception: a rescued key has survived a deletion",
                ),
                (world.has_reported_purge(), "exception: a deleted key has survived purged tombstones"),
            ];
            world.check_unless(current.deleted.is_none() || !is_back, &exceptions, DELETED, details)?;
            let is_whole = numbers & first != 0 || self.kind == Type::String;
            // If every site has evicted or expired the key, a site cannot always tell that later writes belong to it.
            let is_nowhere = current.is_evicted && (has_expired || world.is_mixed());
            let is_removed = current.has_lost_writes || was_removed;
            let exceptions = [
                (
                    (current.is_shortened || current.is_emptied) && has_expired,
                    "exception: a write after the expiration has created a new key",
                ),
                (is_nowhere, "exception: a site has the later part of an evicted key"),
                (
                    has_expired && world.has_forgotten,
                    "exception: a site has the later part of an expired key",
                ),
            ];
            world.check_unless(is_whole || is_removed, &exceptions, INCOMPLETE, details)?;
        }
        let is_undisturbed = !has_expired && !world.has_evicted && current.deleted.is_none();
        let has_all = shown[0] == Some(current.from_all) || self.kind == Type::String;
        world.check(has_all || !is_undisturbed || current.is_abandoned, LOST, details)
    }
}
