//! Tells a keyspace notification from the copies of a message that a client has published on the channel of one.
//!
//! A notification comes from one master, as a rule the owner of its key. A published message comes from each master.
//! Only Redis, Valkey and KV nodes of older releases need this guess: the others send no copies.

use std::collections::VecDeque;

use smallvec::{SmallVec, smallvec};

use crate::freshness::Micros;

/// How long after a message its copies are expected, and how many other messages may come between.
const WINDOW: Micros = 5_000_000;
const MOST: usize = 1024;

/// The latest messages that a subscriber has got on channels of notifications.
#[derive(Debug, Default)]
pub(super) struct Copies {
    /// Those that came first from the owner of their key, and those that came first from another master.
    of_owners: VecDeque<Seen>,
    of_others: VecDeque<Seen>,
}

#[derive(Debug)]
struct Seen {
    hash: u64,
    since: Micros,
    /// The ids of the masters that have sent it.
    nodes: SmallVec<[u64; 2]>,
}

impl Copies {
    /// Whether another master has sent the message with this hash before. If not, the message is remembered.
    pub fn is_copy(&mut self, hash: u64, node: u64, is_owner: bool, now: Micros) -> bool {
        for list in [&mut self.of_owners, &mut self.of_others] {
            while list
                .front()
                .is_some_and(|seen| list.len() >= MOST || now.saturating_sub(seen.since) > WINDOW)
            {
                list.pop_front();
            }
        }
        // Two owners have sent the same only if the key has moved between two events.
        let of_owners = self.of_owners.iter_mut().take(if is_owner { 0 } else { MOST });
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

    /// How many of these arrivals of one message are passed on. The master 0 owns the key.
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
