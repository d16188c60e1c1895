//! Simulated clients. They write to any node that accepts writes, and record the acknowledgments.

use std::time::Duration;

use kv_consensus::{Durability, Prospect, Timeout};
use kv_protocol::control::NodeState;
use kv_protocol::health::{HealthReport, Revocation};
use kv_protocol::owners::known_shards;
use kv_types::id::Epoch;
use kv_types::policy::{Acknowledge, Home, Preferred};

use crate::data::{Entry, Key, occupied_slots};
use crate::node::{BUSY_AFTER_MS, Node};
use crate::world::{World, instant, say};

/// A write awaiting acknowledgment.
#[derive(Clone, Copy, Debug)]
pub struct Waiting {
    pub entry: Entry,
    /// The stream length including this write.
    pub offset: usize,
    /// When the client sent the write.
    pub since: u64,
    /// The newest epoch in which the shard had acknowledged a write at that time.
    pub newest: Epoch,
}

impl Node {
    fn admits_writes(&self, now: u64) -> bool {
        let prospect = self.durability.prospect(|| self.standing(), &self.consensus.lease, instant(now));
        self.may_originate(now) && !self.full && prospect == Prospect::Good
    }
}

impl World {
    pub fn write(&mut self) {
        for i in 0..self.nodes.len() {
            let node = &self.nodes[i];
            if !node.acts(self.now)
                || !node.admits_writes(self.now)
                || node.waiting.len() >= 20
                || !self.rng.bool()
            {
                continue;
            }
            let fresh = Key::new(self.next_key);
            self.next_key += 1;
            let Some(entry) = self.next_write(i, fresh) else { continue };
            self.ledger.begin(entry);
            let node = &mut self.nodes[i];
            node.write(entry);
            let newest = self.ledger.newest(node.shard);
            node.waiting.push(Waiting { entry, offset: node.data.len(), since: self.now, newest });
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

    /// Checks the lease and sends the replies that may be sent, like the end of an event loop iteration.
    pub fn send_replies(&mut self, i: usize) {
        let (now, node) = (self.now, &mut self.nodes[i]);
        if node.state() != NodeState::Master {
            return;
        }
        if node.consensus.lease.needs_check(|| now) || node.heartbeats.released(now).is_some() {
            node.step(now, |consensus, cx| consensus.lease.check(cx));
        }
        let (config, lease) = (node.config.as_ref().expect("a master has a config"), &node.consensus.lease);
        let acks = || node.feeds.iter().map(|feed| feed.ack);
        let release =
            node.durability.release((node.id, config), lease, node.data.len() as u64, acks, instant(now));
        for read in &mut node.reads {
            read.awaits_lease = Some(read.awaits_lease.unwrap_or(release.awaits_lease) && lease.is_lapsed());
        }
        if !config.holds_replies() {
            self.ledger.forget();
        }
        self.acknowledge(i, release.offset);
        self.answer_reads(i, release.offset);
    }

    /// Handles the replies that have been held for too long.
    pub fn expire_replies(&mut self, i: usize) {
        let (now, node) = (self.now, &mut self.nodes[i]);
        let writes = node.waiting.iter().map(|write| write.since);
        let Some(oldest) = writes.chain(node.reads.iter().map(|read| read.since)).min() else { return };
        let timeout = Durability::timeout(node.context(now), Duration::from_millis(BUSY_AFTER_MS));
        let is_late = |since: u64| Duration::from_millis(now - since) >= timeout;
        if !is_late(oldest) {
            return;
        }
        let mut durability = std::mem::take(&mut node.durability);
        let outcome = durability.on_timeout(node.standing(), &node.consensus.lease);
        node.durability = durability;
        if outcome == Some(Timeout::Degraded) {
            self.acknowledge(i, u64::MAX);
            self.answer_reads(i, u64::MAX);
        } else if outcome.is_some() {
            node.waiting.retain(|write| !is_late(write.since));
            node.reads.retain(|read| !is_late(read.since));
        }
    }

    /// Acknowledges the writes up to `offset`.
    fn acknowledge(&mut self, i: usize, offset: u64) {
        let node = &mut self.nodes[i];
        let done: Vec<_> = node.waiting.extract_if(.., |write| write.offset as u64 <= offset).collect();
        node.last_acked = done.last().copied().or(node.last_acked);
        let (shard, epoch) = (node.shard, node.epoch());
        let is_quorum = matches!(Durability::mode(node.standing()), Some(Acknowledge::Quorum { .. }));
        let report = node.durability.report(node.standing());
        for write in done {
            say!(self, "{} acknowledges {:?} under {epoch}", self.nodes[i].name, write.entry);
            let promises = is_quorum
                || report.is_some_and(|report| !report.degraded || write.offset as u64 <= report.durable);
            let last = self.ledger.guaranteed.get(&shard).filter(|_| epoch >= self.ledger.newest(shard));
            assert!(last.is_none_or(|last| self.nodes[i].has(last)), "{last:?} is lost\n{}", self.history());
            let result = self.ledger.acknowledge(shard, epoch, write, promises);
            result.unwrap_or_else(|broken| panic!("{}: {broken}\n{}", self.nodes[i].name, self.history()));
            self.assert_only_one_serves(i, write);
            self.losses.entry(shard).or_default().acknowledge(&self.nodes[i], write);
        }
    }

    /// Asserts that no two masters of a shard hold a lease.
    pub fn assert_one_lease(&self) {
        let holders: Vec<_> =
            self.nodes.iter().filter(|node| node.running && node.holds_lease(self.now)).collect();
        if let Some([a, b]) = holders.array_windows().find(|[a, b]| a.shard == b.shard) {
            panic!("{} and {} both hold a lease\n{}", a.name, b.name, self.history());
        }
    }

    /// Asserts that no other shard serves the slot for which this node acknowledges a write.
    fn assert_only_one_serves(&self, i: usize, write: Waiting) {
        let slot = write.entry.key().expect("a client's write has a key").slot;
        let serves =
            |node: &Node| node.acts(self.now) && node.takes_writes(slot) && node.holds_lease(self.now);
        let mut others = self.nodes.iter().filter(|node| node.shard != self.nodes[i].shard);
        let other = others.find(|node| serves(node)).filter(|_| serves(&self.nodes[i]));
        if let Some(other) = other {
            panic!("{} and {} both serve slot {slot}\n{}", self.nodes[i].name, other.name, self.history());
        }
    }

    /// Whether no node reports a health problem, and every master is in its preferred location. A failback waits for
    /// the backoff after a failover.
    pub fn is_at_rest(&self) -> bool {
        let health = |node: &Node| node.consensus.health(node.context(self.now));
        let has_problem = |report: HealthReport| {
            report.replication.is_some() || report.verdicts.values().any(|verdict| verdict.is_notable())
        };
        let is_backing_off = |master: &Node| {
            self.nodes
                .iter()
                .any(|node| node.shard == master.shard && health(node).revocation == Revocation::BackingOff)
        };
        let is_away = |master: &Node| match self.spec.preferred {
            Some(Preferred { home: Home::Ordinal(home), .. }) => {
                master.ordinal != home && home < self.spec.nodes_per_shard()
            }
            _ => false,
        };
        let mut masters = self.nodes.iter().filter(|node| node.state() == NodeState::Master);
        !self.nodes.iter().map(health).any(has_problem)
            && masters.all(|master| !is_away(master) || is_backing_off(master))
    }

    /// Asserts that every key is only on the shard that owns it, and that no guaranteed write was lost.
    pub fn assert_all_kept(&self) {
        let masters = || self.nodes.iter().filter(|node| node.state() == NodeState::Master);
        let broken = self.ledger.broken(|key| masters().any(|master| master.data.keys.contains_key(&key)));
        assert!(broken.is_none(), "{}\n{}", broken.unwrap_or_default(), self.history());
        for master in masters() {
            assert!(master.admits_writes(self.now), "{} admits no writes\n{}", master.name, self.history());
            let own = &master.config.as_ref().expect("a master has a config").slots;
            let stray = master.data.keys.keys().find(|key| !own.contains(key.slot));
            assert!(stray.is_none(), "{} still has {stray:?}\n{}", master.name, self.history());
        }
        for node in &self.nodes {
            let of_shard = |master: &&Node| master.shard == node.shard;
            let master = masters().find(of_shard).expect("each shard has a master");
            let down =
                node.consensus.peers.opinions(node.standing()).into_iter().find(|opinion| opinion.down);
            assert!(down.is_none(), "{} still reports {down:?}\n{}", node.name, self.history());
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
