//! Telling other nodes without an operator what this one knows, and hearing what they do: about once a second, and at once
//! when something is new. A thread for each node, so that one that hangs holds up nobody.
//!
//! It goes by the data port (`CLUSTER KV-EXCHANGE`), under the same user as replication. Most of the time both sides know
//! the same, and only say so.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use kv_core::control::digest;
use kv_core::id::NodeId;
use serde::{Deserialize, Serialize};

use super::roster::{NodeRecord, Roster};
use crate::outside::{Address, Connection, OutsideError, connect};

/// How often a node is asked of which nothing is new, unless the timeout for nodes is short.
const INTERVAL: Duration = Duration::from_secs(1);

/// How long connecting, or an answer, may take.
const TIMEOUT: Duration = Duration::from_secs(2);

/// What one node tells another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Letter {
    /// Who writes.
    pub from: NodeId,
    /// Of all node records that it has.
    pub digest: String,
    /// The node records; left out if the other side is known to have the same.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub cards: BTreeMap<NodeId, NodeRecord>,
    /// The present state of the writer. Only answers have it, and none of earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<Status>,
}

/// What a node says of itself besides its record. It changes often, and is neither stored nor passed on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Status {
    /// The offset of its stream.
    pub offset: u64,
    /// Whether it is loading data. A replica may still serve its old ones.
    pub loading: bool,
    /// The nodes that it has not heard for too long.
    pub misses: Vec<NodeId>,
}

impl Letter {
    /// All that a node knows.
    #[must_use]
    pub fn new(roster: &Roster) -> Self {
        let records = roster.records().clone();
        let digest = digest(&serde_json::to_vec(&records).unwrap_or_default());
        Self { from: roster.me(), digest, cards: records, status: None }
    }

    /// This letter without the records.
    #[must_use]
    pub fn brief(&self) -> Self {
        Self { from: self.from, digest: self.digest.clone(), cards: BTreeMap::new(), status: None }
    }

    /// As it is sent.
    #[must_use]
    pub fn text(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }
}

/// Who is to be asked.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Whom {
    /// A node that is known.
    Node(NodeId),
    /// Whoever answers there: a user introduces it (`CLUSTER MEET`).
    Address(String, u16),
}

/// What came of asking somebody.
#[derive(Debug)]
pub struct Heard {
    /// Who was asked.
    pub whom: Whom,
    /// The address of this node that the connection came from.
    pub local: Option<IpAddr>,
    /// What it answered.
    pub answer: Result<Letter, OutsideError>,
    /// The sizes of the question and of the answer, if there was one.
    pub bytes: Option<(usize, usize)>,
}

/// What there is to tell, in both forms.
#[derive(Debug, Default)]
struct Texts {
    digest: String,
    whole: String,
    brief: String,
}

/// What all threads tell: it changes while they wait.
#[derive(Debug, Default)]
struct Board {
    texts: Mutex<Arc<Texts>>,
    /// By how many milliseconds the pause between two questions is shorter than [`INTERVAL`].
    haste_ms: AtomicU64,
}

/// The threads that ask. They end when this is dropped, each after the question that it is at.
#[derive(Debug, Default)]
pub struct Exchange {
    board: Arc<Board>,
    asking: BTreeMap<Whom, (Address, Sender<Address>)>,
}

impl Exchange {
    /// Has each node asked at least four times within this time.
    pub fn pace(&self, timeout: Duration) {
        let haste = INTERVAL.saturating_sub(timeout / 4);
        self.board.haste_ms.store(u64::try_from(haste.as_millis()).unwrap_or(0), Ordering::Relaxed);
    }

    /// Has exactly these nodes told this from now on, each when it is asked next, or all at once if it is `urgent`.
    /// `tell` is called from the threads with what they answer.
    ///
    /// # Errors
    /// If a thread cannot be started.
    pub fn tell(
        &mut self,
        addresses: BTreeMap<Whom, Address>,
        letter: &Letter,
        urgent: bool,
        tell: impl Fn(Heard) + Clone + Send + 'static,
    ) -> io::Result<()> {
        let texts =
            Texts { digest: letter.digest.clone(), whole: letter.text(), brief: letter.brief().text() };
        *self.board.texts.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(texts);
        self.asking.retain(|whom, _| addresses.contains_key(whom));
        for (whom, address) in addresses {
            if let Some((present, thread)) = self.asking.get_mut(&whom) {
                if (urgent || *present != address) && thread.send(address.clone()).is_ok() {
                    *present = address;
                }
                continue;
            }
            let (sender, receiver) = mpsc::channel();
            let (board, tell) = (Arc::clone(&self.board), tell.clone());
            let (asked, first) = (whom.clone(), address.clone());
            thread::Builder::new().name("kv-exchange".into()).stack_size(256 * 1024).spawn(move || {
                ask_on(&asked, first, &board, &receiver, &tell);
            })?;
            self.asking.insert(whom, (address, sender));
        }
        Ok(())
    }

    /// Has one node told at once.
    pub(super) fn hurry(&self, id: NodeId) {
        if let Some((address, thread)) = self.asking.get(&Whom::Node(id)) {
            _ = thread.send(address.clone()); // a thread ends only when it is dropped here
        }
    }
}

fn ask_on(whom: &Whom, mut address: Address, board: &Board, news: &Receiver<Address>, tell: &dyn Fn(Heard)) {
    let mut connection = None;
    // What the other side is known to know.
    let mut known = String::new();
    loop {
        let texts = Arc::clone(&board.texts.lock().unwrap_or_else(PoisonError::into_inner));
        let letter = if known == texts.digest { &texts.brief } else { &texts.whole };
        let text = ask(&mut connection, whom, &address, letter);
        let bytes = text.as_ref().ok().map(|text| (letter.len(), text.len()));
        let answer = text.and_then(|text| Ok(serde_json::from_slice::<Letter>(&text)?));
        let local = connection.as_ref().map(|connection| connection.local);
        match &answer {
            Ok(letter) => known.clone_from(&letter.digest),
            Err(_) => (connection, known) = (None, String::new()),
        }
        tell(Heard { whom: whom.clone(), local: local.map(|local| local.ip()), answer, bytes });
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
            next = news.try_recv().ok(); // only the last counts
        }
    }
}

fn ask(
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

/// The former name of [`Address`].
#[deprecated(note = "use `Address`")]
pub type Place = Address;
