//! A master of an active-active site: its clients' writes, and its upkeep. [`super::peers`] serves the links.

use std::time::{Duration, Instant};

use kv_core::directive::Settings;
use kv_core::sites::{ACTIVE_ACTIVE, DIRECTIVES, MODE_DIRECTIVE, PEERS_DIRECTIVE};
use kv_core::slot::SlotSet;
use kv_crdt::protocol::{COMMAND, Heard};
use kv_data::active::{self, Site, Updates};
use kv_data::command::row::Details;

use super::reader::Purpose;
use crate::command::{Args, CommandResult, CommandSpec, Ctx, DataHandler, table};
use crate::keyspace::ExpirySearch;
use crate::notice;
use crate::resp::{Protocol, Reply};
use crate::server::{Cause, Server};

/// For how many milliseconds expired keys, tombstones and records of removals wait for a site that is away.
const LONGEST_WAIT_MS: u64 = 24 * 3600 * 1000;

/// The same for expired keys while memory is short. A site that is in sync lags by less.
const SHORT_WAIT_MS: u64 = 5000;

/// Records of removals take this fraction of `maxmemory` at most, or without it so many bytes.
const PART_FOR_RESETS: u64 = 16;
const MOST_RESETS: u64 = 64 * 1024 * 1024;

/// Tombstones take this fraction of `maxmemory` at most. Their age is checked once in so many milliseconds.
const PART_FOR_TOMBSTONES: u64 = 32;
const TOMBSTONES_PERIOD_MS: u64 = 10 * 60 * 1000;

/// About how many keys or elements one step of a sweep visits.
const SWEEP: usize = 100;

/// For how long steps follow in a period while they find something: usually, and while the records are beyond their bytes.
const SWEEP_TIME: Duration = Duration::from_millis(2);
const URGENT_SWEEP_TIME: Duration = Duration::from_millis(25);

/// What a node knows of the active-active sites.
#[derive(Debug, Default)]
pub(in crate::server) struct Sites {
    pub(in crate::server) writer: Site,
    /// The operator has said that this is such a site.
    pub(super) is_wished: bool,
    pub(super) peers: Vec<String>,
    pub(super) heard: Heard,
    pub(super) merged_slots: u64,
    /// The last command that wrote, which saves most look-ups of its row.
    last: Option<(&'static CommandSpec, &'static Details)>,
}

impl Sites {
    /// Runs a client's write: see [`Site::write`].
    pub(in crate::server) fn write(
        &mut self,
        ctx: &mut Ctx<'_>,
        spec: &'static CommandSpec,
        handler: DataHandler,
        args: Args<'_>,
    ) -> CommandResult {
        self.last.take_if(|(last, _)| !std::ptr::eq(*last, spec));
        let (_, details) = *self.last.get_or_insert_with(|| (spec, table::details(spec)));
        self.writer.write(ctx, (spec.keys, details), handler, args)
    }

    fn take_wish(&mut self, settings: &Settings) {
        let [site, primary, _] = DIRECTIVES;
        self.is_wished = settings.text(MODE_DIRECTIVE) == ACTIVE_ACTIVE;
        let peers = settings.text(PEERS_DIRECTIVE).split(',').filter(|peer| !peer.is_empty());
        self.peers = peers.map(str::to_owned).collect();
        let is_primary = settings.text(primary) == settings.text(site);
        self.writer.primary = (!is_primary).then(|| settings.text(primary).to_owned());
        self.writer.awaits_primary = false;
    }

    /// An empty site without peers may replace a lost one, and be about to get them. So it has heard all only once it has keys.
    fn has_heard_all(&self, has_keys: bool) -> bool {
        match self.peers.as_slice() {
            [] => self.is_wished && has_keys,
            peers => peers.iter().all(|peer| self.heard.sites.contains_key(peer)),
        }
    }

    /// Up to when this site has the writes of all others; 0 if that is not known.
    pub(super) fn heard_ms(&self, now: u64) -> u64 {
        let times = self.peers.iter().map(|peer| self.heard.sites.get(peer).copied().unwrap_or(0));
        times.min().unwrap_or(if self.writer.awaits_primary { 0 } else { now })
    }
}

impl Server {
    /// Whether the operator has made this a node of an active-active site.
    pub(crate) fn is_active_site(&self) -> bool {
        self.replication.sites.is_wished
    }

    /// How many slots were merged from a copy of another site since the node started.
    pub(crate) fn merged_slots(&self) -> u64 {
        self.replication.sites.merged_slots
    }

    /// Takes in the operator's directives.
    pub(super) fn take_active_wish(&mut self) {
        // What the site has written without peers needs none of the new ones.
        self.mark_caught_up();
        self.replication.sites.take_wish(&self.config.settings);
        self.replication.reader.peers.retain(|peer, _| self.replication.sites.peers.contains(peer));
        self.activate();
        self.review_caught_up();
    }

    /// The slots of this shard, unless they have all [caught up](kv_crdt::Update::CaughtUp).
    fn slots_to_catch_up(&self) -> Option<&SlotSet> {
        let slots = &self.routing.config()?.slots;
        (self.keyspace.is_active() && !active::have_caught_up(&self.keyspace, slots)).then_some(slots)
    }

    fn review_caught_up(&mut self) {
        self.replication.sites.writer.awaits_peers =
            !self.replication.sites.peers.is_empty() && self.slots_to_catch_up().is_some();
    }

    /// Notes in the data that this shard has had the writes of all sites, if that is so. Failovers, restarts and moves keep that.
    pub(super) fn mark_caught_up(&mut self) {
        let has_all = self.replication.sites.has_heard_all(!self.keyspace.is_empty());
        if let Some(slots) = self.slots_to_catch_up().filter(|_| has_all && self.may_originate()) {
            let mut updates = Updates::default();
            updates.push_caught_up(slots);
            self.take_updates(Cause::Client, &updates);
        }
        self.review_caught_up();
    }

    /// Makes the data active-active, if it is to be and is empty. Replicas follow their stream.
    fn activate(&mut self) {
        let leads = self.replication.link.is_none() && self.storage.loading().is_none();
        if self.is_active_site() && leads && !self.keyspace.is_active() && self.keyspace.is_empty() {
            notice!("This node belongs to an active-active site");
            self.keyspace.activate();
        }
    }

    /// Called when this node leads under a new config.
    pub(super) fn lead_active_site(&mut self) {
        self.activate();
        // What was heard may have been of other slots, or of data that a failover has lost.
        self.replication.sites.heard = Heard::default();
        self.review_caught_up();
        if self.is_active_site() && self.replication.reader.peers.is_empty() {
            // After a failover the peers need a moment to find this node.
            self.keep_stream_for(Purpose::Site, self.log.history().backlog.start());
        }
    }

    /// Fails if an active-active site does not run this write here, whatever its keys hold.
    #[cold]
    pub(in crate::server) fn check_merge(&self, spec: &CommandSpec, args: Args<'_>) -> CommandResult {
        self.replication.sites.writer.check(table::details(spec), args)
    }

    /// Adds what this master has written to the stream.
    pub(in crate::server) fn replicate_written(&mut self, cause: Cause) {
        if self.replication.sites.writer.written.is_empty() {
            return;
        }
        let written = std::mem::take(&mut self.replication.sites.writer.written);
        let replicate = |server: &mut Self| {
            for (key, update) in written.iter() {
                server.replicate(cause, 0, &[COMMAND.as_bytes(), key, update]);
            }
        };
        if written.len() > 1 {
            self.atomically(replicate)
        } else {
            replicate(self)
        }
        self.stats.dirty += u64::from(self.execution.effects().dirty() == 0);
        self.replication.sites.writer.written = written;
        self.replication.sites.writer.written.clear();
    }

    /// Applies an update, and adds it to the stream.
    pub(super) fn take_update(&mut self, cause: Cause, key: &[u8], update: &[u8]) -> Result<(), String> {
        let words = [COMMAND.as_bytes(), key, update];
        self.execute_silently(0, Args::new(&words))?;
        self.replicate(cause, 0, &words);
        Ok(())
    }

    /// Evicts a key that another site has written, and that [may have lost](active::may_have_lost) against an evicted value.
    pub(super) fn evict_again(&mut self, db: usize, key: &[u8]) {
        if let Some(policy) = self.tunables.eviction_policy
            && self.replication.sites.writer.evict_key(&mut self.keyspace, policy, db, key)
        {
            self.note_eviction(db, key);
        }
    }

    /// Applies updates that this node has made, which therefore cannot fail.
    pub(in crate::server) fn take_updates(&mut self, cause: Cause, updates: &Updates) {
        updates.iter().for_each(|(key, update)| _ = self.take_update(cause, key, update));
    }

    /// Does some upkeep in the slots of this shard, and replicates it.
    fn upkeep<R>(&mut self, work: impl FnOnce(&mut Site, &mut Ctx<'_>, &SlotSet) -> R) -> Option<R> {
        if !self.may_originate() {
            return None;
        }
        // A node without an operator may have loaded the file of a site.
        let all = (!self.routing.is_managed()).then(SlotSet::all);
        let slots = all.as_ref().or_else(|| Some(&self.routing.config()?.slots))?;
        let (sites, now) = (&mut self.replication.sites, self.clock.unix_ms);
        sites.writer.heard_ms = sites.heard_ms(now).max(now.saturating_sub(LONGEST_WAIT_MS));
        let (mut void, mut effects) = Default::default();
        let ctx = &mut Ctx {
            keyspace: &mut self.keyspace,
            db: 0,
            now: self.clock.unix_ms,
            reply: Reply::new(&mut void, Protocol::Resp2),
            effects: &mut effects,
            random: &mut self.random,
            settings: &self.settings,
        };
        let result = work(&mut self.replication.sites.writer, ctx, slots);
        self.keyspace.settle_touched(true);
        self.replicate_written(Cause::Expiry);
        self.replicate_expired(None);
        Some(result)
    }

    /// Removes some expired keys. Another site may have prolonged a key, so it stays hidden until all were heard beyond its time.
    pub(in crate::server) fn expire_with_sites(&mut self, budget: usize) -> ExpirySearch {
        let is_short =
            self.memory_limit().is_some_and(|limit| self.counted_memory() > limit - limit / PART_FOR_RESETS);
        let least = if is_short { self.clock.unix_ms.saturating_sub(SHORT_WAIT_MS) } else { 0 };
        let found = self.upkeep(|site, ctx, slots| site.expire(ctx, slots, site.heard_ms.max(least), budget));
        found.unwrap_or(ExpirySearch { round: true, ..ExpirySearch::default() })
    }

    /// Periodic work: forgets the records of removals that no site needs, or that are beyond their bounds.
    pub(in crate::server) fn tend_active_site(&mut self) {
        self.activate();
        if !self.keyspace.is_active() {
            return;
        }
        self.mark_caught_up();
        let oldest = self.clock.unix_ms.saturating_sub(LONGEST_WAIT_MS);
        let room = self.memory_limit().and_then(|limit| usize::try_from(limit / PART_FOR_TOMBSTONES).ok());
        active::forget_tombstones(
            &mut self.keyspace,
            oldest - oldest % TOMBSTONES_PERIOD_MS,
            room.unwrap_or(usize::MAX),
        );
        let most = self.memory_limit().map_or(MOST_RESETS, |limit| limit / PART_FOR_RESETS);
        let began = Instant::now();
        loop {
            let is_urgent = active::resets_memory(&self.keyspace) as u64 > most;
            let (before, time) = if is_urgent { (u64::MAX, URGENT_SWEEP_TIME) } else { (oldest, SWEEP_TIME) };
            let removed = self.upkeep(|site, ctx, slots| {
                site.sweep_resets(ctx, slots, before, SWEEP) + site.sweep_expiries(ctx, slots, SWEEP)
            });
            if removed.unwrap_or(0) == 0 || began.elapsed() >= time {
                break;
            }
        }
    }
}
