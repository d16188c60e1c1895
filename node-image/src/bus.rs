//! Forwards `PUBLISH` messages to the other shards of a cluster. Each destination master has its own
//! connection and thread (a *line*), so a hung master does not block the others.
//!
//! As on the Redis Cluster bus, delivery is at most once: a node that stops reading for too long misses
//! messages. A *receipt* confirms that the other masters have delivered all earlier messages. It is the reply
//! to a `PING` sent after them.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;

use kv_types::id::NodeId;
use mio::Waker;

use crate::outside::{Address, Connection, Login, connect};

/// Maximum number of bytes queued for one node. Further messages are dropped.
const MAX: usize = 32 * 1024 * 1024;

/// Approximate size of a write batch, in bytes.
const TOGETHER: usize = 256 * 1024;

/// Timeout for connecting, writing, and waiting for a receipt.
const TIMEOUT: Duration = Duration::from_secs(2);

const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";

/// The connections to other nodes. Their threads exit when the bus is dropped.
#[derive(Debug, Default)]
pub struct Bus {
    is_current: bool,
    lines: BTreeMap<NodeId, Line>,
    last_receipt: u64,
}

/// The connection to one node. Its thread is spawned on the first message.
#[derive(Debug)]
struct Line {
    address: Address,
    thread: Option<Sender<Item>>,
    progress: Arc<Progress>,
    /// Publishers do not wait for this node until the node has confirmed delivery up to this receipt number.
    overdue: u64,
}

/// State that a sender thread shares with the data thread.
#[derive(Debug, Default)]
struct Progress {
    /// Number of queued bytes.
    waiting: AtomicUsize,
    /// The number of the latest receipt (delivery confirmation) returned by the node.
    receipt: AtomicU64,
    /// Whether the latest receipt request failed.
    has_failed: AtomicBool,
}

enum Item {
    Command(Arc<[u8]>),
    /// Asks for the receipt with this number, and wakes the data thread afterwards.
    Receipt(u64, Arc<Waker>),
    /// The credentials for the next connection.
    Login(Option<Login>),
}

impl Bus {
    /// Whether nothing has changed since [`Bus::follow`].
    #[must_use]
    pub fn is_current(&self) -> bool {
        self.is_current
    }

    /// Records that the cluster topology may have changed.
    pub fn outdate(&mut self) {
        self.is_current = false;
    }

    /// Replaces the set of destination nodes. New credentials do not close an open connection, because its node may
    /// not accept them yet.
    pub fn follow(&mut self, addresses: BTreeMap<NodeId, Address>) {
        self.lines.retain(|id, line| {
            let Some(address) = addresses.get(id) else { return false };
            line.set_login(address.login.as_ref());
            line.address == *address
        });
        for (id, address) in addresses {
            self.lines.entry(id).or_insert_with(|| Line {
                address,
                thread: None,
                progress: Arc::default(),
                overdue: 0,
            });
        }
        self.is_current = true;
    }

    /// The number of nodes to send to.
    #[must_use]
    pub fn len(&self) -> usize {
        self.lines.len()
    }

    /// Whether there are no destination nodes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    /// Sends a command that has no reply to all nodes, or just to `only` if given.
    ///
    /// # Errors
    /// Fails if a thread cannot be spawned.
    pub fn send(&mut self, command: &[u8], only: Option<NodeId>) -> io::Result<()> {
        let command: Arc<[u8]> = command.into();
        for (_, line) in self.lines.iter_mut().filter(|(id, _)| only.is_none_or(|only| only == **id)) {
            if line.progress.waiting.load(Ordering::Relaxed) + command.len() > MAX {
                continue;
            }
            let thread = match &line.thread {
                Some(thread) => thread,
                None => {
                    let (sender, messages) = mpsc::channel();
                    let (address, progress) = (line.address.clone(), Arc::clone(&line.progress));
                    let carry = move || carry(address, &messages, &progress);
                    thread::Builder::new().name("kv-bus".into()).stack_size(256 * 1024).spawn(carry)?;
                    line.thread.insert(sender)
                }
            };
            line.progress.waiting.fetch_add(command.len(), Ordering::Relaxed);
            let _ = thread.send(Item::Command(Arc::clone(&command))); // the thread outlives the sender
        }
        Ok(())
    }

    /// Asks each node to confirm all messages sent so far. Returns the receipt number.
    pub(crate) fn request_receipt(&mut self, waker: &Arc<Waker>) -> u64 {
        self.last_receipt += 1;
        for Line { thread, progress, .. } in self.lines.values() {
            if let Some(thread) = thread.as_ref().filter(|_| progress.waiting.load(Ordering::Relaxed) < MAX) {
                progress.waiting.fetch_add(PING.len(), Ordering::Relaxed);
                let _ = thread.send(Item::Receipt(self.last_receipt, Arc::clone(waker)));
            }
        }
        self.last_receipt
    }

    /// Whether all nodes that are being waited for have returned this receipt.
    pub(crate) fn has_delivered(&self, receipt: u64) -> bool {
        !self.lines.values().any(|line| line.is_awaited(receipt))
    }

    /// Stops waiting for the nodes that have not returned this receipt, until they catch up.
    pub(crate) fn give_up(&mut self, receipt: u64) {
        for line in self.lines.values_mut().filter(|line| line.is_awaited(receipt)) {
            line.overdue = self.last_receipt;
        }
    }
}

impl Line {
    fn set_login(&mut self, login: Option<&Login>) {
        if self.address.login.as_ref() != login {
            self.address.login = login.cloned();
            if let Some(thread) = &self.thread {
                let _ = thread.send(Item::Login(login.cloned())); // the thread outlives the sender
            }
        }
    }

    fn is_awaited(&self, receipt: u64) -> bool {
        let is_sound = self.thread.is_some() && !self.progress.has_failed.load(Ordering::Relaxed);
        is_sound && (self.overdue..receipt).contains(&self.progress.receipt.load(Ordering::Relaxed))
    }
}

fn carry(mut address: Address, items: &Receiver<Item>, progress: &Progress) {
    let mut connection: Option<Connection> = None;
    while let Ok(first) = items.recv() {
        let (mut bytes, mut taken, mut requested) = (Vec::new(), 0, None);
        for item in std::iter::once(first).chain(items.try_iter()) {
            match item {
                Item::Command(command) => {
                    bytes.extend_from_slice(&command);
                    taken += command.len();
                }
                Item::Receipt(receipt, waker) => {
                    requested = Some((receipt, waker));
                    taken += PING.len();
                }
                Item::Login(login) => address.login = login,
            }
            if taken >= TOGETHER {
                break;
            }
        }
        if requested.is_some() {
            bytes.extend_from_slice(PING);
        }
        connection = connection.filter(is_open).or_else(|| connect(&address, TIMEOUT).ok());
        connection
            .take_if(|line| line.send(&bytes).is_err() || (requested.is_some() && line.reply().is_err()));
        progress.waiting.fetch_sub(taken, Ordering::Relaxed);
        if let Some((receipt, waker)) = requested {
            if connection.is_some() {
                progress.receipt.store(receipt, Ordering::Relaxed);
            }
            progress.has_failed.store(connection.is_none(), Ordering::Relaxed);
            let _ = waker.wake();
        }
    }
}

/// Whether the connection is still open. The peer never sends unsolicited data, so a readable socket means
/// EOF or an error.
fn is_open(connection: &Connection) -> bool {
    let stream = connection.stream();
    let quiet = || stream.peek(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
    stream.set_nonblocking(true).is_ok() && quiet() && stream.set_nonblocking(false).is_ok()
}
