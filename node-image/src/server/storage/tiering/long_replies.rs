//! Makes the replies with many elements of a collection in parts while their clients take them. Other clients go on meanwhile.

use std::time::{Duration, Instant};

use kv_data::command::LongReply;

use super::{Node, Tiering};
use crate::keyspace::tier::Unreadable;
use crate::resp::Reply;
use crate::server::{Client, ClientKey, Clients, Kind};

/// How many bytes may wait for a client.
const AHEAD: usize = 128 * 1024;
/// For how long one reply is continued in a tick.
const SLICE: Duration = Duration::from_micros(300);

/// A client that takes nothing for so long is closed. Its copy of the collection keeps old parts alive.
const STALLED: Duration = Duration::from_secs(300);

impl Client {
    /// Whether it lacks a part of a reply, and has room for that.
    fn takes_more(&self) -> bool {
        let is_held = self.held.as_ref().is_some_and(|held| held.waits());
        self.rest.is_some() && self.pending() < AHEAD && !is_held && !self.doomed
    }
}

impl Tiering {
    /// Takes the rest of the reply to a client's command.
    ///
    /// # Errors
    /// If it is made at once, and a part cannot be read.
    pub(super) fn continue_reply(
        &mut self,
        node: &mut Node<'_>,
        key: ClientKey,
        rest: Box<LongReply>,
    ) -> Result<(), Unreadable> {
        let client = node.clients.get_mut(key).filter(|client| !client.replies.are_muted());
        let Some(client) = client else { return Ok(()) };
        // Transactions and scripts need the whole reply now, and messages must not come in between.
        if client.session.is_some() || !matches!(client.kind, Kind::Normal) {
            return rest.finish(&mut client.reply(node.tunables));
        }
        client.rest = Some(rest);
        self.long_replies.push(key);
        Ok(())
    }

    pub(super) fn has_replies_to_continue(&self, clients: &Clients) -> bool {
        self.long_replies.iter().any(|key| clients.get(*key).is_some_and(Client::takes_more))
    }

    /// The work of one tick. Returns the clients that take nothing, and are to be closed.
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
            // The head has promised more elements, so the connection is of no further use.
            Reply::new(&mut client.output, client.protocol).error(format!("ERR {error}"));
            client.closing = true;
            self.counts.note_error(error);
        }
        // The head of the reply waits for other nodes, if anything must.
        client.note_plain(start);
        client.active = node.clock.instant;
        node.clients.queue_write(key);
        if outcome == Ok(false) {
            node.clients.wake(key);
        }
    }
}
