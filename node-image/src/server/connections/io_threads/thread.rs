//! An I/O thread. It reads requests from the sockets that were lent to it, and writes replies to them.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Write};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use hashbrown::HashMap;
use mio::event::Event as Readiness;
use mio::{Events, Interest, Poll, Token};

use super::post::Post;
use crate::server::ClientKey;
use crate::server::connections::read::{GATHERED, LINE, ReadResult, discard_input, hung_up, read_once};
use crate::tls::Socket;

/// Number of input batches per thread, which limits how far it can read ahead of the data thread.
const HAULS: usize = 4;

/// Instructions from the data thread to an I/O thread.
#[derive(Default)]
pub(super) struct Orders {
    pub(super) list: Vec<Order>,
    /// The concatenated data to write, in the same order as `list`.
    pub(super) text: Vec<u8>,
    /// Executed input batches, returned for reuse.
    pub(super) spent: Vec<Haul>,
}

pub(super) enum Order {
    /// Take over this connection. The `u64` is the client ID.
    Take(ClientKey, u64, Socket),
    Serve(ClientKey, Serving),
    /// Return the socket as soon as everything is written.
    GiveBack(ClientKey),
    Close(ClientKey),
    /// Stop the thread.
    End,
}

pub(super) struct Serving {
    /// How many bytes of `text` to write.
    pub(super) write: usize,
    /// Maximum size of the single read that follows; 0 means do not read.
    pub(super) read: usize,
    /// Report when everything is written.
    pub(super) notify: bool,
}

/// A batch of input and status reports from an I/O thread.
#[derive(Default)]
pub(super) struct Haul {
    /// The thread that owns this batch.
    pub(super) thread: usize,
    pub(super) buffer: Vec<u8>,
    /// Number of bytes in use in the buffer.
    end: usize,
    pub(super) parts: VecDeque<ClientReport>,
}

impl Haul {
    fn of(thread: usize) -> Self {
        Self { thread, ..Self::default() }
    }

    /// Resets the batch for reuse.
    fn emptied(mut self) -> Self {
        self.end = 0;
        self.parts.clear();
        self.buffer.truncate(GATHERED);
        self.buffer.shrink_to(GATHERED);
        self
    }

    fn has_room(&self, bytes: usize) -> bool {
        self.end + bytes <= self.buffer.len()
    }

    /// Grows the buffer to fit `bytes` if it is empty. Returns whether `bytes` fit.
    fn make_room(&mut self, bytes: usize) -> bool {
        if self.end == 0 && !self.has_room(bytes) {
            self.buffer.resize(bytes.max(GATHERED), 0);
        }
        self.has_room(bytes)
    }

    /// Reads once from a connection, up to the size that the data thread has allowed.
    fn read(&mut self, connection: &mut Connection) -> Option<News> {
        let (start, max) = (self.end, connection.may_read);
        let room = self.buffer.get_mut(start..start + max).unwrap_or_default();
        let news = match read_once(&mut connection.stream, room) {
            ReadResult::Data(count) => {
                connection.readable = count == max || connection.hung_up;
                self.end = (start + count).next_multiple_of(LINE);
                News::Input(start..start + count)
            }
            ReadResult::Nothing => {
                connection.readable = false;
                return None;
            }
            ReadResult::Closed => News::Ended,
        };
        connection.may_read = 0;
        Some(news)
    }
}

/// The report about one client.
pub(super) struct ClientReport {
    pub(super) key: ClientKey,
    /// The client's ID, needed because its `ClientKey` may have been reused for another client.
    pub(super) id: u64,
    /// How many bytes were written since the last report.
    pub(super) written: usize,
    pub(super) news: News,
}

pub(super) enum News {
    /// This range of the buffer was read.
    Input(Range<usize>),
    /// All pending output has been written.
    Written,
    /// The peer closed its side. Buffered data can still be read.
    HungUp,
    /// The peer will send no more data.
    Ended,
    /// No more data can be written.
    Broken,
    /// The socket returns to the data thread.
    GivenBack(Socket),
}

struct Connection {
    id: u64,
    stream: Socket,
    /// Data that the socket has not accepted yet. The data thread limits the size of this buffer.
    rest: Vec<u8>,
    /// How many bytes were written since the last report.
    written: usize,
    /// The socket may have data to read.
    readable: bool,
    hung_up: bool,
    /// Maximum size of the next read.
    may_read: usize,
    notify: bool,
    leaves: bool,
}

impl Connection {
    /// Writes pending data followed by `bytes`, until the socket would block.
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if !self.rest.is_empty() {
            self.rest.extend_from_slice(bytes);
            let rest = std::mem::take(&mut self.rest);
            return self.write_some(&rest);
        }
        self.write_some(bytes)
    }

    fn write_some(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            match self.stream.write(bytes) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(count) => {
                    self.written += count;
                    bytes = bytes.get(count..).unwrap_or_default();
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.rest = bytes.to_vec();
                    return Ok(());
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn is_to_be_read(&self) -> bool {
        self.readable && self.may_read > 0 && !self.leaves
    }
}

/// Collects data and reports for the data thread.
struct Outbox {
    haul: Haul,
    spare: Vec<Haul>,
    post: Arc<Post<Haul>>,
}

impl Outbox {
    /// Sends the current batch if it is not empty. If the data thread holds all other batches, sending is
    /// deferred until one is returned, which limits read-ahead.
    fn send(&mut self) {
        if !self.haul.parts.is_empty()
            && let Some(next) = self.spare.pop()
        {
            self.post.send(std::mem::replace(&mut self.haul, next));
        }
    }

    /// Tries to make space for `bytes`. Returns whether it succeeded.
    fn make_room(&mut self, bytes: usize) -> bool {
        if !self.haul.has_room(bytes) {
            self.send();
        }
        self.haul.make_room(bytes)
    }

    fn notify(&mut self, key: ClientKey, connection: &mut Connection, news: News) {
        let written = std::mem::take(&mut connection.written);
        self.haul.parts.push_back(ClientReport { key, id: connection.id, written, news });
    }
}

/// An I/O thread.
pub(super) struct IoThread {
    poll: Poll,
    orders: Arc<Post<Orders>>,
    connections: HashMap<ClientKey, Connection>,
    /// Connections that may have data to read.
    ready: Vec<ClientKey>,
    outbox: Outbox,
}

impl IoThread {
    pub(super) fn new(index: usize, poll: Poll, orders: Arc<Post<Orders>>, hauls: Arc<Post<Haul>>) -> Self {
        Self {
            poll,
            orders,
            connections: HashMap::default(),
            ready: Vec::new(),
            outbox: Outbox {
                haul: Haul::of(index),
                spare: (1..HAULS).map(|_| Haul::of(index)).collect(),
                post: hauls,
            },
        }
    }

    /// Runs the I/O loop until the data thread requests a stop.
    pub(super) fn run(mut self) -> io::Result<()> {
        let (mut events, mut orders) = (Events::with_capacity(1024), Vec::new());
        loop {
            let timeout = (!self.orders.may_sleep()).then_some(Duration::ZERO);
            match self.poll.poll(&mut events, timeout) {
                Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
            for event in &events {
                self.on_ready(event);
            }
            self.orders.take(&mut orders);
            for orders in orders.drain(..) {
                if !self.obey(orders) {
                    return Ok(());
                }
            }
            self.read();
            self.outbox.send();
        }
    }

    fn on_ready(&mut self, event: &Readiness) {
        let key = ClientKey(event.token().0);
        let Some(connection) = self.connections.get_mut(&key) else { return }; // e.g. the waker's token
        if event.is_readable() || hung_up(event) {
            connection.readable = true;
            if hung_up(event) && !connection.hung_up {
                connection.hung_up = true;
                self.outbox.notify(key, connection, News::HungUp);
            }
            if connection.is_to_be_read() {
                self.ready.push(key);
            }
        }
        if event.is_writable() && !connection.rest.is_empty() {
            self.write(key, &[]);
        }
    }

    /// Executes the data thread's instructions. Returns false if the thread should exit.
    fn obey(&mut self, orders: Orders) -> bool {
        let mut text = orders.text.as_slice();
        for order in orders.list {
            match order {
                Order::Take(key, id, stream) => self.take(key, id, stream),
                Order::Serve(key, serving) => {
                    let (piece, later) = text.split_at_checked(serving.write).unwrap_or_default();
                    text = later;
                    self.serve(key, piece, &serving);
                }
                Order::GiveBack(key) => {
                    if let Some(connection) = self.connections.get_mut(&key) {
                        connection.leaves = true;
                        self.write(key, &[]);
                    }
                }
                Order::Close(key) => {
                    if let Some(connection) = self.forget(key).filter(|connection| connection.hung_up) {
                        discard_input(&connection.stream.tcp);
                    }
                }
                Order::End => return false,
            }
        }
        self.outbox.spare.extend(orders.spent.into_iter().map(Haul::emptied));
        true
    }

    fn take(&mut self, key: ClientKey, id: u64, mut stream: Socket) {
        let interest = Interest::READABLE | Interest::WRITABLE;
        let registered = self.poll.registry().register(&mut stream.tcp, Token(key.0), interest);
        // Data buffered during the TLS handshake does not trigger an event.
        let readable = stream.is_secured();
        let mut connection = Connection {
            id,
            stream,
            rest: Vec::new(),
            written: 0,
            readable,
            hung_up: false,
            may_read: 0,
            notify: false,
            leaves: false,
        };
        if registered.is_err() {
            self.outbox.notify(key, &mut connection, News::Broken);
        }
        self.connections.insert(key, connection);
    }

    fn forget(&mut self, key: ClientKey) -> Option<Connection> {
        let mut connection = self.connections.remove(&key)?;
        let _ = self.poll.registry().deregister(&mut connection.stream.tcp);
        Some(connection)
    }

    fn serve(&mut self, key: ClientKey, piece: &[u8], serving: &Serving) {
        let Some(connection) = self.connections.get_mut(&key) else { return };
        connection.notify |= serving.notify;
        if serving.read > 0 {
            connection.may_read = serving.read;
            if connection.is_to_be_read() {
                self.ready.push(key);
            }
        }
        self.write(key, piece);
    }

    /// Writes to a client, and notifies the data thread if it asked for a report.
    fn write(&mut self, key: ClientKey, piece: &[u8]) {
        let Some(connection) = self.connections.get_mut(&key) else { return };
        if connection.write(piece).is_err() {
            self.outbox.notify(key, connection, News::Broken);
        } else if !connection.rest.is_empty() {
            // Wait for a writable event.
        } else if connection.leaves {
            if let Some(Connection { id, written, stream, .. }) = self.forget(key) {
                self.outbox.haul.parts.push_back(ClientReport {
                    key,
                    id,
                    written,
                    news: News::GivenBack(stream),
                });
            }
        } else if std::mem::take(&mut connection.notify) {
            self.outbox.notify(key, connection, News::Written);
        }
    }

    /// Reads once from each readable connection for which the data thread has requested a read. If the buffers fill up,
    /// the rest wait until the data thread catches up.
    fn read(&mut self) {
        while let Some(key) = self.ready.pop() {
            let Some(connection) = self.connections.get_mut(&key).filter(|one| one.is_to_be_read()) else {
                continue;
            };
            if !self.outbox.make_room(connection.may_read) {
                return self.ready.push(key);
            }
            if let Some(news) = self.outbox.haul.read(connection) {
                self.outbox.notify(key, connection, news);
            }
        }
    }
}
