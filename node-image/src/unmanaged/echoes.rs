//! Tracks which revision of this node's record each peer is known to have (its "echo"). A change that must
//! survive a failover waits until this master's replicas have received it.

use std::collections::{BTreeMap, VecDeque};

use kv_types::id::NodeId;

use super::exchange::Letter;

/// Number of recently sent gossip messages that a node can recognise by digest.
const REMEMBERED: usize = 32;

/// The version of this node's record that a peer has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Echo {
    pub(super) revision: u64,
    /// Whether the record includes the MIGRATING and IMPORTING slot states. Nodes running an earlier release drop them.
    pub(super) has_marks: bool,
}

impl Echo {
    fn of(me: NodeId, letter: &Letter) -> Option<Self> {
        letter
            .cards
            .get(&me)
            .map(|record| Self { revision: record.revision, has_marks: !record.opens.is_empty() })
    }
}

#[derive(Debug, Default)]
pub(super) struct Echoes {
    /// This node's recent gossip messages, newest first.
    sent: VecDeque<(String, Echo)>,
    known: BTreeMap<NodeId, Echo>,
}

impl Echoes {
    /// Records the message that this node sends from now on, and forgets peers that are not listed in it.
    pub(super) fn send(&mut self, letter: &Letter) {
        if self.sent.front().is_none_or(|(digest, _)| *digest != letter.digest) {
            self.sent.push_front((letter.digest.clone(), Echo::of(letter.from, letter).unwrap_or_default()));
            self.sent.truncate(REMEMBERED);
            self.known.retain(|id, _| letter.cards.contains_key(id));
        }
    }

    /// Records which version of this node's record the sender has. If the message omits that record, the
    /// version is taken from the recently sent message that has the same digest.
    pub(super) fn hear(&mut self, me: NodeId, letter: &Letter) {
        let same = || self.sent.iter().find(|(digest, _)| *digest == letter.digest).map(|(_, echo)| *echo);
        if let Some(echo) = Echo::of(me, letter).or_else(same) {
            let known = self.known.entry(letter.from).or_default();
            *known = echo.max(*known);
        }
    }

    /// The newest version of this node's record that peer `id` is known to have.
    pub(super) fn at(&self, id: NodeId) -> Echo {
        self.known.get(&id).copied().unwrap_or_default()
    }
}
