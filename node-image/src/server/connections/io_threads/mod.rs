//! I/O threads (`io-threads`). They read from sockets and write to them, which is most of the work for requests without
//! pipelining. The data thread runs the requests.
//!
//! No memory is shared: sockets and buffers are passed between threads. The data thread lends the socket of each client
//! to one I/O thread. If the client turns out to be a replica, the data thread takes the socket back, and writes the
//! stream itself. An I/O thread sends the data of several clients as one [`Haul`]. Once per tick it gets [`Orders`]
//! with the data to write.
//!
//! An I/O thread reads once from a client, and then waits for the next order. By then the data thread has run all
//! requests, so it can limit how much a client sends. Data that was passed on for writing is limited, too. For output
//! limits it counts as sent, but it is part of the client's memory.

mod post;
mod serve;
mod thread;

use std::collections::VecDeque;
use std::io;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::thread::JoinHandle;

use kv_core::directive::Settings;
use mio::{Poll, Token, Waker};

use self::post::Post;
use self::thread::{Haul, IoThread, Order, Orders, Serving};
use crate::server::ClientKey;
use crate::tls::Socket;

/// The token of the waker of each thread.
pub(in crate::server) const WAKER: Token = Token(usize::MAX - 1);

/// The most bytes to write to a client at a time. Otherwise a client that reads as fast as the node writes would keep
/// the others waiting.
pub(in crate::server) const WRITE_BUDGET: usize = 1024 * 1024;

/// After writing more bytes than this, the thread reports them at once. Before that, it reports them with the next data
/// that it reads.
const UNTOLD: usize = 16 * 1024;

/// The data thread's record of a socket that an I/O thread serves.
#[derive(Debug)]
pub struct Lent {
    thread: usize,
    fd: RawFd,
    /// Bytes that were given to the thread, and not reported as written yet.
    in_flight: usize,
    /// The thread may read from the socket, and has not reported anything yet.
    reads: bool,
    /// The thread must report when everything is written.
    awaited: bool,
    /// The socket is being returned.
    returns: bool,
}

impl Lent {
    /// Bytes that may still be waiting to be written.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        if self.awaited { self.in_flight } else { 0 }
    }

    /// The file descriptor of the socket.
    #[must_use]
    pub fn fd(&self) -> RawFd {
        self.fd
    }

    /// Whether everything is written, as far as the thread has reported.
    #[must_use]
    pub fn is_written(&self) -> bool {
        self.in_flight == 0
    }

    /// How many more bytes the thread may get for writing.
    fn room(&self) -> usize {
        if self.returns { 0 } else { WRITE_BUDGET.saturating_sub(self.in_flight) }
    }

    /// Handles a report that `count` bytes were written. `awaited` says whether this report was requested.
    fn wrote(&mut self, count: usize, awaited: bool) {
        self.in_flight = self.in_flight.saturating_sub(count);
        self.awaited &= !awaited;
    }

    /// Handles a report that the thread has read from the socket. It does not read again without an order.
    fn has_read(&mut self) {
        self.reads = false;
    }
}

/// The data thread's record of an I/O thread.
struct Worker {
    post: Arc<Post<Orders>>,
    /// The orders that the thread gets at the end of the tick.
    orders: Orders,
    clients: usize,
    handle: JoinHandle<io::Result<()>>,
}

/// All I/O threads. There are none with `io-threads 1`.
pub(in crate::server) struct IoThreads {
    workers: Vec<Worker>,
    /// How many of the threads get clients. The others were needed for a higher `io-threads`, and sleep.
    used: usize,
    post: Arc<Post<Haul>>,
    /// Hauls that have arrived, but whose requests did not run yet.
    hauls: VecDeque<Haul>,
    arrived: Vec<Haul>,
}

/// How many I/O threads the directives ask for. `io-threads` counts the data thread, too.
fn wanted(settings: &Settings) -> usize {
    usize::try_from(settings.number("io-threads")).unwrap_or(1).saturating_sub(1)
}

impl IoThreads {
    /// Starts the threads of `io-threads`. `waker` wakes the data thread.
    pub(in crate::server) fn start(settings: &Settings, waker: &Arc<Waker>) -> io::Result<Self> {
        let post = Arc::new(Post::new(Arc::clone(waker)));
        let used = wanted(settings);
        let mut threads =
            Self { workers: Vec::new(), used, post, hauls: VecDeque::new(), arrived: Vec::new() };
        threads.grow(used)?;
        Ok(threads)
    }

    /// Starts threads until there are `count`.
    fn grow(&mut self, count: usize) -> io::Result<()> {
        for index in self.workers.len()..count {
            let poll = Poll::new()?;
            let orders = Arc::new(Post::new(Arc::new(Waker::new(poll.registry(), WAKER)?)));
            let thread = IoThread::new(index, poll, Arc::clone(&orders), Arc::clone(&self.post));
            let name = format!("kv-io-{}", index + 1);
            let handle = std::thread::Builder::new().name(name).spawn(move || thread.run())?;
            self.workers.push(Worker { post: orders, orders: Orders::default(), clients: 0, handle });
        }
        Ok(())
    }

    /// Whether there are no I/O threads.
    pub(in crate::server) fn is_empty(&self) -> bool {
        self.workers.is_empty()
    }

    /// Whether the data thread may sleep, because no requests are waiting. From now on, new ones wake it.
    pub(in crate::server) fn may_sleep(&self) -> bool {
        self.is_empty() || (self.hauls.is_empty() && self.post.may_sleep())
    }

    /// The record for a socket that the thread with the fewest clients is to get. `None` if no thread gets clients.
    pub(in crate::server) fn choose(&self, fd: RawFd) -> Option<Lent> {
        let used = self.workers.iter().take(self.used);
        let (thread, _) = used.enumerate().min_by_key(|(_, worker)| worker.clients)?;
        Some(Lent { thread, fd, in_flight: 0, reads: false, awaited: false, returns: false })
    }

    /// Lends a socket to the thread that was chosen for it.
    pub(in crate::server) fn lend(&mut self, lent: &Lent, key: ClientKey, id: u64, stream: Socket) {
        if let Some(worker) = self.workers.get_mut(lent.thread) {
            worker.clients += 1;
            worker.orders.list.push(Order::Take(key, id, stream));
        }
    }

    /// Orders a thread to write these bytes, and then to read up to `may_read` bytes, unless it may already read. With
    /// `awaited` the thread reports when everything is written.
    fn serve(&mut self, lent: &mut Lent, key: ClientKey, bytes: &[u8], may_read: usize, awaited: bool) {
        let Some(worker) = self.workers.get_mut(lent.thread).filter(|_| !lent.returns) else { return };
        lent.in_flight += bytes.len();
        let read = if lent.reads { 0 } else { may_read };
        let tell = !lent.awaited && lent.in_flight > 0 && (awaited || lent.in_flight > UNTOLD);
        if bytes.is_empty() && read == 0 && !tell {
            return;
        }
        lent.reads |= read > 0;
        lent.awaited |= tell;
        worker.orders.text.extend_from_slice(bytes);
        worker.orders.list.push(Order::Serve(key, Serving { write: bytes.len(), read, tell }));
    }

    /// Orders a thread to write these bytes, and then to return the socket.
    fn call_back(&mut self, lent: &mut Lent, key: ClientKey, bytes: &[u8]) {
        if !lent.returns {
            self.serve(lent, key, bytes, 0, false);
            lent.returns = true;
            if let Some(worker) = self.workers.get_mut(lent.thread) {
                worker.clients -= 1;
                worker.orders.list.push(Order::GiveBack(key));
            }
        }
    }

    /// The next haul whose requests should run.
    fn next_haul(&mut self) -> Option<Haul> {
        if self.hauls.is_empty() {
            self.post.take(&mut self.arrived);
            self.hauls.extend(self.arrived.drain(..));
        }
        self.hauls.pop_front()
    }

    /// Returns an empty haul to its thread. If a haul still has requests, it stays for the next time.
    fn put_back(&mut self, haul: Haul) {
        if !haul.parts.is_empty() {
            self.hauls.push_front(haul);
        } else if let Some(worker) = self.workers.get_mut(haul.thread) {
            worker.orders.spent.push(haul);
        }
    }

    /// Orders a thread to close a connection.
    pub(in crate::server) fn close(&mut self, lent: &Lent, key: ClientKey) {
        if let Some(worker) = self.workers.get_mut(lent.thread) {
            worker.clients -= usize::from(!lent.returns);
            worker.orders.list.push(Order::Close(key));
        }
    }

    /// Sends each thread its orders.
    pub(in crate::server) fn deliver(&mut self) {
        for worker in &mut self.workers {
            if !worker.orders.list.is_empty() || !worker.orders.spent.is_empty() {
                worker.post.send(std::mem::take(&mut worker.orders));
            }
        }
    }

    /// Fails if a thread has ended. That should never happen, and its clients would wait forever.
    pub(in crate::server) fn check(&self) -> io::Result<()> {
        match self.workers.iter().any(|worker| worker.handle.is_finished()) {
            true => Err(io::Error::other("an I/O thread has ended")),
            false => Ok(()),
        }
    }

    /// Ends all threads. Before that, they write the remaining data as far as the sockets accept it.
    pub(in crate::server) fn end(&mut self) {
        for worker in &mut self.workers {
            worker.orders.list.push(Order::End);
        }
        self.deliver();
        for worker in self.workers.drain(..) {
            let _ = worker.handle.join();
        }
    }
}
