//! A simulated site, consisting of one keyspace and its replication stream.

use std::collections::BTreeSet;

use kv_crdt::note::Note;
use kv_crdt::{Admission, Context, SlotCopy, Update, Wire};
use kv_data::active::{self, Target, Updates};
use kv_data::command::{Args, CommandResult, Ctx, Effects, ROWS, Settings};
use kv_data::keyspace::{ExpiryMode, Keyspace, Policy};
use kv_data::rdb::{self, AuxFields, Finisher, Format, RdbWriter};
use kv_data::resp::{Protocol, Reply as Writer};
use kv_testkit::commands::reply::Reply;
use kv_types::slot::{Slot, SlotSet};

use crate::commands::content::{Contents, contents};
use crate::commands::node::DATABASES;

pub const START_MS: u64 = 1_800_000_000_000;

pub struct Site {
    pub keyspace: Keyspace,
    pub writer: active::Site,
    /// The replication stream, as (key, update) pairs.
    pub stream: Vec<(Vec<u8>, Vec<u8>)>,
    pub now: u64,
    random: fastrand::Rng,
}

impl Site {
    /// Site 0 is the primary.
    pub fn new(number: usize, seed: u64) -> Self {
        let mut site = Self::before_upgrade(number, seed);
        site.apply(b"", &Note::Upgraded(true).to_update());
        site
    }

    /// A site whose peers run an earlier release.
    pub fn before_upgrade(number: usize, seed: u64) -> Self {
        let (mut keyspace, mut writer) = (Keyspace::new(DATABASES), active::Site::default());
        keyspace.activate();
        writer.id = number as u32;
        writer.primary = (number > 0).then(|| "first".to_owned());
        Self { keyspace, writer, stream: Vec::new(), now: START_MS, random: fastrand::Rng::with_seed(seed) }
    }

    /// Runs `work` as a master would. Returns its result and reply.
    pub fn with<R>(
        &mut self,
        obeys: bool,
        work: impl FnOnce(&mut active::Site, &mut Ctx<'_>) -> R,
    ) -> (R, Vec<u8>) {
        let settings = Settings {
            max_bulk: 512 << 20,
            cluster_enabled: false,
            databases: DATABASES,
            obeys,
            is_part: false,
        };
        let (mut out, mut effects) = (Vec::new(), Effects::default());
        self.keyspace.set_expiry_mode(if obeys { ExpiryMode::Ignore } else { ExpiryMode::Hide });
        let ctx = &mut Ctx {
            keyspace: &mut self.keyspace,
            db: 0,
            now: self.now,
            reply: Writer::new(&mut out, Protocol::Resp2),
            effects: &mut effects,
            random: &mut self.random,
            settings: &settings,
        };
        let result = work(&mut self.writer, ctx);
        self.stream.extend(self.writer.written.iter().map(|(key, update)| (key.to_vec(), update.to_vec())));
        self.writer.written.clear();
        self.keyspace.take_expired();
        (result, out)
    }

    pub fn execute(&mut self, argv: &[Vec<u8>]) -> Reply {
        let words: Vec<&[u8]> = argv.iter().map(Vec::as_slice).collect();
        let args = Args::new(&words);
        let row = ROWS.iter().copied().flatten().find(|row| args.is(0, row.spec.name)).unwrap();
        let sub = row.subcommands.iter().find(|sub| args.is(1, sub.spec.name.split_once('|').unwrap().1));
        let command = sub.map_or((row.spec.keys, row.details), |sub| (sub.spec.keys, sub.details));
        let spec = kv_node::command::table::lookup(words[0]).unwrap();
        let (result, mut out) = self.with(false, |site, ctx| {
            spec.check(args).and_then(|()| site.write(ctx, command, row.spec.handler, args))
        });
        if let Err(error) = result {
            out.clear();
            Writer::new(&mut out, Protocol::Resp2).error(error.to_string());
        }
        Reply::read(&mut out.as_slice())
    }

    /// Runs `;`-separated commands and returns the last reply.
    pub fn run(&mut self, lines: &str) -> String {
        self.now += 1;
        let words = |line: &str| line.split_whitespace().map(Vec::from).collect::<Vec<_>>();
        let replies: Vec<_> = lines.split(';').map(|line| self.execute(&words(line))).collect();
        format!("{:?}", replies.last().unwrap()).replace('"', "")
    }

    /// Applies an update as a replica does.
    pub fn apply(&mut self, key: &[u8], update: &[u8]) {
        self.with(true, |_, ctx| active::apply(ctx, key, update)).0.unwrap();
        self.stream.push((key.to_vec(), update.to_vec()));
    }

    pub fn apply_all(&mut self, updates: &Updates) {
        updates.iter().for_each(|(key, update)| self.apply(key, update));
    }

    /// Applies part of another site's stream. Returns the slots that are behind.
    pub fn receive(&mut self, stream: &[(Vec<u8>, Vec<u8>)]) -> BTreeSet<Slot> {
        let mut behind = BTreeSet::new();
        for (key, update) in stream {
            let Some(route) = Update::route(update) else { continue };
            if active::receive(self, key, update).unwrap() == Admission::Behind {
                behind.insert(route.slot);
            }
        }
        behind
    }

    pub fn merge(&mut self, from: &Self, slots: impl IntoIterator<Item = Slot>) {
        for slot in slots {
            if let Some(copy) = active::copy(&from.keyspace, slot, active::context(&self.keyspace, slot)) {
                active::receive_copy(self, &SlotCopy::decode(&copy.encode()).unwrap()).unwrap();
            }
        }
    }

    /// The slots that were ever written.
    pub fn slots(&self) -> BTreeSet<Slot> {
        self.stream.iter().filter_map(|(_, update)| Update::slot(update)).collect()
    }

    /// Removes expired keys, and deletion records older than `before_ms`.
    pub fn tidy(&mut self, before_ms: u64) {
        let slots = SlotSet::all();
        self.writer.heard_ms = before_ms;
        self.with(false, |site, ctx| {
            while !site.expire(ctx, &slots, before_ms, 1000).round {}
            site.sweep_resets(ctx, &slots, before_ms, usize::MAX);
            site.sweep_expiries(ctx, &slots, usize::MAX);
        });
    }

    /// Tries to evict a key, and returns whether that was allowed.
    pub fn evict(&mut self, key: &[u8]) -> bool {
        let policy = Policy::named("allkeys-random").unwrap();
        self.with(false, |site, ctx| site.evict_key(ctx.keyspace, policy, 0, key)).0
    }

    /// Simulates a failover to a replica that has the first `updates` entries of this site's stream.
    pub fn successor(&mut self, updates: usize) -> Self {
        let mut next = Self { now: self.now, ..Self::before_upgrade(0, self.random.u64(..)) };
        next.writer.id = self.writer.id;
        next.writer.primary.clone_from(&self.writer.primary);
        self.stream[..updates.max(1).min(self.stream.len())]
            .iter()
            .for_each(|(key, update)| next.apply(key, update));
        next
    }

    /// Restarts from a snapshot.
    pub fn restart(&mut self) {
        let mut writer = RdbWriter::for_keyspace(&AuxFields::default(), &self.keyspace);
        for db in 0..self.keyspace.stored_databases() {
            for slot in self.slots() {
                self.keyspace
                    .iter_slot(db, slot)
                    .for_each(|entry| writer.write_entry(db, &entry.resident().unwrap()));
            }
        }
        writer.finish();
        let mut finisher = Finisher::new(Format::default());
        let bytes = [finisher.finish(writer.take(), false), finisher.end().to_vec()].concat();
        self.keyspace = rdb::load_snapshot(bytes.as_slice(), Keyspace::new(DATABASES)).unwrap().keyspace;
    }

    pub fn contents(&self) -> Contents {
        contents(&self.keyspace)
    }

    /// The CRDT state: causal contexts and individual writes (atoms). Payloads are omitted because equal values may
    /// serialize differently.
    pub fn atoms(&self) -> BTreeSet<String> {
        let copies = self
            .slots()
            .into_iter()
            .filter_map(|slot| active::copy(&self.keyspace, slot, Context::default()));
        let lines = copies.flat_map(|copy| {
            let atoms = copy.missing.into_iter().map(|one| match one.atom.is_dump() {
                true => format!("{} {:?} {:?}", one.db, one.key, one.atom.dot),
                false => format!("{one:?}"),
            });
            atoms.chain([format!("{} {:?}", copy.slot, copy.context.last_dots())])
        });
        lines.collect()
    }

    #[track_caller]
    pub fn assert_same(&self, other: &Self, what: &str) {
        let (own, theirs) = (self.contents(), other.contents());
        if let Some(key) = own.keys().chain(theirs.keys()).find(|key| own.get(key) != theirs.get(key)) {
            panic!("{what}: {} is {:?} and {:?}", key.1.escape_ascii(), own.get(key), theirs.get(key));
        }
        let (own, theirs) = (self.atoms(), other.atoms());
        assert!(
            own == theirs,
            "{what}: atoms differ: {:?}",
            own.symmetric_difference(&theirs).collect::<Vec<_>>()
        );
    }
}

impl Target for Site {
    fn keyspace(&self) -> &Keyspace {
        &self.keyspace
    }

    fn site(&self) -> (&active::Site, u64) {
        (&self.writer, self.now)
    }

    fn apply(&mut self, key: &[u8], update: &[u8]) -> CommandResult {
        self.apply(key, update);
        Ok(())
    }

    fn write(&mut self, work: &mut dyn FnMut(&mut active::Site, &mut Ctx<'_>)) {
        self.with(false, work);
    }

    fn note_eviction(&mut self, _: usize, _: &[u8]) {}

    fn check_memory(&mut self, _: Slot, _: usize) -> CommandResult {
        Ok(())
    }
}

/// Borrows two distinct sites from a slice.
pub fn pair(sites: &mut [Site], to: usize, from: usize) -> (&mut Site, &Site) {
    let [to, from] = sites.get_disjoint_mut([to, from]).unwrap();
    (to, from)
}

/// Syncs all sites through their streams, or through slot copies alone if `by_copies` is set.
pub fn heal(sites: &mut [Site], by_copies: bool) {
    const ROUNDS: usize = 10;
    const REMAINING_SKEW_MS: u64 = 3000;
    let count = sites.len();
    // The replicator reports clock skew once the sites are in contact.
    let earliest = sites.iter().map(|site| site.now).min().unwrap();
    sites.iter_mut().for_each(|site| {
        site.writer.expiry_delay_ms = (site.now - earliest).saturating_sub(REMAINING_SKEW_MS)
    });
    let lengths = |sites: &[Site]| Vec::from_iter(sites.iter().map(|site| site.stream.len()));
    // A site can answer another site's writes with corrections of its own.
    let may_rescue_again = by_copies && sites.iter().any(|site| site.now != earliest);
    let is_quiet = |round| {
        // While a key has expired only at the site whose clock is ahead, each slot copy can make the others rescue it
        // again. That ends when their clocks catch up.
        if round == ROUNDS {
            sites.iter_mut().for_each(|site| site.now += REMAINING_SKEW_MS);
        }
        let before = lengths(sites);
        for (to, from) in (1..count).map(|other| (0, other)).chain((1..count).map(|other| (other, 0))) {
            let (to, from) = pair(sites, to, from);
            let behind = if by_copies { from.slots() } else { to.receive(&from.stream) };
            to.merge(from, behind);
        }
        lengths(sites) == before
    };
    let latest = |site: &Site| {
        let updates = site.stream.iter().skip(site.stream.len().saturating_sub(6));
        let lines =
            updates.map(|(key, update)| format!("{} {:?}", key.escape_ascii(), Update::decode(update)));
        (site.now, Vec::from_iter(lines))
    };
    let has_settled = (0..if may_rescue_again { 2 * ROUNDS } else { ROUNDS }).any(is_quiet);
    assert!(has_settled, "the sites never stop writing: {:#?}", Vec::from_iter(sites.iter().map(latest)));
    sites.windows(2).for_each(|both| both[0].assert_same(&both[1], "after healing"));
}
