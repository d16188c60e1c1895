//! Orders one client's requests, and decides which may be retried. This module uses no sockets and no clock.
//!
//! It maintains these invariants, even when nodes reject requests or connections break:
//!
//! - Replies are delivered in request order.
//! - A write that may have run is never retried.
//! - Requests that share a key take effect in order. If that is no longer possible, the earlier request fails
//!   without running.
//!
//! The caller must ensure that requests sent to the same master under the same slot map run in the order
//! sent.

mod moving;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use foldhash::HashSet;
pub use moving::Reordering;
use smallvec::SmallVec;

/// A request's sequence number in its pipeline.
pub type Ticket = u64;

/// How a request accesses data.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// Whether running the request twice may differ from running it once.
    pub writes: bool,
    /// Hashes of the keys. A request without keys may touch any key.
    pub keys: SmallVec<[u64; 2]>,
}

/// The final outcome of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A reply from a node or from the proxy.
    Reply(Vec<u8>),
    /// The connection broke after the write was sent.
    Uncertain,
    /// A node rejected the request, and a later write to one of its keys has already run.
    Overtaken,
}

#[derive(Debug, PartialEq, Eq)]
enum State {
    Waiting,
    AtMaster,
    AtReplica,
    /// The request has run, or may have.
    Ran(Outcome),
    /// No node has run the request, and none will.
    Ended(Outcome),
}

#[derive(Debug)]
struct Entry<J> {
    job: J,
    access: Access,
    state: State,
    /// Whether the request must take effect before later requests on the same keys.
    is_ordered: bool,
}

/// The next request to send.
#[derive(Debug)]
pub struct Next<'a, J> {
    pub ticket: Ticket,
    pub job: &'a mut J,
    pub access: &'a Access,
    /// Whether the request is a read and the client has no write in flight.
    pub may_use_replica: bool,
    /// Whether the client has no request in flight.
    pub is_alone: bool,
}

/// A client's unanswered requests. `J` is the data that the caller needs to send a request.
#[derive(Debug)]
pub struct Pipeline<J> {
    entries: VecDeque<Entry<J>>,
    /// The ticket of the first entry.
    first: Ticket,
    /// No entry before this ticket is waiting to be sent, unless the pipeline is draining.
    next: Ticket,
    /// The slot map under which the in-flight requests were sent.
    map: u64,
    in_flight: usize,
    writes_in_flight: usize,
    at_replicas: usize,
    /// Nothing more is sent until all in-flight requests have completed, usually because one was returned without
    /// running.
    draining: bool,
    returns: u32,
    /// Number of entries that have an outcome.
    finished: usize,
    /// Total size of the buffered replies.
    reply_bytes: usize,
}

impl<J> Default for Pipeline<J> {
    fn default() -> Self {
        Self {
            entries: VecDeque::new(),
            first: 0,
            next: 0,
            map: 0,
            in_flight: 0,
            writes_in_flight: 0,
            at_replicas: 0,
            draining: false,
            returns: 0,
            finished: 0,
            reply_bytes: 0,
        }
    }
}

impl<J> Pipeline<J> {
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether any replies are buffered behind earlier requests.
    pub fn holds_replies(&self) -> bool {
        self.finished > 0
    }

    /// Memory used by entries and buffered replies, in bytes.
    pub fn memory(&self) -> usize {
        self.entries.len() * size_of::<Entry<J>>() + self.reply_bytes
    }

    /// Memory allocated for further entries, in bytes.
    pub fn unused_memory(&self) -> usize {
        (self.entries.capacity() - self.entries.len()) * size_of::<Entry<J>>()
    }

    /// Releases excess capacity after an unusually long pipeline.
    #[inline]
    pub fn trim(&mut self, kept: usize) {
        if self.entries.capacity() > kept {
            self.entries.shrink_to(kept);
        }
    }

    /// Adds a request.
    #[inline]
    pub fn push(&mut self, job: J, access: Access) {
        self.entries.push_back(Entry { job, access, state: State::Waiting, is_ordered: true });
    }

    /// Lets later requests overtake the most recently added request.
    pub(crate) fn free_last(&mut self) {
        self.entries.back_mut().into_iter().for_each(|entry| entry.is_ordered = false);
    }

    /// A counter that changes whenever a request is returned without running.
    pub(crate) fn returns(&self) -> u32 {
        self.returns
    }

    /// Adds a locally generated reply.
    pub fn push_reply(&mut self, job: J, reply: Vec<u8>) {
        self.finished += 1;
        self.reply_bytes += reply.len();
        self.entries.push_back(Entry {
            job,
            access: Access::default(),
            state: State::Ended(Outcome::Reply(reply)),
            is_ordered: true,
        });
    }

    #[inline]
    fn entry(&mut self, ticket: Ticket) -> Option<&mut Entry<J>> {
        self.entries.get_mut(usize::try_from(ticket.checked_sub(self.first)?).ok()?)
    }

    /// Looks up a request's job and access.
    #[inline]
    pub fn get(&mut self, ticket: Ticket) -> Option<(&mut J, &Access)> {
        self.entry(ticket).map(|entry| (&mut entry.job, &entry.access))
    }

    /// The first request.
    pub fn front(&self) -> Option<&J> {
        self.entries.front().map(|entry| &entry.job)
    }

    /// Whether requests may be sent under this slot map before those in flight have completed.
    #[inline]
    pub fn may_send(&self, map: u64) -> bool {
        // Under a new map, a request could reach the new owner of a key while an earlier one is still at the old owner.
        !self.draining && (self.in_flight == 0 || map == self.map)
    }

    /// Returns the request that may be sent now. `map` identifies the current slot map. The caller must then
    /// call [`Self::sent`], [`Self::end_next`] or [`Self::replace_next`], or try again later.
    #[inline]
    pub fn next(&mut self, map: u64) -> Option<Next<'_, J>> {
        if !self.may_send(map) {
            return None;
        }
        self.map = map;
        self.next = self.next.max(self.first);
        while self.entry(self.next)?.state != State::Waiting {
            self.next += 1;
        }
        let (ticket, writes_in_flight, at_replicas) = (self.next, self.writes_in_flight, self.at_replicas);
        let is_alone = self.in_flight == 0;
        let Entry { job, access, .. } = self.entry(ticket)?;
        // A write could reach the replica before the earlier read does.
        if access.writes && at_replicas > 0 {
            return None;
        }
        Some(Next { ticket, may_use_replica: !access.writes && writes_in_flight == 0, is_alone, job, access })
    }

    /// Marks the next request as in flight.
    #[inline]
    pub fn sent(&mut self, to_replica: bool) {
        let Some(entry) = self.entry(self.next) else { return };
        entry.state = if to_replica { State::AtReplica } else { State::AtMaster };
        self.writes_in_flight += usize::from(entry.access.writes);
        self.at_replicas += usize::from(to_replica);
        self.in_flight += 1;
        self.next += 1;
    }

    /// Answers the next request without sending it.
    pub fn end_next(&mut self, reply: Vec<u8>) {
        self.finish(self.next, State::Ended(Outcome::Reply(reply)));
    }

    /// Replaces the next request with `parts`, and returns the replaced request. No later request is in flight, so no
    /// ticket is invalidated.
    pub fn replace_next(&mut self, parts: impl IntoIterator<Item = (J, Access)>) -> Option<J> {
        let mut later = self.entries.split_off(usize::try_from(self.next - self.first).ok()?);
        let replaced = later.pop_front();
        parts.into_iter().for_each(|(job, access)| self.push(job, access));
        self.entries.append(&mut later);
        replaced.map(|entry| entry.job)
    }

    /// Records a node's reply. If the request is at the front of the pipeline, it is removed and its job is
    /// returned, and the caller must forward `reply`.
    #[inline]
    pub fn answered(&mut self, ticket: Ticket, reply: &[u8]) -> Option<J> {
        self.land(ticket)?;
        let mut job = None;
        if ticket == self.first {
            self.first += 1;
            job = self.entries.pop_front().map(|entry| entry.job);
        } else {
            self.finish(ticket, State::Ran(Outcome::Reply(reply.to_vec())));
        }
        self.settle();
        job
    }

    /// Records that a request did not run, because a node rejected it or it was never sent.
    pub fn returned(&mut self, ticket: Ticket) {
        if self.land(ticket).is_some() {
            (self.draining, self.returns) = (true, self.returns.wrapping_add(1));
            self.settle();
        }
    }

    /// Records that a request was sent but will get no reply. Reads are retried.
    pub fn lost(&mut self, ticket: Ticket) {
        if !self.entry(ticket).is_some_and(|entry| entry.access.writes) {
            return self.returned(ticket);
        }
        if self.land(ticket).is_some() {
            self.finish(ticket, State::Ran(Outcome::Uncertain));
            self.settle();
        }
    }

    /// Removes the first request if it has completed.
    #[inline]
    pub fn pop(&mut self) -> Option<(J, Outcome)> {
        if self.finished == 0 || !matches!(self.entries.front()?.state, State::Ran(_) | State::Ended(_)) {
            return None;
        }
        let Entry { job, state: State::Ran(outcome) | State::Ended(outcome), .. } =
            self.entries.pop_front()?
        else {
            return None;
        };
        self.first += 1;
        self.finished -= 1;
        self.reply_bytes -= size(&outcome);
        Some((job, outcome))
    }

    /// Moves an in-flight request back to the waiting state. Returns `None` if it is not in flight.
    #[inline]
    fn land(&mut self, ticket: Ticket) -> Option<()> {
        let entry =
            self.entry(ticket).filter(|entry| matches!(entry.state, State::AtMaster | State::AtReplica))?;
        let (at_replica, writes) = (matches!(entry.state, State::AtReplica), entry.access.writes);
        entry.state = State::Waiting;
        self.at_replicas -= usize::from(at_replica);
        self.writes_in_flight -= usize::from(writes);
        self.in_flight -= 1;
        Some(())
    }

    fn finish(&mut self, ticket: Ticket, state: State) {
        let (State::Ran(outcome) | State::Ended(outcome)) = &state else { return };
        let bytes = size(outcome);
        let Some(entry) = self.entry(ticket) else { return };
        entry.state = state;
        self.finished += 1;
        self.reply_bytes += bytes;
    }

    #[inline]
    fn settle(&mut self) {
        if self.draining && self.in_flight == 0 {
            self.repeat_early_reads();
            self.fail_overtaken();
            (self.draining, self.next) = (false, self.first);
        }
    }

    /// Discards the replies of reads that overtook an earlier write to the same key, so that they are
    /// retried.
    fn repeat_early_reads(&mut self) {
        let mut missing = Keys::default();
        for Entry { access, state, .. } in &mut self.entries {
            match state {
                State::Waiting if access.writes => missing.add(access),
                State::Ran(outcome) if !access.writes && missing.meets(access) => {
                    self.finished -= 1;
                    self.reply_bytes -= size(outcome);
                    *state = State::Waiting;
                }
                _ => {}
            }
        }
    }

    /// Fails waiting requests that would now run after a later write to the same key. A write with an unknown
    /// outcome does not fail reads, because the client cannot tell when it ran.
    fn fail_overtaken(&mut self) {
        let (mut written, mut perhaps) = (Keys::default(), Keys::default());
        for Entry { access, state, .. } in self.entries.iter_mut().rev().filter(|entry| entry.is_ordered) {
            match state {
                State::Ran(Outcome::Uncertain) => perhaps.add(access),
                State::Ran(_) if access.writes => written.add(access),
                State::Waiting if written.meets(access) || (access.writes && perhaps.meets(access)) => {
                    *state = State::Ended(Outcome::Overtaken);
                    self.finished += 1;
                }
                _ => {}
            }
        }
    }
}

fn size(outcome: &Outcome) -> usize {
    match outcome {
        Outcome::Reply(reply) => reply.len(),
        Outcome::Uncertain | Outcome::Overtaken => 0,
    }
}

/// The keys of several requests.
#[derive(Default)]
struct Keys {
    hashes: HashSet<u64>,
    all: bool,
}

impl Keys {
    fn add(&mut self, access: &Access) {
        self.all |= access.keys.is_empty();
        self.hashes.extend(&access.keys);
    }

    fn meets(&self, access: &Access) -> bool {
        self.all
            || (access.keys.is_empty() && !self.hashes.is_empty())
            || access.keys.iter().any(|key| self.hashes.contains(key))
    }
}
