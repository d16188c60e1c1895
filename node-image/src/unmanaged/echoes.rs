//! Which record of this node the other nodes are known to have. A change that must outlast this master waits until its
//! replicas have heard of it.

use std::collections::{BTreeMap, VecDeque};

use kv_core::id::NodeId;

use super::exchange::Letter;

/// How many of its last letters a node recognises by their digests.
const REMEMBERED: usize = 32;

/// A record of this node, as another node has it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Echo {
    pub(super) revision: u64,
    /// Whether the record has marks of `CLUSTER SETSLOT`. A node of an earlier release drops them.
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
    /// The last letters of this node, the latest first.
    sent: VecDeque<(String, Echo)>,
    known: BTreeMap<NodeId, Echo>,
}

impl Echoes {
    /// Notes the letter that this node sends from now on, and forgets the nodes that are not in it.
    pub(super) fn send(&mut self, letter: &Letter) {
        if self.sent.front().is_none_or(|(digest, _)| *digest != letter.digest) {
            self.sent.push_front((letter.digest.clone(), Echo::of(letter.from, letter).unwrap_or_default()));
            self.sent.truncate(REMEMBERED);
            self.known.retain(|id, _| letter.cards.contains_key(id));
        }
    }

    /// Notes what the letter of another node shows. A letter without records shows those of its digest.
    pub(super) fn hear(&mut self, me: NodeId, letter: &Letter) {
        let same = || self.sent.iter().find(|(digest, _)| *digest == letter.digest).map(|(_, echo)| *echo);
        if let Some(echo) = Echo::of(me, letter).or_else(same) {
            let known = self.known.entry(letter.from).or_default();
            *known = echo.max(*known);
        }
    }

    /// The newest record of this node that another one has.
    pub(super) fn at(&self, id: NodeId) -> Echo {
        self.known.get(&id).copied().unwrap_or_default()
    }
}
