//! One simulation run: its sites, the network between them, and the passing of time.

use std::collections::BTreeMap;
use std::fmt::Debug;

use fastrand::Rng;
use kv_crdt::Kind;
use kv_crdt::floor::Prefix;

use crate::master::Master;
use crate::queue::Queue;
use crate::story::{Story, Type};

pub const UNEVICTABLE: &str = "a key cannot be evicted";
pub const LOSER_KEPT: &str = "a value that has lost a conflict stays in memory";
const RESTLESS: &str = "the sites never stop writing";

/// The events that must occur often enough to give meaningful coverage.
pub const EVENTS: [&str; 11] = [
    "expiration",
    "eviction",
    "later generation",
    "merge",
    "chunked merge",
    "purged tombstones",
    "days apart",
    "failover",
    "retirement",
    "flush",
    "new primary",
];

const DAY: u64 = 24 * 3600 * 1000;

/// The rule that a run has violated, if any.
pub type Outcome = Result<(), &'static str>;
pub type Tally = BTreeMap<&'static str, u64>;

#[derive(Default)]
pub struct World {
    pub random: Rng,
    pub sites: Vec<Master>,
    pub time: u64,
    /// The position in each stream and whether its link is up, by reading and writing site.
    links: BTreeMap<(usize, usize), (usize, bool)>,
    /// When each site last had all writes of each other site.
    caught_up: BTreeMap<(usize, usize), u64>,
    /// Whether clients delete and flush keys.
    pub deletes: bool,
    /// Whether sites purge their tombstones.
    pub forgets: bool,
    pub has_forgotten: bool,
    pub has_evicted: bool,
    pub has_failed_over: bool,
    pub tally: Tally,
    is_traced: bool,
}

impl World {
    pub fn new(seed: u64, is_upgraded: bool, is_traced: bool) -> Self {
        let mut random = Rng::with_seed(seed);
        let (count, evicting) = (random.usize(2..=3), [0, 0, 1, 3][random.usize(..4)]);
        let mut sites: Vec<_> =
            (0..count).map(|id| Master::new(random.u64(..), id, id < evicting, is_upgraded)).collect();
        sites.iter_mut().skip(1).for_each(|master| master.site.primary = Some("first".into()));
        sites.iter_mut().take(evicting).for_each(|master| master.site.has_lossless_peer = evicting < count);
        for (id, master) in sites.iter_mut().enumerate().filter(|_| seed % 2 == 1) {
            master.site.prefix = Some(Prefix::of_cluster(&id.to_string()));
        }
        let pairs = (0..count).flat_map(|site| (0..count).map(move |peer| (site, peer)));
        let links = pairs.filter(|(site, peer)| site != peer).map(|pair| (pair, (0, true))).collect();
        let (deletes, forgets) = (random.u8(..3) == 0, random.u8(..4) == 0);
        let mut world = Self { random, sites, links, deletes, forgets, is_traced, ..Self::default() };
        world.set_time(1_800_000_000_000);
        world
    }

    pub fn count(&mut self, event: &'static str) {
        self.trace(&event);
        *self.tally.entry(event).or_default() += 1;
    }

    fn trace(&self, what: &dyn Debug) {
        if self.is_traced {
            println!("{} {what:?}", self.time);
        }
    }

    fn trace_state(&self, site: usize) {
        if self.is_traced {
            self.trace(&(site, self.sites[site].copy()));
        }
    }

    pub fn check(&self, holds: bool, rule: &'static str, details: &dyn Debug) -> Outcome {
        if !holds {
            self.trace(&(rule, details));
        }
        if holds { Ok(()) } else { Err(rule) }
    }

    /// Like [`World::check`], but a violation to which an exception applies is only counted, once per world.
    pub fn check_unless(
        &mut self,
        holds: bool,
        exceptions: &[(bool, &'static str)],
        rule: &'static str,
        details: &dyn Debug,
    ) -> Outcome {
        match exceptions.iter().find(|(applies, _)| !holds && *applies) {
            Some((_, exception)) => {
                self.trace(exception);
                self.tally.insert(exception, 1);
            }
            None => self.check(holds, rule, details)?,
        }
        Ok(())
    }

    pub fn evicts(&self, site: usize) -> bool {
        self.sites[site].site.policy.is_some()
    }

    /// Whether only some of the sites have an eviction policy.
    pub fn is_mixed(&self) -> bool {
        self.evicts(0) && !self.evicts(self.sites.len() - 1)
    }

    /// Whether some site has reported a merge that needed purged tombstones.
    pub fn has_reported_purge(&self) -> bool {
        self.has_forgotten && self.sites.iter().any(|master| master.site.uncertain_merge_ms.is_some())
    }

    pub fn command(&mut self, site: usize, line: &str) -> Vec<String> {
        self.trace(&(site, line));
        self.sites[site].run(line).expect("a command that succeeds")
    }

    fn set_time(&mut self, time: u64) {
        self.time = time;
        self.sites.iter_mut().for_each(|master| master.now = time);
    }

    pub fn run(&mut self) -> Outcome {
        let story = |index| Story::new(index, Type::ALL[self.random.usize(..Type::ALL.len())]);
        let mut stories: Vec<_> = (0..3).map(story).collect();
        stories.truncate(self.random.usize(1..=3));
        let mut queue = (!self.evicts(0) && !self.deletes && self.random.bool()).then(Queue::default);
        for _ in 0..self.random.usize(10..120) {
            let is_long = self.random.u8(..60) == 0;
            let pause = [1, 1, 1, 10, 100][self.random.usize(..5)];
            self.wait(&mut stories, if is_long { 3 * DAY } else { pause });
            let site = self.random.usize(..self.sites.len());
            self.step(site, &mut stories, queue.as_mut())?;
            self.sites[site].commit();
            self.trace_state(site);
            stories.iter_mut().try_for_each(|story| story.check(self))?;
            queue.iter_mut().try_for_each(|queue| queue.check(self, false))?;
        }
        self.wait(&mut stories, 1);
        self.heal(&mut stories)?;
        self.sites.iter_mut().for_each(|master| master.site.is_catching_up = false);
        self.heal(&mut stories)?;
        stories.iter_mut().try_for_each(|story| story.check_healed(self))?;
        queue.iter_mut().try_for_each(|queue| queue.check(self, true))?;
        self.check_losers()
    }

    fn wait(&mut self, stories: &mut [Story], pause: u64) {
        if pause > DAY && self.links.values().any(|(_, is_up)| !is_up) {
            self.count("days apart");
        }
        let time = self.time + pause;
        stories.iter_mut().for_each(|story| story.keep_alive(self, time));
        self.set_time(time);
    }

    fn step(&mut self, site: usize, stories: &mut [Story], queue: Option<&mut Queue>) -> Outcome {
        let peer = (site + self.random.usize(1..self.sites.len())) % self.sites.len();
        let story = self.random.usize(..stories.len());
        match self.random.u8(..100) {
            0..30 => stories[story].act(self, site),
            30..42 => queue.into_iter().for_each(|queue| queue.act(self, site)),
            42..70 if self.links[&(site, peer)].1 => {
                let limit = [1, 3, usize::MAX][self.random.usize(..3)];
                self.replicate(site, peer, limit);
            }
            70..82 => self.expire(site),
            82..86 => {
                let is_up = self.random.bool();
                self.links.values_mut().for_each(|link| link.1 = is_up || self.random.u8(..6) == 0);
            }
            86..93 if self.evicts(site) && stories[story].may_evict(site) => {
                let key = &stories[story].key;
                let exists =
                    self.sites[site].run(&format!("exists {key}")).is_some_and(|reply| reply == ["1"]);
                let is_evicted = self.sites[site].evict(key);
                self.check(is_evicted || !exists, UNEVICTABLE, key)?;
                if is_evicted {
                    self.has_evicted = true;
                    self.trace(&(site, key));
                    self.count("eviction");
                }
            }
            93..96 if self.forgets => {
                self.has_forgotten = true;
                self.sites[site].forget_tombstones();
                self.count("purged tombstones");
            }
            96 => {
                self.has_failed_over = true;
                self.sites[site].fail_over();
                self.count("failover");
            }
            97 if self.deletes && self.sites[site].run("flushdb").is_some() => {
                stories.iter_mut().for_each(|story| story.note_flush(&self.sites[site].context()));
                self.trace(&site);
                self.count("flush");
            }
            98.. if self.sites[site].retire_writers() => self.count("retirement"),
            _ => {}
        }
        Ok(())
    }

    fn expire(&mut self, site: usize) {
        if self.sites[site].expire() {
            self.trace(&site);
            self.count("expiration");
        }
    }

    /// Reads up to `limit` transactions, and merges the slot if that fails or the backlog has overflowed.
    fn replicate(&mut self, site: usize, peer: usize, limit: usize) {
        let is_ahead = |third: usize| !self.sites[site].context().covers_all(&self.sites[third].context());
        let is_third_ahead = self.has_evicted && (0..self.sites.len()).any(|it| it != peer && is_ahead(it));
        let (position, _) = self.links.get_mut(&(site, peer)).expect("a link");
        let [own, other] = self.sites.get_disjoint_mut([site, peer]).expect("two sites");
        let (from, mut is_behind) = (*position, self.random.u8(..4) == 0);
        while !is_behind && *position < other.stream.len().min(from.saturating_add(limit)) {
            is_behind = !own.follow(&other.stream[*position]);
            *position += 1;
        }
        own.may_lack_writes |= is_behind && is_third_ahead;
        let is_chunked = self.random.u8(..3) == 0;
        match (is_behind, is_chunked) {
            (false, _) => {}
            (true, false) => own.merge(other),
            (true, true) => own.merge_in_chunks(other, [1, 5000][self.random.usize(..2)]),
        }
        *position = if is_behind { other.stream.len() } else { *position };
        let (to, end) = (*position, other.stream.len());
        if to == end {
            self.caught_up.insert((site, peer), self.time);
            let links = self.links.keys().filter(|(reader, _)| *reader == site);
            let times = links.map(|link| self.caught_up.get(link).copied().unwrap_or(0));
            self.sites[site].site.received_ms = times.min().unwrap_or(0);
        }
        self.trace(&format_args!("site {site} reads {from}..{to} of {end} from site {peer}"));
        if is_behind {
            self.count(if is_chunked { "chunked merge" } else { "merge" });
        }
    }

    fn heal(&mut self, stories: &mut [Story]) -> Outcome {
        self.trace(&"the links heal");
        for _ in 0..20 {
            let before: Vec<_> = self.sites.iter().map(Master::context).collect();
            for (site, peer) in Vec::from_iter(self.links.keys().copied()) {
                self.expire(site);
                self.replicate(site, peer, usize::MAX);
                self.trace_state(site);
                stories.iter_mut().try_for_each(|story| story.check(self))?;
            }
            if self.sites.iter().map(Master::context).eq(before) {
                return Ok(());
            }
        }
        self.check(false, RESTLESS, &())
    }

    fn check_losers(&self) -> Outcome {
        for copy in self.sites.iter().map(Master::copy) {
            let values = copy.missing.iter().filter(|it| it.atom.is_value() && !it.atom.is_dump());
            let values = values.filter(|it| !matches!(it.place.kind, Kind::Expiry | Kind::Set));
            let mut places: Vec<_> = values.map(|it| (&it.key, &it.place)).collect();
            places.sort_unstable();
            self.check(places.windows(2).all(|pair| pair[0] != pair[1]), LOSER_KEPT, &places)?;
        }
        Ok(())
    }
}
