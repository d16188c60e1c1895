//! Generates long replies from chunked collections incrementally, as the client reads them. Other clients are
//! served in the meantime.

use std::time::{Duration, Instant};

use kv_data::command::{CommandResult, LongReply};

use super::{Node, Tiering};
use crate::memory::budget;
use crate::resp::Reply;
use crate::server::{Client, ClientKey, Clients, Kind};

/// Maximum number of bytes to buffer ahead for a client.
const AHEAD: usize = 128 * 1024;
/// Time slice per reply and tick.
const SLICE: Duration = Duration::from_micros(300);

/// A client that reads nothing for this long is disconnected, because its copy of the collection pins old
/// chunks.
const STALLED: Duration = Duration::from_secs(300);

impl Client {
    /// Whether the client has an unfinished reply and buffer space for more of it.
    fn takes_more(&self) -> bool {
        let is_held = self.held.as_ref().is_some_and(|held| held.waits());
        self.rest.is_some() && self.pending() < AHEAD && !is_held && !self.doomed
    }
}

impl Tiering {
    /// Takes over generating the rest of a client's reply.
    ///
    /// # Errors
    /// Fails if the reply must be generated immediately and a chunk cannot be read.
    pub(super) fn continue_reply(
        &mut self,
        node: &mut Node<'_>,
        key: ClientKey,
        rest: Box<LongReply>,
    ) -> CommandResult {
        let client = node.clients.get_mut(key).filter(|client| !client.replies.are_muted());
        let Some(client) = client else { return Ok(()) };
        // Transactions and scripts need the whole reply now, and messages must not be interleaved with it.
        if client.session.is_some() || !matches!(client.kind, Kind::Normal) {
            let mut reply = client.reply(node.tunables).budgeted(budget::check_in_transaction, true);
            rest.finish(&mut reply).inspect_err(|error| self.counts.note_error(error))?;
            return Ok(reply.status()?);
        }
        client.rest = Some(rest);
        self.long_replies.push(key);
        Ok(())
    }

    pub(super) fn has_replies_to_continue(&self, clients: &Clients) -> bool {
        self.long_replies.iter().any(|key| clients.get(*key).is_some_and(Client::takes_more))
    }

    /// Runs one time slice for each unfinished reply. Returns the stalled clients, which should be
    /// disconnected.
    pub(super) fn continue_replies(&mut self, node: &mut Node<'_>) -> Vec<ClientKey> {
        self.long_replies.retain(|key| node.clients.get(*key).is_some_and(|client| client.rest.is_some()));
        let mut stalled = Vec::new();
        for key in self.long_replies.clone() {
            let began = Instant::now();
            if node
                .clients
                .get(key)
                .is_some_and(|client| began.saturating_duration_since(client.active) <= STALLED)
            {
                self.add_to_reply(node, key, |client| client.takes_more() && began.elapsed() < SLICE);
            } else if !stalled.contains(&key) {
                stalled.push(key);
            }
        }
        stalled
    }

    pub(super) fn add_to_reply(
        &mut self,
        node: &mut Node<'_>,
        key: ClientKey,
        goes_on: impl Fn(&Client) -> bool,
    ) {
        let Some(client) = node.clients.get_mut(key).filter(|client| goes_on(client)) else { return };
        let (start, mut outcome) = (client.output.len(), Ok(true));
        while let Some(rest) = &mut client.rest {
            outcome = rest.step(&mut Reply::new(&mut client.output, client.protocol));
            client.rest.take_if(|_| outcome != Ok(true));
            if !goes_on(client) {
                break;
            }
        }
        if let Err(error) = &outcome {
            // The reply header announced more elements, so the connection is no longer usable.
            Reply::new(&mut client.output, client.protocol).error(format!("ERR {error}"));
            client.closing = true;
            self.counts.note_error(error);
        }
        // Any wait for replication already applies to the start of the reply.
        client.note_plain(start);
        client.active = node.clock.instant;
        node.clients.queue_write(key);
        if outcome == Ok(false) {
            node.clients.wake(key);
        }
    }
}
