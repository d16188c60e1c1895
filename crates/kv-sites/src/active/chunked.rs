//! Relays the messages of a [chunked merge](kv_crdt::chunk) between a local master and a peer's master.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kv_crdt::chunk::Chunk;
use kv_crdt::protocol::State;
use kv_crdt::{Update, Wire};
use kv_types::slot::{Slot, SlotSet};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;

use super::command;
use crate::error::Result;
use crate::local::LocalMaster;
use crate::lock;
use crate::peer::{IN_FLIGHT, PeerMaster};

/// Fewer requests are pipelined after a round that takes longer or has a larger chunk than this.
const SLOW_ROUND: Duration = Duration::from_secs(1);
const LARGE_CHUNK: usize = 1 << 20;

/// How long to wait for a third site to relay the missing writes, and the poll interval.
const RELAY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_millis(20));

/// The chunked merges from all peer sites.
#[derive(Default)]
pub(super) struct Registry {
    pub running: SlotSet,
    /// Slots that another site has wanted to merge while a merge was running.
    pub contended: SlotSet,
}

/// A merge in progress. Only one exists per slot.
pub(super) struct ChunkedMerge {
    pub slot: Slot,
    id: u64,
    /// The number of requests in the next round, or 0 before the first round.
    depth: usize,
    was_contended: bool,
    registry: Arc<Mutex<Registry>>,
    _permit: OwnedSemaphorePermit,
}

impl Drop for ChunkedMerge {
    fn drop(&mut self) {
        lock(&self.registry).running.remove(self.slot);
    }
}

impl ChunkedMerge {
    /// Returns `None` if the slot is being merged from another site, or if no permit is free.
    pub(super) fn new(registry: &Arc<Mutex<Registry>>, permits: &Arc<Semaphore>, slot: Slot) -> Option<Self> {
        let permit = Arc::clone(permits).try_acquire_owned().ok()?;
        let mut all = lock(registry);
        if all.running.contains(slot) {
            return None;
        }
        let was_contended = all.contended.contains(slot);
        all.running.insert(slot);
        all.contended.remove(slot);
        let id = fastrand::u64(..1 << 62);
        Some(Self { slot, id, depth: 0, was_contended, registry: Arc::clone(registry), _permit: permit })
    }

    /// Transfers a few chunks. Returns whether the slot now has all writes that the peer had before this call.
    pub(super) async fn advance(
        &mut self,
        (local, state): (&mut LocalMaster, &State),
        peer: &mut PeerMaster,
    ) -> Result<bool> {
        let (began, is_first) = (Instant::now(), self.depth == 0);
        if is_first {
            local.offer(command(local, "BEGIN", state).arg(self.id).arg(self.slot), 0, |_, _| Ok(())).await?;
        }
        let (mut query, mut requests) = (command(local, "REQUEST", state), Vec::new());
        query.arg(self.id);
        for _ in 0..self.depth.max(1) {
            requests.push(local.offer(&query, 0, |_, reply| Ok(reply.value().bytes().to_vec())).await?);
        }
        let mut largest = 0;
        for reply in peer.chunks(&state.status.wish.site, self.id, &requests).await? {
            let ((), chunk) = peer.unpack_copies(&reply)?;
            drop(reply);
            if is_first && self.was_contended && self.is_relayed(local, state, &chunk).await? {
                return Ok(true);
            }
            let (mut merge, length) = (command(local, "CHUNK", state), chunk.len());
            merge.arg(self.id).bytes(&chunk);
            drop(chunk);
            if local.offer(&merge, length, |link, reply| link.parse(reply.value().bytes())).await? {
                return Ok(true);
            }
            largest = largest.max(length);
        }
        let is_heavy = largest > LARGE_CHUNK || began.elapsed() > SLOW_ROUND;
        self.depth = if is_heavy { self.depth / 2 } else { 2 * self.depth + 2 }.clamp(1, IN_FLIGHT);
        Ok(false)
    }

    /// Whether the peer's writes up to the first chunk arrive through another site's stream. A merge makes the
    /// other sites' streams fall behind, so without this check a busy slot would be merged from each in turn.
    async fn is_relayed(&self, local: &mut LocalMaster, state: &State, chunk: &[u8]) -> Result<bool> {
        let Ok(chunk) = Chunk::decode(chunk) else { return Ok(false) };
        let (began, mut compare) = (Instant::now(), command(local, "UPDATE", state));
        compare.bytes(b"").bytes(&Update::Context(self.slot, chunk.copy.context).encode());
        while began.elapsed() < RELAY.0 {
            let behind: SlotSet =
                local.offer(&compare, 0, |link, reply| link.parse(reply.value().bytes())).await?;
            if behind.is_empty() {
                return Ok(true);
            }
            sleep(RELAY.1).await;
        }
        Ok(false)
    }

    /// Lets both masters free their state. If that fails, they do so after a timeout.
    pub(super) async fn end(self, (local, state): (&mut LocalMaster, &State), peer: &mut PeerMaster) {
        _ = local.offer(command(local, "CHUNK", state).arg(self.id).bytes(b""), 0, |_, _| Ok(())).await;
        _ = peer.chunks(&state.status.wish.site, self.id, &[Vec::new()]).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_merge_keeps_its_permit_until_it_ends() {
        let (registry, permits) = (Arc::new(Mutex::new(Registry::default())), Arc::new(Semaphore::new(2)));
        let begin = |slot| ChunkedMerge::new(&registry, &permits, slot);
        let merges = [1, 1, 2, 3].map(begin);
        assert_eq!(merges.each_ref().map(Option::is_some), [true, false, true, false]);
        drop(merges);
        assert!(begin(3).is_some());
    }
}
