//! `FLUSHDB` and `FLUSHALL` while slots move. A flush that was sent by an old map may have missed keys, so shards whose slots have
//! changed get it again. No other shard does: it would lose what was written since.
//!
//! While a shard takes slots, their source refuses a flush. That is the sign to wait for a newer map.

use kv_core::slot::Slot;

use super::job::{Finish, Job, Route, Then};
use super::serve::Serve;
use crate::freshness::Micros;
use crate::pipeline::Access;
use crate::wire;

/// How long a flush that was refused waits for a newer map.
const PAUSE: Micros = 300_000;

/// The most times that a flush is sent to a shard. While slots move, the map changes again and again.
const ROUNDS: u8 = 10;

/// The error for a flush during whose last round slots have moved.
const UNFINISHED: &str = "UNCERTAIN slots kept moving during this flush, so keys may be left. Send it again";

/// How far a flush has come.
#[derive(Debug)]
pub(super) struct Flushed {
    request: Vec<u8>,
    /// The map of the last round, and the slots of each of its shards.
    map: u64,
    slots: Vec<Vec<(Slot, Slot)>>,
    /// How many requests of the client had come back without running.
    returns: u32,
    round: u8,
    /// The job that it finishes only lets time pass.
    is_pause: bool,
}

impl Serve<'_> {
    /// What finishes the first round of a flush.
    pub fn first_flush(&self, request: &[u8]) -> Flushed {
        let slots = self.hub.view.shards.iter().map(|shard| shard.slots.clone()).collect();
        let (map, returns) = (self.hub.view.map, self.busy.pipeline.returns());
        Flushed { request: request.to_vec(), map, slots, returns, round: 1, is_pause: false }
    }

    /// Takes the last reply of a round. Returns whether the flush goes on.
    pub fn flush_again(&mut self, flushed: Flushed, reply: &[u8]) -> bool {
        let view = std::rc::Rc::clone(&self.hub.view);
        if !flushed.is_pause {
            self.gather(reply);
        }
        if !view.kind.is_cluster {
            return false;
        }
        let changed: Vec<_> =
            view.shards.iter().filter(|shard| !flushed.slots.contains(&shard.slots)).collect();
        if changed.is_empty() {
            let was_refused = !flushed.is_pause && self.busy.pipeline.returns() != flushed.returns;
            if was_refused {
                let mut job = self.job(&wire::request(&[b"PING"]), Route::Any);
                (job.more().returns, job.more().paused) = (1, (self.hub.now + PAUSE, flushed.map));
                self.submit_finishing(job, Finish::Flush(Flushed { is_pause: true, ..flushed }));
            }
            return was_refused;
        }
        if flushed.round >= ROUNDS {
            self.gather(&wire::error(UNFINISHED));
            return false;
        }
        for (index, shard) in changed.iter().enumerate() {
            let mut job = Job { then: Then::Gather, ..self.job(&flushed.request, Route::Slot(shard.slot())) };
            if index + 1 == changed.len() {
                let next = Flushed { round: flushed.round + 1, ..self.first_flush(&flushed.request) };
                job.then = Then::Finish(Box::new(Finish::Flush(next)));
            }
            self.submit_part(job, Access { writes: true, ..Access::default() });
        }
        true
    }
}
