//! Keeps a worker within its share of the memory budget.
//!
//! A large reply that does not fit is discarded as it arrives, so that only its request fails and the link stays usable.
//! A client that exceeds the budget with requests or small replies is disconnected.

use std::sync::atomic::Ordering::Relaxed;

use kv_wire::Skipper;

use super::Worker;
use super::client::{Client, ClientRef, consume};
use super::job::Then;
use super::link::Heard;
use super::serve::Serve;
use crate::freshness::Micros;
use crate::pipeline::Ticket;
use crate::plan::{Handling, Split};
use crate::stats::Failure;
use crate::{budget, wire};

/// Replies up to this size are never discarded.
pub(super) const LARGE_REPLY: usize = 64 << 10;

/// A client that has read nothing for this long must not keep other clients from getting their replies.
const STALLED: Micros = 3_000_000;

/// A reply that is being discarded.
#[derive(Default)]
pub(super) struct Discarding {
    skipper: Skipper,
    /// The bytes of the reply so far.
    length: usize,
    /// The size at which the reply stopped fitting.
    available: usize,
}

impl Worker {
    /// Charges the incomplete reply of a link to the budget, and starts to discard it if it does not fit.
    #[cold]
    pub(super) fn admit_reply(&mut self, index: usize) {
        let Some(link) = self.hub.links.all.get_mut(index) else { return };
        self.hub.links.arriving -= std::mem::take(&mut link.charged);
        let (length, owner) = (link.input.len(), link.client);
        if length <= LARGE_REPLY {
            return;
        }
        let job = link.awaited_job().filter(|_| !link.input.starts_with(b">"));
        let cost = job
            .and_then(|(client, ticket)| self.with_client(client, |serve| serve.reply_cost(ticket, length)));
        let cost = cost.unwrap_or(length);
        // Reserve an eighth of the budget for other traffic. Otherwise that traffic would exceed the budget, and the
        // client that receives this reply would be disconnected.
        let fits = self.hub.memory + self.hub.links.arriving + cost <= self.hub.most_memory / 8 * 7;
        let Some(link) = self.hub.links.all.get_mut(index) else { return };
        match (job, owner) {
            (Some(_), _) if !fits => {
                link.scanner = wire::Scanner::default();
                link.discarding = Some(Box::new(Discarding { available: length, ..Discarding::default() }));
                self.hub.discarded_at = Some(self.hub.now);
                self.discard_reply(index);
            }
            // A Pub/Sub message has no request to report an error on, so disconnect the subscriber to signal the loss.
            (None, Some(client)) if !fits => self.evict(client, length),
            _ => {
                link.charged = cost;
                self.hub.links.arriving += cost;
            }
        }
    }

    /// Drops the received part of a discarded reply. At the end of the reply, fails its request and returns true.
    #[cold]
    pub(super) fn discard_reply(&mut self, index: usize) -> bool {
        let Some(link) = self.hub.links.all.get_mut(index) else { return false };
        let Some(mut reply) = link.discarding.take() else { return true };
        let mut rest = link.input.as_slice();
        let outcome = reply.skipper.skip(&mut rest);
        let skipped = link.input.len() - rest.len();
        reply.length += skipped;
        consume(&mut link.input, skipped);
        match outcome {
            Ok(true) => {
                if let Heard::Reply { client, ticket, .. } = link.hear(&[]) {
                    self.wake(client, |serve| serve.fail_discarded(ticket, &reply));
                }
            }
            Ok(false) => link.discarding = Some(reply),
            Err(error) => self.fail_link(index, &error.to_string()),
        }
        outcome == Ok(true)
    }

    /// Picks up changes to the container's memory limit, such as an in-place pod resize.
    pub(super) fn refresh_budget(&mut self) {
        let shared = &self.hub.shared;
        if self.hub.index == 0 {
            shared.memory_budget.store(budget::current(shared.config.max_memory), Relaxed);
        }
        self.hub.most_memory = shared.memory_budget.load(Relaxed) / shared.config.threads;
    }

    /// Disconnects the clients that hold the most memory, until the rest fit into the budget.
    #[inline]
    pub(super) fn limit_memory(&mut self) {
        while self.hub.memory > self.hub.most_memory
            && let Some((client, bytes)) = self.largest_client(|_| true)
        {
            self.evict(client, bytes);
        }
    }

    /// If replies were discarded recently while clients hold most of the budget, disconnects a client that does not read.
    pub(super) fn evict_stalled_client(&mut self) {
        let now = self.hub.now;
        let is_stalled = |client: &Client| {
            now.saturating_sub(client.active) > STALLED
                && client.busy.as_ref().is_some_and(|busy| busy.output.len() > LARGE_REPLY)
        };
        if self.hub.discarded_at.is_some_and(|then| now.saturating_sub(then) < 10 * STALLED)
            && self.hub.memory > self.hub.most_memory / 2
            && let Some((client, bytes)) = self.largest_client(is_stalled)
        {
            self.evict(client, bytes);
        }
    }

    fn largest_client(&self, filter: impl Fn(&Client) -> bool) -> Option<(ClientRef, usize)> {
        let clients = self.clients.iter().filter(|(_, client)| filter(client));
        clients.map(|(_, client)| (client.me, client.charged)).max_by_key(|(_, bytes)| *bytes)
    }

    fn evict(&mut self, client: ClientRef, bytes: usize) {
        let peer = self.clients.get(client.key).and_then(|client| client.socket.tcp.peer_addr().ok());
        tracing::warn!(
            "Closing client {}: it is using {bytes} bytes, and the memory budget (maxMemory or the \
             container's limit) is exhausted",
            peer.map(|peer| peer.to_string()).unwrap_or_default()
        );
        self.hub.stats.evicted_clients += 1;
        self.close(client);
    }
}

impl Serve<'_> {
    /// The share of the budget that a reply of `length` bytes needs. Merging the replies of several nodes copies all of
    /// them, and computing a result decodes them into collections.
    fn reply_cost(&mut self, ticket: Ticket, length: usize) -> usize {
        let other_parts = self.busy.open_memory();
        let Some((job, _)) = self.busy.pipeline.get(ticket) else { return length };
        let copies = match self.hub.view.table.get(job.command).map(|command| command.handling) {
            _ if matches!(job.then, Then::Reply) => 0,
            Some(Handling::Split(Split::Compute)) => 7,
            _ => 1,
        };
        length + copies * (length + other_parts)
    }

    fn fail_discarded(&mut self, ticket: Ticket, reply: &Discarding) {
        let Some((job, access)) = self.busy.pipeline.get(ticket) else { return };
        job.failure = Failure::Refused;
        // Clients take `OOM` to mean that a write was rejected and can be retried.
        let prefix = if access.writes {
            "UNCERTAIN the node executed this request, but its reply was discarded: "
        } else {
            ""
        };
        let Discarding { length, available, .. } = reply;
        let error = format!(
            "{prefix}OOM the reply is {length} bytes, but fewer than {available} are available in the \
             proxy's memory budget. Request less data at a time, or raise the proxy's memory limit and \
             maxMemory"
        );
        self.pass_on(ticket, &wire::error(error));
    }
}
