//! Replicates one shard of the primary site. Each run starts from the state reported by the masters of both
//! sites, so any failure is handled by starting a new run.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use kv_protocol::sites::{PIECE, SiteRole, Stage, Status};
use kv_types::slot::SlotSet;
use tokio::time::sleep;

use super::route::Router;
use super::source::Source;
use crate::Link;
use crate::error::{Error, Result};
use crate::local::LocalMaster;
use crate::peer::PAUSES;
use crate::problems::Component;

/// Retry delay after a failure.
const RETRY: Duration = Duration::from_millis(100);

/// Duration of a run. When idle, only a new run notices that the standby has migrated slots or lost positions
/// in a failover.
const RUN: Duration = Duration::from_secs(1);

/// Duration of a run that has not caught up with the stream.
const LONGEST_RUN: Duration = Duration::from_secs(10);

/// Maximum delay between failed copy attempts. Each attempt costs the primary a snapshot.
const LONGEST_REST: Duration = Duration::from_secs(30);

/// How often a full standby compares its slot sizes with the primary's.
const SIZE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Follower {
    pub link: Arc<Link>,
    pub stage: Stage,
    pub source: Source,
    pub targets: BTreeMap<u16, LocalMaster>,
    /// The source's state as of the last read. Saves the next run a round trip.
    last: Option<Status>,
    /// The earliest time for the next copy, and the current retry delay.
    next_copy: (Instant, Duration),
    /// Whether the last run failed because a standby master was full.
    is_standby_full: bool,
    next_size_check: Instant,
    /// Until this time, flushes are replicated by copying, because a standby master lacks `KV SITE PURGE`.
    pub next_purge: Instant,
    /// The replication ID of the master that was asked for the effects of cross-slot commands.
    effects_from: Option<String>,
}

/// Replicates a shard forever.
pub(super) async fn run(link: Arc<Link>, stage: Stage, shard: u16) {
    let source = Source::new(Arc::clone(&link), shard);
    let next_copy = (Instant::now(), RETRY);
    let mut follower = Follower {
        link,
        stage,
        source,
        targets: BTreeMap::new(),
        last: None,
        next_copy,
        is_standby_full: false,
        next_size_check: Instant::now(),
        next_purge: Instant::now(),
        effects_from: None,
    };
    loop {
        let outcome = follower.run().await;
        follower.link.problems.note(Component::Stream(shard), outcome.as_ref().err());
        follower.is_standby_full = outcome.as_ref().is_err_and(Error::is_out_of_memory);
        if outcome.is_err() {
            sleep(RETRY).await;
        }
    }
}

impl Follower {
    /// Whether `status` comes from a master of the primary site being replicated.
    pub(super) fn is_source(&self, status: &Status) -> bool {
        status.stage().is_some_and(|stage| {
            (&stage.pair, stage.epoch) == (&self.stage.pair, self.stage.epoch)
                && stage.role != SiteRole::Standby
        })
    }

    async fn run(&mut self) -> Result<()> {
        let source = match self.last.take() {
            Some(status) => status,
            None => self.source.status().await?,
        };
        let standby =
            if self.is_source(&source) { self.query_targets(&source.slots).await? } else { Vec::new() };
        // `Rounds` reports the cause if it is relevant to users.
        if standby.is_empty()
            || source.groups.migrating_to().is_some()
            || standby
                .iter()
                .any(|master| master.groups != source.groups || master.databases != source.databases)
        {
            self.source.discard_spool();
            sleep(RETRY).await;
            return Ok(());
        }
        let mut router =
            Router::new(self.stage.epoch, &source, &standby).inspect_err(|_| self.source.discard_spool())?;
        router.can_purge = self.next_purge <= Instant::now();
        self.request_effects(&router, &source).await;
        let shrunk = self.shrunk_slots(&source, &standby).await?;
        router.end(&shrunk);
        let may_copy = !shrunk.is_empty() || self.stream(&mut router, &source).await?;
        if router.stale().is_empty() {
            self.link.problems.note(Component::Copy(source.shard), None);
        } else if may_copy && self.next_copy.0 <= Instant::now() && !self.source.is_interrupted() {
            let link = Arc::clone(&self.link);
            let Ok(_turn) = link.copies.try_acquire() else { return Ok(()) };
            self.last = None;
            self.effects_from.take_if(|_| router.needs_effects()); // the last request may have failed
            self.request_effects(&router, &source).await;
            let began = Instant::now();
            let outcome = self.copy(router.stale(), router.next_offset().map(|_| router.routed())).await;
            link.problems.note(Component::Copy(source.shard), outcome.as_ref().err());
            let rest = if outcome.is_ok() { RETRY } else { (self.next_copy.1 * 2).min(LONGEST_REST) };
            self.next_copy = (Instant::now() + rest, rest);
            if !shrunk.is_empty() {
                // Limit the load on the primary in case the standby is still full.
                self.next_size_check = Instant::now() + SIZE_CHECK_INTERVAL.max(4 * began.elapsed());
            }
        }
        Ok(())
    }

    /// The slots that a full standby must copy to make progress. They have shrunk at the primary, but the deletions
    /// come after writes in the stream that the standby has no memory for.
    /// Both sites need release 0.4.0 or later for this.
    async fn shrunk_slots(&mut self, source: &Status, standby: &[Status]) -> Result<SlotSet> {
        let (mut shrunk, now) = (SlotSet::default(), Instant::now());
        if !self.is_standby_full || now < self.next_size_check.max(self.next_copy.0) {
            return Ok(shrunk);
        }
        self.next_size_check = now + SIZE_CHECK_INTERVAL;
        let Some(primary) = self.source.master.sizes().await? else { return Ok(shrunk) };
        for status in standby {
            let Some(master) = self.targets.get_mut(&status.shard) else { continue };
            let slots = status.slots.clone().intersection(&source.slots);
            match master.sizes().await {
                Ok(sizes) if sizes.is_relieved_by(&primary, &slots) => shrunk = shrunk.union(&slots),
                Err(error) if !error.is_unsupported() => return Err(error),
                _ => {}
            }
        }
        if !shrunk.is_empty() && self.source.is_interrupted() {
            // No copy can resume from this spool.
            self.source.discard_spool();
        }
        Ok(shrunk)
    }

    /// Queries the standby masters that own any of `slots`. If one fails, all of them wait, because the
    /// source would otherwise discard data that the failed master still needs.
    pub(super) async fn query_targets(&mut self, slots: &SlotSet) -> Result<Vec<Status>> {
        let (nodes, map) = (&self.link.nodes, self.link.nodes.map());
        let configs =
            map.iter().flat_map(|map| &map.shards).filter(|config| !config.slots.is_disjoint(slots));
        let mut before = std::mem::take(&mut self.targets);
        let mut master =
            |shard| before.remove(&shard).unwrap_or_else(|| LocalMaster::new(Arc::clone(nodes), shard));
        self.targets = configs.map(|config| (config.shard, master(config.shard))).collect();
        let mut all: Vec<_> = join_all(self.targets.values_mut().map(LocalMaster::status::<Status>))
            .await
            .into_iter()
            .collect::<Result<_>>()?;
        let follows = |stage: &Stage| stage.rank() == self.stage.rank();
        all.retain(|master| master.stage().is_some_and(follows));
        Ok(all)
    }

    /// Applies the stream for one run. Returns false if the source has changed, which invalidates the router.
    async fn stream(&mut self, router: &mut Router, source: &Status) -> Result<bool> {
        let (began, mut confirmed, mut large) = (Instant::now(), source.head.confirmed, None);
        while let Some(offset) = router.next_offset() {
            let at = (source.head.replid.as_str(), offset);
            let (pieces, permit) = self.source.read(at, router.routed(), confirmed).await?;
            let mut length = 0;
            for (status, bytes) in pieces {
                if !self.is_source(&status) || !router.fits(&status) {
                    sleep(PAUSES.0).await;
                    self.last = None;
                    return Ok(false);
                }
                (confirmed, length) = (status.head.confirmed, bytes.len());
                self.last = None;
                self.apply(router, &mut large, &bytes).await?;
                self.last = Some(status);
            }
            drop(permit);
            self.link.problems.note(Component::Stream(source.shard), None);
            // An interrupted spool can end inside a command, and is only discarded by a read past its end.
            let is_at_end = length < PIECE && !self.source.is_interrupted();
            if is_at_end {
                sleep(if length > 0 { PAUSES.0 } else { PAUSES.1 }).await;
            }
            // Do not stop inside a long command, which a new router would have to reread from the start.
            let may_copy = !router.stale().is_empty() && self.next_copy.0 <= Instant::now();
            if large.is_none()
                && ((is_at_end && (may_copy || began.elapsed() >= RUN)) || began.elapsed() >= LONGEST_RUN)
            {
                return Ok(true);
            }
        }
        self.last = None;
        self.source.discard_spool();
        sleep(PAUSES.1).await;
        Ok(true)
    }

    /// Tells the source whether the router needs the effects of cross-slot commands.
    async fn request_effects(&mut self, router: &Router, source: &Status) {
        let wanted = router.needs_effects().then(|| source.head.replid.clone());
        if wanted != self.effects_from {
            // Older releases reject the request. Without effects, the slots of such commands are copied.
            let _ = self.source.master.request_effects(wanted.is_some()).await;
            self.effects_from = wanted;
        }
    }
}
