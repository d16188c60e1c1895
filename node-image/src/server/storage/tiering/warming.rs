//! Keeps the values that a master's clients read in the memory of its replicas, so that a failover does not begin cold.
//!
//! A replica asks for this in its acknowledgements. Between two commands of the stream its parent then sends `KV-WARM db key ...`,
//! which is no part of the stream and has no offset.

use foldhash::HashSet;

use super::{Node, Tiering};
use crate::command::Args;
use crate::keyspace::At;
use crate::replication::FeedState;
use crate::resp::encode;
use crate::server::Client;

/// The name of the pair in an acknowledgement, and of the message.
pub(crate) const WARM: &str = "KV-WARM";

/// How many keys are collected in each period of `hz`, and the longest one. Keys that are read often are soon among them.
const KEYS: usize = 512;
const LONGEST_KEY: usize = 512;

#[derive(Debug, Default)]
pub(super) struct Warming {
    keys: HashSet<(usize, Box<[u8]>)>,
    /// How many more reads are noted before the keys are sent.
    left: usize,
    is_due: bool,
}

impl Warming {
    /// Notes a read that has found its value in memory. The first read of a cold value is no reason to load it elsewhere.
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
    /// Sends the noted keys if that is due. It follows the feeding of replicas, which leaves them at the end of a command.
    pub(super) fn send_warm_keys(&mut self, node: &mut Node<'_>) {
        let warming = &mut self.warming;
        if !warming.is_due {
            return;
        }
        let mut asking = node.clients.replicas().to_vec();
        asking.retain(|key| node.clients.get(*key).is_some_and(|client| client.keeps_warm));
        (warming.is_due, warming.left) = (false, if asking.is_empty() { 0 } else { KEYS });
        let keys: Vec<_> = warming.keys.drain().map(|(db, key)| (db.to_string(), key)).collect();
        let pairs = keys.iter().flat_map(|(db, key)| [db.as_bytes(), key]);
        let words: Vec<&[u8]> = std::iter::once(WARM.as_bytes()).chain(pairs).collect();
        let end = node.log.history().backlog.end();
        let has_all = |client: &&mut Client| {
            client.pending() == 0
                && client.feed().is_some_and(|feed| feed.state == FeedState::Online && feed.position == end)
        };
        for key in asking.into_iter().filter(|_| !keys.is_empty()) {
            if let Some(client) = node.clients.get_mut(key).filter(has_all) {
                encode(&mut client.output, &words);
                node.clients.queue_write(key);
            }
        }
    }

    /// Takes the parent's message, and passes its keys on.
    pub(super) fn warm_keys(&mut self, node: &mut Node<'_>, args: Args<'_>) {
        for index in (1..args.len().saturating_sub(1)).step_by(2) {
            let Some(db) = args.integer(index).ok().and_then(|db| usize::try_from(db).ok()) else { continue };
            let key = args.at(index + 1);
            if node.keyspace.peek(At { db, now: node.clock.unix_ms }, key).is_some() {
                node.keyspace.use_key(At { db, now: node.clock.unix_ms }, key);
                self.fetch_if_cold(node, db, key);
            }
            self.warming.note(db, key);
        }
    }
}
