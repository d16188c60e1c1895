//! The order of one client's requests, and which of them may be sent again. The pipeline knows no sockets and no clock.
//!
//! It keeps these rules, whatever the nodes refuse and whichever connections break:
//!
//! - Replies leave in the order of the requests.
//! - A write that may have run is never sent again.
//! - Requests that share a key take effect in their order. Where that has become impossible, the earlier one fails without running.
//!
//! The caller provides that requests which are sent to the same master under the same map run in the order of sending.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use foldhash::HashSet;
use smallvec::SmallVec;

/// The number of a request in its pipeline.
pub type Ticket = u64;

/// What a request does to data.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// Whether running the request twice may differ from running it once.
    pub writes: bool,
    /// Hashes of the keys. A request without keys may touch all.
    pub keys: SmallVec<[u64; 2]>,
}

/// How a request has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The reply of a node, or of the proxy.
    Reply(Vec<u8>),
    /// The connection broke after the write had left.
    Uncertain,
    /// A node refused the request, and has run a later write to one of its keys.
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
    /// Whether the request must take effect before later ones with its keys.
    is_ordered: bool,
}

/// The request that is to be sent next.
#[derive(Debug)]
pub struct Next<'a, J> {
    pub ticket: Ticket,
    pub job: &'a mut J,
    pub access: &'a Access,
    /// Whether the request reads, and no write of this client is on its way.
    pub may_use_replica: bool,
}

/// The requests of a client that are not answered yet. `J` is whatever the caller needs to send one.
#[derive(Debug)]
pub struct Pipeline<J> {
    entries: VecDeque<Entry<J>>,
    /// The ticket of the first entry.
    first: Ticket,
    /// No entry before this ticket waits, unless the pipeline is draining.
    next: Ticket,
    /// The map under which the requests in flight were sent.
    map: u64,
    in_flight: usize,
    writes_in_flight: usize,
    at_replicas: usize,
    /// A request has come back without running. Nothing is sent until all others are back, too.
    draining: bool,
    returns: u32,
    /// How many entries have their outcome.
    finished: usize,
    /// The bytes of their replies.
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

    /// Whether replies wait for earlier ones.
    pub fn holds_replies(&self) -> bool {
        self.finished > 0
    }

    /// The bytes of entries and held replies.
    pub fn memory(&self) -> usize {
        self.entries.len() * size_of::<Entry<J>>() + self.reply_bytes
    }

    /// Frees the room of an unusually long pipeline.
    pub fn trim(&mut self, kept: usize) {
        self.entries.shrink_to(kept);
    }

    /// Adds a request.
    #[inline]
    pub fn push(&mut self, job: J, access: Access) {
        self.entries.push_back(Entry { job, access, state: State::Waiting, is_ordered: true });
    }

    /// Lets later requests overtake the last one.
    pub(crate) fn free_last(&mut self) {
        self.entries.back_mut().into_iter().for_each(|entry| entry.is_ordered = false);
    }

    /// A count that changes whenever a request comes back without running.
    pub(crate) fn returns(&self) -> u32 {
        self.returns
    }

    /// Adds a reply that needs no node.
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

    /// The job and the access of a request.
    #[inline]
    pub fn get(&mut self, ticket: Ticket) -> Option<(&mut J, &Access)> {
        self.entry(ticket).map(|entry| (&mut entry.job, &entry.access))
    }

    /// The first request.
    pub fn front(&self) -> Option<&J> {
        self.entries.front().map(|entry| &entry.job)
    }

    /// The request that may be sent now. `map` stands for the owners of all slots. The caller then calls [`Self::sent`],
    /// [`Self::end_next`] or [`Self::replace_next`], or asks again later.
    #[inline]
    pub fn next(&mut self, map: u64) -> Option<Next<'_, J>> {
        // Under a new map, a request could reach the new owner of a key while an earlier one is still at the old owner.
        if self.draining || (self.in_flight > 0 && map != self.map) {
            return None;
        }
        self.map = map;
        self.next = self.next.max(self.first);
        while self.entry(self.next)?.state != State::Waiting {
            self.next += 1;
        }
        let (ticket, writes_in_flight, at_replicas) = (self.next, self.writes_in_flight, self.at_replicas);
        let Entry { job, access, .. } = self.entry(ticket)?;
        // A write could reach the replica before the earlier read does.
        if access.writes && at_replicas > 0 {
            return None;
        }
        Some(Next { ticket, may_use_replica: !access.writes && writes_in_flight == 0, job, access })
    }

    /// Records that the next request is on its way.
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

    /// Puts several requests in the place of the next one, and returns it. No later request is in flight, so no ticket is lost.
    pub fn replace_next(&mut self, parts: impl IntoIterator<Item = (J, Access)>) -> Option<J> {
        let mut later = self.entries.split_off(usize::try_from(self.next - self.first).ok()?);
        let replaced = later.pop_front();
        parts.into_iter().for_each(|(job, access)| self.push(job, access));
        self.entries.append(&mut later);
        replaced.map(|entry| entry.job)
    }

    /// Records a node's reply. If no earlier reply is missing, the request leaves the pipeline at once: the caller gets its job, and
    /// passes `reply` on.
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

    /// Records that a request has not run: a node refused it, or it never left the proxy.
    pub fn returned(&mut self, ticket: Ticket) {
        if self.land(ticket).is_some() {
            (self.draining, self.returns) = (true, self.returns.wrapping_add(1));
            self.settle();
        }
    }

    /// Records that a request has left, and no reply will come. A read is sent again.
    pub fn lost(&mut self, ticket: Ticket) {
        if !self.entry(ticket).is_some_and(|entry| entry.access.writes) {
            return self.returned(ticket);
        }
        if self.land(ticket).is_some() {
            self.finish(ticket, State::Ran(Outcome::Uncertain));
            self.settle();
        }
    }

    /// Takes the first request out, if it has ended.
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

    /// Ends the flight of a request, which then waits. `None` if the request is not in flight.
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

    /// Forgets the replies of reads that ran before an earlier write to their key.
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

    /// Fails the waiting requests that would now run after a later write to their key. A write with an unknown outcome fails no
    /// read: its client cannot tell when it ran.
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
