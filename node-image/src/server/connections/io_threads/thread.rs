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
use crate::server::connections::input::{GATHERED, LINE, ReadResult, read_once};
use crate::server::connections::io::hung_up;
use crate::tls::Socket;

/// How many hauls each thread has. This limits how far it can read ahead of the data thread.
const HAULS: usize = 4;

/// Orders of the data thread to an I/O thread.
#[derive(Default)]
pub(super) struct Orders {
    pub(super) list: Vec<Order>,
    /// The data to write, in the order of the list.
    pub(super) text: Vec<u8>,
    /// Hauls whose requests have run. They are filled again.
    pub(super) spent: Vec<Haul>,
}

pub(super) enum Order {
    /// Serve this connection from now on. The number is the id of the client.
    Take(ClientKey, u64, Socket),
    Serve(ClientKey, Serving),
    /// Return the socket as soon as everything is written.
    GiveBack(ClientKey),
    Close(ClientKey),
    /// End the thread.
    End,
}

pub(super) struct Serving {
    /// How many bytes of the text to write.
    pub(super) write: usize,
    /// The most bytes to read after that, once; 0 for none.
    pub(super) read: usize,
    /// Report when everything is written.
    pub(super) tell: bool,
}

/// The data that an I/O thread has read, and its reports.
#[derive(Default)]
pub(super) struct Haul {
    /// The thread that the haul belongs to.
    pub(super) thread: usize,
    pub(super) buffer: Vec<u8>,
    /// The used part of the buffer.
    end: usize,
    pub(super) parts: VecDeque<Part>,
}

impl Haul {
    fn of(thread: usize) -> Self {
        Self { thread, ..Self::default() }
    }

    /// The haul without its content.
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

    /// Enlarges an empty buffer for this number of bytes. Returns whether there is room.
    fn make_room(&mut self, bytes: usize) -> bool {
        if self.end == 0 && !self.has_room(bytes) {
            self.buffer.resize(bytes.max(GATHERED), 0);
        }
        self.has_room(bytes)
    }

    /// Reads once from a connection, as much as its order allows.
    fn read(&mut self, connection: &mut Connection) -> Option<News> {
        let (start, most) = (self.end, connection.may_read);
        let room = self.buffer.get_mut(start..start + most).unwrap_or_default();
        let news = match read_once(&mut connection.stream, room) {
            ReadResult::Data(count) => {
                connection.readable = count == most || connection.hung_up;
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
pub(super) struct Part {
    pub(super) key: ClientKey,
    /// The id of the client. Its key may belong to another client by now.
    pub(super) id: u64,
    /// How many bytes were written since the last report.
    pub(super) written: usize,
    pub(super) news: News,
}

pub(super) enum News {
    /// This range of the buffer was read.
    Input(Range<usize>),
    /// Everything is written.
    Written,
    /// The other end sends nothing more. Data that has arrived can still be read.
    HungUp,
    /// The connection is closed or broken.
    Ended,
    /// The socket returns to the data thread.
    GivenBack(Socket),
}

struct Connection {
    id: u64,
    stream: Socket,
    /// Data that the socket has not accepted yet. The data thread limits it.
    rest: Vec<u8>,
    /// How many bytes were written since the last report.
    written: usize,
    /// The socket may have data to read.
    readable: bool,
    hung_up: bool,
    /// The most bytes to read, once.
    may_read: usize,
    tell: bool,
    leaves: bool,
}

impl Connection {
    /// Writes the waiting data, and then these bytes, as far as the socket accepts them.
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
    /// Sends the haul if it has any reports. If the data thread has all other hauls, this waits until one returns. That
    /// limits how much is read ahead.
    fn send(&mut self) {
        if !self.haul.parts.is_empty()
            && let Some(next) = self.spare.pop()
        {
            self.post.send(std::mem::replace(&mut self.haul, next));
        }
    }

    /// Makes room for this number of bytes. Returns whether there is room.
    fn make_room(&mut self, bytes: usize) -> bool {
        if !self.haul.has_room(bytes) {
            self.send();
        }
        self.haul.make_room(bytes)
    }

    fn tell(&mut self, key: ClientKey, connection: &mut Connection, news: News) {
        let written = std::mem::take(&mut connection.written);
        self.haul.parts.push_back(Part { key, id: connection.id, written, news });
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

    /// Runs until the order to end.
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
        let Some(connection) = self.connections.get_mut(&key) else { return }; // such as the waker
        if event.is_readable() || hung_up(event) {
            connection.readable = true;
            if hung_up(event) && !connection.hung_up {
                connection.hung_up = true;
                self.outbox.tell(key, connection, News::HungUp);
            }
            if connection.is_to_be_read() {
                self.ready.push(key);
            }
        }
        if event.is_writable() && !connection.rest.is_empty() {
            self.write(key, &[]);
        }
    }

    /// Carries out the orders. Returns false if the thread should end.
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
                Order::Close(key) => drop(self.forget(key)),
                Order::End => return false,
            }
        }
        self.outbox.spare.extend(orders.spent.into_iter().map(Haul::emptied));
        true
    }

    fn take(&mut self, key: ClientKey, id: u64, mut stream: Socket) {
        let interest = Interest::READABLE | Interest::WRITABLE;
        let registered = self.poll.registry().register(&mut stream.tcp, Token(key.0), interest);
        // An event announces all data but that which came with a handshake.
        let readable = stream.is_secured();
        let mut connection = Connection {
            id,
            stream,
            rest: Vec::new(),
            written: 0,
            readable,
            hung_up: false,
            may_read: 0,
            tell: false,
            leaves: false,
        };
        if registered.is_err() {
            self.outbox.tell(key, &mut connection, News::Ended);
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
        connection.tell |= serving.tell;
        if serving.read > 0 {
            connection.may_read = serving.read;
            if connection.is_to_be_read() {
                self.ready.push(key);
            }
        }
        self.write(key, piece);
    }

    /// Writes to a client, and reports to the data thread if that is waiting.
    fn write(&mut self, key: ClientKey, piece: &[u8]) {
        let Some(connection) = self.connections.get_mut(&key) else { return };
        if connection.write(piece).is_err() {
            self.outbox.tell(key, connection, News::Ended);
        } else if !connection.rest.is_empty() {
            // An event will say when the socket accepts more.
        } else if connection.leaves {
            if let Some(Connection { id, written, stream, .. }) = self.forget(key) {
                self.outbox.haul.parts.push_back(Part { key, id, written, news: News::GivenBack(stream) });
            }
        } else if std::mem::take(&mut connection.tell) {
            self.outbox.tell(key, connection, News::Written);
        }
    }

    /// Reads once from each connection that has data and an order to read. If there is no room, the others wait until
    /// the data thread has run some requests.
    fn read(&mut self) {
        while let Some(key) = self.ready.pop() {
            let Some(connection) = self.connections.get_mut(&key).filter(|one| one.is_to_be_read()) else {
                continue;
            };
            if !self.outbox.make_room(connection.may_read) {
                return self.ready.push(key);
            }
            if let Some(news) = self.outbox.haul.read(connection) {
                self.outbox.tell(key, connection, news);
            }
        }
    }
}
