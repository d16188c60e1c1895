//! Repairs lagging slots by merging copies from the peer site. A copy contains only what the local master is
//! missing.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use kv_types::slot::{Slot, SlotSet};

use super::chunked::ChunkedMerge;
use super::command;
use super::follow::{Follower, Run};
use super::order::may_merge;
use crate::error::{Error, Result};
use crate::local::json;
use crate::lock;
use crate::peer::{IN_FLIGHT, unpacked_length};

/// Minimum and maximum number of slots per request. The reply covers only as many as can be copied quickly.
pub(super) const WIDTHS: (usize, usize) = (16, 1024);

/// After a reply larger than this, only one request is kept in flight, because all replies are held in memory
/// together. Only one such reply is decompressed at a time.
const LONG: usize = 4 << 20;

/// How long a chunked merge runs before the stream is read again.
const CHUNKED_TURN: Duration = Duration::from_millis(200);

/// Whether a master rejected a request because its release does not have the subcommand.
pub(super) fn is_unsupported(error: &Error) -> bool {
    matches!(error, Error::Node { why, .. } if why.starts_with("ERR syntax error"))
        || error.problem().reason == "PeerTooOld"
}

impl Follower {
    /// Merges a batch of slots. Returns false if no slot is due, other shards or sites go first, or the merge
    /// failed.
    ///
    /// After a failure, slots are requested one at a time. A slot that still fails is set aside for later.
    pub(super) async fn merge(&mut self, run: &mut Run) -> bool {
        let began = Instant::now();
        if self.chunked.is_none() && run.behind.iter().all(SlotSet::is_empty) {
            return false;
        }
        let since = *self.behind_since.get_or_insert(began);
        if self.chunked.is_none()
            && self.source.may_evict.load(Relaxed)
            && !may_merge(&lock(&self.source.preferred), since, began)
        {
            return false;
        }
        let has_merged = self.merge_small(run).await | self.merge_large(run).await;
        if run.merged > 0 && run.behind.iter().all(SlotSet::is_empty) {
            let count = std::mem::take(&mut run.merged);
            tracing::info!("sites: {count} slots from {} were merged", self.source.name());
        }
        has_merged
    }

    /// Continues the chunked merge, or starts the next one. Returns whether there was progress.
    async fn merge_large(&mut self, run: &mut Run) -> bool {
        let began = Instant::now();
        let Some(mut merge) = self.chunked.take().or_else(|| self.next_chunked(run)) else { return false };
        let (slot, mut masters) = (merge.slot, run.own.iter().zip(&mut run.behind));
        let Some((state, behind)) = masters.find(|(state, _)| state.status.slots.contains(slot)) else {
            return false;
        };
        let (local, mut outcome) = (self.own.of(state.status.shard), Ok(false));
        while matches!(outcome, Ok(false)) && began.elapsed() < CHUNKED_TURN {
            outcome = merge.advance((local, state), &mut self.master).await;
        }
        match &outcome {
            Ok(false) => {
                self.chunked = Some(merge);
                return true;
            }
            Ok(true) => {
                behind.remove(slot);
                run.large.iter_mut().for_each(|large| large.remove(slot));
                run.merged += 1;
            }
            Err(error) if is_unsupported(error) => run.large = None,
            Err(error) => self.backoff.put(slot, error.problem(), Duration::ZERO, Instant::now()),
        }
        merge.end((local, state), &mut self.master).await;
        outcome.is_ok()
    }

    fn next_chunked(&self, run: &Run) -> Option<ChunkedMerge> {
        let (large, mut registry) = (run.large.as_ref()?, lock(&self.source.chunked));
        registry.contended = large.clone().intersection(&registry.running).union(&registry.contended);
        let free = large.clone().without(&registry.running);
        drop(registry);
        let due: Vec<_> = run.behind.iter().map(|slots| slots.clone().intersection(&free)).collect();
        let slot = *self.backoff.choose(&due, 1, Instant::now())?.1.first()?;
        ChunkedMerge::new(&self.source.chunked, &self.source.link.chunked_merges, slot)
    }

    /// Merges a batch of the slots that are not known to be large. Returns whether there was progress.
    async fn merge_small(&mut self, run: &mut Run) -> bool {
        let link = Arc::clone(&self.source.link);
        let Ok(_turn) = link.copies.try_acquire() else { return false };
        let (began, large) = (Instant::now(), run.large.clone().unwrap_or_default());
        let due: Vec<_> = run.behind.iter().map(|slots| slots.clone().without(&large)).collect();
        let Some((index, slots)) = self.backoff.choose(&due, run.width * run.depth, began) else {
            return false;
        };
        let Err(error) = self.merge_slots(run, index, &slots).await else { return true };
        if is_unsupported(&error) && run.large.take().is_some() {
            return true;
        }
        if let [slot] = *slots {
            self.backoff.put(slot, error.problem(), began.elapsed(), Instant::now());
        }
        (run.width, run.depth) = (1, 1);
        false
    }

    /// Merges as many of `slots` as the peer's replies cover into the local master at `index`.
    ///
    /// No stream update may be delivered between taking a copy and merging it: the master would skip the
    /// update, and the copy would not contain it.
    async fn merge_slots(&mut self, run: &mut Run, index: usize, slots: &[Slot]) -> Result<()> {
        let Some((state, behind)) = run.own.get(index).zip(run.behind.get_mut(index)) else { return Ok(()) };
        let (master, mut wanted) = (self.own.of(state.status.shard), Vec::new());
        let mut slots = slots.to_vec();
        if let Some(large) = &mut run.large {
            let mut query = command(master, "LARGE", state);
            query.bytes(&json(&slots.iter().copied().collect::<SlotSet>()));
            let found: SlotSet =
                master.offer(&query, 0, |link, reply| link.parse(reply.value().bytes())).await?;
            slots.retain(|slot| !found.contains(*slot));
            *large = found.union(large);
        }
        for part in slots.chunks(run.width) {
            let mut query = command(master, "WANTED", state);
            query.bytes(&json(&part.iter().copied().collect::<SlotSet>()));
            wanted.push(master.offer(&query, 0, |_, reply| Ok(reply.value().bytes().to_vec())).await?);
        }
        let (mut widest, mut longest) = (0, 0);
        let word = if run.large.is_some() { "COPYSMALL" } else { "COPY" };
        for reply in self.master.copies(word, &run.site, &wanted).await? {
            let length = unpacked_length(&reply);
            let _turn = if length > LONG { Some(self.source.unpacking.lock().await) } else { None };
            let (covered, copies) = match &mut run.large {
                Some(large) => {
                    let ((covered, skipped), copies) =
                        self.master.unpack_copies::<(SlotSet, SlotSet)>(&reply)?;
                    *large = skipped.union(large);
                    (covered, copies)
                }
                None => self.master.unpack_copies(&reply)?,
            };
            let mut merge = command(master, "MERGE", state);
            merge.bytes(&copies);
            drop((reply, copies));
            master.offer(&merge, length, |_, _| Ok(())).await?;
            *behind = std::mem::take(behind).without(&covered);
            longest = longest.max(length);
            (widest, run.merged) = (widest.max(covered.len()), run.merged + covered.len());
        }
        run.depth = if longest > LONG { 1 } else { (2 * run.depth).min(IN_FLIGHT) };
        run.width = (2 * widest).clamp(WIDTHS.0, WIDTHS.1);
        Ok(())
    }
}
