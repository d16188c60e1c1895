//! Disaster scenarios: only one node of a shard survives, and the user forces a failover.

use kv_plan::{Reason, ShardPlan, Step};
use kv_protocol::control::DataState;
use kv_protocol::quorum::Electorate;
use kv_types::id::NodeId;

use crate::node::{Node, Place};
use crate::world::{World, say};

impl World {
    /// Destroys all but one of a shard's nodes, along with their volumes.
    pub fn devastate(&mut self) {
        let survivor = self.rng.usize(0..self.nodes.len().max(1));
        let Some(node) = self.nodes.get(survivor).filter(|node| self.could_lead(node)) else { return };
        let (shard, name) = (node.shard, node.name.clone());
        say!(self, "of shard {shard}, {name} is left");
        for i in 0..self.nodes.len() {
            if i != survivor && self.nodes[i].shard == shard {
                self.lose_volume(i);
            }
        }
        self.volumes.retain(|place: &Place, _| place.0 != shard);
        self.ledger.forget();
    }

    /// Whether the node could continue alone, as a voter with data. It may be behind and unaware of the
    /// latest master.
    fn could_lead(&self, node: &Node) -> bool {
        let of_shard = self.nodes.iter().filter(|other| other.shard == node.shard);
        let newest = of_shard.filter_map(|other| other.config.as_ref()).max_by_key(|config| config.epoch);
        let votes = newest.is_some_and(|config| config.voters().any(|voter| voter.id == node.id));
        votes && node.running && !node.full && node.worth >= DataState::Restored
    }

    /// Simulates a user who forces a failover after seeing that a shard has permanently lost its quorum.
    pub fn give_up(&mut self, shard: &ShardPlan) {
        let Step::Wait(Reason::NoQuorum { .. }) = shard.step else { return };
        let Some(config) = shard.config.as_ref().filter(|_| self.climate.disasters) else { return };
        let lives_on = |node: &Node| node.shard == shard.index && node.epoch() > config.epoch;
        if self.nodes.iter().any(lives_on) {
            // The user first checks that no node with a newer epoch survives.
            return;
        }
        let exists = |id: &&NodeId| self.index(**id).is_some();
        let possible =
            |voters: Electorate| voters.voters.iter().filter(exists).count() >= voters.majority(true);
        if !config.electorates().all(possible)
            && self.forced.insert(shard.index, config.epoch).is_none_or(|epoch| epoch != config.epoch)
        {
            say!(self, "shard {}: what is missing under {} is given up", shard.index, config.epoch);
            self.ledger.forget();
        }
    }
}
