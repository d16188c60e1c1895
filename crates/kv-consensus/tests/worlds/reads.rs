//! Checks reads under SemiSync and Quorum. Clients read recently written keys from every node that believes
//! it is the master. A read must reflect every write acknowledged before it started.

use kv_consensus::Durability;
use kv_types::slot::Slot;

use crate::data::Key;
use crate::node::Node;
use crate::world::World;

/// A read whose reply is being held.
#[derive(Clone, Copy, Debug)]
pub struct Read {
    key: Key,
    /// Whether the reply contradicts a write that was acknowledged before the read began.
    is_stale: bool,
    /// The stream length when the reply was computed.
    offset: u64,
    pub since: u64,
    /// Whether the reply waits for the lease. `None` until the lease has been checked.
    pub awaits_lease: Option<bool>,
}

impl Node {
    /// Whether this node serves reads for `slot`. Reads continue during a write pause, until the slot is
    /// handed over.
    fn takes_reads(&self, slot: Slot) -> bool {
        self.owners.owner(slot) == Some(self.shard) && !self.owners.between().contains(slot)
    }
}

impl World {
    pub fn read(&mut self) {
        let now = self.now;
        for (key, is_there) in self.ledger.last_promises() {
            let masters = self
                .nodes
                .iter_mut()
                .filter(|node| node.acts(now) && Durability::mode(node.standing()).is_some());
            for node in masters.filter(|node| node.takes_reads(key.slot)) {
                let is_stale = node.data.keys.contains_key(&key) != is_there;
                let offset = node.data.len() as u64;
                node.reads.push(Read { key, is_stale, offset, since: now, awaits_lease: None });
            }
        }
    }

    /// Sends the replies to the reads up to `offset` that do not wait for the lease.
    pub fn answer_reads(&mut self, i: usize, offset: u64) {
        let is_released = |read: &mut Read| read.offset <= offset && read.awaits_lease == Some(false);
        let released: Vec<_> = self.nodes[i].reads.extract_if(.., is_released).collect();
        for Read { key, is_stale, .. } in released {
            assert!(!is_stale, "stale read of {key:?} at {}\n{}", self.nodes[i].name, self.history());
            self.ledger.answered += 1;
        }
    }
}
