//! Messages for the subscribers of other shards (`PUBLISH` in a cluster): a thread for each master that gets them, so that one that
//! hangs holds up nobody.
//!
//! As on the bus of a Redis Cluster a message arrives once or not at all: who takes none for long misses some. A *receipt* tells that
//! the other masters have delivered all earlier messages: it is the answer to a `PING` behind them.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;

use kv_core::id::NodeId;

use crate::outside::{Address, Connection, connect};
use crate::server::Mailbox;

/// Bytes that wait for one node at the most; what comes then it misses.
const MOST: usize = 32 * 1024 * 1024;

/// Bytes of messages that are written together, about.
const TOGETHER: usize = 256 * 1024;

/// How long connecting, a write, or a receipt may take.
const TIMEOUT: Duration = Duration::from_secs(2);

const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";

/// The lines to other nodes. Their threads end when this is dropped.
#[derive(Debug, Default)]
pub struct Bus {
    is_current: bool,
    lines: BTreeMap<NodeId, Line>,
    last_receipt: u64,
}

/// The way to one node. Its thread begins with the first message.
#[derive(Debug)]
struct Line {
    address: Address,
    thread: Option<Sender<Item>>,
    progress: Arc<Progress>,
    /// Nobody waits for this node before it has given this receipt.
    overdue: u64,
}

/// What the thread of a line tells the data thread.
#[derive(Debug, Default)]
struct Progress {
    /// The bytes that wait.
    waiting: AtomicUsize,
    /// The last receipt that the node has given.
    receipt: AtomicU64,
    /// Whether the node has failed to give the last receipt that it was asked for.
    has_failed: AtomicBool,
}

enum Item {
    Command(Arc<[u8]>),
    /// Asks for the receipt with this number, and wakes the data thread afterwards.
    Receipt(u64, Mailbox),
}

impl Bus {
    /// Whether nothing has changed since [`Bus::follow`].
    #[must_use]
    pub fn is_current(&self) -> bool {
        self.is_current
    }

    /// The cluster has changed, or may have.
    pub fn outdate(&mut self) {
        self.is_current = false;
    }

    /// Sends to exactly these nodes from now on.
    pub fn follow(&mut self, addresses: BTreeMap<NodeId, Address>) {
        self.lines.retain(|id, line| addresses.get(id) == Some(&line.address));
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

    /// Whether there is anybody to send to.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    /// Sends a command, which is not answered, to all of them, or only to one.
    ///
    /// # Errors
    /// If a thread cannot be started.
    pub fn send(&mut self, command: &[u8], only: Option<NodeId>) -> io::Result<()> {
        let command: Arc<[u8]> = command.into();
        for (_, line) in self.lines.iter_mut().filter(|(id, _)| only.is_none_or(|only| only == **id)) {
            if line.progress.waiting.load(Ordering::Relaxed) + command.len() > MOST {
                continue;
            }
            let thread = match &line.thread {
                Some(thread) => thread,
                None => {
                    let (sender, messages) = mpsc::channel();
                    let (address, progress) = (line.address.clone(), Arc::clone(&line.progress));
                    let carry = move || carry(&address, &messages, &progress);
                    thread::Builder::new().name("kv-bus".into()).stack_size(256 * 1024).spawn(carry)?;
                    line.thread.insert(sender)
                }
            };
            line.progress.waiting.fetch_add(command.len(), Ordering::Relaxed);
            let _ = thread.send(Item::Command(Arc::clone(&command))); // the thread ends after this does
        }
        Ok(())
    }

    /// Asks each node to confirm the messages so far. Returns the number of the receipt.
    pub(crate) fn ask_for_receipt(&mut self, mailbox: &Mailbox) -> u64 {
        self.last_receipt += 1;
        for Line { thread, progress, .. } in self.lines.values() {
            if let Some(thread) = thread.as_ref().filter(|_| progress.waiting.load(Ordering::Relaxed) < MOST)
            {
                progress.waiting.fetch_add(PING.len(), Ordering::Relaxed);
                let _ = thread.send(Item::Receipt(self.last_receipt, mailbox.clone()));
            }
        }
        self.last_receipt
    }

    /// Whether each node has given this receipt, but for those that are not waited for.
    pub(crate) fn has_delivered(&self, receipt: u64) -> bool {
        !self.lines.values().any(|line| line.is_awaited(receipt))
    }

    /// Waits no longer for the nodes that have not given this receipt, until they have caught up.
    pub(crate) fn give_up(&mut self, receipt: u64) {
        for line in self.lines.values_mut().filter(|line| line.is_awaited(receipt)) {
            line.overdue = self.last_receipt;
        }
    }
}

impl Line {
    fn is_awaited(&self, receipt: u64) -> bool {
        let is_sound = self.thread.is_some() && !self.progress.has_failed.load(Ordering::Relaxed);
        is_sound && (self.overdue..receipt).contains(&self.progress.receipt.load(Ordering::Relaxed))
    }
}

fn carry(address: &Address, items: &Receiver<Item>, progress: &Progress) {
    let mut connection: Option<Connection> = None;
    while let Ok(first) = items.recv() {
        let (mut bytes, mut taken, mut asked) = (Vec::new(), 0, None);
        for item in std::iter::once(first).chain(items.try_iter()) {
            match item {
                Item::Command(command) => {
                    bytes.extend_from_slice(&command);
                    taken += command.len();
                }
                Item::Receipt(receipt, mailbox) => {
                    asked = Some((receipt, mailbox));
                    taken += PING.len();
                }
            }
            if taken >= TOGETHER {
                break;
            }
        }
        if asked.is_some() {
            bytes.extend_from_slice(PING);
        }
        connection = connection.filter(is_open).or_else(|| connect(address, TIMEOUT).ok());
        connection.take_if(|line| line.send(&bytes).is_err() || (asked.is_some() && line.reply().is_err()));
        progress.waiting.fetch_sub(taken, Ordering::Relaxed);
        if let Some((receipt, mailbox)) = asked {
            if connection.is_some() {
                progress.receipt.store(receipt, Ordering::Relaxed);
            }
            progress.has_failed.store(connection.is_none(), Ordering::Relaxed);
            mailbox.wake();
        }
    }
}

/// Whether the other side is still there. It says nothing unasked: whatever there is to read is the end, or an error.
fn is_open(connection: &Connection) -> bool {
    let stream = connection.stream();
    let quiet = || stream.peek(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
    stream.set_nonblocking(true).is_ok() && quiet() && stream.set_nonblocking(false).is_ok()
}
