//! Detects long replies, and decides whether to stream, pause, resend or buffer each of them.
//!
//! A series of short replies that their client does not read is treated like one long reply.

use super::Worker;
use super::client::ClientRef;
use super::job::{Finish, Job, Then};
use super::link::Lane;
use super::serve::Serve;
use super::sharing::Sharing;
use super::streaming::Sink;
use crate::pipeline::{Reordering, Ticket};
use crate::wire;

/// A link is reviewed whenever it has received this many bytes. Replies up to this size are always buffered.
pub(super) const REVIEW_BYTES: usize = 32 << 10;

/// The bytes that are buffered for a client before its replies count as long. The limit is higher on a shared link,
/// because the link has to be replaced.
pub(super) const SHARED_BUFFER: usize = 4 << 20;
const PRIVATE_BUFFER: usize = 256 << 10;

/// What to do with the incomplete reply at the front of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Forward the reply to the client as it arrives.
    Stream,
    /// Stop reading from the link until the client has made progress.
    Pause,
    /// Abandon the reply, and send the read again on a leased link.
    Resend,
    /// Keep receiving the reply, or fail the request if no memory can be reserved.
    Buffer,
}

/// The circumstances of a long reply.
#[derive(Clone, Copy, Debug)]
struct Situation {
    /// Pausing the link would delay other clients, or an earlier request of the same client.
    blocks_others: bool,
    /// The reply needs no processing, and all earlier replies have been delivered.
    can_stream: bool,
    /// The client is not ready for this reply yet.
    is_early: bool,
}

impl Situation {
    fn action(self, can_resend: impl FnOnce() -> bool) -> Action {
        match self {
            Self { blocks_others: true, .. } if can_resend() => Action::Resend,
            Self { can_stream: true, .. } => Action::Stream,
            Self { blocks_others: false, is_early: true, .. } => Action::Pause,
            _ => Action::Buffer,
        }
    }
}

impl Worker {
    /// Decides how to receive the rest of a link's next reply.
    #[cold]
    pub(super) fn review_link(&mut self, index: usize) {
        let Some(link) = self.hub.links.all.get_mut(index) else { return };
        let is_retired = matches!(link.key.sharing, Sharing::Retired(_));
        (link.unreviewed, link.reservation) = (if is_retired { REVIEW_BYTES } else { 0 }, None);
        let (length, owner, is_push) = (link.input.len(), link.client, link.input.starts_with(b">"));
        let (job, is_abandoned) = (link.awaited_job().filter(|_| !is_push), link.is_abandoned() && !is_push);
        let is_long =
            job.and_then(|(client, _)| self.with_client(client, |serve| serve.has_long_reply(index)));
        match job.zip(is_long) {
            Some(((client, ticket), true)) => self.handle_long_reply(index, client, ticket),
            _ if length <= REVIEW_BYTES => {}
            Some(((client, ticket), false)) => {
                _ = self.with_client(client, |serve| serve.buffer(index, ticket))
            }
            None if job.is_some() || is_abandoned => self.hub.begin_transfer(index, Sink::Nobody),
            // A Pub/Sub message has no request to report an error on, so disconnect the subscriber to signal the loss.
            None => {
                if let (false, Some(client)) = (self.hub.reserve_reply(index, length), owner) {
                    self.evict(client, length);
                }
            }
        }
        self.transfer(index);
        self.hub.links.close_if_finished(index);
    }

    fn handle_long_reply(&mut self, index: usize, client: ClientRef, ticket: Ticket) {
        if self.hub.links.all.get(index).is_some_and(|link| link.is_shared()) {
            self.retire_link(index, Some(client));
        }
        for index in self.with_client(client, |serve| serve.on_long_reply(index, ticket)).unwrap_or_default()
        {
            self.retire_link(index, Some(client));
            self.hub.links.close_if_finished(index);
        }
    }
}

impl Serve<'_> {
    fn has_long_reply(&mut self, index: usize) -> bool {
        self.charge();
        let Some(link) = self.hub.links.all.get(index) else { return false };
        if matches!(link.key.lane, Lane::Check | Lane::Login) {
            return false;
        }
        let (length, is_shared) = (wire::min_length(&link.input), link.is_shared());
        let waiting = self.busy.unread_replies();
        let total = length.saturating_add(waiting);
        let counted = if self.client.isolation.is_required(self.hub.now) { total } else { length };
        total > SHARED_BUFFER
            || (!is_shared && counted > PRIVATE_BUFFER)
            || (total > REVIEW_BYTES && self.hub.is_short_of_memory(total))
    }

    /// Returns the links on which replies were abandoned.
    fn on_long_reply(&mut self, index: usize, ticket: Ticket) -> Vec<usize> {
        self.client.isolation.require(self.hub.now);
        self.deliver();
        if let Some(action) = self.await_list_headers(index, ticket) {
            return self.apply(action, index, ticket);
        }
        self.await_long_reply();
        if let Some(links) = self.restart_mget(index, ticket) {
            return links;
        }
        let (me, may_pause) = (self.client.me, !self.must_buffer_replies());
        let pipeline = &mut self.busy.pipeline;
        let is_first = pipeline.tickets().start == ticket;
        // An earlier request is only retried or checked after this reply has been received.
        let awaits_check = |job: &Job| job.more.as_ref().is_some_and(|more| more.unchecked.is_some());
        let blocks_earlier =
            !is_first && (pipeline.is_front_unsent() || pipeline.front().is_some_and(awaits_check));
        let (Some(link), Some((job, access))) = (self.hub.links.all.get(index), pipeline.get(ticket)) else {
            return Vec::new();
        };
        // Only the complete reply would show whether a Redis replica lacks one of the keys.
        let is_doubted =
            link.key.lane == Lane::Replica && self.hub.view.kind.hides_moves && access.keys.len() > 1;
        job.traits.for_replicas &= !is_doubted;
        let (is_forwarded, has_others) = (job.is_forwarded(), link.has_other_clients(me));
        let situation = Situation {
            blocks_others: has_others || blocks_earlier || is_doubted,
            can_stream: is_first
                && is_forwarded
                && !is_doubted
                && link.input.len() > REVIEW_BYTES
                && link.receives_data(),
            is_early: may_pause && (!is_first || !self.busy.output.is_empty()),
        };
        let action =
            situation.action(|| is_forwarded && self.movable_reads(Reordering::OtherKeys).contains(&ticket));
        if let (Action::Resend, Some((job, _))) = (action, self.busy.pipeline.get(ticket)) {
            job.more().awaits_earlier = true;
        }
        self.apply(action, index, ticket)
    }

    /// Returns the links on which replies were abandoned.
    fn apply(&mut self, action: Action, index: usize, ticket: Ticket) -> Vec<usize> {
        match action {
            Action::Stream => self.begin_stream(index, ticket),
            Action::Pause => self.pause_link(index),
            Action::Buffer => self.buffer(index, ticket),
            Action::Resend => {
                self.resend_reads(index);
                return vec![index];
            }
        }
        Vec::new()
    }

    /// Abandons the client's reads on a link, and schedules them to be sent again.
    fn resend_reads(&mut self, index: usize) {
        let (me, movable) = (self.client.me, self.movable_reads(Reordering::OtherKeys));
        let Some(link) = self.hub.links.all.get_mut(index) else { return };
        let was_shared = link.has_other_clients(me);
        for ticket in link.abandon(|client, ticket| client == me && movable.contains(&ticket)) {
            self.move_read(ticket, was_shared);
        }
        self.hub.enqueue(self.client);
    }

    /// Reserves memory for an incomplete reply, or starts to discard it.
    fn buffer(&mut self, index: usize, ticket: Ticket) {
        let length = self.hub.links.all.get(index).map_or(0, |link| link.input.len());
        let other_parts = self.busy.pipeline.reply_bytes() + self.busy.gathered.1;
        let Some((job, access)) = self.busy.pipeline.get(ticket) else { return };
        // Merging copies all parts.
        let (copies, merged) = if job.is_forwarded() { (0, 0) } else { (1, other_parts) };
        // A short reply to a write may be a refusal, which must not be reported as an executed write.
        let may_discard = length > REVIEW_BYTES || (length > 0 && merged > REVIEW_BYTES && !access.writes);
        if may_discard && !self.hub.reserve_reply(index, length + copies * (length + merged)) {
            self.hub.begin_transfer(index, Sink::Error { merged });
        }
    }
}

impl Job {
    /// Whether a long reply to this job reaches the client without being processed as a whole.
    fn is_forwarded(&self) -> bool {
        match &self.then {
            Then::Reply => true,
            Then::Finish(finish) => matches!(**finish, Finish::Items(_) | Finish::Pops(_)),
            Then::Gather | Then::Push => false,
        }
    }
}
