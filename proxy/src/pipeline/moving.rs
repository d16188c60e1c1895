//! The pipeline operations for moving a client's requests to other connections.

use std::ops::Range;

use foldhash::HashSet;

use super::{Access, Entry, Keys, Outcome, Pipeline, State, Ticket, size};

/// Which later writes of the same client may take effect before a repeated read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reordering {
    None,
    OtherKeys,
}

impl<J> Entry<J> {
    fn may_have_written(&self) -> bool {
        self.access.writes && !matches!(self.state, State::Waiting | State::Ended(_))
    }
}

impl<J> Pipeline<J> {
    pub fn tickets(&self) -> Range<Ticket> {
        self.first..self.first + self.entries.len() as Ticket
    }

    pub fn has_in_flight(&self) -> bool {
        self.in_flight > 0
    }

    pub fn is_draining(&self) -> bool {
        self.draining
    }

    pub fn is_front_unsent(&self) -> bool {
        self.entries.front().is_some_and(|entry| entry.state == State::Waiting)
    }

    /// The total size of the buffered replies.
    pub fn reply_bytes(&self) -> usize {
        self.reply_bytes
    }

    /// The buffered reply to a request.
    pub fn reply(&self, ticket: Ticket) -> Option<&[u8]> {
        match &self.entries_from(ticket).next()?.state {
            State::Ran(Outcome::Reply(reply)) | State::Ended(Outcome::Reply(reply)) => Some(reply),
            _ => None,
        }
    }

    pub fn jobs_mut(&mut self) -> impl Iterator<Item = &mut J> {
        self.entries.iter_mut().map(|entry| &mut entry.job)
    }

    /// The requests that wait to be sent. The pipeline must not be draining.
    pub fn unsent(&self) -> impl Iterator<Item = (&J, &Access)> {
        let waiting = self.entries_from(self.next).filter(|entry| entry.state == State::Waiting);
        waiting.map(|entry| (&entry.job, &entry.access))
    }

    /// Sends nothing more until all in-flight requests have completed.
    pub fn drain(&mut self) {
        self.draining |= self.in_flight > 0;
    }

    /// The in-flight reads that satisfy `filter`, and that can run again without seeing the client's later writes.
    pub fn repeatable_reads(&self, reordering: Reordering, filter: impl Fn(&J) -> bool) -> HashSet<Ticket> {
        let (mut written, mut reads) = (Keys::default(), HashSet::default());
        for (ticket, entry) in self.tickets().rev().zip(self.entries.iter().rev()) {
            if entry.may_have_written() {
                written.add(&entry.access);
                written.all |= reordering == Reordering::None;
            } else if matches!(entry.state, State::AtMaster | State::AtReplica)
                && !written.meets(&entry.access)
                && filter(&entry.job)
            {
                reads.insert(ticket);
            }
        }
        reads
    }

    /// Whether a request after `ticket` may have written one of these keys.
    pub fn is_overwritten(&self, ticket: Ticket, access: &Access) -> bool {
        let mut keys = Keys::default();
        keys.add(access);
        self.entries_from(ticket + 1).any(|entry| entry.may_have_written() && keys.meets(&entry.access))
    }

    /// Cancels consecutive reads. The last one waits to be sent again with `access`, and the others end with an empty
    /// reply. The caller must ignore their outstanding replies.
    pub fn restart(&mut self, reads: Range<Ticket>, access: Access) {
        for ticket in reads.clone() {
            self.land(ticket);
            let Some(entry) = self.entry(ticket) else { continue };
            if let State::Ran(outcome) | State::Ended(outcome) =
                std::mem::replace(&mut entry.state, State::Waiting)
            {
                self.finished -= 1;
                self.reply_bytes -= size(&outcome);
            }
            if ticket + 1 < reads.end {
                self.finish(ticket, State::Ended(Outcome::Reply(Vec::new())));
            }
        }
        if let Some(last) = self.entry(reads.end - 1) {
            last.access = access;
        }
        self.draining = true;
        self.settle();
    }

    fn entries_from(&self, ticket: Ticket) -> impl Iterator<Item = &Entry<J>> {
        self.entries.iter().skip(usize::try_from(ticket.saturating_sub(self.first)).unwrap_or(usize::MAX))
    }
}
