//! Delivers invalidation messages to a tracking client or its redirect target.

use crate::resp::{Protocol, Reply};
use crate::server::clients::subscriptions::send;
use crate::server::{Client, ClientKey, Kind, Server};

/// The RESP2 invalidation channel.
const CHANNEL: &[u8] = b"__redis__:invalidate";

/// Invalidations are dropped for a connection with more pending output than this. Once it catches up, the
/// client is told to flush its whole cache. A client that does not read therefore cannot exhaust memory,
/// regardless of its output limit.
const MAX_PENDING: usize = 16 * 1024 * 1024;

impl Client {
    /// Whether this connection can receive invalidations. Peer and operator connections cannot.
    pub(crate) fn takes_invalidations(&self) -> bool {
        matches!(self.kind, Kind::Normal) && !self.user.is_peer() && !self.sentinel
    }

    /// The client's own protocol version, even while a script is using its connection.
    fn own_protocol(&self) -> Protocol {
        self.session.as_ref().and_then(|session| session.speaks).unwrap_or(self.protocol)
    }
}

impl Server {
    /// Tells client `id` to invalidate `keys`, or its whole cache if `keys` is `None`.
    pub(super) fn send_invalidation(&mut self, id: u64, keys: Option<&[&[u8]]>) {
        let Some(target) = self.receiver(id) else { return };
        let Some(client) = self.clients.get(target) else { return };
        let own = client.session.as_ref().map_or(0, |session| session.own_messages.len());
        if client.pending() + own + client.deferred_messages() > MAX_PENDING {
            self.tracking.behind.insert(id);
            return;
        }
        let mut frame = Vec::new();
        let mut reply = Reply::new(&mut frame, client.own_protocol());
        if reply.protocol() == Protocol::Resp3 {
            reply.push(2);
            reply.bulk(b"invalidate");
        } else if client.is_subscriber()
            && self.tracking.tracker(&self.clients, id).is_some_and(|it| it.redirect.is_some())
        {
            reply.push(3);
            reply.bulk(b"message");
            reply.bulk(CHANNEL);
        } else {
            return; // the client would mistake the message for a reply
        }
        match keys {
            Some(keys) => {
                reply.strings(keys);
            }
            None => reply.nil(),
        }
        self.send_frame(target, &frame);
    }

    /// The connection that receives invalidations for client `id`. If the redirect target is gone, the client
    /// is notified.
    fn receiver(&mut self, id: u64) -> Option<ClientKey> {
        let key = *self.tracking.clients.get(&id)?;
        let client = self.clients.get(key)?;
        let Some((other, target)) = client.tracker()?.redirect else { return Some(key) };
        let (read, written, protocol) = (client.read_offset, client.write_offset, client.own_protocol());
        let is_open = |client: &Client| client.takes_invalidations() && !client.doomed && !client.closing;
        if let Some(client) =
            self.clients.get_mut(target).filter(|client| client.id == other && is_open(client))
        {
            // The message must wait for replication as long as the replies that it invalidates.
            client.read_offset = client.read_offset.max(read);
            client.write_offset = client.write_offset.max(written);
            return Some(target);
        }
        let client = self.clients.get_mut(key)?;
        let is_behind = client.pending() + client.deferred_messages() > MAX_PENDING;
        client.tracker_mut()?.is_broken = true;
        if protocol == Protocol::Resp3 && !is_behind {
            let mut frame = Vec::new();
            let mut reply = Reply::new(&mut frame, protocol);
            reply.push(2);
            reply.bulk(b"tracking-redir-broken");
            reply.unsigned(other);
            self.send_frame(key, &frame);
        }
        None
    }

    /// Appends a message to a client's output, after the reply to any running transaction or script.
    fn send_frame(&mut self, key: ClientKey, frame: &[u8]) {
        let later = self.clients.is_executing(key);
        send(&mut self.clients, key, frame, later, &self.tunables);
    }
}
