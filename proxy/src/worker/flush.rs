//! Handles `FLUSHDB` and `FLUSHALL` during slot migration. A flush routed with a stale map may miss keys, so
//! it is repeated on the shards whose slots have changed. Other shards are not flushed again, because that
//! would delete newer writes.
//!
//! A migration source rejects flushes, which tells the proxy to wait for a newer map.
//!
//! Changes to function libraries are repeated in the same way, so that they reach a shard that has just received its
//! first slots.

use kv_types::slot::Slot;

use super::job::{Finish, Job, Route, Then};
use super::script_errors::needs_own_link;
use super::serve::Serve;
use crate::freshness::Micros;
use crate::pipeline::Access;
use crate::table::Command;
use crate::wire;

/// How long a rejected flush waits for a newer map.
const PAUSE: Micros = 300_000;

/// Maximum number of flush rounds, since the map changes repeatedly during a migration.
const ROUNDS: u8 = 10;

/// The error returned if slots were still migrating in the last round.
const UNFINISHED: &str = "UNCERTAIN slots were being migrated throughout this command, so it may have missed some of them. Retry the command";

/// The progress of a flush.
#[derive(Debug)]
pub(super) struct Flushed {
    request: Vec<u8>,
    /// The map of the last round, and the slots of each of its shards.
    map: u64,
    slots: Vec<Vec<(Slot, Slot)>>,
    /// The pipeline's count of requests that came back without running, as of the start of this flush round.
    returns: u32,
    round: u8,
    /// Whether the current job only delays the next flush round.
    is_pause: bool,
    /// The number of replies from earlier rounds.
    earlier_replies: usize,
}

/// Whether a command must be repeated on the shards whose slots change while it runs.
pub(super) fn is_repeated(command: &Command) -> bool {
    command.name.starts_with("flush")
        || matches!(command.name.strip_prefix("function|"), Some("load" | "delete" | "flush" | "restore"))
}

/// Whether the reply to a repeated `FUNCTION` command means that the shard already has the change.
fn is_already_applied(reply: &[u8]) -> bool {
    let error = wire::error_text(reply).filter(|error| error.starts_with(b"ERR Library "));
    error.is_some_and(|error| error.ends_with(b" already exists") || error.ends_with(b" not found"))
}

impl Serve<'_> {
    /// Creates the state for the first round of a flush.
    pub fn first_flush(&self, request: &[u8]) -> Flushed {
        let slots = self.hub.view.shards.iter().map(|shard| shard.slots.clone()).collect();
        let (map, returns) = (self.hub.view.map, self.busy.pipeline.returns());
        let earlier_replies = self.busy.gathered.0.len();
        Flushed { request: request.to_vec(), map, slots, returns, round: 1, is_pause: false, earlier_replies }
    }

    /// Handles the last reply of a round. Returns whether the flush continues.
    pub fn flush_again(&mut self, flushed: Flushed, reply: &[u8]) -> bool {
        let view = std::rc::Rc::clone(&self.hub.view);
        if !flushed.is_pause {
            self.gather(reply);
        }
        let (replies, bytes) = &mut self.busy.gathered;
        if flushed.round > 1 && flushed.earlier_replies <= replies.len() {
            let ignored = replies.extract_if(flushed.earlier_replies.., |reply| is_already_applied(reply));
            *bytes -= ignored.map(|reply| reply.len()).sum::<usize>();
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
            job.traits.on_own_link = view.table.get(job.command).is_some_and(needs_own_link);
            if index + 1 == changed.len() {
                let next = Flushed { round: flushed.round + 1, ..self.first_flush(&flushed.request) };
                job.then = Then::Finish(Box::new(Finish::Flush(next)));
            }
            self.submit_part(job, Access { writes: true, ..Access::default() });
        }
        true
    }
}
