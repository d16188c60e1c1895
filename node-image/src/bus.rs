//! Messages for the subscribers of other shards (`PUBLISH` in a cluster): a thread for each master that gets them, so that one that
//! hangs holds up nobody.
//!
//! As on the bus of a Redis Cluster a message arrives once or not at all: nobody waits for it, and who takes none for long misses
//! some.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;

use kv_core::id::NodeId;

use crate::outside::{Address, Connection, connect};

/// Bytes that wait for one node at the most; what comes then it misses.
const MOST: usize = 32 * 1024 * 1024;

/// Bytes of messages that are written together, about.
const TOGETHER: usize = 256 * 1024;

/// How long connecting, or a write, may take.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The lines to other nodes. Their threads end when this is dropped.
#[derive(Debug, Default)]
pub struct Bus {
    is_current: bool,
    lines: BTreeMap<NodeId, Line>,
}

/// The way to one node. Its thread begins with the first message.
#[derive(Debug)]
struct Line {
    address: Address,
    thread: Option<Sender<Arc<[u8]>>>,
    waiting: Arc<AtomicUsize>,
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
            self.lines.entry(id).or_insert_with(|| Line { address, thread: None, waiting: Arc::default() });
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
            if line.waiting.load(Ordering::Relaxed) + command.len() > MOST {
                continue;
            }
            let thread = match &line.thread {
                Some(thread) => thread,
                None => {
                    let (sender, messages) = mpsc::channel();
                    let (address, waiting) = (line.address.clone(), Arc::clone(&line.waiting));
                    let carry = move || carry(&address, &messages, &waiting);
                    thread::Builder::new().name("kv-bus".into()).stack_size(256 * 1024).spawn(carry)?;
                    line.thread.insert(sender)
                }
            };
            line.waiting.fetch_add(command.len(), Ordering::Relaxed);
            let _ = thread.send(Arc::clone(&command)); // the thread ends after this does
        }
        Ok(())
    }
}

fn carry(address: &Address, messages: &Receiver<Arc<[u8]>>, waiting: &AtomicUsize) {
    let mut connection: Option<Connection> = None;
    while let Ok(first) = messages.recv() {
        let mut bytes = first.to_vec();
        while bytes.len() < TOGETHER
            && let Ok(next) = messages.try_recv()
        {
            bytes.extend_from_slice(&next);
        }
        connection = connection.filter(is_open).or_else(|| connect(address, TIMEOUT).ok());
        let written = connection.as_mut().map(|connection| connection.send(&bytes));
        connection = connection.filter(|_| matches!(written, Some(Ok(()))));
        waiting.fetch_sub(bytes.len(), Ordering::Relaxed);
    }
}

/// Whether the other side is still there. It never says anything: whatever there is to read is the end, or an error.
fn is_open(connection: &Connection) -> bool {
    let stream = connection.stream();
    let quiet = || stream.peek(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
    stream.set_nonblocking(true).is_ok() && quiet() && stream.set_nonblocking(false).is_ok()
}
