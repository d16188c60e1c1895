//! A client's pub/sub subscriptions.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::streamed::StreamedReply;
use crate::config::Tunables;
use crate::memory::budget;
use crate::resp::Protocol;
use crate::server::{ClientKey, Clients};

/// Memory overhead per subscription, excluding its name.
pub(in crate::server) const OVERHEAD: usize = 64;

/// The kind of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// A channel.
    Channel,
    /// All channels whose names match a pattern.
    Pattern,
    /// A shard channel, served by the shard that owns its slot.
    Shard,
}

impl Scope {
    pub(in crate::server) fn subscribed(self) -> &'static [u8] {
        match self {
            Self::Channel => b"subscribe",
            Self::Pattern => b"psubscribe",
            Self::Shard => b"ssubscribe",
        }
    }

    pub(in crate::server) fn unsubscribed(self) -> &'static [u8] {
        match self {
            Self::Channel => b"unsubscribe",
            Self::Pattern => b"punsubscribe",
            Self::Shard => b"sunsubscribe",
        }
    }
}

/// The subscriptions of one client.
#[derive(Debug, Default)]
pub struct Subscriptions {
    channels: BTreeSet<Arc<[u8]>>,
    patterns: BTreeSet<Arc<[u8]>>,
    shards: BTreeSet<Arc<[u8]>>,
    pub(in crate::server) bytes: usize,
}

impl Subscriptions {
    /// The subscribed channels or patterns in `scope`.
    #[must_use]
    pub fn of(&self, scope: Scope) -> &BTreeSet<Arc<[u8]>> {
        match scope {
            Scope::Channel => &self.channels,
            Scope::Pattern => &self.patterns,
            Scope::Shard => &self.shards,
        }
    }

    pub(in crate::server) fn of_mut(&mut self, scope: Scope) -> &mut BTreeSet<Arc<[u8]>> {
        match scope {
            Scope::Channel => &mut self.channels,
            Scope::Pattern => &mut self.patterns,
            Scope::Shard => &mut self.shards,
        }
    }

    /// Whether the client has no subscriptions.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.channels.is_empty() && self.patterns.is_empty() && self.shards.is_empty()
    }

    /// Memory used by the subscriptions, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The subscription count reported to the client after each change.
    pub(in crate::server) fn count(&self, scope: Scope) -> usize {
        match scope {
            Scope::Channel | Scope::Pattern => self.channels.len() + self.patterns.len(),
            Scope::Shard => self.shards.len(),
        }
    }

    pub(in crate::server) fn add(&mut self, scope: Scope, name: &[u8]) -> Option<Arc<[u8]>> {
        if self.of(scope).contains(name) {
            return None;
        }
        let name: Arc<[u8]> = name.into();
        self.bytes += name.len() + OVERHEAD;
        self.of_mut(scope).insert(Arc::clone(&name));
        Some(name)
    }

    pub(in crate::server) fn remove(&mut self, scope: Scope, name: &[u8]) -> bool {
        let removed = self.of_mut(scope).remove(name);
        if removed {
            self.bytes = self.bytes.saturating_sub(name.len() + OVERHEAD);
        }
        removed
    }
}

/// Adds a message to the output of a subscriber. If too much output is waiting, the subscriber is closed.
pub(in crate::server) fn send(
    clients: &mut Clients,
    key: ClientKey,
    frame: &[u8],
    own: bool,
    tunables: &Tunables,
) {
    let Some(client) = clients.get_mut(key).filter(|client| !client.doomed && !client.closing) else {
        return;
    };
    let speaks = client.session.as_ref().filter(|_| own).and_then(|session| session.speaks);
    let kind = if speaks.unwrap_or(client.protocol) == Protocol::Resp3 { b'>' } else { b'*' };
    let body = frame.get(1..).unwrap_or_default();
    let waiting = client.pending() + client.session.as_ref().map_or(0, |session| session.own_messages.len());
    let max = client.most_output(tunables);
    if max > 0 && waiting as u64 > max {
        return;
    }
    // A message from another node cannot be rejected, so disconnect the subscriber rather than drop the message
    // silently.
    if budget::check_message(&client.output, waiting, frame.len()).is_err() {
        crate::warning!(
            "Closing client {}: its pending messages would exceed the node's memory limit",
            client.peer
        );
        return clients.doom(key);
    }
    let start = client.output.len();
    let out = match client.session.as_mut() {
        Some(session) if own => &mut session.own_messages,
        _ => StreamedReply::message_buffer(&mut client.rest, &mut client.output),
    };
    out.push(kind);
    out.extend_from_slice(body);
    client.note_plain(start);
    clients.queue_write(key);
}
