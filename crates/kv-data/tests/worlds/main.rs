//! Runs the active-active simulation from `kv-crdt` with real keyspaces and commands. `WORLD`, `SEEDS` and
//! `FROM` have the same meaning as in that crate.

// Any inconsistency in the simulation should panic and fail the test immediately.
#![allow(clippy::expect_used, clippy::indexing_slicing, clippy::panic)]

mod chunked;
#[path = "../../../kv-crdt/tests/worlds/sites/mod.rs"]
mod sites;

use kv_crdt::{Admission, Context, Kind, SlotCopy, Update, Wire};
use kv_data::active::{self, Walk};
use kv_data::command::{Args, Ctx, Effects, ROWS, Settings};
use kv_data::keyspace::{At, ExpiryMode, Keyspace, Policy};
use kv_data::resp::{Protocol, Reply};
use kv_types::slot::{Slot, SlotSet};
use sites::{Command, ELEMENTS, KEYS, Key, Master, Updates, View, key_of, slot_of};

const SETTINGS: Settings =
    Settings { max_bulk: 1 << 20, cluster_enabled: false, databases: 1, obeys: false, is_part: false };

struct Node {
    keyspace: Keyspace,
    site: active::Site,
    random: fastrand::Rng,
}

/// Converts updates for the simulation. Context updates have no key, so they get a dummy one.
fn listed(updates: &active::Updates) -> Updates {
    updates
        .iter()
        .map(|(key, update)| (if key.is_empty() { 0 } else { key_of(key) }, update.to_vec()))
        .collect()
}

impl Node {
    /// Returns the updates that `work` has written, and its reply.
    fn with(
        &mut self,
        now: u64,
        obeys: bool,
        work: impl FnOnce(&mut active::Site, &mut Ctx<'_>),
    ) -> (Updates, Vec<u8>) {
        let mut reply = Vec::new();
        self.keyspace.set_has_eviction_policy(self.site.policy.is_some());
        self.keyspace.set_expiry_mode(if obeys { ExpiryMode::Ignore } else { ExpiryMode::Hide });
        let ctx = &mut Ctx {
            keyspace: &mut self.keyspace,
            db: 0,
            now,
            reply: Reply::new(&mut reply, Protocol::Resp2),
            effects: &mut Effects::default(),
            random: &mut self.random,
            settings: &Settings { obeys, ..SETTINGS },
        };
        work(&mut self.site, ctx);
        self.keyspace.take_expired();
        (listed(&std::mem::take(&mut self.site.written)), reply)
    }

    fn run(&mut self, now: u64, name: &str, key: Key, rest: &[&[u8]]) -> (Updates, Vec<u8>) {
        let words = [&[name.as_bytes(), KEYS[key]], rest].concat();
        let row = ROWS.iter().copied().flatten().find(|row| row.spec.name == name).expect("a command");
        self.with(now, false, |site, ctx| {
            let command = (row.spec.keys, row.details);
            site.write(ctx, command, row.spec.handler, Args::new(&words)).expect("a command that succeeds");
        })
    }

    /// Runs a read at a time when nothing has expired, and concatenates the strings and numbers in its reply.
    /// Returns `None` for nil.
    fn read(&mut self, name: &str, key: Key, rest: &[&[u8]]) -> Option<String> {
        let reply = String::from_utf8(self.run(1, name, key, rest).1).expect("text");
        let lines = reply.lines().filter(|line| !line.starts_with(['$', '*']));
        (reply != "$-1\r\n").then(|| lines.map(|line| line.trim_start_matches(['+', ':'])).collect())
    }
}

impl Master for Node {
    fn new(seed: u64) -> Self {
        let mut keyspace = Keyspace::new(SETTINGS.databases);
        keyspace.activate();
        // As in the model, a site does not wait for the other sites before it removes an expired key.
        let mut site = active::Site::default();
        site.heard_ms = u64::MAX;
        Self { keyspace, site, random: fastrand::Rng::with_seed(seed) }
    }

    fn view(&mut self, key: Key) -> Option<View> {
        let name = self.read("type", key, &[])?;
        let (kind, values) = match name.as_str() {
            "string" => (Kind::Whole, [self.read("get", key, &[]), None]),
            "list" => (Kind::Whole, [self.read("lrange", key, &[b"0", b"-1"]), None]),
            "hash" => (Kind::Hash, ELEMENTS.map(|field| self.read("hget", key, &[field]))),
            "zset" => (Kind::SortedSet, ELEMENTS.map(|member| self.read("zscore", key, &[member]))),
            "set" => {
                let mut is_member =
                    |member| self.read("sismember", key, &[member]).is_some_and(|it| it == "1");
                (Kind::Set, ELEMENTS.map(|member| is_member(member).then(String::new)))
            }
            _ => return None,
        };
        let expire_at = self.read("pexpiretime", key, &[])?.parse().unwrap_or(0);
        Some(View { kind, is_list: name == "list", expire_at, values: values.map(|it| it.map(Vec::from)) })
    }

    fn context(&self, slot: Slot) -> Context {
        active::context(&self.keyspace, slot)
    }

    fn write(&mut self, key: Key, command: &Command, now: u64) -> Updates {
        let name = |element: &usize| ELEMENTS[*element].escape_ascii();
        let line = match command {
            Command::Set(text, 0) => format!("set {text}"),
            Command::Set(text, time) => format!("set {text} pxat {time}"),
            Command::Push(item) => format!("rpush {item}"),
            Command::Put(Kind::Hash, field, text) => format!("hset {} {text}", name(field)),
            Command::Put(Kind::Set, member, _) => format!("sadd {}", name(member)),
            Command::Put(_, member, score) => format!("zadd {score} {}", name(member)),
            Command::Remove(Kind::Hash, field) => format!("hdel {}", name(field)),
            Command::Remove(Kind::Set, member) => format!("srem {}", name(member)),
            Command::Remove(_, member) => format!("zrem {}", name(member)),
            Command::Increment(Kind::Whole, _, by) => format!("incrby {by}"),
            Command::Increment(Kind::Hash, field, by) => format!("hincrby {} {by}", name(field)),
            Command::Increment(_, member, by) => format!("zincrby {by} {}", name(member)),
            Command::Expire(0) => "persist".to_owned(),
            Command::Expire(time) => format!("pexpireat {time}"),
            Command::Delete => "del".to_owned(),
        };
        let mut words = line.split(' ');
        let name = words.next().expect("a name");
        self.run(now, name, key, &words.map(str::as_bytes).collect::<Vec<_>>()).0
    }

    fn evict(&mut self, key: Key) -> Updates {
        let policy = Policy::named("allkeys-random").expect("a policy");
        self.with(1, false, |site, ctx| _ = site.evict_key(ctx.keyspace, policy, 0, KEYS[key])).0
    }

    fn expire(&mut self, now: u64) -> Updates {
        let slots = SlotSet::all();
        let sweep = |site: &mut active::Site, ctx: &mut Ctx<'_>| {
            while !site.expire(ctx, &slots, now, 1000).round {}
            site.sweep_expiries(ctx, &slots, usize::MAX);
        };
        self.with(now, false, sweep).0
    }

    fn forget(&mut self, now: u64, before_ms: u64) -> Updates {
        active::forget_tombstones(&mut self.keyspace, before_ms, usize::MAX);
        self.with(now, false, |site, ctx| _ = site.sweep_resets(ctx, &SlotSet::all(), before_ms, usize::MAX))
            .0
    }

    fn admit(&self, key: Key, update: &[u8]) -> Admission {
        active::admit(&self.keyspace, KEYS[key], update).expect("an update")
    }

    fn apply(&mut self, key: Key, update: &[u8], now: u64) {
        self.with(now, true, |_, ctx| active::apply(ctx, KEYS[key], update).expect("an update"));
    }

    fn copy(&self, slot: Slot, base: Context) -> Option<Vec<u8>> {
        active::copy(&self.keyspace, slot, base).map(|copy| copy.encode())
    }

    fn merge(&self, copy: &SlotCopy<'_>) -> Updates {
        listed(&active::merge(&self.keyspace, copy).expect("a copy"))
    }

    fn send(&self, slot: Slot) -> Updates {
        let (mut walk, mut updates) = (Walk::default(), active::Updates::default());
        updates.push_slot(&self.keyspace, slot);
        while walk.send(&self.keyspace, slot, &mut updates).is_some() {}
        listed(&updates)
    }

    fn purge(&mut self, slot: Slot, now: u64) {
        while let Some(updates) = Some(active::purge(&self.keyspace, slot)).filter(|it| !it.is_empty()) {
            listed(&updates).iter().for_each(|(key, update)| self.apply(*key, update, now));
        }
        for key in (0..KEYS.len()).filter(|key| slot_of(*key) == slot) {
            self.with(now, true, |_, ctx| _ = ctx.keyspace.delete(At { db: 0, now }, KEYS[key], false));
        }
        self.apply(0, &Update::Absent(slot, Default::default()).encode(), now);
        self.apply(0, &Update::Context(slot, Context::default()).encode(), now);
    }
}

mod slow {
    use super::*;

    #[test]
    fn every_world_converges() {
        sites::run_worlds::<Node>(1000, "-p kv-data --test worlds");
    }
}
