//! Checks reads under SemiSync and Quorum. Clients read recently written keys from every node that believes
//! it is the master. A read must reflect every write acknowledged before it started.

use kv_core::control::NodeState;
use kv_core::slot::Slot;

use crate::data::Key;
use crate::node::Node;
use crate::world::World;

/// A read whose reply is being held.
#[derive(Clone, Copy, Debug)]
pub struct Read {
    key: Key,
    /// Whether the reply contradicts a write that was acknowledged before the read began.
    is_stale: bool,
    /// The replication ID and offset when the reply was computed.
    replid: u64,
    offset: usize,
    since: u64,
}

impl Node {
    /// How long a reply may wait, if this is a master under SemiSync or Quorum.
    fn read_timeout_ms(&self) -> Option<u64> {
        self.config.as_ref()?.acknowledge.timeout_ms().filter(|_| self.state() == NodeState::Master)
    }

    /// Whether this node serves reads for `slot`. Reads continue during a write pause, until the slot is
    /// handed over.
    fn takes_reads(&self, slot: Slot) -> bool {
        self.owners.owner(slot) == Some(self.shard) && !self.owners.between().contains(slot)
    }

    /// Returns the reads whose replies can be sent now. Reads that have timed out or date from an earlier
    /// term as master fail.
    fn answer_reads(&mut self, now: u64) -> Vec<Read> {
        let (timeout_ms, replid) = (self.read_timeout_ms().unwrap_or(0), self.replid);
        self.reads.retain(|read| read.replid == replid && now - read.since < timeout_ms);
        if self.reads.is_empty() || !self.holds_lease(now) {
            return Vec::new();
        }
        let durable = if self.degraded { self.data.len() } else { self.durable };
        self.reads.extract_if(.., |read| read.offset <= durable).collect()
    }
}

impl World {
    pub fn read(&mut self) {
        let now = self.now;
        for (key, is_there) in self.ledger.last_promises() {
            let masters =
                self.nodes.iter_mut().filter(|node| node.acts(now) && node.read_timeout_ms().is_some());
            for node in masters.filter(|node| node.takes_reads(key.slot)) {
                let is_stale = node.data.keys.contains_key(&key) != is_there;
                node.reads.push(Read {
                    key,
                    is_stale,
                    replid: node.replid,
                    offset: node.data.len(),
                    since: now,
                });
            }
        }
    }

    pub fn answer_reads(&mut self) {
        for i in 0..self.nodes.len() {
            if self.nodes[i].reads.is_empty() || !self.nodes[i].acts(self.now) {
                continue;
            }
            for Read { key, is_stale, .. } in self.nodes[i].answer_reads(self.now) {
                assert!(!is_stale, "stale read of {key:?} at {}\n{}", self.nodes[i].name, self.history());
                self.ledger.answered += 1;
            }
        }
    }
}
