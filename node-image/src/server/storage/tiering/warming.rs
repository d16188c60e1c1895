//! Keeps the master's frequently read values in memory on its replicas, so that a new master does not start
//! with a cold cache.
//!
//! A replica opts in through its acknowledgements. Its upstream then sends `KV-WARM db key ...` between
//! replicated commands. These messages are not part of the replication stream and do not advance the offset.

use foldhash::HashSet;

use super::{Node, Tiering};
use crate::command::Args;
use crate::keyspace::At;
use crate::replication::FeedState;
use crate::resp::encode;
use crate::server::Client;

/// Name of both the acknowledgement option and the message.
pub(crate) const WARM: &str = "KV-WARM";

/// Number of keys sampled per `hz` period, and the maximum key length. Frequently read keys are soon picked
/// up by the sample.
const KEYS: usize = 512;
const LONGEST_KEY: usize = 512;

#[derive(Debug, Default)]
pub(super) struct Warming {
    keys: HashSet<(usize, Box<[u8]>)>,
    /// Number of reads still to be sampled before the keys are sent.
    left: usize,
    is_due: bool,
}

impl Warming {
    /// Records a read that was served from memory. The first read of a cold value does not justify loading it
    /// on other nodes.
    pub(super) fn note(&mut self, db: usize, key: &[u8]) {
        if self.left > 0 && key.len() <= LONGEST_KEY {
            self.left -= 1;
            self.keys.insert((db, key.into()));
        }
    }

    pub(super) fn begin_period(&mut self) {
        self.is_due = true;
    }
}

impl Tiering {
    /// Sends the sampled keys if they are due. Runs after the stream has been sent to replicas, which leaves
    /// them at a command boundary.
    pub(super) fn send_warm_keys(&mut self, node: &mut Node<'_>) {
        let warming = &mut self.warming;
        if !warming.is_due {
            return;
        }
        let mut subscribers = node.clients.replicas().to_vec();
        subscribers.retain(|key| node.clients.get(*key).is_some_and(|client| client.keeps_warm));
        (warming.is_due, warming.left) = (false, if subscribers.is_empty() { 0 } else { KEYS });
        let keys: Vec<_> = warming.keys.drain().map(|(db, key)| (db.to_string(), key)).collect();
        let pairs = keys.iter().flat_map(|(db, key)| [db.as_bytes(), key]);
        let words: Vec<&[u8]> = std::iter::once(WARM.as_bytes()).chain(pairs).collect();
        let end = node.log.history().backlog.end();
        let has_all = |client: &&mut Client| {
            client.pending() == 0
                && client.feed().is_some_and(|feed| feed.state == FeedState::Online && feed.position == end)
        };
        for key in subscribers.into_iter().filter(|_| !keys.is_empty()) {
            if let Some(client) = node.clients.get_mut(key).filter(has_all) {
                encode(&mut client.output, &words);
                node.clients.queue_write(key);
            }
        }
    }

    /// Handles the upstream's message and forwards its keys to this node's replicas.
    pub(super) fn warm_keys(&mut self, node: &mut Node<'_>, args: Args<'_>) {
        for index in (1..args.len().saturating_sub(1)).step_by(2) {
            let Some(db) = args.integer(index).ok().and_then(|db| usize::try_from(db).ok()) else { continue };
            let key = args.at(index + 1);
            if node.keyspace.peek_entry(At { db, now: node.clock.unix_ms }, key).is_some() {
                node.keyspace.use_entry(At { db, now: node.clock.unix_ms }, key);
                self.fetch_if_cold(node, db, key);
            }
            self.warming.note(db, key);
        }
    }
}
