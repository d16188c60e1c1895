//! Gossip between unmanaged nodes. Nodes exchange their views of the cluster ("letters") about once per
//! second, and immediately after a change. Each peer has its own thread, so a hung peer does not delay the
//! others.
//!
//! Gossip uses the data port (`CLUSTER KV-EXCHANGE`) and the same user as replication. Most of the time both
//! sides have the same records, so they only exchange a digest.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use kv_types::digest::digest;
use kv_types::id::NodeId;
use serde::{Deserialize, Serialize};

use super::roster::{NodeRecord, Roster};
#[expect(deprecated)]
pub use crate::compat::deprecated::ExchangePlace as Place;
use crate::outside::{Address, Connection, OutsideError, connect};

/// Gossip interval when nothing has changed. It is reduced if the node timeout is short.
const INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for connecting and for a reply.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A gossip message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Letter {
    /// The sender.
    pub from: NodeId,
    /// Digest of all the sender's node records.
    pub digest: String,
    /// The node records. Omitted if the recipient is known to have the same ones.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub cards: BTreeMap<NodeId, NodeRecord>,
    /// The sender's current status. Included only in replies, and never by earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<Status>,
}

/// Status that a node reports in addition to its record. It changes frequently and is neither persisted nor
/// relayed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Status {
    /// The node's replication offset.
    pub offset: u64,
    /// Whether the node is loading data. A replica may still be serving its old data.
    pub loading: bool,
    /// The peers that the node considers unresponsive.
    pub misses: Vec<NodeId>,
}

impl Letter {
    /// Creates a message with all records in the roster.
    #[must_use]
    pub fn new(roster: &Roster) -> Self {
        let records = roster.records().clone();
        let digest = digest(&serde_json::to_vec(&records).unwrap_or_default());
        Self { from: roster.me(), digest, cards: records, status: None }
    }

    /// Returns a copy of the message without the records.
    #[must_use]
    pub fn brief(&self) -> Self {
        Self { from: self.from, digest: self.digest.clone(), cards: BTreeMap::new(), status: None }
    }

    /// Serialises the message.
    #[must_use]
    pub fn text(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }
}

/// A gossip target.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Whom {
    /// A known node.
    Node(NodeId),
    /// Whichever node is at an address given to `CLUSTER MEET`.
    Address(String, u16),
}

/// The result of one gossip exchange.
#[derive(Debug)]
pub struct Heard {
    /// The target that was contacted.
    pub whom: Whom,
    /// The connection's local address.
    pub local: Option<IpAddr>,
    /// The reply.
    pub answer: Result<Letter, OutsideError>,
    /// Sizes of the request and the reply, if a reply was received.
    pub bytes: Option<(usize, usize)>,
}

/// The serialised message in its full and brief forms.
#[derive(Debug, Default)]
struct Texts {
    digest: String,
    whole: String,
    brief: String,
}

/// State shared with the gossip threads, which is updated while they sleep.
#[derive(Debug, Default)]
struct Board {
    texts: Mutex<Arc<Texts>>,
    /// Number of milliseconds subtracted from [`INTERVAL`].
    haste_ms: AtomicU64,
}

/// The gossip threads. When this value is dropped, each thread exits after its current request.
#[derive(Debug, Default)]
pub struct Exchange {
    board: Arc<Board>,
    pollers: BTreeMap<Whom, (Address, Sender<Address>)>,
}

impl Exchange {
    /// Sets the interval so that each node is contacted at least four times per `timeout`.
    pub fn pace(&self, timeout: Duration) {
        let haste = INTERVAL.saturating_sub(timeout / 4);
        self.board.haste_ms.store(u64::try_from(haste.as_millis()).unwrap_or(0), Ordering::Relaxed);
    }

    /// Replaces the set of targets and the message to send. Each target gets the message in its next
    /// exchange, or immediately if `urgent` is set. `notify` is called with each result, on the gossip threads.
    ///
    /// # Errors
    /// Fails if a thread cannot be spawned.
    pub fn tell(
        &mut self,
        addresses: BTreeMap<Whom, Address>,
        letter: &Letter,
        urgent: bool,
        notify: impl Fn(Heard) + Clone + Send + 'static,
    ) -> io::Result<()> {
        let texts =
            Texts { digest: letter.digest.clone(), whole: letter.text(), brief: letter.brief().text() };
        *self.board.texts.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(texts);
        self.pollers.retain(|whom, _| addresses.contains_key(whom));
        for (whom, address) in addresses {
            if let Some((present, thread)) = self.pollers.get_mut(&whom) {
                if (urgent || *present != address) && thread.send(address.clone()).is_ok() {
                    *present = address;
                }
                continue;
            }
            let (sender, receiver) = mpsc::channel();
            let (board, notify) = (Arc::clone(&self.board), notify.clone());
            let (peer, first) = (whom.clone(), address.clone());
            thread::Builder::new().name("kv-exchange".into()).stack_size(256 * 1024).spawn(move || {
                poll_peer(&peer, first, &board, &receiver, &notify);
            })?;
            self.pollers.insert(whom, (address, sender));
        }
        Ok(())
    }

    /// Triggers an immediate exchange with one node.
    pub(super) fn hurry(&self, id: NodeId) {
        if let Some((address, thread)) = self.pollers.get(&Whom::Node(id)) {
            _ = thread.send(address.clone()); // a thread exits only when its sender is dropped
        }
    }
}

fn poll_peer(
    whom: &Whom,
    mut address: Address,
    board: &Board,
    news: &Receiver<Address>,
    notify: &dyn Fn(Heard),
) {
    let mut connection = None;
    // Digest of the records that the peer is known to have.
    let mut known = String::new();
    loop {
        let texts = Arc::clone(&board.texts.lock().unwrap_or_else(PoisonError::into_inner));
        let letter = if known == texts.digest { &texts.brief } else { &texts.whole };
        let text = query(&mut connection, whom, &address, letter);
        let bytes = text.as_ref().ok().map(|text| (letter.len(), text.len()));
        let answer = text.and_then(|text| Ok(serde_json::from_slice::<Letter>(&text)?));
        let local = connection.as_ref().map(|connection| connection.local);
        match &answer {
            Ok(letter) => known.clone_from(&letter.digest),
            Err(_) => (connection, known) = (None, String::new()),
        }
        notify(Heard { whom: whom.clone(), local: local.map(|local| local.ip()), answer, bytes });
        let haste = Duration::from_millis(board.haste_ms.load(Ordering::Relaxed));
        let mut next = match news.recv_timeout(INTERVAL.saturating_sub(haste)) {
            Ok(next) => Some(next),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => return,
        };
        while let Some(new) = next {
            if new != address {
                (connection, address) = (None, new);
            }
            next = news.try_recv().ok(); // only the latest address matters
        }
    }
}

fn query(
    connection: &mut Option<Connection>,
    whom: &Whom,
    address: &Address,
    letter: &str,
) -> Result<Vec<u8>, OutsideError> {
    let connection = match connection {
        Some(connection) => connection,
        none => none.insert(connect(address, TIMEOUT)?),
    };
    let how = if matches!(whom, Whom::Address(..)) { "MEET" } else { "KNOWN" };
    connection.call(&["CLUSTER", "KV-EXCHANGE", how, letter])
}
