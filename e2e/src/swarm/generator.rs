//! Generates a plan's initial data and random writes. Does no I/O.

use std::cell::Cell;

use fastrand::Rng;

use super::data::{Content, EXPIRATION, Key, Kind, Write};
use super::feature::Feature;
use super::plan::{KEY_GROUP, MIB, Plan, TEMPORARY_GROUP};

const DAY_MS: u64 = 86_400_000;

/// The key prefix, number of keys and value size of each feature's initial strings.
pub(super) const STRINGS: [(Feature, &str, usize, usize); 3] = [
    (Feature::TinyKeys, "tiny:", 10_000, 0),
    (Feature::LargeTag, "{large}:", 600, 8000),
    (Feature::KeyGroups, KEY_GROUP, 300, 4000),
];

pub(super) struct Generator<'a> {
    plan: &'a Plan,
    version: Cell<u64>,
}

impl<'a> Generator<'a> {
    pub fn new(plan: &'a Plan) -> Self {
        Self { plan, version: Cell::new(0) }
    }

    /// Overwrites a string, or adds a new element to a collection.
    fn write(&self, key: &Key, padding: usize, expires: Option<u64>) -> Write {
        let version = self.version.get() + 1;
        self.version.set(version);
        let (element, content) = match key.kind {
            Kind::String => (0, Content { version, padding, expires }),
            Kind::Counters => (version, Content::new(1, 0)),
            _ => (version, Content::new(version, padding)),
        };
        Write { item: key.item(element), content, removes: false }
    }

    fn key(&self, kind: Kind, prefix: &str, number: usize) -> Key {
        let databases = usize::from(self.plan.databases());
        Key::new((number % databases) as u8, kind, &format!("{prefix}{}", number / databases))
    }

    /// The name depends on the seed, so that resharding migrates the key in some seeds.
    pub fn huge_key(&self) -> Key {
        self.key(self.plan.huge_kind, "huge:", self.plan.seed as usize)
    }

    /// Document 0 is the large one. Like [`Self::huge_key`], its name depends on the seed.
    fn document(&self, number: usize) -> Key {
        self.key(Kind::Json, "json:", (self.plan.seed as usize).wrapping_add(number))
    }

    /// Keys in the first shard's slots, because filling only one shard is cheaper.
    fn first_shard_keys(&self, prefix: &str, shards: usize) -> impl Iterator<Item = Key> {
        let keys = (0..).map(move |number| self.key(Kind::String, prefix, number));
        keys.filter(move |key| usize::from(key.slot()) < 16384 / shards)
    }

    pub fn initial(&self, now_ms: u64) -> Vec<Write> {
        let plan = self.plan;
        let expires = plan.has(Feature::Ttls).then_some(now_ms + DAY_MS);
        let features = STRINGS.into_iter().filter(|(feature, ..)| plan.has(*feature));
        let mut writes = Vec::new();
        for (prefix, count, size) in
            features.map(|(_, prefix, count, size)| (prefix, count, size)).chain([("key:", 300, 200)])
        {
            let write = |number| {
                self.write(&self.key(Kind::String, prefix, number), size, expires.filter(|_| number % 4 == 0))
            };
            writes.extend((0..count).map(write));
        }
        if plan.has(Feature::HugeKey) {
            let key = self.huge_key();
            let (count, size) = match (key.kind, plan.has(Feature::Tiering)) {
                (Kind::String, true) => (1, MIB),
                (Kind::String, false) => (1, 3 * MIB),
                (Kind::Hash | Kind::List | Kind::Stream, true) if plan.exceeds_limits => (18_000, 4000),
                (Kind::Set | Kind::SortedSet, true) => (10_000, 300),
                _ => (5000, 1800),
            };
            writes.extend((0..count).map(|_| self.write(&key, size, None)));
            // The model does not cover the eviction of collections.
            if let Some(time_ms) =
                expires.filter(|_| key.kind != Kind::String && !plan.has(Feature::Eviction))
            {
                writes.push(Write {
                    item: key.item(EXPIRATION),
                    content: Content::expiration(time_ms),
                    removes: false,
                });
            }
        }
        if plan.has(Feature::Json) {
            writes.extend((0..270).map(|_| self.write(&self.document(0), 2000, None)));
        }
        if plan.has(Feature::Tiering) && !plan.has(Feature::FullMemory) {
            writes.extend(
                self.first_shard_keys("cold:", plan.shards)
                    .take(800)
                    .map(|key| self.write(&key, 16_000, None)),
            );
        }
        writes
    }

    /// The keys of the group that `Regrouping` adds, including one that is transferred in chunks.
    pub fn temporary_group(&self) -> Vec<Write> {
        let strings =
            (0..100_000).map(|number| self.write(&self.key(Kind::String, TEMPORARY_GROUP, number), 0, None));
        let large = self.key(Kind::Hash, TEMPORARY_GROUP, self.plan.seed as usize % 6);
        strings.chain((0..400).map(|_| self.write(&large, 2000, None))).collect()
    }

    /// With `Regrouping`, half of the requests use that group instead of `prefix`.
    fn prefix<'p>(&self, random: &mut Rng, prefix: &'p str) -> &'p str {
        if self.plan.has(Feature::Regrouping) && random.bool() { TEMPORARY_GROUP } else { prefix }
    }

    /// More data than the memory of two shards. Tiering cannot spill values whose keys are this long.
    pub fn filler(&self, shards: usize, now_ms: u64) -> Vec<Write> {
        let expires = self.plan.has(Feature::Eviction).then_some(now_ms + DAY_MS);
        let prefix = format!("{:-<520}", "filler");
        self.first_shard_keys(&prefix, shards)
            .take(6000)
            .map(|key| self.write(&key, 30_000, expires))
            .collect()
    }

    /// Small writes that are spread over the slots.
    pub fn probes(&self) -> Vec<Write> {
        (0..24).map(|number| self.write(&self.key(Kind::String, "probe:", number), 0, None)).collect()
    }

    /// Writes to database 0 that are spread over the slots, and are never overwritten.
    pub fn increments(&self) -> Vec<Write> {
        (0..12)
            .map(|number| self.write(&Key::new(0, Kind::Counters, &format!("counters:{number}")), 0, None))
            .collect()
    }

    /// A string to read or write. The second site uses only some of the first site's keys.
    pub fn string(&self, random: &mut Rng, site: usize) -> Key {
        let drawn = random.choice(STRINGS).filter(|(feature, ..)| self.plan.has(*feature) && random.bool());
        self.key(
            Kind::String,
            self.prefix(random, drawn.map_or("key:", |(_, prefix, ..)| prefix)),
            150 * site + random.usize(..200),
        )
    }

    /// A random write, which may remove what one of the `earlier` writes stored.
    pub fn random(&self, random: &mut Rng, site: usize, earlier: &[Write], now_ms: u64) -> Write {
        let key = match random.u8(..8) {
            0 => match random.choice(earlier).filter(|write| write.item.key.kind.is_idempotent()) {
                Some(write) => return Write { removes: true, ..write.clone() },
                None => self.string(random, site),
            },
            1 if self.plan.has(Feature::HugeKey) && self.plan.huge_kind != Kind::String => self.huge_key(),
            2 => self.key(Kind::Counters, self.prefix(random, "counters:"), random.usize(..12)),
            3 | 4 => self.key(
                random.choice(Kind::TYPES).unwrap_or(Kind::Hash),
                self.prefix(random, "small:"),
                random.usize(..6),
            ),
            // The model tracks members, but concurrent writes at two sites replace the whole document.
            5 if self.plan.has(Feature::Json) && (site == 0 || !self.plan.has(Feature::ActiveActive)) => {
                self.document(random.usize(..6))
            }
            _ => self.string(random, site),
        };
        let ttl = random
            .choice([None, None, Some(300), Some(DAY_MS)])
            .flatten()
            .filter(|_| self.plan.has(Feature::Ttls));
        self.write(&key, random.usize(..150), ttl.map(|ttl| now_ms + ttl))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swarm::FULL_RUN;
    use crate::swarm::plan::LIMITS;

    #[test]
    fn a_full_run_includes_a_key_that_exceeds_the_memory_limit() {
        let huge_bytes = |plan: Plan| {
            let generator = Generator::new(&plan);
            let key = generator.huge_key();
            generator
                .initial(0)
                .iter()
                .filter(|write| write.item.key == key)
                .map(|write| write.content.padding as u64)
                .sum::<u64>()
        };
        assert!((1..=FULL_RUN).map(Plan::draw).map(huge_bytes).any(|bytes| bytes > LIMITS.node));
    }
}
