//! The data thread's handling of clients whose sockets are lent to I/O threads.

use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::time::Instant;

use kv_types::directive::Settings;
use mio::{Interest, Poll, Token};

use super::IoThreads;
use super::thread::{ClientReport, News};
use crate::config::Config;
use crate::server::clients::client::Relocation;
use crate::server::clients::socket::Stream;
use crate::server::connections::input::{SLICE, SLICE_CLIENTS};
use crate::server::connections::io::Sent;
use crate::server::{ClientKey, Clients, Kind, Server};
use crate::tls::Socket;

impl Clients {
    /// Takes a socket back from an I/O thread.
    fn take_back(&mut self, poll: &Poll, key: ClientKey, mut stream: Socket) {
        let registered = poll.registry().register(&mut stream.tcp, Token(key.0), Interest::READABLE);
        let Some(client) = self.get_mut(key) else { return };
        client.stream = Stream::Own(stream);
        client.readable = true;
        client.doomed |= registered.is_err();
        self.wake(key);
        self.queue_write(key);
    }
}

impl IoThreads {
    /// Starts any additional threads that `settings` requires, without assigning clients yet. Fails if a
    /// thread cannot be spawned.
    pub(crate) fn start_threads(&mut self, settings: &Settings) -> io::Result<()> {
        self.grow(super::wanted(settings))
    }

    /// Applies a change to `io-threads`. Surplus threads return their sockets, and the data thread lends out
    /// the sockets that it owns.
    pub(in crate::server) fn spread_clients(&mut self, clients: &mut Clients, config: &Config, poll: &Poll) {
        let wanted = super::wanted(&config.settings).min(self.workers.len());
        if std::mem::replace(&mut self.used, wanted) == wanted {
            return;
        }
        for key in clients.keys_where(|client| matches!(client.kind, Kind::Normal)) {
            self.lend_own(clients, poll, key);
            clients.queue_write(key);
        }
    }

    /// Lends a socket owned by the data thread to an I/O thread, unless a write is in progress.
    fn lend_own(&mut self, clients: &mut Clients, poll: &Poll, key: ClientKey) {
        let Some(client) = clients.get_mut(key).filter(|client| !client.wants_write) else { return };
        let Stream::Own(stream) = &mut client.stream else { return };
        let Some(lent) = self.choose(stream.tcp.as_raw_fd()) else { return };
        if poll.registry().deregister(&mut stream.tcp).is_ok()
            && let Stream::Own(stream) = std::mem::replace(&mut client.stream, Stream::Lent(lent))
            && let Some(lent) = client.stream.lent()
        {
            self.lend(lent, key, client.id, stream);
        }
    }
}

impl Server {
    /// Runs the requests that I/O threads have read.
    pub(in crate::server) fn execute_hauls(&mut self) {
        if self.io_threads.is_empty() {
            return;
        }
        let mut group = std::mem::take(&mut self.connections.gathered);
        let began = self.is_walking().then(Instant::now);
        let max = if began.is_some() { SLICE_CLIENTS } else { usize::MAX };
        while let Some(mut haul) = self.io_threads.next_haul() {
            let mut late = false;
            while !late && let Some(part) = haul.parts.pop_front() {
                // Buffered input may execute immediately, and no request may run while input from several clients is
                // still being collected into a batch.
                if self.clients.get(part.key).is_some_and(|client| !client.input.is_empty()) {
                    self.execute_group(&mut haul.buffer, &mut group);
                }
                self.on_part(part, &haul.buffer, &mut group);
                if group.len() >= max {
                    self.execute_group(&mut haul.buffer, &mut group);
                    late = began.is_some_and(|began| began.elapsed() > SLICE);
                }
            }
            self.execute_group(&mut haul.buffer, &mut group);
            self.io_threads.put_back(haul);
            if late {
                break; // the remaining clients go first in the next tick
            }
        }
        self.connections.gathered = group;
    }

    fn on_part(&mut self, part: ClientReport, buffer: &[u8], group: &mut Vec<(ClientKey, Range<usize>)>) {
        let ClientReport { key, id, written, news } = part;
        let Some(client) = self.clients.get_mut(key).filter(|client| client.id == id) else { return };
        let Stream::Lent(lent) = &mut client.stream else { return };
        lent.wrote(written, matches!(news, News::Written));
        match news {
            News::Input(range) => {
                lent.has_read();
                self.stats.threaded_reads += 1;
                self.note_input(key, range.len());
                self.take_input(key, buffer, range, group);
            }
            News::Written => self.clients.queue_write(key),
            News::HungUp => {
                client.hung_up = true;
                self.read_on(key);
            }
            News::Ended => {
                lent.has_read();
                self.end_input(key);
            }
            News::Broken => self.abandon_client(key),
            News::GivenBack(stream) => self.clients.take_back(&self.poll, key, stream),
        }
    }

    /// Adds a client's data to the group of requests that run together, or appends it to the client's input
    /// buffer if that is not empty.
    fn take_input(
        &mut self,
        key: ClientKey,
        buffer: &[u8],
        range: Range<usize>,
        group: &mut Vec<(ClientKey, Range<usize>)>,
    ) {
        let Some(client) = self.clients.get_mut(key) else { return };
        if client.input.is_empty() && client.blocked.is_none() {
            return group.push((key, range));
        }
        client.reserve_argument();
        client.input.extend_from_slice(buffer.get(range).unwrap_or_default());
        let waits = client.blocked.is_some();
        self.bound_input(key);
        if !waits {
            self.execute_input(key);
        }
        self.read_on(key);
    }

    /// Gives the client's output to its I/O thread, and lets the thread read again if the client may send more.
    pub(in crate::server) fn hand_over(&mut self, key: ClientKey) -> Sent {
        let throttles = self.storage.throttles_streams();
        let Some(client) = self.clients.get_mut(key) else { return Sent::default() };
        let may_read = if throttles && client.is_applied() { 0 } else { client.may_read() };
        let sendable = client.sendable();
        let Stream::Lent(lent) = &mut client.stream else { return Sent::default() };
        let count = lent.accepts(sendable, self.clock.instant);
        let bytes = client.output.get(client.written..client.written + count).unwrap_or_default();
        let more = sendable > count || client.closing;
        let is_leaving =
            client.relocation != Relocation::Stays || self.connections.heartbeats.contains_key(&client.id);
        if matches!(client.kind, Kind::Replica(_)) || is_leaving || lent.thread >= self.io_threads.used {
            self.io_threads.call_back(lent, key, bytes);
        } else {
            self.io_threads.serve(lent, key, bytes, may_read, more);
        }
        client.wrote(count);
        if count > 0 {
            client.active = self.clock.instant;
            self.stats.output_bytes += count as u64;
            self.stats.writes += 1;
            self.stats.threaded_writes += 1;
        }
        Sent { broken: false, blocked: sendable > count }
    }
}
