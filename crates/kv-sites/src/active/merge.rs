//! Repairs lagging slots by merging copies from the peer site. A copy contains only what the local master is
//! missing.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use kv_core::slot::{Slot, SlotSet};

use super::command;
use super::follow::{Follower, Run};
use super::order::may_merge;
use crate::error::Result;
use crate::local::json;
use crate::lock;
use crate::peer::{IN_FLIGHT, unpacked_length};

/// Minimum and maximum number of slots per request. The reply covers only as many as can be copied quickly.
pub(super) const WIDTHS: (usize, usize) = (16, 1024);

/// After a reply larger than this, only one request is kept in flight, because all replies are held in memory
/// together. Only one such reply is decompressed at a time.
const LONG: usize = 4 << 20;

impl Follower {
    /// Merges a batch of slots. Returns false if no slot is due, other shards or sites go first, or the merge
    /// failed.
    ///
    /// After a failure, slots are requested one at a time. A slot that still fails is set aside for later.
    pub(super) async fn merge(&mut self, run: &mut Run) -> bool {
        let (link, began) = (Arc::clone(&self.source.link), Instant::now());
        if run.behind.iter().all(SlotSet::is_empty) {
            return false;
        }
        let since = *self.behind_since.get_or_insert(began);
        if self.source.may_evict.load(Relaxed) && !may_merge(&lock(&self.source.preferred), since, began) {
            return false;
        }
        let chosen = self.backoff.choose(&run.behind, run.width * run.depth, began);
        let Some(((index, slots), _turn)) = chosen.zip(link.copies.try_acquire().ok()) else {
            return false;
        };
        let Err(error) = self.merge_slots(run, index, &slots).await else { return true };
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
        for part in slots.chunks(run.width) {
            let mut ask = command(master, "WANTED", state);
            ask.bytes(&json(&part.iter().copied().collect::<SlotSet>()));
            wanted.push(master.offer(&ask, 0, |_, reply| Ok(reply.value().bytes().to_vec())).await?);
        }
        let (mut widest, mut longest) = (0, 0);
        for reply in self.master.copies(&run.site, &wanted).await? {
            let length = unpacked_length(&reply);
            let _turn = if length > LONG { Some(self.source.unpacking.lock().await) } else { None };
            let (mut merge, (covered, copies)) =
                (command(master, "MERGE", state), self.master.unpack_copies(&reply)?);
            merge.bytes(&copies);
            drop((reply, copies));
            master.offer(&merge, length, |_, _| Ok(())).await?;
            *behind = std::mem::take(behind).without(&covered);
            longest = longest.max(length);
            (widest, run.merged) = (widest.max(covered.len()), run.merged + covered.len());
        }
        run.depth = if longest > LONG { 1 } else { (2 * run.depth).min(IN_FLIGHT) };
        run.width = (2 * widest).clamp(WIDTHS.0, WIDTHS.1);
        if run.behind.iter().all(SlotSet::is_empty) {
            tracing::info!(
                "sites: {} slots from {} were merged",
                std::mem::take(&mut run.merged),
                self.source.name()
            );
        }
        Ok(())
    }
}
