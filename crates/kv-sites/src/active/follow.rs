//! Replicates one shard of a peer site. Each run starts from the state reported by the masters of both sites,
//! so any change or failure is handled by starting a new run.
//!
//! Masters skip updates that they already have, and report slots with missing updates. A run can therefore
//! start at any offset: starting too early rereads part of the stream, and starting too late requires a
//! merge. Comparing the source's causal contexts detects gaps that no later write would reveal.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use futures::future::join_all;
use kv_crdt::protocol::{Omission, State};
use kv_protocol::sites::PIECE;
use kv_types::slot::SlotSet;
use kv_wire::Command;
use tokio::time::sleep;

use super::backoff::Backoff;
use super::checks::{self, Reached};
use super::chunked::ChunkedMerge;
use super::merge::is_unsupported;
use super::relay::{self, Omitted};
use super::route::{Target, sort};
use super::{Source, command};
use crate::error::{Error, Result};
use crate::lock;
use crate::masters::LocalMasters;
use crate::peer::{PAUSES, PeerMaster};
use crate::problems::Component;
use crate::samples::Samples;
use crate::units::Units;

/// Minimum and maximum retry delay.
const RETRY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

/// How much of the stream a new run rereads, in time or bytes (whichever is reached first). A local failover
/// may have lost those updates, and the peer may have omitted some that never arrived directly.
const TRAIL: Duration = Duration::from_secs(4);
const TRAIL_BYTES: u64 = 4 << 20;

/// How often the contexts are compared within a run.
const COMPARE_INTERVAL: Duration = Duration::from_secs(60);

/// How long merges may be deferred while catching up with the stream.
const TURN: Duration = Duration::from_secs(1);

pub(super) struct Follower {
    pub source: Arc<Source>,
    shard: u16,
    pub master: PeerMaster,
    pub own: LocalMasters,
    pub backoff: Backoff,
    /// Kept across runs, because a merge does not depend on the position in the stream.
    pub chunked: Option<ChunkedMerge>,
    /// When slots first fell behind. Kept across runs, because a run may be shorter than the wait for other
    /// sites.
    pub behind_since: Option<Instant>,
    /// The replication ID, the offset from which the source must retain the stream, and the applied offset.
    position: Option<(String, u64, u64)>,
    /// Upcoming values of the retained offset, with the time at which each was applied. Advancing in small
    /// steps lets the source reuse its backlog memory. Kept across runs, which are short during slot
    /// migration.
    trail: Samples<(Instant, u64)>,
    rest: Duration,
    /// Until this time, the peer relays the writes of third sites even if they also arrive directly.
    relays_until: Instant,
}

#[derive(PartialEq, Eq)]
enum Delivery {
    Done,
    /// The stream cannot be read any further.
    TooLong,
    /// The writes depend on omitted writes that have not arrived.
    Blocked,
}

/// State that stays valid until a master changes.
pub(super) struct Run {
    source: State,
    /// The name of this site.
    pub site: String,
    /// The local masters that share slots with the source. `targets` and `behind` have one entry per master.
    pub own: Vec<State>,
    targets: Vec<Target>,
    pub behind: Vec<SlotSet>,
    /// The slots that need a chunked merge, or `None` if a master's release does not support that.
    pub large: Option<SlotSet>,
    /// Number of slots per copy request.
    pub width: usize,
    /// Number of copy requests in flight.
    pub depth: usize,
    /// Number of slots merged since all slots were last up to date.
    pub merged: usize,
    /// `None` if the source's release cannot omit writes.
    omitted: Option<Omitted>,
}

/// Replicates a shard forever.
pub(super) async fn run(source: Arc<Source>, shard: u16) {
    let link = Arc::clone(&source.link);
    let (master, own) =
        (PeerMaster::new(Arc::clone(&link), shard), LocalMasters::new(Arc::clone(&link.nodes)));
    let mut follower = Follower {
        source,
        shard,
        master,
        own,
        backoff: Backoff::default(),
        chunked: None,
        behind_since: None,
        position: None,
        trail: Samples::default(),
        rest: RETRY.0,
        relays_until: Instant::now(),
    };
    loop {
        let outcome = match follower.begin().await {
            Ok(Some(run)) => follower.follow(run).await,
            // The other tasks report the cause if it is relevant to users.
            outcome => {
                follower.chunked = None;
                outcome.map(drop)
            }
        };
        follower.chunked.take_if(|_| outcome.is_err());
        link.problems.note(Component::Copy(shard), None);
        link.problems.note(Component::Stream(shard), outcome.as_ref().err());
        follower.rest = if outcome.is_ok() { RETRY.0 } else { (follower.rest * 3 / 2).min(RETRY.1) };
        sleep(follower.rest).await;
    }
}

impl Follower {
    /// Starts a run, or returns `None` if the shard cannot be replicated right now. If one local master
    /// fails, all of them wait, because the source would otherwise discard data that the failed master still
    /// needs.
    async fn begin(&mut self) -> Result<Option<Run>> {
        let source: State = self.master.status().await?;
        self.source.may_evict.fetch_or(source.may_evict, Relaxed);
        let is_upgraded = match self.master.check_upgraded().await {
            Err(error) if is_unsupported(&error) => false,
            outcome => outcome.map(|()| true)?,
        };
        lock(&self.source.upgraded).insert(self.shard, is_upgraded);
        let shares = |master: &&State| !master.status.slots.is_disjoint(&source.status.slots);
        let own: Vec<_> = self.source.own().iter().filter(shares).cloned().collect();
        let target = |master: &State| Target {
            slots: master.status.slots.clone().intersection(&source.status.slots),
            origin: master.origin,
        };
        let targets: Vec<_> = own.iter().map(target).collect();
        if source.status.slots.is_empty() {
            lock(&self.source.progress).remove(&self.shard);
        }
        let fits = targets.iter().map(|one| one.slots.len()).sum::<usize>() == source.status.slots.len()
            && !self.source.awaits_conversion.load(Relaxed)
            && checks::check(&own, std::slice::from_ref(&source), self.source.name()).is_ok();
        let Some(site) = own.first().filter(|_| fits).map(|master| master.status.wish.site.clone()) else {
            return Ok(None);
        };

        // Only these offsets are known to be command boundaries.
        let head = &source.status.head;
        let known =
            self.position.iter().flat_map(|(replid, kept, applied)| [(replid, *kept), (replid, *applied)]);
        let offset = known
            .chain(source.kept.get(&site).map(|kept| (&head.replid, *kept)))
            .find(|(replid, offset)| head.continues(replid, *offset))
            .map_or(head.end, |(_, offset)| offset);
        let was_kept =
            self.position.as_ref().is_some_and(|(replid, kept, _)| (replid, *kept) == (&head.replid, offset));
        if !was_kept {
            self.trail = Samples::default();
        }
        self.position = Some((head.replid.clone(), offset, offset));
        let behind = vec![SlotSet::default(); own.len()];
        Ok(Some(Run {
            source,
            site,
            own,
            targets,
            behind,
            large: Some(SlotSet::default()),
            width: super::merge::WIDTHS.1,
            depth: 1,
            merged: 0,
            omitted: is_upgraded.then(Omitted::default),
        }))
    }

    /// Applies the stream and merges lagging slots until a master changes.
    async fn follow(&mut self, mut run: Run) -> Result<()> {
        let Some((replid, mut kept, mut applied)) = self.position.clone() else { return Ok(()) };
        let terms = checks::terms(&run.own);
        let (mut units, mut samples, mut confirmed) =
            (Units::default(), Samples::default(), run.source.status.head.confirmed);
        let mut last_turn = Instant::now();
        // The next slot whose context to request, and fetched contexts waiting for the stream to reach their
        // offset.
        let (mut next_context, mut contexts) = (Some(0), None);
        let (mut compared, mut reviewed) = (None::<Instant>, None::<Instant>);
        while checks::has_terms(&self.source.own(), &terms) {
            self.note_origins(&mut run);
            if reviewed.is_none_or(|at| at.elapsed() >= relay::REVIEW_INTERVAL) {
                let wanted = self.to_omit(&run, compared.is_some());
                if run.omitted.as_ref().is_some_and(|omitted| omitted.is_outdated_by(&wanted)) {
                    return Ok(());
                }
                if units.waiting() == 0 {
                    (run.omitted, reviewed) = (run.omitted.map(|_| wanted), Some(Instant::now()));
                }
            }
            let omission =
                run.omitted.as_ref().map(|it| Omission { boundary: applied, origins: it.origins() });
            let reader = (run.site.as_str(), omission.as_ref().filter(|it| !it.origins.is_empty()));
            let (requested_at, mut offset, mut length) = (Instant::now(), applied + units.waiting(), 0);
            let pieces = self.master.read::<State>(Some(reader), (&replid, offset), kept, confirmed).await?;
            for (state, bytes) in pieces {
                if !run.is_source(&state) || !state.status.head.continues(&replid, offset) {
                    return Ok(());
                }
                run.source.origin = state.origin;
                let delivery = self.deliver(&mut run, &mut units, &bytes).await?;
                if delivery == Delivery::Blocked {
                    return Ok(());
                }
                if delivery == Delivery::TooLong {
                    tracing::info!(
                        "sites: skipping a long transaction from {} and merging its slots instead",
                        self.source.name()
                    );
                    self.position = Some((replid, state.status.head.end, state.status.head.end));
                    return Ok(());
                }
                (confirmed, length, offset) =
                    (state.status.head.confirmed, bytes.len(), offset + bytes.len() as u64);
                applied = offset - units.waiting();
                self.position = Some((replid.clone(), kept, applied));
                samples.push((state.status.head.end, Reached { requested_at, now_ms: state.status.now_ms }));
            }
            kept = self.advance_trail(&replid, kept, applied);

            let again = compared.filter(|at| at.elapsed() >= COMPARE_INTERVAL).map(|_| 0);
            if let Some(first) = next_context.or(again).filter(|_| contexts.is_none()) {
                let ((state, next), bytes) = self.master.contexts(&run.site, first).await?;
                if !run.is_source(&state) {
                    return Ok(());
                }
                (next_context, contexts) = (next, Some((state.status.head.end, bytes)));
            }
            if let Some((_, bytes)) = contexts.take_if(|(end, _)| *end <= applied) {
                let mut units = Units::default();
                // Keep batches small, because each one blocks the master's clients.
                for piece in bytes.chunks(PIECE / 4) {
                    if self.deliver(&mut run, &mut units, piece).await? == Delivery::Blocked {
                        return Ok(());
                    }
                }
                if next_context.is_none() {
                    compared = Some(Instant::now());
                }
            }
            let has_compared = compared.is_some();

            let (is_at_end, mut has_merged) = (length < PIECE, false);
            if is_at_end || self.chunked.is_some() || last_turn.elapsed() >= TURN {
                has_merged = self.merge(&mut run).await;
                last_turn = Instant::now();
            }
            let behind = run.behind.iter().map(SlotSet::len).sum();
            let reached =
                (has_compared && behind == 0).then(|| samples.take(|(end, _)| *end <= applied)).flatten();
            self.show(&run, &terms, behind, reached.map(|(_, reached)| reached));
            if has_compared {
                self.behind_since = self.behind_since.filter(|_| behind > 0);
                self.backoff.keep(&run.behind);
                let problem = self.backoff.problem(self.source.name()).map(Error::Sites);
                self.source.link.problems.note(Component::Copy(self.shard), problem.as_ref());
            }
            if has_merged || (has_compared && behind == self.backoff.len()) {
                self.source.link.problems.note(Component::Stream(self.shard), None);
                self.rest = RETRY.0;
            }
            if is_at_end && !has_merged {
                sleep(if length > 0 { PAUSES.0 } else { PAUSES.1 }).await;
            }
        }
        Ok(())
    }

    /// Records that the stream is applied up to `applied`. Returns the offset from which the source must now keep it.
    fn advance_trail(&mut self, replid: &str, mut kept: u64, applied: u64) -> u64 {
        if let Some((_, offset)) = self.trail.take(|(at, offset)| {
            applied.checked_sub(*offset).is_some_and(|bytes| bytes >= TRAIL_BYTES || at.elapsed() >= TRAIL)
        }) {
            kept = offset;
            self.position = Some((replid.to_owned(), kept, applied));
        }
        if self.trail.newest().is_none_or(|(_, offset)| *offset < applied) {
            self.trail.push((Instant::now(), applied));
        }
        kept
    }

    fn show(&self, run: &Run, terms: &BTreeMap<u16, String>, behind: usize, reached: Option<Reached>) {
        let mut all = lock(&self.source.progress);
        let progress = all.entry(self.shard).or_default();
        (progress.behind, progress.origin) = (behind, run.source.origin);
        if reached.is_some() {
            (progress.reached, progress.slots, progress.terms) =
                (reached, run.source.status.slots.clone(), terms.clone());
        }
    }

    /// Updates the origins of the local masters. A master has none until its first write.
    fn note_origins(&self, run: &mut Run) {
        for (state, target) in run.own.iter().zip(&mut run.targets) {
            let is_it = |now: &&State| (now.status.shard, &now.term) == (state.status.shard, &state.term);
            target.origin = self.source.own().iter().find(is_it).and_then(|now| now.origin);
        }
    }

    /// The writes that the source need not send. Those of third sites are omitted only while no slot is behind.
    fn to_omit(&self, run: &Run, has_compared: bool) -> Omitted {
        let now = Instant::now();
        let is_in_sync = has_compared && run.behind.iter().all(SlotSet::is_empty) && now >= self.relays_until;
        let third_sites = self.source.third_sites.iter().filter(|_| is_in_sync);
        let direct = third_sites
            .flat_map(|site| relay::direct_origins(lock(site).values(), &run.source.status.slots, now));
        Omitted {
            own: run.targets.iter().filter_map(|target| target.origin).collect(),
            direct: direct.collect(),
        }
    }

    /// Sends the updates in `bytes` to the local masters.
    async fn deliver(&mut self, run: &mut Run, units: &mut Units, bytes: &[u8]) -> Result<Delivery> {
        let direct = run.omitted.as_ref().map_or(&[][..], |omitted| &omitted.direct);
        let word = if direct.is_empty() { "UPDATE" } else { "PREFIX" };
        let mut batches: Vec<_> =
            run.own.iter().map(|state| (command(self.own.of(state.status.shard), word, state), 0)).collect();
        let goes_on = sort(units, bytes, (&run.targets, direct), |index, key, update| {
            if let Some((batch, length)) = batches.get_mut(index) {
                batch.bytes(key).bytes(update);
                *length += key.len() + update.len();
            }
        });
        if direct.is_empty() {
            for (index, slots) in self.send(&run.own, &batches).await? {
                if let Some(behind) = run.behind.get_mut(index) {
                    *behind = slots.union(behind);
                }
            }
        } else if !self.send_in_causal_order(&run.own, &batches).await? {
            self.relays_until = Instant::now() + relay::RELAY_TIME;
            return Ok(Delivery::Blocked);
        }
        Ok(if goes_on { Delivery::Done } else { Delivery::TooLong })
    }

    /// Sends each master its batch. Returns each master's index and the slots that are behind.
    async fn send(&mut self, own: &[State], batches: &[(Command, usize)]) -> Result<Vec<(usize, SlotSet)>> {
        let deliveries = self.own.all.iter_mut().filter_map(|(shard, master)| {
            let index = own.iter().position(|state| state.status.shard == *shard)?;
            let (batch, length) = batches.get(index).filter(|(_, length)| *length > 0)?;
            Some(async move {
                let behind =
                    master.offer(batch, *length, |link, reply| link.parse(reply.value().bytes())).await;
                behind.map(|slots| (index, slots))
            })
        });
        join_all(deliveries).await.into_iter().collect()
    }

    /// Repeats the batches until the masters have applied them completely. Returns false if that takes too long, or if
    /// a master's release cannot do it.
    async fn send_in_causal_order(&mut self, own: &[State], batches: &[(Command, usize)]) -> Result<bool> {
        let began = Instant::now();
        loop {
            match self.send(own, batches).await {
                Ok(behind) if behind.iter().all(|(_, slots)| slots.is_empty()) => return Ok(true),
                Ok(_) if began.elapsed() < relay::MAX_WAIT => sleep(PAUSES.0).await,
                Err(error) if !is_unsupported(&error) => return Err(error),
                _ => return Ok(false),
            }
        }
    }
}

impl Run {
    /// Whether `state` comes from the master that the run started with, with the same slots and replication
    /// ID.
    fn is_source(&self, state: &State) -> bool {
        (&state.status.uid, &state.term, &state.status.head.replid)
            == (&self.source.status.uid, &self.source.term, &self.source.status.head.replid)
    }
}
