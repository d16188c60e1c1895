//! Passes connections that have sent `KV HEARTBEAT` on to threads of their own.

use super::socket::Stream;
use crate::server::{ClientKey, Server};
use crate::warning;

impl Server {
    /// `KV HEARTBEAT`: the connection leaves the data thread at the end of the tick, and gets its answer then.
    pub(crate) fn begin_heartbeats(&mut self, key: ClientKey) {
        if let Some(client) = self.clients.get(key) {
            self.connections.heartbeats.insert(client.id, key);
            self.clients.queue_write(key);
        }
    }

    /// Passes on the connections whose sockets the data thread has. I/O threads return theirs first.
    #[cold]
    pub(in crate::server) fn pass_on_heartbeats(&mut self) {
        for (id, key) in std::mem::take(&mut self.connections.heartbeats) {
            let Some(client) = self.clients.get(key).filter(|client| client.id == id) else { continue };
            if client.stream.lent().is_some() {
                self.connections.heartbeats.insert(id, key);
                continue;
            }
            self.end_session(key);
            let Some(Stream::Own(mut socket)) = self.clients.remove(key).map(|client| client.stream) else {
                continue;
            };
            let released = self.poll.registry().deregister(&mut socket.tcp);
            if let Err(error) = released.and_then(|()| self.shared.heartbeats.answer_on(socket)) {
                warning!("Cannot answer heartbeats on a new connection: {error}");
            }
        }
    }
}
