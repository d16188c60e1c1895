//! Lets a shard's master replicate from a running Redis or Valkey server (`spec.source`) until the user cuts
//! over.
//!
//! The master forwards the source's stream to its replicas unchanged, and clients can read. The master writes
//! no barrier and no data, so the stream carries no epoch of its own, and any node in the shard can take over
//! replicating from the source.

use std::time::{Duration, Instant};

use kv_protocol::backup::orders::{is_migration, is_restore};
use kv_protocol::continuity::{CopyOrigin, DECISION_DIRECTIVE, Decision, copy_id};
use kv_protocol::control::NodeState;
use kv_protocol::shard::ShardConfig;
use kv_types::slot::SlotSet;
use kv_types::source::{Following, Source};

use super::Replication;
use crate::config::Config;
use crate::keyspace::Keyspace;
use crate::memory::budget;
use crate::outside::{Address, Login};
use crate::replication::{Capacity, NO_SPACE, ParentLink, SourceCheck, Stage};
use crate::server::write_log::Log;
use crate::server::{Clock, Event, Mailbox, Refusal, Routing, Server, Stats};
use crate::source::{HELD, News, Seen, Watch, Watched};
use crate::tls::Identity;
use crate::{notice, warning};

/// Safety margin: the data stops counting as complete this long before the source's write pause expires.
const MARGIN: Duration = Duration::from_secs(3);

/// Retry delay after a failed cutover.
const RETRY: Duration = Duration::from_secs(1);

/// State of a master that replicates from a source.
#[derive(Debug)]
pub struct Adoption {
    source: Source,
    watched: Watched,
    watch: Watch,
    seen: Option<Seen>,
    /// The problem last reported by the thread that monitors the source.
    problem: Option<String>,
    /// Why and when the last cutover failed.
    failed: Option<(String, Instant)>,
    cut_over: Option<CutOver>,
    /// Earliest time for the next cutover attempt.
    retry_at: Instant,
    /// The copied bytes that the source has lost in failovers.
    discarded_bytes: u64,
    capacity: Capacity,
}

/// A cutover in progress.
#[derive(Debug)]
struct CutOver {
    until: Instant,
    /// The end of the source's stream; `None` until the source has reported it.
    end: Option<Seen>,
}

impl Adoption {
    /// The source being replicated.
    pub(in crate::server) fn source(&self) -> &Source {
        &self.source
    }

    /// Whether the source is an external server, rather than `kv-backup` with a restore or a routed copy.
    fn is_direct(&self) -> bool {
        !is_restore(&self.source) && !is_migration(&self.source)
    }

    /// Aborts a failed cutover and lets writes resume on the source.
    fn give_up(&mut self, problem: String, now: Instant) {
        warning!("Cutover from {} failed: {problem}", self.source);
        self.cut_over = None;
        self.failed = Some((problem, now));
        self.retry_at = now + RETRY;
        self.watch.go_on();
    }
}

impl Config {
    /// The TLS identity that this node presents to the source, if the source uses TLS.
    pub(super) fn source_identity(&self, source: &Source) -> Option<Identity> {
        source.tls.as_ref().map(|_| Identity::to_source(&self.settings))
    }

    /// Whether the user has made this decision about the data that this node has now.
    fn has_decision(&self, decision: Decision, log: &Log) -> bool {
        decision.is_in(self.settings.text(DECISION_DIRECTIVE), &copy_id(&log.history().replid))
    }
}

impl Replication {
    fn watch_source(
        &mut self,
        config: &Config,
        mailbox: &Mailbox,
        routing: &Routing,
        source: Source,
        now: Instant,
    ) {
        let (watched, mailbox, of) = (watched(config, routing, &source), mailbox.clone(), source.clone());
        let notify = move |news| mailbox.send(Event::Source(of.clone(), news));
        match Watch::start(watched.clone(), notify) {
            Ok(watch) => {
                let retry_at = now;
                self.adoption = Some(Adoption {
                    source,
                    watched,
                    watch,
                    seen: None,
                    problem: None,
                    failed: None,
                    cut_over: None,
                    retry_at,
                    discarded_bytes: 0,
                    capacity: Capacity::default(),
                });
            }
            Err(error) => warning!("Cannot start a thread to watch the source: {error}"),
        }
    }

    /// Stops replicating from the source, if any. `complete` means that the cutover succeeded and all of the
    /// source's data has arrived.
    pub(in crate::server) fn leave_source(&mut self, complete: bool) {
        let Some(adoption) = self.adoption.take() else { return };
        self.origin = CopyOrigin::default();
        if complete {
            notice!("Cut over from {}: no longer replicating from it", adoption.source);
            adoption.watch.end();
        }
    }

    /// The source that this master replicates from, or `None` if the shard is independent.
    pub(crate) fn source<'a>(&self, routing: &'a Routing) -> Option<&'a Source> {
        self.adoption.as_ref()?;
        let config = routing.config().filter(|_| routing.state() == NodeState::Master)?;
        config.source.as_ref()
    }

    /// The copied bytes that the source has lost in failovers, or `None` without a source.
    pub(crate) fn source_discarded_bytes(&self) -> Option<u64> {
        self.adoption.as_ref().map(|adoption| adoption.discarded_bytes)
    }

    /// Remembers the source that the current connection attempt has attached to.
    pub(super) fn note_origin(&mut self, log: &Log) {
        if let Some(Stage::Attaching(attach) | Stage::Syncing(attach)) =
            self.link.as_ref().map(|link| &link.stage)
            && let Some(adoption) = &mut self.adoption
        {
            let missing = attach.missing_at_source();
            if missing > 0 {
                warning!("The source has failed over without {missing} bytes of its stream: discarding them");
                adoption.discarded_bytes += missing;
            }
            let (run_id, replid) = (attach.source_run_id().to_owned(), log.history().replid.clone());
            self.origin = CopyOrigin { run_id, replid, ..CopyOrigin::default() };
        }
    }

    /// Handles a report from the thread that monitors the source.
    pub(in crate::server) fn on_source(&mut self, of: &Source, news: News, stats: &mut Stats, now: Instant) {
        let Some(adoption) = self.adoption.as_mut().filter(|adoption| adoption.source == *of) else {
            return;
        };
        match news.seen {
            Ok(seen) => {
                if let Some(cut_over) = adoption.cut_over.as_mut().filter(|_| news.final_look) {
                    (cut_over.end, adoption.failed) = (Some(seen.clone()), None);
                }
                (adoption.seen, adoption.problem) = (Some(seen), None);
            }
            Err(problem) if news.final_look => adoption.give_up(problem, now),
            Err(problem) => {
                // The link's last error may advise a restart, which is unsafe until the source has been checked again.
                if adoption.seen.is_some()
                    && adoption.is_direct()
                    && !stats.last_link_error.is_empty()
                    && let Some(link) = &mut self.link
                {
                    stats.last_link_error.clone_from(&problem);
                    link.held_back = link.held_back.min(now);
                }
                (adoption.seen, adoption.problem) = (None, Some(problem));
            }
        }
    }

    /// `KV CUTOVER`: pauses writes on the source and fetches its final offset. [`Server::check_cut_over`]
    /// then verifies that the whole stream has arrived. Fails if this node has no source.
    pub(crate) fn begin_cut_over(
        &mut self,
        keyspace: &Keyspace,
        routing: &Routing,
        clock: Clock,
    ) -> Result<(), Refusal> {
        if self.source(routing).is_none() {
            return Err(Refusal::NoSource);
        }
        let (now, has_own_keys) = (clock.instant, has_only_own_keys(keyspace, routing));
        if let Some(adoption) = &mut self.adoption
            && has_own_keys
            && adoption.cut_over.is_none()
            && now >= adoption.retry_at
        {
            notice!("Starting cutover from {}", adoption.source);
            adoption.cut_over = Some(CutOver { until: now + HELD - MARGIN, end: None });
            adoption.watch.cut_over(adoption.source.writers);
        }
        Ok(())
    }

    /// Whether all of the source's data has arrived and belongs to this shard, and writes on the source are
    /// still paused. If the user has abandoned the source, the data that has arrived is enough.
    fn is_cutover_complete(
        &self,
        config: &Config,
        keyspace: &Keyspace,
        log: &Log,
        routing: &Routing,
        now: Instant,
    ) -> bool {
        let Some(Adoption { source, cut_over, .. }) = &self.adoption else { return false };
        let streams = self.link.as_ref().is_some_and(|link| link.client().is_some());
        // A source that has returned is cut over from as usual. The migrator's stream continues without a source.
        let is_abandoned = (!streams || is_migration(source)) && config.has_decision(Decision::Abandon, log);
        let has_all = streams
            && cut_over.as_ref().filter(|cut_over| now < cut_over.until).is_some_and(|cut_over| {
                cut_over
                    .end
                    .as_ref()
                    .is_some_and(|end| end.replid == log.history().replid && end.offset <= log.offset())
            });
        (has_all || is_abandoned) && has_only_own_keys(keyspace, routing)
    }

    /// Called periodically to pick up a changed password and to abort a cutover that cannot succeed.
    pub(in crate::server) fn tick_adoption(
        &mut self,
        config: &Config,
        keyspace: &Keyspace,
        routing: &Routing,
        clock: Clock,
    ) {
        let Some(watched) = self.adoption.as_ref().map(|adoption| watched(config, routing, &adoption.source))
        else {
            return;
        };
        let (now, strays) = (clock.instant, stray_keys(keyspace, routing));
        let Some(adoption) = &mut self.adoption else { return };
        if let Some(problem) = strays.filter(|_| adoption.cut_over.is_some()) {
            adoption.give_up(problem, now);
            adoption.failed = None; // stray keys are reported anyway for as long as they exist
        }
        if adoption.watched != watched {
            if adoption.cut_over.is_some() {
                // Reconnecting would lift the source's write pause.
                adoption
                    .give_up("the source's connection settings changed during the cutover".to_owned(), now);
            }
            adoption.watched.clone_from(&watched);
            adoption.watch.go(watched);
        }
        if adoption.cut_over.as_ref().is_some_and(|cut_over| now >= cut_over.until) {
            adoption.give_up("timed out waiting for the source's remaining data".to_owned(), now);
        }
        let stale = |since: Instant| now.saturating_duration_since(since) > 2 * HELD;
        adoption.failed.take_if(|(_, since)| stale(*since));
    }
}

fn watched(config: &Config, routing: &Routing, source: &Source) -> Watched {
    let hosts = vec![(source.host.clone(), source.port)];
    let login = Login::configured(&config.settings);
    Watched {
        address: Address { hosts, login, tls: config.source_identity(source) },
        slots: routing.config().map(|config| config.slots.clone()).unwrap_or_default(),
    }
}

/// Whether all keys are known to be in this shard's slots. This cannot be determined while key groups are
/// changing.
fn has_only_own_keys(keyspace: &Keyspace, routing: &Routing) -> bool {
    routing.check_groups_agreed(keyspace).is_ok() && stray_keys(keyspace, routing).is_none()
}

/// Returns an error message if any keys are outside this shard's slots. No client could read those keys
/// after a cutover.
fn stray_keys(keyspace: &Keyspace, routing: &Routing) -> Option<String> {
    routing.check_groups_agreed(keyspace).ok()?;
    let slots = &routing.config()?.slots;
    let sizes = keyspace.slot_sizes();
    let count: usize = SlotSet::all().without(slots).iter().map(|slot| sizes.keys(slot)).sum();
    let (keys, are) = if count == 1 { ("key", "is") } else { ("keys", "are") };
    (count > 0).then(|| {
        format!(
            "{count} {keys} from the source {are} outside the slots {slots} of this shard and would \
                 be unreachable: if the slots in spec.source.masters are wrong, create a new KvCluster \
                 with empty volumes, since a shard keeps its initial slots; if the server is wrong, \
                 specify the correct one; make sure that spec.keyGroups matches the source's key groups; \
                 otherwise, delete these keys at the source"
        )
    })
}

impl Server {
    /// Starts replicating from a source.
    pub(in crate::server) fn follow_source(&mut self, source: Source) {
        let address = (source.host.clone(), source.port);
        if self.replication.adoption.as_ref().is_none_or(|adoption| adoption.source != source) {
            self.replication.watch_source(
                &self.config,
                &self.mailbox,
                &self.routing,
                source,
                self.clock.instant,
            );
        }
        self.follow(address, None);
    }

    /// What the source must prove before it may replace this node's data. `None` if the upstream is not an external
    /// server: a restore can be repeated, and the migrator checks its source itself.
    pub(super) fn source_check(&self) -> Option<SourceCheck> {
        let Self { replication: Replication { adoption, origin, .. }, config, keyspace, log, .. } = self;
        let adoption = adoption.as_ref().filter(|adoption| adoption.is_direct())?;
        let must_keep = !keyspace.is_empty() && !config.has_decision(Decision::Recopy, log);
        // The history has no ID after a command in the stream was rejected.
        let replid = Some(&log.history().replid).filter(|id| !id.is_empty()).unwrap_or(&origin.replid);
        let (offset, keys) = (Some(log.offset()), Some(keyspace.total() as u64));
        let copy = must_keep.then(|| CopyOrigin { replid: replid.clone(), offset, keys, ..origin.clone() });
        let maxmemory = (!self.storage.spills()).then_some(self.tunables.maxmemory);
        let capacity = adoption.capacity.for_attempt(maxmemory, self.lacks_space_for_source());
        Some(SourceCheck { copy, capacity })
    }

    /// Whether this master has no space for more data from an external source. `kv-backup` checks that itself.
    fn lacks_space_for_source(&self) -> bool {
        if !self.replication.adoption.as_ref().is_some_and(Adoption::is_direct) {
            return false;
        }
        // Buffers do not count. A transaction is buffered until it is complete, and would be sent again after a disconnect.
        let used = self.keyspace.used_memory() as u64 + self.keyspace.cold().bytes as u64;
        let is_full = (1..used).contains(&self.storage.capacity(&self.tunables))
            || (!self.storage.spills() && budget::is_low_after_purge());
        is_full && !self.config.has_decision(Decision::Recopy, &self.log)
    }

    /// Disconnects from the source while there is no space for its writes. If the node only stopped reading, the source
    /// would have to buffer them.
    #[inline]
    pub(in crate::server) fn leave_source_if_full(&mut self) {
        if self.replication.adoption.is_some()
            && self.replication.link.as_ref().and_then(ParentLink::client).is_some()
            && self.lacks_space_for_source()
        {
            self.drop_link();
            self.note_link_error(NO_SPACE);
            // Disconnecting frees buffers, so a container may have space again until the same data arrives.
            if let Some(link) = &mut self.replication.link {
                link.hold_back(self.clock.instant, false);
            }
        }
    }

    /// Rejects a configuration that removes the source while some of the source's data is still missing.
    ///
    /// # Errors
    /// [`Refusal::Incomplete`]
    pub(crate) fn check_cut_over(&mut self, next: &ShardConfig) -> Result<(), Refusal> {
        if self.replication.source(&self.routing).is_none()
            || next.source.is_some()
            || next.master != self.routing.id()
        {
            return Ok(());
        }
        self.drain_link();
        match self.replication.source(&self.routing) {
            Some(source)
                if !self.replication.is_cutover_complete(
                    &self.config,
                    &self.keyspace,
                    &self.log,
                    &self.routing,
                    self.clock.instant,
                ) =>
            {
                Err(Refusal::Incomplete(source.to_string()))
            }
            _ => Ok(()),
        }
    }

    /// Progress of replication from the source, for the node report. `None` if there is no source.
    pub(in crate::server) fn source_report(&self) -> Option<Following> {
        self.replication.source(&self.routing)?;
        let adoption = self.replication.adoption.as_ref()?;
        let streams = self.replication.link.as_ref().is_some_and(|link| link.client().is_some());
        let same = adoption.seen.as_ref().filter(|seen| streams && seen.replid == self.log.history().replid);
        let link_error = &self.stats.last_link_error;
        let of_link = (!streams && !link_error.is_empty()).then(|| link_error.clone());
        Some(Following {
            lag_bytes: same.map(|seen| seen.offset.saturating_sub(self.log.offset())),
            cutting_over: adoption.cut_over.is_some(),
            complete: self.replication.is_cutover_complete(
                &self.config,
                &self.keyspace,
                &self.log,
                &self.routing,
                self.clock.instant,
            ),
            problem: of_link
                .or_else(|| adoption.failed.as_ref().map(|(problem, _)| problem.clone()))
                .or_else(|| adoption.problem.clone())
                .or_else(|| stray_keys(&self.keyspace, &self.routing)),
        })
    }
}
