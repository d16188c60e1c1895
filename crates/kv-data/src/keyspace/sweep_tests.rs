//! Tests which keys the policies keep.

use super::{At, Expire, Keyspace, Policy, Pool, Tracking};

const LFU: Tracking = Tracking::Frequency { log_factor: 10, decay_minutes: 1 };

/// A cache with room for a fixed number of keys.
struct Cache {
    keyspace: Keyspace,
    policy: Policy,
    pool: Pool,
    capacity: usize,
    now: u64,
    requests: u64,
    requests_per_ms: u64,
    /// The expiry of new keys.
    expire: Expire,
    /// The number of keys that were evicted from the page of a new key.
    neighbors: usize,
}

impl Cache {
    fn new(tracking: Tracking, capacity: usize) -> Self {
        let (keyspace, policy) =
            (Keyspace::new(8).tracking_as(tracking), Policy::named("allkeys-lru").unwrap());
        Self {
            keyspace,
            policy,
            pool: Pool::default(),
            capacity,
            now: 1_900_000_000_000,
            requests: 0,
            requests_per_ms: 1,
            expire: Expire::Never,
            neighbors: 0,
        }
    }

    /// Reads a key, and writes it if it is missing. Returns whether it was found.
    fn request(&mut self, db: usize, key: &str) -> bool {
        self.requests += 1;
        self.now += u64::from(self.requests.is_multiple_of(self.requests_per_ms));
        let at = At { db, now: self.now };
        let is_hit = self.keyspace.read_str(at, key.as_bytes()).unwrap().is_some();
        if !is_hit {
            if self.keyspace.total() >= self.capacity {
                match self.keyspace.evict_neighbor(self.policy, at, key.as_bytes(), &mut self.pool) {
                    Some(_) => self.neighbors += 1,
                    None => _ = self.keyspace.evict_next(self.policy, 5, self.now, &mut self.pool).unwrap(),
                }
            }
            self.keyspace.set_str(at, key.as_bytes(), &[b'x'; 100], self.expire);
        }
        is_hit
    }

    /// Requests `count` keys once each, and returns the number found.
    fn scan(&mut self, db: usize, prefix: &str, count: usize) -> usize {
        (0..count).filter(|number| self.request(db, &format!("{prefix}{number}"))).count()
    }
}

#[test]
fn old_keys_go_first_whatever_the_size_of_their_slot_or_database() {
    for ((old_db, old), (hot_db, hot)) in
        [((0, "{one}old"), (0, "hot")), ((0, "old"), (0, "{one}hot")), ((0, "old"), (1, "hot"))]
    {
        let mut cache = Cache::new(Tracking::Recency, 10_000);
        cache.scan(old_db, old, 8000);
        cache.scan(hot_db, hot, 2000);
        cache.scan(0, "new", 3000);
        let kept = cache.scan(hot_db, hot, 2000);
        assert!(kept >= 1850, "{kept} kept with {old} and {hot} in database {hot_db}");
    }
}

#[test]
fn a_growing_database_or_slot_does_not_lose_its_new_keys() {
    for (databases, tag) in [(8, ("", "")), (1, ("{", "}"))] {
        let mut cache = Cache::new(Tracking::Recency, 11_600);
        for pass in 0..8 {
            let (db, prefix) = (pass % databases, format!("{}pass{pass}{}", tag.0, tag.1));
            cache.scan(db, &prefix, 4000);
            let kept = cache.scan(db, &prefix, 4000);
            assert!(kept >= 3960, "{kept} of 4000 kept with {prefix} in database {db}");
        }
    }
}

#[test]
fn hot_keys_among_persistent_keys_survive_a_volatile_policy() {
    for (tracking, (db, tag)) in
        [(Tracking::Recency, (1, "")), (Tracking::Recency, (0, "{t}")), (LFU, (0, "{t}"))]
    {
        let policy = Policy::named("volatile-lru").unwrap();
        let mut cache = Cache { policy, ..Cache::new(tracking, 55_000) };
        cache.scan(db, &format!("{tag}persistent"), 40_000);
        cache.expire = Expire::At(u64::MAX / 2);
        let (hot, mut lost) = (format!("{tag}hot"), 0);
        cache.scan(db, &hot, 2000);
        for pass in 0..30 {
            lost += 2000 - cache.scan(db, &hot, 2000);
            cache.scan(0, &format!("cold{pass}:"), 1500);
        }
        assert!(lost < 20, "{lost} misses on {hot} in database {db} with {tracking:?}");
    }
}

#[test]
fn old_keys_among_very_many_persistent_keys_are_evicted() {
    for (name, others) in [("volatile-lru", 20), ("volatile-lru", 1500), ("volatile-ttl", 1500)] {
        let policy = Policy::named(name).unwrap();
        let mut cache = Cache { policy, ..Cache::new(Tracking::Recency, 60_200 + others) };
        cache.scan(0, "{b}persistent", 60_000);
        cache.expire = Expire::At(u64::MAX / 4);
        cache.scan(0, "{b}old", 200);
        cache.expire = Expire::At(u64::MAX / 2);
        cache.scan(0, if others < 200 { "{b}new" } else { "new" }, 10 * (200 + others));
        let at = At { db: 0, now: cache.now };
        let is_kept =
            |it: &usize| cache.keyspace.peek_entry(at, format!("{{b}}old{it}").as_bytes()).is_some();
        assert_eq!((0..200).filter(is_kept).count(), 0, "{name} with {others} other keys");
    }
}

#[test]
fn frequently_used_keys_survive_a_long_scan() {
    let mut cache = Cache::new(LFU, 2000);
    for _ in 0..400 {
        cache.scan(0, "hot", 100);
    }
    cache.scan(0, "once", 30_000);
    assert!(cache.scan(0, "hot", 100) >= 95);
}

#[test]
fn a_new_working_set_displaces_one_that_is_no_longer_used() {
    let mut cache = Cache::new(LFU, 2000);
    let mut last_pass = |prefix| (0..12).map(|_| cache.scan(0, prefix, 1500)).last().unwrap();
    let hits = [last_pass("first"), last_pass("second")];
    assert!(hits[0] == 1500 && hits[1] > 1400, "{hits:?}");
}

#[test]
fn lfu_keeps_better_keys_than_lru_on_a_skewed_workload() {
    let [lru, lfu] = [Tracking::Recency, LFU].map(|tracking| {
        let (mut cache, mut random) = (Cache::new(tracking, 1000), fastrand::Rng::with_seed(1));
        (0..50_000).filter(|_| cache.request(0, &(20_000_f64.powf(random.f64()) as u32).to_string())).count()
    });
    assert!(lfu > lru + 2000, "{lfu} hits with LFU, and {lru} with LRU");
}

#[test]
fn the_only_key_with_a_ttl_is_found_among_many_others() {
    let mut cache = Cache::new(Tracking::Off, usize::MAX);
    cache.scan(0, "{one}", 200_000);
    let (at, policy) = (At { db: 0, now: cache.now }, Policy::named("volatile-ttl").unwrap());
    cache.keyspace.set_expire(at, b"{one}7", u64::MAX / 2);
    let mut evict = || cache.keyspace.evict_next(policy, 5, at.now, &mut cache.pool).map(|it| it.key);
    assert_eq!([evict(), evict()], [Some(b"{one}7"[..].into()), None]);
}

#[test]
fn most_new_keys_replace_an_old_key_of_their_own_page() {
    for tracking in [Tracking::Recency, LFU] {
        let mut cache = Cache { requests_per_ms: 10, ..Cache::new(tracking, 20_000) };
        cache.scan(1, "unused", 2000);
        let name = |number| format!("{{{}}}{number}", number % 500);
        (0..75_000).for_each(|number| _ = cache.request(0, &name(number)));
        assert!(cache.neighbors > 30_000, "{} of 57,000 with {tracking:?}", cache.neighbors);
        assert_eq!(cache.keyspace.len(1), 0, "a database without new keys is evicted too: {tracking:?}");
        assert!((67_000..75_000).all(|number| cache.request(0, &name(number))), "{tracking:?}");
    }
}

#[test]
fn a_random_policy_replaces_neighbors_but_spares_a_growing_slot_and_drains_an_unused_database() {
    let policy = Policy::named("allkeys-random").unwrap();
    let mut cache = Cache { policy, requests_per_ms: 10, ..Cache::new(Tracking::Off, 10_000) };
    let mut random = fastrand::Rng::with_seed(1);
    cache.scan(1, "unused", 5000);
    (0..45_000).for_each(|number| _ = cache.request(0, &format!("{{{}}}{number}", random.u16(..500))));
    assert!(cache.neighbors > 19_000, "{} of 40,000", cache.neighbors);
    assert!(cache.keyspace.len(1) < 2000, "{} unused keys remain", cache.keyspace.len(1));

    cache.scan(0, "{one}", 500);
    let at = At { db: 0, now: cache.now };
    let kept = (0..500)
        .filter(|it| cache.keyspace.peek_entry(at, format!("{{one}}{it}").as_bytes()).is_some())
        .count();
    assert!(kept >= 450, "{kept} of 500 related keys remain");
}

#[test]
fn a_large_working_set_with_one_hash_tag_fills_a_cache_with_a_random_policy() {
    let policy = Policy::named("allkeys-random").unwrap();
    let mut cache = Cache { policy, requests_per_ms: 10, ..Cache::new(Tracking::Off, 12_000) };
    cache.scan(0, "old", 15_000);
    let hits = [(); 4].map(|()| cache.scan(0, "{one}", 4000));
    assert!(hits[1] > 2600 && hits[3] > 3700, "{hits:?}");
}

#[test]
fn a_key_does_not_inherit_the_frequency_of_an_expired_one() {
    let mut cache = Cache::new(LFU, 10);
    cache.expire = Expire::At(cache.now + 1000);
    (0..500).for_each(|_| _ = cache.request(0, "key"));
    let at = At { db: 0, now: cache.now + 1000 };
    cache.keyspace.set_str(at, b"key", b"new", Expire::Never);
    assert_eq!(cache.keyspace.frequency(at, b"key"), Some(5));
}
