//! Simulated clients. They write to any node that accepts writes, and record the acknowledgments.

use kv_core::control::NodeState;
use kv_core::owners::known_shards;
use kv_core::shard::ShardConfig;
use kv_core::spec::{Home, Preferred};

use crate::data::{Entry, Key, occupied_slots};
use crate::node::Waiting;
use crate::world::{World, say};

impl World {
    pub fn write(&mut self) {
        for i in 0..self.nodes.len() {
            let node = &self.nodes[i];
            let takes =
                node.acts(self.now) && node.may_originate(self.now) && !node.full && node.waiting.len() < 20;
            if !takes || !self.rng.bool() {
                continue;
            }
            let fresh = Key::new(self.next_key);
            self.next_key += 1;
            let Some(entry) = self.next_write(i, fresh) else { continue };
            self.ledger.begin(entry);
            let node = &mut self.nodes[i];
            node.write(entry);
            node.waiting.push(Waiting { entry, offset: node.data.len(), since: self.now });
        }
    }

    /// Picks the next write: usually a new key, otherwise a change to an existing key.
    fn next_write(&mut self, i: usize, fresh: Key) -> Option<Entry> {
        let (what, now) = (self.rng.u8(0..10), self.now);
        let node = &self.nodes[i];
        let keys = || node.data.keys.iter().filter(|(key, _)| node.takes_writes(key.slot));
        if let 1 | 2 = what {
            // Pick the key that expires next.
            let expires = keys().filter(|(_, until)| **until > now).min_by_key(|(_, until)| **until);
            return expires.map(|(key, _)| Entry::Persist(*key));
        }
        if !node.takes_writes(fresh.slot) {
            return None;
        }
        let there = |(key, until): &(&Key, &u64)| key.slot == fresh.slot && (**until == 0 || **until > now);
        match what {
            0 => keys().rfind(there).map(|(key, _)| Entry::Delete(*key)),
            3 | 4 => Some(Entry::Put(fresh, now + self.rng.u64(100..3000))),
            _ => Some(Entry::Put(fresh, 0)),
        }
    }

    pub fn acknowledge(&mut self) {
        for i in 0..self.nodes.len() {
            if !self.nodes[i].acts(self.now) {
                continue;
            }
            self.nodes[i].expire(self.now);
            let holds = self.nodes[i].config.as_ref().is_some_and(ShardConfig::holds_replies);
            let done = self.nodes[i].acknowledge(self.now);
            if self.nodes[i].state() == NodeState::Master && !holds {
                self.ledger.forget();
            }
            for write in done {
                let (shard, epoch) = (self.nodes[i].shard, self.nodes[i].epoch());
                say!(self, "{} acknowledges {:?} under {epoch}", self.nodes[i].name, write.entry);
                let promises = holds && write.offset <= self.nodes[i].durable;
                let told = self.ledger.acknowledge(shard, epoch, write, promises);
                told.unwrap_or_else(|broken| panic!("{}: {broken}\n{}", self.nodes[i].name, self.history()));
                self.assert_only_one_serves(i, write);
                self.losses.entry(shard).or_default().acknowledge(&self.nodes[i], write);
            }
            self.losses.entry(self.nodes[i].shard).or_default().forget_if_empty(&self.nodes[i]);
        }
    }

    /// Asserts that no other shard serves the slot for which this node acknowledges a write.
    fn assert_only_one_serves(&self, i: usize, write: Waiting) {
        let slot = write.entry.key().expect("a client's write has a key").slot;
        let serves = |node: &crate::node::Node| {
            node.acts(self.now) && node.takes_writes(slot) && node.holds_lease(self.now)
        };
        let mut others = self.nodes.iter().filter(|node| node.shard != self.nodes[i].shard);
        let other = others.find(|node| serves(node)).filter(|_| serves(&self.nodes[i]));
        if let Some(other) = other {
            panic!("{} and {} both serve slot {slot}\n{}", self.nodes[i].name, other.name, self.history());
        }
    }

    /// Asserts that every key is only on the shard that owns it, no guaranteed write was lost, and masters
    /// are in their preferred location.
    pub fn assert_all_kept(&self) {
        let masters = || self.nodes.iter().filter(|node| node.state() == NodeState::Master);
        if let Some(Preferred { home: Home::Ordinal(home), .. }) = self.spec.preferred {
            let away = masters().find(|master| master.ordinal != home && home < self.spec.nodes_per_shard());
            assert!(away.is_none(), "a master is not at {home}\n{}", self.history());
        }
        let broken = self.ledger.broken(|key| masters().any(|master| master.data.keys.contains_key(&key)));
        assert!(broken.is_none(), "{}\n{}", broken.unwrap_or_default(), self.history());
        for master in masters() {
            let own = &master.config.as_ref().expect("a master has a config").slots;
            let stray = master.data.keys.keys().find(|key| !own.contains(key.slot));
            assert!(stray.is_none(), "{} still has {stray:?}\n{}", master.name, self.history());
        }
        for node in &self.nodes {
            let of_shard = |master: &&crate::node::Node| master.shard == node.shard;
            let master = masters().find(of_shard).expect("each shard has a master");
            let log = &node.data.log;
            assert!(master.data.log.starts_with(log), "{} is no copy\n{}", node.name, self.history());
            let known = known_shards(node.config.as_ref(), node.map.as_ref());
            let told: Vec<_> = known.map(|config| (config.shard, config.master)).collect();
            let right = masters().all(|master| told.contains(&(master.shard, master.id)));
            assert!(right, "{} sends clients to {told:?}\n{}", node.name, self.history());
            let owner = |slot| masters().find(|master| master.takes_writes(slot)).map(|master| master.shard);
            let free = occupied_slots().find(|slot| owner(*slot).is_none());
            assert!(free.is_none(), "nobody serves {free:?}\n{}", self.history());
            let lost = occupied_slots().find(|slot| node.owners.owner(*slot) != owner(*slot));
            assert!(lost.is_none(), "{} does not know who has {lost:?}\n{}", node.name, self.history());
        }
    }
}
