//! Handles socket readiness events and writes output.

use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::time::Instant;

use mio::event::Event as Readiness;
use mio::{Interest, Poll, Token};

use super::io_threads::WAKER;
use super::read::{discard_input, hung_up};
use crate::server::clients::socket::{Stream, WRITE_BUDGET};
use crate::server::{ClientKey, Clients, Kind, Server, Stats};

/// Maximum bytes written per tick to a replica or slot migration target, so that bulk transfers do not starve
/// other clients.
const REPLICA_BUDGET: usize = 128 * 1024;

/// The result of writing to a client.
#[derive(Clone, Copy, Default)]
pub(in crate::server) struct Sent {
    /// The connection is broken.
    pub(super) broken: bool,
    /// A further write would block.
    pub(in crate::server) blocked: bool,
}

impl Clients {
    /// Writes to a client's socket as much as it accepts, up to a limit.
    fn send(&mut self, stats: &mut Stats, key: ClientKey, now: Instant) -> Sent {
        let mut sent = Sent::default();
        let Some(client) = self.get_mut(key) else { return sent };
        let is_fed = matches!(client.kind, Kind::Replica(_) | Kind::Export);
        let mut budget = if is_fed { REPLICA_BUDGET } else { WRITE_BUDGET };
        while !sent.broken && client.sendable() > 0 && budget > 0 {
            let rest = client.output.get(client.written..).unwrap_or_default();
            let rest = rest.get(..budget.min(client.sendable())).unwrap_or(rest);
            match client.stream.write(rest) {
                Ok(0) => sent.broken = true,
                Ok(count) => {
                    client.wrote(count);
                    budget = budget.saturating_sub(count);
                    client.active = now;
                    if let Kind::Replica(feed) = &mut client.kind
                        && !feed.online()
                    {
                        feed.acked_at = now; // the snapshot transfer is making progress
                    }
                    stats.output_bytes += count as u64;
                    stats.writes += 1;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    sent.blocked = true;
                    break;
                }
                Err(_) => sent.broken = true,
            }
        }
        sent
    }

    /// Registers or clears interest in writable events. I/O threads manage this for their own sockets.
    pub(in crate::server) fn watch_write(&mut self, poll: &Poll, key: ClientKey, wanted: bool) {
        let Some(client) = self.get_mut(key) else { return };
        if client.wants_write == wanted {
            return;
        }
        let Stream::Own(stream) = &mut client.stream else { return };
        let interest = if wanted { Interest::READABLE | Interest::WRITABLE } else { Interest::READABLE };
        if poll.registry().reregister(&mut stream.tcp, Token(key.0), interest).is_ok() {
            client.wants_write = wanted;
        }
    }
}

impl Server {
    pub(in crate::server) fn on_ready(&mut self, event: &Readiness) {
        let token = event.token();
        if token == WAKER {
            return;
        }
        if token == super::accept::LISTENER {
            return self.accept();
        }
        let key = ClientKey(token.0);
        let Some(client) = self.clients.get_mut(key) else { return };
        if event.is_writable() && client.wants_write {
            self.clients.queue_write(key);
            self.clients.wake(key);
        }
        if event.is_readable() || hung_up(event) {
            if let Some(client) = self.clients.get_mut(key) {
                client.readable = true;
                client.hung_up |= hung_up(event);
            }
            self.clients.wake(key);
        }
    }

    /// Writes once to each client with output, and closes clients that should be closed.
    pub(in crate::server) fn write_clients(&mut self) {
        let list = self.clients.take_queue();
        for &key in &list {
            if let Some(client) = self.clients.get_mut(key) {
                client.queued = false;
            }
            self.write_client(key);
            self.watch_socket_queues();
        }
        self.clients.restore_queue(list);
    }

    fn write_client(&mut self, key: ClientKey) {
        let Some(client) = self.clients.get_mut(key) else { return };
        client.forget_plain();
        let pending = client.pending();
        self.clients.peaks.note_output(pending);
        let Some(client) = self.clients.get_mut(key) else { return };
        let was_full = client.is_full();
        // Check before writing, because a reply that exceeded the limit has been truncated.
        let max = client.most_output(&self.tunables);
        if max > 0 && client.pending() as u64 > max && !client.doomed {
            return self.close_unread(key);
        }
        let sent = match (client.doomed, &client.stream) {
            (true, _) => Sent { broken: true, blocked: false },
            (false, Stream::Own(_)) => self.clients.send(&mut self.stats, key, self.clock.instant),
            (false, Stream::Lent(_)) => self.hand_over(key),
        };
        let Some(client) = self.clients.get_mut(key) else { return };
        let over = client.exceeds_output(&self.tunables, self.clock.instant);
        if sent.broken && !client.doomed && !client.input.is_empty() && client.abandon_reply() {
            // The next tick runs the buffered requests. Its write then fails again, which closes the client.
            if let Stream::Own(stream) = &client.stream {
                let _ = stream.tcp.shutdown(std::net::Shutdown::Write);
            }
            self.clients.wake(key);
            return self.clients.queue_write(key);
        }
        if sent.broken || (client.closing && client.is_written() && !client.lingers()) {
            return self.close(key);
        }
        if over {
            return self.close_unread(key);
        }
        // Once the snapshot is sent, start streaming to the replica immediately.
        let replica = client.output.is_empty() && matches!(client.kind, Kind::Replica(_));
        let resumed = was_full && !client.is_full();
        if client.sendable() > 0 && !sent.blocked {
            self.clients.queue_write(key); // in the next tick
        }
        self.clients.reclaim_output(key);
        self.clients.account(key);
        self.clients.watch_write(&self.poll, key, sent.blocked);
        if resumed || replica {
            self.clients.wake(key);
        }
    }

    /// Closes a client that does not read its replies.
    pub(in crate::server) fn close_unread(&mut self, key: ClientKey) {
        if let Some(client) = self.clients.get(key) {
            let (peer, bytes) = (client.peer, client.pending());
            crate::warning!(
                "Client {peer} closed for overcoming of output buffer limits: {bytes} bytes were pending"
            );
        }
        self.stats.output_limit_disconnections += 1;
        self.close(key);
    }

    /// Closes a connection immediately.
    pub(in crate::server) fn close(&mut self, key: ClientKey) {
        self.end_session(key);
        let Some(mut client) = self.clients.remove(key) else { return };
        // A reset could discard the replies that precede a `QUIT`.
        self.charge_close(client.stream.as_raw_fd(), !client.closing || client.reserved);
        match &mut client.stream {
            Stream::Own(stream) => {
                if client.closing || client.hung_up {
                    discard_input(&stream.tcp);
                }
                drop(self.poll.registry().deregister(&mut stream.tcp));
            }
            Stream::Lent(lent) => self.io_threads.close(lent, key),
        }
        match client.kind {
            Kind::Parent => self.replication.on_link_lost("the connection was closed", self.clock.instant),
            Kind::Export => self.on_export_closed(key),
            Kind::Import => self.on_import_closed(key),
            Kind::Normal | Kind::Replica(_) => {}
        }
    }
}
