//! Follows a running Redis or Valkey as the master of a shard (`spec.source`), until the user cuts over.
//!
//! The master passes the source's stream to the replicas unchanged, and clients can read. The master has no epoch of
//! its own in the stream: it writes no barrier and no data. So any node of the shard can follow the source in its
//! place.

use std::time::{Duration, Instant};

use kv_core::control::NodeState;
use kv_core::shard::ShardConfig;
use kv_core::slot::SlotSet;
use kv_core::source::{Following, Source};

use crate::outside::{Address, Login};
use crate::server::{Event, Refusal, Server};
use crate::source::{HELD, News, Seen, Watch, Watched};
use crate::tls::Identity;
use crate::{notice, warning};

/// The data is considered complete only until this long before the source's writers continue.
const MARGIN: Duration = Duration::from_secs(3);

/// The pause after a cut-over that failed.
const RETRY: Duration = Duration::from_secs(1);

/// The state of a master that follows a source.
#[derive(Debug)]
pub struct Adoption {
    source: Source,
    watched: Watched,
    watch: Watch,
    seen: Option<Seen>,
    /// What is wrong according to the watch, which observes the source.
    problem: Option<String>,
    /// Why the last cut-over failed, and when.
    failed: Option<(String, Instant)>,
    cut_over: Option<CutOver>,
    /// No cut-over begins before this time.
    retry_at: Instant,
}

/// A cut-over that is running.
#[derive(Debug)]
struct CutOver {
    until: Instant,
    /// The end of the source's stream; `None` until the source has reported it.
    end: Option<Seen>,
}

impl Adoption {
    /// The source that is followed.
    pub(in crate::server) fn source(&self) -> &Source {
        &self.source
    }

    /// Ends a cut-over that failed. The source's writers can continue.
    fn give_up(&mut self, problem: String, now: Instant) {
        warning!("No cut-over from {}: {problem}", self.source);
        self.cut_over = None;
        self.failed = Some((problem, now));
        self.retry_at = now + RETRY;
        self.watch.go_on();
    }
}

impl Server {
    /// Begins to follow a source.
    pub(in crate::server) fn follow_source(&mut self, source: Source) {
        let address = (source.host.clone(), source.port);
        if self.replication.adoption.as_ref().is_none_or(|adoption| adoption.source != source) {
            self.watch_source(source);
        }
        self.follow(address, None);
    }

    fn watch_source(&mut self, source: Source) {
        let (watched, mailbox, of) = (self.watched(&source), self.mailbox(), source.clone());
        let tell = move |news| mailbox.send(Event::Source(of.clone(), news));
        match Watch::start(watched.clone(), tell) {
            Ok(watch) => {
                let retry_at = self.clock.instant;
                self.replication.adoption = Some(Adoption {
                    source,
                    watched,
                    watch,
                    seen: None,
                    problem: None,
                    failed: None,
                    cut_over: None,
                    retry_at,
                });
            }
            Err(error) => warning!("Cannot start a thread to watch the source: {error}"),
        }
    }

    /// Stops following the source, if there is one. `complete` says that the cut-over succeeded, so all of its data is
    /// here.
    pub(in crate::server) fn leave_source(&mut self, complete: bool) {
        let Some(adoption) = self.replication.adoption.take() else { return };
        if complete {
            notice!("Cut over from {}: it is followed no more", adoption.source);
            adoption.watch.end();
        }
    }

    fn watched(&self, source: &Source) -> Watched {
        let hosts = vec![(source.host.clone(), source.port)];
        let login = Login::configured(&self.config.settings);
        Watched {
            address: Address { hosts, login, tls: self.source_identity(source) },
            slots: self.routing.config().map(|config| config.slots.clone()).unwrap_or_default(),
        }
    }

    /// The TLS identity of this node for the source, if the source uses TLS.
    pub(super) fn source_identity(&self, source: &Source) -> Option<Identity> {
        source.tls.as_ref().map(|_| Identity::to_source(&self.config.settings))
    }

    /// The source that this master follows. `None` if it leads a shard of its own.
    pub(crate) fn source(&self) -> Option<&Source> {
        self.replication.adoption.as_ref()?;
        let config = self.routing.config().filter(|_| self.routing.state() == NodeState::Master)?;
        config.source.as_ref()
    }

    /// Handles a report of the watch.
    pub(in crate::server) fn on_source(&mut self, of: &Source, news: News) {
        let now = self.clock.instant;
        let Some(adoption) = self.replication.adoption.as_mut().filter(|adoption| adoption.source == *of)
        else {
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
            Err(problem) => (adoption.seen, adoption.problem) = (None, Some(problem)),
        }
    }

    /// `KV CUTOVER`: holds the source's writers, and finds out where its stream ends. [`Server::check_cut_over`] then
    /// checks whether all of it is here.
    /// Fails if this node follows no source.
    pub(crate) fn begin_cut_over(&mut self) -> Result<(), Refusal> {
        if self.source().is_none() {
            return Err(Refusal::NoSource);
        }
        let (now, has_own_keys) = (self.clock.instant, self.has_only_own_keys());
        if let Some(adoption) = &mut self.replication.adoption
            && has_own_keys
            && adoption.cut_over.is_none()
            && now >= adoption.retry_at
        {
            notice!("Cut-over from {} begins", adoption.source);
            adoption.cut_over = Some(CutOver { until: now + HELD - MARGIN, end: None });
            adoption.watch.cut_over(adoption.source.writers);
        }
        Ok(())
    }

    /// Whether all keys are in the slots of this shard. That is not known during a change of key groups.
    fn has_only_own_keys(&self) -> bool {
        self.check_groups_agreed().is_ok() && self.stray_keys().is_none()
    }

    /// Says that keys are outside the slots of this shard, if any are. No client could read them after a cut-over.
    fn stray_keys(&self) -> Option<String> {
        self.check_groups_agreed().ok()?;
        let slots = &self.routing.config()?.slots;
        let sizes = self.keyspace.slot_sizes();
        let count: usize = SlotSet::all().without(slots).iter().map(|slot| sizes.keys(slot)).sum();
        let (keys, are) = if count == 1 { ("key", "is") } else { ("keys", "are") };
        (count > 0).then(|| {
            format!(
                "{count} {keys} of it {are} outside the slots {slots} of this shard, where no client would look: if the \
                 slots in spec.source.masters are wrong, create a new KvCluster with empty volumes, since a shard keeps its \
                 first slots; if the server is wrong, name the right one; give spec.keyGroups the groups that the source has; if all \
                 that is right, delete these keys at the source"
            )
        })
    }

    /// Whether all data of the source is here, all of it is this shard's, and the source's writers are still held.
    fn is_complete(&self) -> bool {
        let cut_over = self.replication.adoption.as_ref().and_then(|adoption| adoption.cut_over.as_ref());
        let streams = self.replication.link.as_ref().is_some_and(|link| link.client().is_some());
        streams
            && cut_over.filter(|cut_over| self.clock.instant < cut_over.until).is_some_and(|cut_over| {
                cut_over.end.as_ref().is_some_and(|end| {
                    end.replid == self.log.history().replid && end.offset <= self.log.offset()
                })
            })
            && self.has_only_own_keys()
    }

    /// Refuses a config without the source while data of the source is still missing.
    ///
    /// # Errors
    /// [`Refusal::Incomplete`]
    pub(crate) fn check_cut_over(&mut self, next: &ShardConfig) -> Result<(), Refusal> {
        if self.source().is_none() || next.source.is_some() || next.master != self.routing.id() {
            return Ok(());
        }
        self.drain_link();
        match self.source() {
            Some(source) if !self.is_complete() => Err(Refusal::Incomplete(source.to_string())),
            _ => Ok(()),
        }
    }

    /// Periodic work: reacts to a changed password, and ends a cut-over that cannot succeed.
    pub(in crate::server) fn tend_adoption(&mut self) {
        let Some(watched) = self.replication.adoption.as_ref().map(|adoption| self.watched(&adoption.source))
        else {
            return;
        };
        let (now, strays) = (self.clock.instant, self.stray_keys());
        let Some(adoption) = &mut self.replication.adoption else { return };
        if let Some(problem) = strays.filter(|_| adoption.cut_over.is_some()) {
            adoption.give_up(problem, now);
            adoption.failed = None; // reports tell of such keys for as long as there are any
        }
        if adoption.watched != watched {
            if adoption.cut_over.is_some() {
                // A new login would release the writers.
                adoption.give_up("how to log in to it changed meanwhile".to_owned(), now);
            }
            adoption.watched.clone_from(&watched);
            adoption.watch.go(watched);
        }
        if adoption.cut_over.as_ref().is_some_and(|cut_over| now >= cut_over.until) {
            adoption.give_up("the last of its data did not arrive in time".to_owned(), now);
        }
        let stale = |since: Instant| now.saturating_duration_since(since) > 2 * HELD;
        adoption.failed.take_if(|(_, since)| stale(*since));
    }

    /// The progress with the source, for reports; `None` if this node follows none.
    pub(in crate::server) fn source_report(&self) -> Option<Following> {
        self.source()?;
        let adoption = self.replication.adoption.as_ref()?;
        let streams = self.replication.link.as_ref().is_some_and(|link| link.client().is_some());
        let same = adoption.seen.as_ref().filter(|seen| streams && seen.replid == self.log.history().replid);
        let link_error = &self.stats.last_link_error;
        let of_link = (!streams && !link_error.is_empty()).then(|| link_error.clone());
        Some(Following {
            lag_bytes: same.map(|seen| seen.offset.saturating_sub(self.log.offset())),
            cutting_over: adoption.cut_over.is_some(),
            complete: self.is_complete(),
            problem: of_link
                .or_else(|| adoption.failed.as_ref().map(|(problem, _)| problem.clone()))
                .or_else(|| adoption.problem.clone())
                .or_else(|| self.stray_keys()),
        })
    }
}
