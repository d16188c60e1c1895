//! A site with a single master, and the ways in which it receives another site's data.

use std::collections::BTreeSet;

use kv_crdt::chunk::Chunk;
use kv_crdt::floor::Retirable;
use kv_crdt::lifetime::written;
use kv_crdt::note::Note;
use kv_crdt::{Admission, Context, Delta, Kind, Origin, SlotCopy, Update, Wire};
use kv_data::active::{self, Receiver, Sender, Site, Target};
use kv_data::command::{Args, CommandResult, Ctx, Effects, Settings, row};
use kv_data::keyspace::{ExpiryMode, Keyspace, Policy};
use kv_data::resp::{Protocol, Reply};
use kv_types::slot::{SLOT_COUNT, Slot, SlotSet};

/// The slot of the hash tag `{06S}`, which all keys have.
const SLOT: Slot = 0;

type Transaction = Vec<(Vec<u8>, Vec<u8>)>;

pub struct Master {
    keyspace: Keyspace,
    pub site: Site,
    random: fastrand::Rng,
    pub now: u64,
    /// Whether this site has merged the data of a site that had evicted keys, while a third site had more.
    pub may_lack_writes: bool,
    pub stream: Vec<Transaction>,
    /// The updates since the last transaction in `stream`.
    open: Transaction,
    /// The writer IDs of this master and its predecessors.
    origins: BTreeSet<Origin>,
}

impl Target for Master {
    fn keyspace(&self) -> &Keyspace {
        &self.keyspace
    }

    fn site(&self) -> (&Site, u64) {
        (&self.site, self.now)
    }

    fn apply(&mut self, key: &[u8], update: &[u8]) -> CommandResult {
        self.with(true, &mut |_, ctx| active::apply(ctx, key, update).expect("a valid update"));
        self.open.push((key.to_vec(), update.to_vec()));
        Ok(())
    }

    fn write(&mut self, work: &mut dyn FnMut(&mut Site, &mut Ctx<'_>)) {
        self.with(false, work);
    }

    fn note_eviction(&mut self, _: usize, _: &[u8]) {}

    fn check_memory(&mut self, _: Slot, _: usize) -> CommandResult {
        Ok(())
    }
}

impl Master {
    pub fn new(seed: u64, id: usize, evicts: bool, is_upgraded: bool) -> Self {
        let (mut site, random) = (Site::default(), fastrand::Rng::with_seed(seed));
        (site.id, site.policy) = (id as u32, Policy::named("allkeys-random").filter(|_| evicts));
        site.is_catching_up = true;
        let mut master = Self {
            keyspace: Keyspace::new(1),
            site,
            random,
            now: 0,
            may_lack_writes: false,
            stream: vec![],
            open: vec![],
            origins: BTreeSet::new(),
        };
        master.apply(b"", &Note::Upgraded(is_upgraded).to_update()).expect("a valid update");
        master.commit();
        master
    }

    /// Returns the reply that `work` has written.
    fn with(&mut self, obeys: bool, work: &mut dyn FnMut(&mut Site, &mut Ctx<'_>)) -> Vec<u8> {
        let mut reply = Vec::new();
        self.keyspace.set_has_eviction_policy(self.site.policy.is_some());
        self.keyspace.set_expiry_mode(if obeys { ExpiryMode::Ignore } else { ExpiryMode::Hide });
        let ctx = &mut Ctx {
            keyspace: &mut self.keyspace,
            db: 0,
            now: self.now,
            reply: Reply::new(&mut reply, Protocol::Resp2),
            effects: &mut Effects::default(),
            random: &mut self.random,
            settings: &Settings {
                max_bulk: 1 << 20,
                cluster_enabled: false,
                databases: 1,
                obeys,
                is_part: false,
            },
        };
        work(&mut self.site, ctx);
        self.keyspace.take_expired();
        self.open.extend(self.site.written.iter().map(|(key, update)| (key.to_vec(), update.to_vec())));
        self.site.written.clear();
        self.origins.extend(active::origin(&self.keyspace));
        reply
    }

    /// Ends the current transaction.
    pub fn commit(&mut self) {
        self.stream.extend(Some(std::mem::take(&mut self.open)).filter(|it| !it.is_empty()));
    }

    /// Runs a command, and returns the strings and numbers in its reply, or `None` for an error.
    pub fn run(&mut self, line: &str) -> Option<Vec<String>> {
        let words: Vec<_> = line.split(' ').map(str::as_bytes).collect();
        let row = row::find(words[0]).expect("a row");
        let mut is_ok = false;
        let reply = self.with(false, &mut |site, ctx| {
            is_ok =
                site.write(ctx, (row.spec.keys, row.details), row.spec.handler, Args::new(&words)).is_ok();
        });
        let lines =
            str::from_utf8(&reply).expect("text").lines().filter(|line| !line.starts_with(['$', '*']));
        is_ok.then(|| lines.map(|line| line.trim_start_matches(['+', ':']).to_owned()).collect())
    }

    /// Removes expired keys, spent counter resets, orphaned TTLs and losing values, and returns whether any key had expired.
    pub fn expire(&mut self) -> bool {
        let (keys, slots) = (self.keyspace.total(), SlotSet::all());
        self.with(false, &mut |site, ctx| {
            while !site.expire(ctx, &slots, ctx.now, 1000).round {}
            site.sweep_resets(ctx, &slots, 0, usize::MAX);
            site.sweep_expiries(ctx, &slots, usize::MAX);
            site.sweep_losers(ctx, &slots, usize::MAX);
        });
        self.commit();
        self.keyspace.total() < keys
    }

    pub fn evict(&mut self, key: &str) -> bool {
        let (policy, mut is_evicted) = (self.site.policy.expect("a policy"), false);
        self.with(false, &mut |site, ctx| {
            is_evicted = site.evict_key(ctx.keyspace, policy, 0, key.as_bytes())
        });
        self.commit();
        is_evicted
    }

    fn updates_of(&self, key: &str) -> impl Iterator<Item = Update<'_>> {
        let of_key = self.stream.iter().flatten().filter(move |(of, _)| of == key.as_bytes());
        of_key.filter_map(|(_, update)| Update::decode(update).ok())
    }

    /// Whether this site has removed part of a key because it expired, after the hybrid time `after`.
    pub fn has_expired(&self, key: &str, after: u64) -> bool {
        self.updates_of(key).any(|update| {
            matches!(update, Update::Delta(delta) if matches!(delta.note(), Some(Note::Expired(_)))
                && delta.span.as_ref().is_some_and(|span| span.last.time > after))
        })
    }

    /// Whether this site has evicted a key after the hybrid time `after`, even if only because part of it arrived late.
    pub fn has_evicted(&self, key: &str, after: u64) -> bool {
        self.updates_of(key)
            .any(|update| matches!(update, Update::Eviction(_, _, atoms) if atoms.latest() >= after))
    }

    /// Whether this site has itself rescued a key, after the hybrid time `after`.
    pub fn has_rescued(&self, key: &str, after: u64) -> bool {
        self.updates_of(key).any(|update| {
            let Update::Delta(Delta { span: Some(span), changes, .. }) = update else { return false };
            let mut ttls = changes.iter().filter(|it| it.place.kind == Kind::Expiry).flat_map(|it| &it.adds);
            self.origins.contains(&span.last.origin)
                && span.last.time > after
                && ttls.any(|it| written(it) != it.dot)
        })
    }

    pub fn forget_tombstones(&mut self) {
        active::forget_tombstones(&mut self.keyspace, 0, 0);
    }

    /// Retires this site's writer IDs, and returns whether there were any. Failovers lose no writes here, so this is always safe.
    pub fn retire_writers(&mut self) -> bool {
        let (Some(prefix), mut count) = (self.site.prefix, 0) else { return false };
        self.with(false, &mut |site, ctx| {
            let retirable = Retirable { prefix, before_ms: ctx.now, min_ids: 1 };
            count = site.retire_writers(ctx, &SlotSet::all(), retirable, SLOT_COUNT.into());
        });
        count > 0
    }

    pub fn context(&self) -> Context {
        active::context(&self.keyspace, SLOT)
    }

    pub fn conflicts(&self) -> u64 {
        active::conflicts_total(&self.keyspace)
    }

    /// All of the site's atoms.
    pub fn copy(&self) -> SlotCopy<'_> {
        active::copy(&self.keyspace, SLOT, Context::default()).unwrap_or_default()
    }

    /// Applies a transaction from another site's stream. Returns false if this site is behind.
    pub fn follow(&mut self, transaction: &Transaction) -> bool {
        let mut routed = transaction.iter().filter(|(_, update)| Update::route(update).is_some());
        let is_applied = routed
            .all(|(key, update)| active::receive(self, key, update).expect("an update") != Admission::Behind);
        self.commit();
        is_applied
    }

    pub fn merge(&mut self, peer: &Self) {
        if let Some(copy) = active::copy(&peer.keyspace, SLOT, self.context()).map(|copy| copy.encode()) {
            active::receive_copy(self, &SlotCopy::decode(&copy).expect("a copy")).expect("a merge");
            self.commit();
        }
    }

    pub fn merge_in_chunks(&mut self, peer: &mut Self, budget: usize) {
        // A merge takes long enough for the sender's expiry cycle to run.
        peer.expire();
        let (mut receiver, mut sender, mut is_done) = (Receiver::new(SLOT, true), None, false);
        while !is_done {
            let request = receiver.request(&self.keyspace, budget);
            let sender = sender.get_or_insert_with(|| Sender::new(&request, std::env::temp_dir()));
            let chunk = sender.answer(&mut peer.keyspace, request, budget, |_, _| Ok(())).expect("a request");
            is_done = receiver.merge(self, &Chunk::decode(&chunk).expect("a chunk")).expect("a merge");
        }
        self.commit();
    }

    /// Replaces the master with a replica that has applied its whole stream.
    pub fn fail_over(&mut self) {
        let old = std::mem::replace(&mut self.keyspace, Keyspace::new(1));
        for (key, update) in self.stream.concat() {
            self.with(true, &mut |_, ctx| active::apply(ctx, &key, &update).expect("a valid update"));
        }
        let live = active::copy(&old, SLOT, Context::default()).unwrap_or_default().live;
        assert_eq!(self.copy().live, live, "a replica differs from its master");
    }
}
