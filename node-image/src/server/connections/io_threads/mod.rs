//! I/O threads (`io-threads`). They perform socket reads and writes, which dominate the cost of unpipelined
//! requests. The data thread still executes the requests.
//!
//! No memory is shared: sockets and buffers are moved between threads. The data thread lends each client's
//! socket to one I/O thread. If the client turns out to be a replica, the data thread takes the socket back
//! and writes the replication stream itself. An I/O thread sends input from several clients as one batch,
//! called a [`Haul`]. Once per tick it receives [`Orders`] with the data to write.
//!
//! For backpressure, an I/O thread reads from a client once and then waits for the next order, which the data
//! thread issues after running the requests. Output in flight to an I/O thread is also bounded. It counts as
//! sent for output limits, but still counts towards the client's memory.

mod post;
mod serve;
mod thread;

use std::collections::VecDeque;
use std::io;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::thread::JoinHandle;

use kv_types::directive::Settings;
use mio::{Poll, Token, Waker};

use self::post::Post;
use self::thread::{Haul, IoThread, Order, Orders, Serving};
use crate::server::ClientKey;
use crate::server::clients::socket::{Lent, UNREPORTED};
use crate::tls::Socket;

/// The poll token for each thread's waker.
pub(in crate::server) const WAKER: Token = Token(usize::MAX - 1);

/// The data thread's record of an I/O thread.
struct Worker {
    post: Arc<Post<Orders>>,
    /// The instructions to send to the I/O thread at the end of the tick.
    orders: Orders,
    clients: usize,
    handle: JoinHandle<io::Result<()>>,
}

/// All I/O threads. There are none with `io-threads 1`.
pub(crate) struct IoThreads {
    workers: Vec<Worker>,
    /// Number of threads that are assigned clients. The rest are left over from a higher `io-threads`
    /// setting, and stay idle.
    used: usize,
    post: Arc<Post<Haul>>,
    /// Received input batches whose requests have not run yet.
    hauls: VecDeque<Haul>,
    arrived: Vec<Haul>,
}

/// The configured number of I/O threads. `io-threads` includes the data thread.
fn wanted(settings: &Settings) -> usize {
    usize::try_from(settings.number("io-threads")).unwrap_or(1).saturating_sub(1)
}

impl IoThreads {
    /// Starts the configured I/O threads. `waker` wakes the data thread.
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

    /// Whether the data thread may sleep because no requests are pending. If so, new requests will wake it.
    pub(in crate::server) fn may_sleep(&self) -> bool {
        self.is_empty() || (self.hauls.is_empty() && self.post.may_sleep())
    }

    /// Picks the thread with the fewest clients for a socket. Returns `None` if I/O threads are disabled.
    pub(in crate::server) fn choose(&self, fd: RawFd) -> Option<Lent> {
        let used = self.workers.iter().take(self.used);
        let (thread, _) = used.enumerate().min_by_key(|(_, worker)| worker.clients)?;
        Some(Lent { thread, fd, in_flight: 0, reads: false, awaited: false, returns: false })
    }

    /// Transfers a socket to its assigned I/O thread.
    pub(in crate::server) fn lend(&mut self, lent: &Lent, key: ClientKey, id: u64, stream: Socket) {
        if let Some(worker) = self.workers.get_mut(lent.thread) {
            worker.clients += 1;
            worker.orders.list.push(Order::Take(key, id, stream));
        }
    }

    /// Instructs an I/O thread to write `bytes` and then read up to `may_read` bytes, unless a read is already
    /// outstanding. If `awaited` is set, the thread reports when the write completes.
    fn serve(&mut self, lent: &mut Lent, key: ClientKey, bytes: &[u8], may_read: usize, awaited: bool) {
        let Some(worker) = self.workers.get_mut(lent.thread).filter(|_| !lent.returns) else { return };
        lent.in_flight += bytes.len();
        let read = if lent.reads { 0 } else { may_read };
        let notify = !lent.awaited && lent.in_flight > 0 && (awaited || lent.in_flight > UNREPORTED);
        if bytes.is_empty() && read == 0 && !notify {
            return;
        }
        lent.reads |= read > 0;
        lent.awaited |= notify;
        worker.orders.text.extend_from_slice(bytes);
        worker.orders.list.push(Order::Serve(key, Serving { write: bytes.len(), read, notify }));
    }

    /// Instructs an I/O thread to write the given bytes and then return the socket to the data thread.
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

    /// The next input batch to execute.
    fn next_haul(&mut self) -> Option<Haul> {
        if self.hauls.is_empty() {
            self.post.take(&mut self.arrived);
            self.hauls.extend(self.arrived.drain(..));
        }
        self.hauls.pop_front()
    }

    /// Returns an executed input batch to its I/O thread, or requeues the batch if it still contains requests.
    fn put_back(&mut self, haul: Haul) {
        if !haul.parts.is_empty() {
            self.hauls.push_front(haul);
        } else if let Some(worker) = self.workers.get_mut(haul.thread) {
            worker.orders.spent.push(haul);
        }
    }

    /// Instructs an I/O thread to close a connection.
    pub(in crate::server) fn close(&mut self, lent: &Lent, key: ClientKey) {
        if let Some(worker) = self.workers.get_mut(lent.thread) {
            worker.clients -= usize::from(!lent.returns);
            worker.orders.list.push(Order::Close(key));
        }
    }

    /// Sends the queued instructions to each I/O thread.
    pub(in crate::server) fn deliver(&mut self) {
        for worker in &mut self.workers {
            if !worker.orders.list.is_empty() || !worker.orders.spent.is_empty() {
                worker.post.send(std::mem::take(&mut worker.orders));
            }
        }
    }

    /// Fails if a thread has exited. This should never happen, and would leave its clients hanging.
    pub(in crate::server) fn check(&self) -> io::Result<()> {
        match self.workers.iter().any(|worker| worker.handle.is_finished()) {
            true => Err(io::Error::other("an I/O thread exited unexpectedly")),
            false => Ok(()),
        }
    }

    /// Stops all threads, after they have flushed as much output as the sockets accept.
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
