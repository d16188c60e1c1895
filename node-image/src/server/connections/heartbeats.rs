//! Hands connections that sent `KV HEARTBEAT` over to dedicated threads.

use super::Connections;
use crate::server::clients::socket::Stream;
use crate::server::{ClientKey, Clients, Server};
use crate::warning;

impl Connections {
    /// `KV HEARTBEAT`: the connection moves off the data thread at the end of the tick, and is answered from
    /// its new thread.
    pub(crate) fn begin_heartbeats(&mut self, clients: &mut Clients, key: ClientKey) {
        if let Some(client) = clients.get(key) {
            self.heartbeats.insert(client.id, key);
            clients.queue_write(key);
        }
    }
}

impl Server {
    /// Hands over the heartbeat connections that the data thread owns. Sockets lent to I/O threads must be
    /// returned first.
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
