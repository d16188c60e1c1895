//! Client writes and background maintenance on the master of an active-active site. [`super::peers`] serves
//! the cross-site replicators.

use std::time::{Duration, Instant};

use kv_crdt::floor::{Prefix, Retirable};
use kv_crdt::lifetime::site_id;
use kv_crdt::note::Note;
use kv_crdt::protocol::COMMAND;
use kv_data::active::{self, Site, Updates};
use kv_data::command::row::{Details, Merge};
use kv_protocol::sites::{ACTIVE_ACTIVE, DIRECTIVES, MODE_DIRECTIVE, PEERS_DIRECTIVE};
use kv_protocol::terms::TermHistory;
use kv_script::Ready;
use kv_types::directive::Settings;
use kv_types::slot::SlotSet;

use super::Replication;
use super::merges::Merges;
use super::progress::PeersProgress;
use super::reader::Purpose;
use crate::command::{Args, CommandError, CommandResult, CommandSpec, Ctx, DataHandler, table};
use crate::keyspace::{ExpirySearch, Keyspace};
use crate::memory::budget;
use crate::notice;
use crate::resp::{Protocol, Reply};
use crate::server::storage::Storage;
use crate::server::write_log::Log;
use crate::server::{Cause, Clients, Routing, Server};

/// How long tombstones and removal records are retained for an unreachable site, in milliseconds.
const LONGEST_WAIT_MS: u64 = 24 * 3600 * 1000;

/// Retention time for expired keys when memory is low, until all sites are upgraded.
const SHORT_WAIT_MS: u64 = 5000;

/// Divisor of `maxmemory` that gives the memory limit for removal records. Without `maxmemory`, the limit is
/// `MAX_RESETS` bytes.
const PART_FOR_RESETS: u64 = 16;
const MAX_RESETS: u64 = 64 * 1024 * 1024;

/// Divisor of `maxmemory` that gives the memory limit for tombstones. Their age is checked every
/// `TOMBSTONES_PERIOD_MS`.
const PART_FOR_TOMBSTONES: u64 = 32;
const TOMBSTONES_PERIOD_MS: u64 = 10 * 60 * 1000;

/// Approximate number of keys or elements visited per sweep step.
const SWEEP: usize = 100;

/// Time budget per cycle for a sweep that keeps finding work. The urgent budget applies while removal records
/// exceed their memory limit.
const SWEEP_TIME: Duration = Duration::from_millis(2);
const URGENT_SWEEP_TIME: Duration = Duration::from_millis(25);

/// Time budget per cycle for writing the removal records of large deleted collections, and for rewriting large
/// collections that another site has expired.
const RESET_TIME: Duration = Duration::from_millis(10);

/// How long a writer ID must have been unused before it is retired, in milliseconds. Release 0.2.0 does not understand
/// floors, so this is also the minimum time for a rollback.
const RETIREMENT_AGE_MS: u64 = 7 * 24 * 3600 * 1000;

/// The number of old writer IDs at which a slot retires them, and the number of slots checked per cycle.
const MIN_RETIRED_IDS: usize = 4;
const RETIREMENT_SLOTS: usize = 512;

/// A node's view of the active-active sites.
#[derive(Debug, Default)]
pub(crate) struct ActiveActive {
    pub(in crate::server) writer: Site,
    /// The operator has configured this site as active-active.
    pub(super) is_configured: bool,
    pub(super) peers: Vec<String>,
    pub(super) peers_progress: PeersProgress,
    /// Whether this node has switched an empty keyspace to active-active mode, so that no data was written by an
    /// earlier release.
    is_new: bool,
    /// Whether a recent restart may have lost writes, and this master has not heard from all peers yet.
    may_lack_own_writes: bool,
    /// Whether the shard has replicated from `spec.source`, which may be an active-active site.
    had_source: bool,
    pub(super) merged_slots: u64,
    pub(crate) merges: Merges,
    /// The last write command, cached to avoid most command table lookups.
    last: Option<(&'static CommandSpec, &'static Details)>,
}

impl ActiveActive {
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

    fn load_site_settings(&mut self, settings: &Settings) {
        let [site, primary, _] = DIRECTIVES;
        self.is_configured = settings.text(MODE_DIRECTIVE) == ACTIVE_ACTIVE;
        let peers = settings.text(PEERS_DIRECTIVE).split(',').filter(|peer| !peer.is_empty());
        self.peers = peers.map(str::to_owned).collect();
        let is_primary = settings.text(primary) == settings.text(site);
        self.writer.primary = (!is_primary).then(|| settings.text(primary).to_owned());
        self.writer.awaits_primary = false;
        self.writer.id = site_id(settings.text(site));
    }

    /// Whether this site has heard from all its peers. An empty site without peers may be replacing a lost
    /// site and about to be given peers, so it qualifies only once it has keys.
    fn has_heard_all(&self, has_keys: bool) -> bool {
        match self.peers.as_slice() {
            [] => self.is_configured && has_keys,
            peers => peers.iter().all(|peer| self.peers_progress.heard_ms(peer).is_some()),
        }
    }

    /// The time up to which this site has received the writes of all other sites, or 0 if unknown.
    pub(super) fn heard_ms(&self, now: u64) -> u64 {
        let times = self.peers.iter().map(|peer| self.peers_progress.heard_ms(peer).unwrap_or(0));
        times.min().unwrap_or(if self.writer.awaits_primary { 0 } else { now })
    }

    /// Whether the operator has configured this node as part of an active-active site.
    pub(crate) fn is_enabled(&self) -> bool {
        self.is_configured
    }

    /// Number of slots merged from another site's copy since the node started.
    pub(crate) fn merged_slots(&self) -> u64 {
        self.merged_slots
    }

    /// Whether this is an ordinary cluster that has stopped replicating from `spec.source`. Must be called periodically.
    fn has_taken_over(&mut self, routing: &Routing) -> bool {
        let has_source = routing.config().is_some_and(|config| config.source.is_some());
        self.had_source |= has_source;
        self.had_source && !has_source && !self.is_configured
    }

    /// Called when this node becomes the master. After a restart from old files, the other sites may know a writer ID that
    /// this shard does not. Reusing that ID would make them delete its writes, and too few IDs have the prefix to risk that.
    pub(in crate::server) fn on_promotion(&mut self, terms: &TermHistory, now_ms: u64) {
        self.may_lack_own_writes = terms.has_lossy_restart_since(now_ms.saturating_sub(LONGEST_WAIT_MS));
    }

    fn review_caught_up(&mut self, keyspace: &Keyspace, routing: &Routing) {
        self.may_lack_own_writes &= !self.has_heard_all(!keyspace.is_empty());
        let is_behind = slots_to_catch_up(keyspace, routing).is_some();
        self.writer.awaits_peers = !self.peers.is_empty() && is_behind;
        // Otherwise, this shard may have lost data, and other sites may have writer IDs that it does not know.
        let knows_writers =
            !is_behind && !self.may_lack_own_writes && (self.writer.awaits_primary || !self.peers.is_empty());
        self.writer.prefix = own_prefix(routing).filter(|_| knows_writers);
    }

    /// The writer IDs for which this master has all writes that any site has. A site without peers retires nothing, because
    /// it cannot check that.
    fn retirable(&self, routing: &Routing, now: u64) -> Option<Retirable> {
        let prefix = own_prefix(routing).filter(|_| !self.peers.is_empty())?;
        let before_ms = self.heard_ms(now).min(now).checked_sub(RETIREMENT_AGE_MS)?;
        Some(Retirable { prefix, before_ms, min_ids: MIN_RETIRED_IDS })
    }

    /// The error for the first write of a script that names a command that only the primary site may run.
    #[cold]
    pub(in crate::server) fn refusal_of_script(&self, script: &Ready) -> Option<String> {
        let canonical = |word: &[u8]| table::lookup(word).map(|spec| spec.name);
        let names = (!self.writer.is_primary()).then(|| script.named_commands(canonical))?;
        let mut commands = names.iter().filter_map(|name| table::lookup(name.as_bytes()));
        let is_for_primary = |spec| matches!(table::details(spec).merge, Some(Merge::Primary));
        let spec = commands.find(|spec| spec.has_keys() && is_for_primary(spec))?;
        let error = self.check_merge(spec, Args::new(&[])).err()?;
        Some(format!("{error} (the script uses {})", spec.name.to_ascii_uppercase()))
    }

    /// Fails if this write is not allowed at this active-active site, regardless of what its keys contain.
    #[cold]
    pub(in crate::server) fn check_merge(&self, spec: &CommandSpec, args: Args<'_>) -> CommandResult {
        self.writer.check(table::details(spec), args)
    }
}

impl Replication {
    /// Switches an empty keyspace to active-active mode if the site is configured for it. Replicas switch
    /// through the replication stream.
    fn activate_keyspace(&mut self, keyspace: &mut Keyspace, routing: &Routing, storage: &Storage) {
        let has_source = routing.config().is_some_and(|config| config.source.is_some());
        let leads = self.link.is_none() && storage.loading().is_none() && !has_source;
        if self.active.is_enabled() && leads && !keyspace.is_active() && keyspace.is_empty() {
            notice!("This node belongs to an active-active site");
            keyspace.activate();
            self.active.is_new = true;
        }
    }

    /// Called when this node is the master in a new configuration.
    pub(in crate::server) fn lead_active_site(
        &mut self,
        keyspace: &mut Keyspace,
        log: &Log,
        routing: &Routing,
        storage: &Storage,
        now: Instant,
    ) {
        self.activate_keyspace(keyspace, routing, storage);
        self.active.writer.restart_conversion();
        // Earlier progress may refer to other slots, or to data lost in a failover.
        self.active.peers_progress.reset();
        self.active.review_caught_up(keyspace, routing);
        if self.active.is_enabled() && self.reader.peers.is_empty() {
            // After a failover the peers need a moment to find this node.
            self.reader.keep(Purpose::Site, log.history().backlog.start(), now);
        }
    }
}

/// Whether all connected replicas understand the updates of the current release.
pub(super) fn are_replicas_upgraded(clients: &Clients) -> bool {
    clients.feeds().all(|(replica, _)| replica.can_stage)
}

fn own_prefix(routing: &Routing) -> Option<Prefix> {
    Some(Prefix::of_cluster(&routing.config()?.uid.0))
}

/// The slots of this shard, unless they have all [caught up](kv_crdt::Update::CaughtUp).
fn slots_to_catch_up<'a>(keyspace: &Keyspace, routing: &'a Routing) -> Option<&'a SlotSet> {
    let slots = &routing.config()?.slots;
    (keyspace.is_active() && !active::have_caught_up(keyspace, slots)).then_some(slots)
}

impl Server {
    /// Applies the operator's site directives. The site record is only removed by directives that arrive after it.
    pub(crate) fn apply_site_directives(&mut self) {
        // Data written while the site had no peers does not depend on the new peers.
        self.mark_caught_up();
        self.replication.active.load_site_settings(&self.config.settings);
        self.replication.reader.peers.retain(|peer, _| self.replication.active.peers.contains(peer));
        self.replication.activate_keyspace(&mut self.keyspace, &self.routing, &self.storage);
        self.replication.active.review_caught_up(&self.keyspace, &self.routing);
        self.review_upgrade();
        self.replication
            .site
            .load_site_settings(&self.config.settings, self.replication.active.is_configured);
        self.replication.site.save_role(&self.config, &self.storage);
        self.review_waiting();
    }

    /// If this shard has caught up with all sites, records that in the data itself, so that it survives
    /// failovers, restarts and slot migrations.
    pub(super) fn mark_caught_up(&mut self) {
        let has_all = self.replication.active.has_heard_all(!self.keyspace.is_empty());
        if let Some(slots) =
            slots_to_catch_up(&self.keyspace, &self.routing).filter(|_| has_all && self.may_originate())
        {
            let mut updates = Updates::default();
            updates.push_caught_up(slots);
            self.take_updates(Cause::Client, &updates);
        }
        self.replication.active.review_caught_up(&self.keyspace, &self.routing);
    }

    /// Records in the data whether all sites are [upgraded](active::is_upgraded), so that a restart during a network
    /// partition does not change the rules.
    pub(super) fn review_upgrade(&mut self) {
        let sites = &self.replication.active;
        let is_assumed = sites.is_new || (sites.is_configured && sites.peers.is_empty());
        let Some(wanted) = sites.peers_progress.are_upgraded.or(is_assumed.then_some(true)) else { return };
        if self.keyspace.is_active()
            && wanted != active::is_upgraded(&self.keyspace)
            && (!wanted || are_replicas_upgraded(&self.clients))
            && self.may_originate()
        {
            notice!(
                "{}",
                if wanted { "All sites run a current release" } else { "A site runs an earlier release" }
            );
            _ = self.take_update(Cause::Client, b"", &Note::Upgraded(wanted).to_update());
        }
    }

    /// Called before `FLUSHDB` or `FLUSHALL`. Fails if the flush would not reach all of this shard's data.
    #[cold]
    pub(in crate::server) fn prepare_site_flush(&mut self) -> CommandResult {
        if self.shard.moves.is_exporting() || !self.shard.moves.imports().is_empty() {
            return Err(CommandError::text(
                "TRYAGAIN An active-active site cannot be flushed during a slot migration",
            ));
        }
        if !are_replicas_upgraded(&self.clients) {
            return Err(CommandError::text(
                "TRYAGAIN An active-active site cannot be flushed while a replica runs an earlier release",
            ));
        }
        self.replication.active.merges.abort_all();
        Ok(())
    }

    /// Appends the updates produced by this master's writes to the replication stream.
    pub(in crate::server) fn replicate_written(&mut self, cause: Cause) {
        if self.replication.active.writer.written.is_empty() {
            return;
        }
        let written = std::mem::take(&mut self.replication.active.writer.written);
        let replicate = |server: &mut Self| {
            for (key, update) in written.iter() {
                server.replication.active.merges.observe(&server.keyspace, key, update);
                server.replicate(cause, 0, &[COMMAND.as_bytes(), key, update]);
            }
        };
        if written.len() > 1 {
            self.atomically(replicate)
        } else {
            replicate(self)
        }
        self.stats.dirty += u64::from(self.execution.effects().dirty() == 0);
        self.replication.active.writer.written = written;
        self.replication.active.writer.written.clear();
    }

    /// Applies an update, and adds it to the stream.
    pub(super) fn take_update(&mut self, cause: Cause, key: &[u8], update: &[u8]) -> Result<(), String> {
        let words = [COMMAND.as_bytes(), key, update];
        self.execute_silently(0, Args::new(&words))?;
        self.replication.active.merges.observe(&self.keyspace, key, update);
        self.replicate(cause, 0, &words);
        Ok(())
    }

    /// Applies locally generated updates, which cannot fail.
    pub(in crate::server) fn take_updates(&mut self, cause: Cause, updates: &Updates) {
        updates.iter().for_each(|(key, update)| _ = self.take_update(cause, key, update));
    }

    /// Runs a maintenance task on this shard's slots and replicates its changes.
    pub(super) fn upkeep<R>(
        &mut self,
        work: impl FnOnce(&mut Site, &mut Ctx<'_>, &SlotSet) -> R,
    ) -> Option<R> {
        if !self.may_originate() {
            return None;
        }
        // An unmanaged node may have loaded a file written by an active-active site.
        let all = (!self.routing.is_managed()).then(SlotSet::all);
        let slots = all.as_ref().or_else(|| Some(&self.routing.config()?.slots))?;
        let (sites, now) = (&mut self.replication.active, self.clock.unix_ms);
        sites.writer.received_ms = sites.heard_ms(now);
        sites.writer.heard_ms = sites.writer.received_ms.max(now.saturating_sub(LONGEST_WAIT_MS));
        let (mut void, mut effects) = Default::default();
        let ctx = &mut Ctx {
            keyspace: &mut self.keyspace,
            db: 0,
            now: self.clock.unix_ms,
            reply: Reply::new(&mut void, Protocol::Resp2).budgeted(budget::check_incoming, false),
            effects: &mut effects,
            random: &mut self.random,
            settings: &self.settings,
        };
        let result = work(&mut self.replication.active.writer, ctx, slots);
        self.keyspace.settle_touched(true);
        self.replicate_written(Cause::Expiry);
        self.replicate_expired(None);
        Some(result)
    }

    /// Removes a batch of expired keys. Sites that are not upgraded would lose a key whose TTL they have extended, so
    /// the key is then only hidden until the writes of all sites have been received up to its expiry time.
    pub(in crate::server) fn expire_with_sites(&mut self, budget: usize) -> ExpirySearch {
        let is_short = self
            .storage
            .memory_limit(&self.tunables)
            .is_some_and(|limit| self.footprint().counted() > limit - limit / PART_FOR_RESETS);
        let least = if is_short { self.clock.unix_ms.saturating_sub(SHORT_WAIT_MS) } else { 0 };
        let found = self.upkeep(|site, ctx, slots| {
            let is_upgraded = active::is_upgraded(ctx.keyspace);
            let before = if is_upgraded {
                ctx.now.saturating_sub(site.expiry_delay_ms)
            } else {
                site.heard_ms.max(least)
            };
            site.expire(ctx, slots, before, budget)
        });
        found.unwrap_or(ExpirySearch { round: true, ..ExpirySearch::default() })
    }

    /// Called periodically to discard removal records that no site needs, or that exceed the age or memory
    /// limit.
    pub(in crate::server) fn tick_active_site(&mut self) {
        self.replication.activate_keyspace(&mut self.keyspace, &self.routing, &self.storage);
        let has_taken_over = self.replication.active.has_taken_over(&self.routing);
        if !self.keyspace.is_active() {
            return;
        }
        if has_taken_over && self.may_originate() && are_replicas_upgraded(&self.clients) {
            notice!("The data was taken over from an active-active site: discarding the site's metadata");
            _ = self.take_update(Cause::Client, b"", &Note::Leave.to_update());
            return;
        }
        self.step_conversion();
        self.mark_caught_up();
        self.review_upgrade();
        let (sites, now) = (&mut self.replication.active, self.clock.instant);
        sites.writer.expiry_delay_ms = sites.peers_progress.expiry_delay_ms;
        sites.writer.has_lossless_peer = !sites.peers.is_empty() && !sites.peers_progress.all_evict;
        sites.writer.is_catching_up =
            sites.peers.iter().any(|peer| sites.peers_progress.is_catching_up(peer, now));
        if self.replication.link.is_some() {
            self.replication.active.writer.discard_removed(&mut self.keyspace);
        }
        let mut unfinished = active::unfinished_merges(&self.keyspace);
        if !self.shard.moves.imports().is_empty() {
            unfinished = SlotSet::default(); // an arriving slot is not owned yet, but must keep its state
        }
        for slot in self.replication.active.merges.expire(&unfinished, self.clock.instant) {
            let updates = self.upkeep(|site, ctx, own| site.abandon_merge(ctx, slot, own.contains(slot)));
            self.take_updates(Cause::Expiry, &updates.unwrap_or_default());
        }
        if !self.is_moving()
            && are_replicas_upgraded(&self.clients)
            && let Some(retirable) = self.replication.active.retirable(&self.routing, self.clock.unix_ms)
        {
            self.upkeep(|site, ctx, slots| site.retire_writers(ctx, slots, retirable, RETIREMENT_SLOTS));
        }
        let began = Instant::now();
        while began.elapsed() < RESET_TIME && self.upkeep(Site::reset_removed) == Some(true) {}
        while began.elapsed() < 2 * RESET_TIME && self.upkeep(Site::continue_rescue) == Some(true) {}
        let oldest = self.clock.unix_ms.saturating_sub(LONGEST_WAIT_MS);
        let room = self
            .storage
            .memory_limit(&self.tunables)
            .and_then(|limit| usize::try_from(limit / PART_FOR_TOMBSTONES).ok());
        active::forget_tombstones(
            &mut self.keyspace,
            oldest - oldest % TOMBSTONES_PERIOD_MS,
            room.unwrap_or(usize::MAX),
        );
        let max =
            self.storage.memory_limit(&self.tunables).map_or(MAX_RESETS, |limit| limit / PART_FOR_RESETS);
        let began = Instant::now();
        loop {
            let is_urgent = active::resets_memory(&self.keyspace) as u64 > max;
            let (before, time) = if is_urgent { (u64::MAX, URGENT_SWEEP_TIME) } else { (oldest, SWEEP_TIME) };
            let removed = self.upkeep(|site, ctx, slots| {
                site.sweep_resets(ctx, slots, before, SWEEP)
                    + site.sweep_expiries(ctx, slots, SWEEP)
                    + site.sweep_losers(ctx, slots, SWEEP)
            });
            if removed.unwrap_or(0) == 0 || began.elapsed() >= time {
                break;
            }
        }
    }
}
