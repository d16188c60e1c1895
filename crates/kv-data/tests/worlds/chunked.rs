//! Worlds in which merges are chunked, interleaved with writes and with each other, and interrupted.
//!
//! A partly merged slot has only part of some writes, so the reference here is a ledger of atoms: in the end, a
//! site must have exactly the atoms that some write added and no write removed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use fastrand::Rng;
use kv_crdt::chunk::{Chunk, Request, Staging};
use kv_crdt::floor::{Prefix, Retirable};
use kv_crdt::lifetime::Record;
use kv_crdt::note::Note;
use kv_crdt::{Atom, Clear, Context, Delta, Dot, Kind, SlotCopy, Update, Wire};
use kv_data::active::{self, Migration, Receiver, Sender, Target};
use kv_data::command::{Args, CommandResult, Ctx, ROWS};
use kv_data::keyspace::{Keyspace, Policy};
use kv_data::rdb::{self, AuxFields, Finisher, Format, RdbWriter};
use kv_types::slot::{SLOT_COUNT, Slot, SlotSet};

use crate::sites::{KEYS, Key, Master, Updates, key_of, number};
use crate::{Node, listed};

const SLOT: Slot = 0;
const KEYS_OF_SLOT: [Key; 2] = [0, 2];

/// `$` stands for an element, `#` for a number, and `*` for a large string.
const COMMANDS: [&[&str]; 8] = [
    &["set v#", "set v#", "del"],
    &["set #", "incrby #", "incrby #"],
    &["hset $ # $ # $ # $ #", "hset $ #", "hdel $", "hincrby $ #"],
    &["sadd $ $ $ $", "srem $"],
    &["zadd # $ # $", "zincrby # $", "zrem $"],
    &["del", "expire 9999999#", "persist"],
    &["set *", "append #", "append #", "setrange # x"],
    &["rpush * # *", "rpush #", "rpush #", "lpop"],
];

struct Site {
    node: Node,
    /// The replication stream, as a list of transactions.
    stream: Vec<Updates>,
    /// The merges from this site, by receiving site.
    senders: BTreeMap<usize, Sender>,
    incoming: Option<Incoming>,
    /// The atoms that this site's clients have removed.
    deleted: BTreeSet<Dot>,
}

struct Incoming {
    from: usize,
    receiver: Receiver,
    requests: VecDeque<Request>,
    chunks: VecDeque<Vec<u8>>,
}

/// Collects the updates of a chunk.
struct Transaction<'a>(&'a mut Node, Updates);

impl Target for Transaction<'_> {
    fn keyspace(&self) -> &Keyspace {
        &self.0.keyspace
    }

    fn apply(&mut self, key: &[u8], update: &[u8]) -> CommandResult {
        let key = if key.is_empty() { 0 } else { key_of(key) };
        self.0.apply(key, update, 1);
        self.1.push((key, update.to_vec()));
        Ok(())
    }

    fn site(&self) -> (&active::Site, u64) {
        (&self.0.site, 1)
    }

    fn write(&mut self, work: &mut dyn FnMut(&mut active::Site, &mut Ctx<'_>)) {
        self.1.extend(self.0.with(1, false, work).0);
    }

    fn note_eviction(&mut self, _: usize, _: &[u8]) {}

    fn check_memory(&mut self, _: Slot, _: usize) -> CommandResult {
        Ok(())
    }
}

impl Site {
    fn new(seed: u64) -> Self {
        let (stream, senders, incoming, deleted) = Default::default();
        let mut node = Node::new(seed);
        node.site.heard_ms = 0;
        node.site.policy = Policy::named("allkeys-random");
        Self { node, stream, senders, incoming, deleted }
    }

    fn record(&mut self, updates: Updates) {
        for (key, update) in &updates {
            self.senders.values_mut().for_each(|it| it.observe(&self.node.keyspace, KEYS[*key], update));
        }
        self.stream.extend(Some(updates).filter(|updates| !updates.is_empty()));
    }

    fn apply(&mut self, updates: Updates) {
        updates.iter().for_each(|(key, update)| self.node.apply(*key, update, 1));
        self.record(updates);
    }

    /// The dots of all atoms except counter resets.
    fn dots(&self) -> BTreeSet<Dot> {
        let deltas = self.node.send(SLOT);
        let changes = deltas.iter().flat_map(|(_, update)| match Update::decode(update) {
            Ok(Update::Delta(delta)) => delta.changes,
            _ => Default::default(),
        });
        changes.flat_map(|change| change.adds).filter(|it| it.reset().is_none()).map(|it| it.dot).collect()
    }

    fn contents(&mut self) -> Vec<(Option<crate::View>, Vec<Option<String>>)> {
        let of_key = |key| {
            let view = self.node.view(key);
            let read = match view.as_ref().map(|view| view.kind) {
                Some(Kind::Hash) => "hget",
                Some(Kind::Set) => "sismember",
                Some(Kind::SortedSet) => "zscore",
                _ => return (view, Vec::new()),
            };
            (view, (b'a'..=b'h').map(|element| self.node.read(read, key, &[&[element]])).collect())
        };
        KEYS_OF_SLOT.map(of_key).into()
    }
}

#[derive(Default)]
struct World {
    random: Rng,
    sites: Vec<Site>,
    /// The read position in each stream, by reading and writing site.
    positions: BTreeMap<(usize, usize), usize>,
    commands: Vec<&'static str>,
    now: u64,
    loses_writes: bool,
    evicts: bool,
    is_upgraded: bool,
    retires_writers: bool,
    added: Vec<(Key, Kind, Atom<'static>)>,
    removed: BTreeSet<Dot>,
    clears: Vec<(Key, Clear)>,
    tally: BTreeMap<&'static str, u64>,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut random = Rng::with_seed(seed);
        let groups = &COMMANDS[..if random.u8(..4) == 0 { 8 } else { 6 }];
        let mut world = Self {
            sites: (0..random.usize(2..=4)).map(|_| Site::new(random.u64(..))).collect(),
            commands: (0..random.usize(1..=4))
                .flat_map(|_| groups[random.usize(..groups.len())])
                .copied()
                .collect(),
            now: 1_800_000_000_000,
            loses_writes: random.u8(..3) == 0,
            evicts: random.u8(..5) == 0,
            is_upgraded: random.u8(..4) > 0,
            retires_writers: seed % 2 == 1,
            random,
            ..Self::default()
        };
        let note = Note::Upgraded(world.is_upgraded).to_update();
        world.sites.iter_mut().for_each(|site| site.apply(vec![(0, note.clone())]));
        world
    }

    fn count(&mut self, event: &'static str) {
        *self.tally.entry(event).or_default() += 1;
    }

    fn step(&mut self) {
        let site = self.random.usize(..self.sites.len());
        let peer = (site + self.random.usize(1..self.sites.len())) % self.sites.len();
        self.sites[site].node.site.prefix =
            self.retires_writers.then(|| Prefix::of_cluster(&site.to_string()));
        match self.random.u8(..100) {
            0..22 => _ = self.write(site),
            22..30 => self.follow(site, peer),
            30 => _ = self.positions.insert((site, peer), self.sites[peer].stream.len()),
            31 => self.fail_over(site),
            32 => self.restart(site),
            33 if self.random.bool() => self.migrate(site),
            34 => self.abandon(site),
            35 => self.merge_whole(site, peer),
            36..39 => self.sweep(site),
            39..44 if self.evicts => {
                let updates = self.sites[site].node.evict(KEYS_OF_SLOT[self.random.usize(..2)]);
                self.sites[site].record(updates);
            }
            44..50 if self.retires_writers => self.retire(site),
            _ => (0..self.random.u8(1..6)).for_each(|_| self.merge_step(site, peer)),
        }
        let site = &self.sites[site];
        assert!(site.dots().is_disjoint(&site.deleted), "a deleted atom has come back");
    }

    fn write(&mut self, site: usize) -> Updates {
        let (key, random) = (KEYS_OF_SLOT[self.random.usize(..2)], &mut self.random);
        let template = self.commands[random.usize(..self.commands.len())];
        let fill = |word: &str| match word {
            "$" => vec![random.u8(b'a'..=b'h')],
            "*" => vec![random.u8(b'a'..=b'z'); 70_000],
            _ => word.replace('#', &random.u8(1..).to_string()).into_bytes(),
        };
        let words: Vec<_> = template.split(' ').map(fill).collect();
        let mut words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
        words.insert(1, KEYS[key]);
        let row =
            ROWS.iter().copied().flatten().find(|row| row.spec.name.as_bytes() == words[0]).expect("a row");
        self.now += 1;
        let (own, now) = (&mut self.sites[site], self.now + 20 * site as u64);
        let (before, context) = (own.dots(), own.node.context(SLOT));
        // The command fails if the key has another type.
        let (updates, _) = own.node.with(now, false, |site, ctx| {
            _ = site.write(ctx, (row.spec.keys, row.details), row.spec.handler, Args::new(&words));
        });
        let deleted = &before - &own.dots();
        own.deleted.extend(&deleted);
        if deleted.iter().any(|dot| !context.covers(*dot)) {
            self.count("deferred removal");
        }
        self.enter(&updates);
        self.sites[site].record(updates.clone());
        updates
    }

    /// Enters the writes among `updates` in the ledger.
    fn enter(&mut self, updates: &Updates) {
        for (key, update) in updates {
            let Ok(Update::Delta(delta @ Delta { span: Some(_), .. })) = Update::decode(update) else {
                continue;
            };
            self.clears.extend(delta.clear.map(|clear| (*key, clear)));
            for change in delta.changes {
                self.removed.extend(change.removes);
                self.added
                    .extend(change.adds.into_iter().map(|it| (*key, change.place.kind, it.into_owned())));
            }
        }
    }

    fn sweep(&mut self, site: usize) {
        let all = SlotSet::all();
        let (updates, _) = self.sites[site].node.with(self.now, false, |site, ctx| {
            site.sweep_resets(ctx, &all, 0, usize::MAX);
            site.sweep_losers(ctx, &all, usize::MAX);
            site.sweep_expiries(ctx, &all, usize::MAX);
        });
        self.enter(&updates);
        self.sites[site].record(updates);
    }

    /// Retires writer IDs, unless a write that this site has lost could still reach it.
    fn retire(&mut self, site: usize) {
        let own = self.sites[site].node.context(SLOT);
        let has_no_more = |other: usize| {
            let Site { node, incoming, .. } = &self.sites[other];
            own.covers_all(&node.context(SLOT)) && incoming.is_none() && !self.is_unfinished(other)
        };
        if self.loses_writes && !(0..self.sites.len()).all(has_no_more) {
            return;
        }
        // A master that loses the floor must not write below it, so the floor then stays behind the slowest clock.
        let before_ms = self.now + if self.loses_writes { 0 } else { self.random.u64(..80) };
        let (updates, _) = self.sites[site].node.with(self.now, false, |site, ctx| {
            let retirable = Retirable { prefix: site.prefix.expect("a prefix"), before_ms, min_ids: 1 };
            site.retire_writers(ctx, &SlotSet::all(), retirable, SLOT_COUNT.into());
        });
        if !updates.is_empty() {
            self.count("retirement");
        }
        self.sites[site].record(updates);
    }

    fn follow(&mut self, site: usize, peer: usize) {
        let position = self.positions.entry((site, peer)).or_default();
        let [site, peer] = self.sites.get_disjoint_mut([site, peer]).expect("two sites");
        let mut all = Vec::new();
        for transaction in peer.stream.iter().skip(*position).take(self.random.usize(1..12)) {
            let mut target = Transaction(&mut site.node, Vec::new());
            for (key, update) in transaction.iter().filter(|(_, update)| Update::route(update).is_some()) {
                active::receive(&mut target, KEYS[*key], update).expect("a valid update");
            }
            let updates = target.1;
            site.record(updates.clone());
            all.extend(updates);
            *position += 1;
        }
        self.enter(&all);
    }

    /// Moves one message of a site's merge, or starts a merge from `peer`.
    fn merge_step(&mut self, site: usize, peer: usize) {
        let mut merge = self.sites[site].incoming.take().unwrap_or_else(|| Incoming {
            from: peer,
            receiver: Receiver::new(SLOT, self.random.u8(..8) > 0),
            requests: VecDeque::new(),
            chunks: VecDeque::new(),
        });
        let [own, peer] = self.sites.get_disjoint_mut([site, merge.from]).expect("two sites");
        let budget = [1, 500, 5000][self.random.usize(..3)];
        if let Some(chunk) = merge.chunks.pop_front_if(|_| self.random.u8(..3) > 0) {
            let (mut target, chunk) =
                (Transaction(&mut own.node, Vec::new()), Chunk::decode(&chunk).expect("a chunk"));
            let is_done = merge.receiver.merge(&mut target, &chunk).expect("a valid chunk");
            let updates = target.1;
            let commits =
                updates.iter().any(|it| matches!(Staging::decode(&it.1), Ok((_, Staging::Commit(..)))));
            own.record(updates.clone());
            self.enter(&updates);
            if commits {
                self.count("staged value");
            }
            if is_done {
                self.sites[merge.from].senders.remove(&site);
                return self.count("merge");
            }
        } else if let Some(request) = merge.requests.pop_front_if(|_| self.random.u8(..3) > 0) {
            if request.sequence == 0 {
                peer.senders.insert(site, Sender::new(&request, std::env::temp_dir()));
            }
            let Some(sender) = peer.senders.get_mut(&site) else { return self.count("lost sender") };
            let chunk = sender.answer(&mut peer.node.keyspace, request, budget, |_, _| Ok(()));
            merge.chunks.push_back(chunk.expect("a valid request"));
        } else if merge.requests.len() + merge.chunks.len() < 4 {
            let request = merge.receiver.request(&own.node.keyspace, budget).encode();
            merge.requests.push_back(Request::decode(&request).expect("a request"));
        }
        self.sites[site].incoming = Some(merge);
    }

    fn is_unfinished(&self, site: usize) -> bool {
        active::unfinished_merges(&self.sites[site].node.keyspace).contains(SLOT)
    }

    fn merge_whole(&mut self, site: usize, peer: usize) {
        let copy = self.sites[peer].node.copy(SLOT, self.sites[site].node.context(SLOT));
        if let Some(copy) = copy.filter(|_| !self.is_unfinished(peer)) {
            self.interrupt(site);
            let mut target = Transaction(&mut self.sites[site].node, Vec::new());
            active::receive_copy(&mut target, &SlotCopy::decode(&copy).expect("a copy"))
                .expect("a valid copy");
            let updates = target.1;
            self.enter(&updates);
            self.sites[site].record(updates);
        }
    }

    fn interrupt(&mut self, site: usize) {
        if let Some(merge) = self.sites[site].incoming.take() {
            self.sites[merge.from].senders.remove(&site);
            self.count("interruption");
        }
    }

    fn abandon(&mut self, site: usize) {
        self.interrupt(site);
        if self.is_unfinished(site) {
            let (site, mut updates) = (&mut self.sites[site], Vec::new());
            site.node
                .with(self.now, false, |site, ctx| updates = listed(&site.abandon_merge(ctx, SLOT, true)));
            site.apply(updates);
            self.count("abandoned merge");
        }
    }

    fn replace(&mut self, site: usize, mut next: Site) {
        let old = &mut self.sites[site];
        assert_eq!(next.dots(), old.dots(), "the new master has other atoms");
        assert!(next.contents() == old.contents(), "the new master has other values");
        next.deleted = std::mem::take(&mut old.deleted);
        *old = next;
    }

    fn fail_over(&mut self, site: usize) {
        self.interrupt(site);
        let (mut next, stream) = (Site::new(self.random.u64(..)), &self.sites[site].stream);
        let lost = if self.loses_writes { self.random.usize(..12) } else { 0 };
        stream[..stream.len().saturating_sub(lost)].iter().for_each(|updates| next.apply(updates.clone()));
        if lost == 0 { self.replace(site, next) } else { self.sites[site] = next }
    }

    fn restart(&mut self, site: usize) {
        self.interrupt(site);
        let (mut next, keyspace) = (Site::new(self.random.u64(..)), &self.sites[site].node.keyspace);
        let mut writer = RdbWriter::for_keyspace(&AuxFields::default(), keyspace);
        for db in 0..keyspace.stored_databases() {
            keyspace
                .iter_slot(db, SLOT)
                .for_each(|it| writer.write_entry(db, &it.resident().expect("in memory")));
        }
        writer.finish();
        let mut finisher = Finisher::new(Format::default());
        let bytes = [finisher.finish(writer.take(), false), finisher.end().to_vec()].concat();
        next.node.keyspace = rdb::load_snapshot(&*bytes, Keyspace::new(1)).expect("a snapshot").keyspace;
        next.stream = std::mem::take(&mut self.sites[site].stream);
        self.replace(site, next);
    }

    fn migrate(&mut self, site: usize) {
        self.interrupt(site);
        self.sites[site].senders.clear();
        let (mut migration, mut out, mut sent) =
            (Migration::new(std::env::temp_dir()), active::Updates::default(), Vec::new());
        out.push_slot(&self.sites[site].node.keyspace, SLOT);
        while migration.send(&mut self.sites[site].node.keyspace, SLOT, &mut out).is_some() {
            for (key, update) in if self.random.u8(..3) == 0 { self.write(site) } else { Vec::new() } {
                migration.before_forwarding(&self.sites[site].node.keyspace, KEYS[key], &update, &mut out);
                sent.extend(listed(&std::mem::take(&mut out)));
                sent.push((key, update));
            }
        }
        let mut next = Site::new(self.random.u64(..));
        let upgraded = vec![(0, Note::Upgraded(self.is_upgraded).to_update())];
        next.apply([upgraded, sent, listed(&out)].concat());
        self.replace(site, next);
    }

    /// Merges until all contexts are equal and no merge is unfinished.
    fn heal(&mut self) {
        let (all, mut before) = (0..self.sites.len(), Vec::<Context>::new());
        all.clone().for_each(|site| self.interrupt(site));
        for _ in 0..20 {
            for (site, peer) in all.clone().flat_map(|site| all.clone().map(move |peer| (site, peer))) {
                let is_done = |_| {
                    self.merge_step(site, peer);
                    self.sites[site].incoming.is_none()
                };
                assert!(site == peer || (0..10_000).any(is_done), "a merge does not finish");
            }
            for site in all.clone() {
                self.abandon(site);
                self.sweep(site);
            }
            let contexts: Vec<_> = self.sites.iter().map(|site| site.node.context(SLOT)).collect();
            if std::mem::replace(&mut before, contexts) == before {
                return;
            }
        }
        panic!("the sites never stop merging");
    }

    fn check(&mut self) {
        let is_live = |(key, kind, atom): &&(Key, Kind, Atom<'_>)| {
            let is_cleared = self.clears.iter().any(|(of, clear)| of == key && clear.removes(*kind, atom));
            atom.reset().is_none() && !is_cleared && !self.removed.contains(&atom.dot)
        };
        let live: BTreeSet<_> = self.added.iter().filter(is_live).map(|it| it.2.dot).collect();
        let is_evictable =
            |it: &&(_, _, _)| self.evicts && (self.is_upgraded || matches!(it.1, Kind::Whole | Kind::Expiry));
        let optional: BTreeSet<_> = self.added.iter().filter(is_evictable).map(|it| it.2.dot).collect();
        // The deferred removal of a TTL also removes its origin's earlier records. The next write restores them.
        let is_lifetime_record = |it: &&(_, _, Atom<'_>)| {
            it.1 == Kind::Expiry && !matches!(Record::of(&it.2), Some(Record::Ttl { .. }))
        };
        let records: BTreeSet<_> = self.added.iter().filter(is_lifetime_record).map(|it| it.2.dot).collect();
        // If a site evicts a key and creates it again, a merge cannot tell which older elements it has removed since.
        let is_recreated = |(key, _, atom): &&(Key, Kind, Atom<'_>)| {
            let mut later =
                self.added.iter().filter(|it| (it.0, it.1) == (*key, Kind::Expiry) && it.2.dot > atom.dot);
            self.evicts && later.any(|it| matches!(Record::of(&it.2), Some(Record::Creation { since: 1.. })))
        };
        let doubtful: BTreeSet<_> = self.added.iter().filter(is_recreated).map(|it| it.2.dot).collect();
        let first = (self.sites[0].dots(), self.sites[0].contents());
        for site in &mut self.sites {
            let dots = site.dots();
            assert_eq!(&dots - &optional, &first.0 - &optional, "the sites have different atoms");
            assert!(self.evicts || site.contents() == first.1, "the sites have different values");
            if !self.loses_writes {
                assert_eq!(&(&dots - &live) - &doubtful, BTreeSet::new(), "removed atoms are present");
                assert_eq!(&(&(&live - &optional) - &records) - &dots, BTreeSet::new(), "atoms are lost");
                let is_record =
                    |it: &kv_crdt::Missing<'_>| kv_crdt::deferred::DeferredRemoval::of(&it.atom).is_some();
                assert!(!site.node.atoms(SLOT).iter().any(is_record), "a deferred removal is kept");
            }
        }
    }

    /// Caches may lack a key, but those that have it must agree. Collections and counters are exempt, because a write to an
    /// evicted one starts from an empty key.
    fn check_cached_strings(&mut self) {
        for key in KEYS_OF_SLOT.into_iter().filter(|_| self.is_upgraded && !self.loses_writes) {
            let mut atoms = self.added.iter().filter(|it| it.0 == key && it.1 != Kind::Expiry);
            if atoms.all(|(_, kind, atom)| *kind == Kind::Whole && atom.count().is_none() && !atom.is_dump())
            {
                let values =
                    BTreeSet::from_iter(self.sites.iter_mut().filter_map(|it| it.node.read("get", key, &[])));
                assert!(values.len() <= 1, "the caches have different values for key {key}");
            }
        }
    }
}

mod slow {
    use super::*;

    #[test]
    fn chunked_merges_converge_despite_writes_and_faults() {
        // These worlds are much slower than those of the other simulations, which read the same variable.
        let count = number("SEEDS").map_or(0, |seeds| seeds / 10).max(300);
        let from = number("FROM").unwrap_or(0);
        let (mut tally, mut failed) = (BTreeMap::new(), Vec::new());
        for seed in number("WORLD").map_or(from..from + count, |seed| seed..seed + 1) {
            let mut world = World::new(seed);
            let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                (0..world.random.usize(30..400)).for_each(|_| world.step());
                world.heal();
                world.check();
                world.check_cached_strings();
            }));
            failed.extend(outcome.is_err().then_some(seed));
            world.tally.into_iter().for_each(|(event, count)| *tally.entry(event).or_insert(0) += count);
        }
        assert!(failed.is_empty(), "replay with WORLD=N, N one of {failed:?}");
        println!("{tally:?}");
        assert!(number("WORLD").is_some() || tally.len() == 7, "some situations never occurred");
    }
}
