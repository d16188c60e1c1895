//! Merges slots that are behind with copies from the other site. A copy has only what the own master lacks.

use kv_core::slot::SlotSet;

use super::command;
use super::follow::{Follower, Run};
use crate::error::Result;
use crate::sites::own::json;
use crate::sites::peer::IN_FLIGHT;

/// The least and the most slots in one request. The answer covers as many of them as are quickly copied.
pub(super) const WIDTHS: (usize, usize) = (16, 1024);

/// After an answer of more bytes only one request is on its way, since all answers are in memory together.
const LONG: usize = 4 << 20;

impl Follower {
    /// Merges some slots. Returns false if none is behind, or other shards have the turn.
    ///
    /// No update of the stream comes between a copy and its merge: the master would pass over it, and the copy would lack it.
    pub(super) async fn merge(&mut self, run: &mut Run) -> Result<bool> {
        let link = std::sync::Arc::clone(&self.source.link);
        let found = run.own.iter().zip(&mut run.behind).find(|(_, behind)| !behind.is_empty());
        let Some(((state, behind), _turn)) = found.zip(link.copies.try_acquire().ok()) else {
            return Ok(false);
        };
        let slots: Vec<_> = behind.iter().take(run.width * run.depth).collect();
        let (master, mut wanted) = (self.own.of(state.status.shard), Vec::new());
        for part in slots.chunks(run.width) {
            let mut ask = command(master, "WANTED", state);
            ask.bytes(&json(&part.iter().copied().collect::<SlotSet>()));
            wanted.push(master.offer(&ask, 0, |_, reply| Ok(reply.value().bytes().to_vec())).await?);
        }
        let (mut widest, mut longest) = (0, 0);
        for (covered, copies) in self.master.copies(&run.site, &wanted).await? {
            master.offer(command(master, "MERGE", state).bytes(&copies), copies.len(), |_, _| Ok(())).await?;
            *behind = std::mem::take(behind).without(&covered);
            longest = longest.max(copies.len());
            (widest, run.merged) = (widest.max(covered.len()), run.merged + covered.len());
        }
        run.depth = if longest > LONG { 1 } else { (2 * run.depth).min(IN_FLIGHT) };
        run.width = (2 * widest).clamp(WIDTHS.0, WIDTHS.1);
        if run.behind.iter().all(SlotSet::is_empty) {
            tracing::info!(
                "sites: {} slots of {} were merged",
                std::mem::take(&mut run.merged),
                self.source.name()
            );
        }
        Ok(true)
    }
}
