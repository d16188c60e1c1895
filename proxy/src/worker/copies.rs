//! Deduplicates messages that clients publish on keyspace notification channels, without dropping real
//! notifications.
//!
//! A notification comes from one master, usually the key's owner, whereas a published message arrives from
//! every master. This heuristic is needed only for Redis, Valkey and older KV nodes. Current KV nodes send no
//! duplicates.

use std::collections::VecDeque;

use smallvec::{SmallVec, smallvec};

use crate::freshness::Micros;

/// The deduplication window, in time and in number of messages.
const WINDOW: Micros = 5_000_000;
const MAX: usize = 1024;

/// A subscriber's recent messages on notification channels.
#[derive(Debug, Default)]
pub(super) struct Copies {
    /// Messages first seen from the key's owner, and messages first seen from another master.
    of_owners: VecDeque<Seen>,
    of_others: VecDeque<Seen>,
}

#[derive(Debug)]
struct Seen {
    hash: u64,
    since: Micros,
    /// The IDs of the masters that have sent the message.
    nodes: SmallVec<[u64; 2]>,
}

impl Copies {
    /// Whether another master has sent the message with this hash before. If not, the message is remembered.
    pub fn is_copy(&mut self, hash: u64, node: u64, is_owner: bool, now: Micros) -> bool {
        for list in [&mut self.of_owners, &mut self.of_others] {
            while list
                .front()
                .is_some_and(|seen| list.len() >= MAX || now.saturating_sub(seen.since) > WINDOW)
            {
                list.pop_front();
            }
        }
        // The same message from two owners is not a duplicate: the key migrated between two events.
        let of_owners = self.of_owners.iter_mut().take(if is_owner { 0 } else { MAX });
        let mut earlier = self.of_others.iter_mut().chain(of_owners);
        if let Some(seen) = earlier.find(|seen| seen.hash == hash && !seen.nodes.contains(&node)) {
            seen.nodes.push(node);
            return true;
        }
        let list = if is_owner { &mut self.of_owners } else { &mut self.of_others };
        list.push_back(Seen { hash, since: now, nodes: smallvec![node] });
        false
    }

    pub fn memory(&self) -> usize {
        (self.of_owners.capacity() + self.of_others.capacity()) * size_of::<Seen>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts how many arrivals of one message are delivered. Master 0 owns the key.
    fn passed(nodes: &[u64]) -> usize {
        let mut copies = Copies::default();
        nodes.iter().filter(|node| !copies.is_copy(7, **node, **node == 0, 1)).count()
    }

    #[test]
    fn a_published_message_passes_once_and_each_notification_passes() {
        assert_eq!([passed(&[0, 1, 2]), passed(&[2, 0, 1]), passed(&[1, 2, 0])], [1, 1, 1]);
        assert_eq!(passed(&[1, 1, 0, 2, 0, 2]), 2);
        assert_eq!([passed(&[0, 0, 0]), passed(&[1, 1])], [3, 2]);
    }

    #[test]
    fn the_new_owner_of_a_key_repeats_the_events_of_the_old_one() {
        let mut copies = Copies::default();
        assert!(!copies.is_copy(7, 0, true, 1) && !copies.is_copy(7, 1, true, 2));
    }
}
