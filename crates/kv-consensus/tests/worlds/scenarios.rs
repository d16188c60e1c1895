//! Scripted sequences of faults that random worlds reach too rarely. A scenario runs in the same world and under the
//! same invariants, but without random faults. The seed still varies the timing and the writes.

use kv_plan::spec::PlannerSpec;
use kv_protocol::control::NodeState;
use kv_types::policy::{Acknowledge, Home, Preferred};
use kv_types::rebalance::Rebalance;

use crate::faults::Climate;
use crate::network::Channel;
use crate::node::Node;
use crate::world::{World, say};

/// The number of seeds for each scenario.
const SEEDS: u64 = 3;

const QUORUM: Acknowledge = Acknowledge::Quorum { copies: 2, timeout_ms: 1000 };

/// Runs a script against a healthy shard whose master is node 0. The cluster must then converge.
fn run(nodes: u16, acknowledge: Acknowledge, script: impl Fn(&mut World)) {
    for seed in 0..crate::number("SCENARIO_SEEDS").unwrap_or(SEEDS) {
        println!("seed {seed}");
        let mut world = World::new(seed);
        (world.faults, world.is_watched, world.climate) = (false, true, Climate::default());
        world.climate.syncs = true;
        world.spec = PlannerSpec {
            shards: 1,
            replicas_per_shard: nodes - 1,
            acknowledge,
            preferred: None,
            rebalance: Rebalance { batch_slots: 16384, ..Rebalance::default() },
            ..world.spec
        };
        world.until("the shard has data", |world| world.settled && world.ledger.acked >= 20);
        script(&mut world);
        world.converge();
    }
}

impl World {
    fn advance_by(&mut self, ticks: u32) {
        (0..ticks).for_each(|_| _ = self.tick());
    }

    /// Runs until the condition holds. Fails if that takes more than a simulated minute.
    fn until(&mut self, what: &str, condition: impl Fn(&Self) -> bool) {
        for _ in 0..1200 {
            if condition(self) {
                say!(self, "reached: {what}");
                return;
            }
            self.tick();
        }
        panic!("the scenario never reaches this state: {what}\n{}", self.history());
    }

    /// Runs until the first shard acknowledges a write under a new master. Returns that master.
    fn until_failover(&mut self, old: usize) -> usize {
        let is_successor = |world: &Self, i: usize| {
            let node = &world.nodes[i];
            node.state() == NodeState::Master && node.epoch() <= world.ledger.newest(0) && i != old
        };
        let successor = |world: &Self| (0..world.nodes.len()).find(|i| is_successor(world, *i));
        self.until("a new master acknowledges a write", |world| successor(world).is_some());
        successor(self).expect("the condition holds")
    }

    /// Partitions these nodes from the other nodes and the operator. Ends any earlier partition.
    fn split_off(&mut self, group: &[usize]) {
        self.unseen = group.iter().map(|i| self.nodes[*i].place()).collect();
        self.network.cut.clear();
        for outside in self.nodes.iter().map(Node::place).filter(|place| !self.unseen.contains(place)) {
            let links = self.unseen.iter().flat_map(|inside| [(*inside, outside), (outside, *inside)]);
            self.network.cut.extend(links);
        }
    }

    /// Replaces the operator with one that knows only what was persisted.
    fn restart_operator(&mut self) {
        self.operators.clear();
        self.replace_operator();
    }
}

/// A partitioned master collects unacknowledged writes. Its longer stream must not win a later election, even if it
/// has accepted its successor's config.
#[test]
fn a_deposed_master_with_a_longer_stream_is_not_elected() {
    run(3, QUORUM, |world| {
        world.split_off(&[0]);
        // A burst of writes arrives before the master notices the partition.
        (0..100).for_each(|_| world.write());
        let second = world.until_failover(0);
        let third = 3 - second;
        world.until("the operator sees the new master", |world| {
            world.plans[0].serving && world.plans[0].config == world.nodes[second].config
        });
        world.split_off(&[second]);
        world.until("the first master has the new config and the longest stream", |world| {
            let (first, third) = (&world.nodes[0], &world.nodes[third]);
            first.epoch() == world.nodes[second].epoch() && first.data.len() > third.data.len()
        });
        assert_eq!(world.until_failover(second), third, "the deposed master is elected");
    });
}

/// Two nodes miss a scale-out from three to five nodes, and are still a quorum of the config that they know.
#[test]
fn the_old_quorum_has_every_write_during_a_scale_out() {
    run(3, QUORUM, |world| {
        world.drops_config = |node, config| matches!(node.ordinal, 1 | 2) && !config.overlap.is_empty();
        world.spec.replicas_per_shard = 4;
        world.until("the master has five members", |world| {
            world.nodes[0].config.as_ref().is_some_and(|config| config.members.len() == 5)
        });
        world.split_off(&[1, 2]);
        world.until_failover(0);
    });
}

/// An Async failover shortens the stream. A former master must not rely on the offsets that were durable in its
/// earlier term.
#[test]
fn a_master_that_returns_to_a_shorter_stream_waits_for_replicas() {
    run(5, QUORUM, |world| {
        world.network.blocked = (2..5).map(|i| world.route(i, 0, Channel::Replication)).collect();
        world.until("three replicas are far behind", |world| world.nodes[0].data.len() > 200);
        let durable = world.nodes[0].data.len();
        world.spec.acknowledge = Acknowledge::Async;
        world.until("all nodes use Async", |world| {
            world.nodes.iter().flat_map(|node| &node.config).all(|config| !config.holds_replies())
        });
        world.split_off(&[0, 1]);
        world.until_failover(0);
        world.heal();
        world.spec.acknowledge = QUORUM;
        world.until("the first master is in sync again", |world| {
            world.settled && world.nodes[0].inbound.is_some() && world.ledger.guaranteed.contains_key(&0)
        });
        world.spec.preferred = Some(Preferred { home: Home::Ordinal(0), failback_ms: Some(500) });
        world.until("the first master serves a shorter stream", |world| {
            let node = &world.nodes[0];
            node.epoch() == world.ledger.newest(0) && node.holds_lease(world.now) && node.data.len() < durable
        });
        world.split_off(&[0]);
        world.until_failover(0);
    });
}

/// The target's next master imports the slots again, so the source must still have their keys.
#[test]
fn slots_survive_a_failover_of_their_target_after_the_handover() {
    run(3, QUORUM, |world| {
        world.drops_config = |_, config| !config.taken.is_empty();
        world.spec.shards = 2;
        world.until("the source has handed over the slots", |world| {
            world.nodes[0].config.as_ref().is_some_and(|config| !config.given.is_empty())
        });
        world.nodes[3].crash();
    });
}

/// A replica that is elected without knowing of the transfer imports the slots again. That would discard the writes
/// to these slots, including those that it has replicated.
#[test]
fn a_target_serves_slots_only_after_its_majority_knows_of_them() {
    run(3, Acknowledge::Async, |world| {
        world.drops_config = |node, config| !config.taken.is_empty() && config.master != node.id;
        world.spec.shards = 2;
        let taken = |world: &World| world.nodes.get(3)?.config.as_ref()?.taken.first()?.slots.iter().next();
        world.until("the target's master has taken the slots", |world| taken(world).is_some());
        let slot = taken(world).expect("the condition holds");
        for _ in 0..40 {
            world.tick();
            assert!(
                !world.nodes[3].takes_writes(slot),
                "slot {slot} is served too early\n{}",
                world.history()
            );
        }
        world.nodes[3].crash();
    });
}

/// The first master shuts down cleanly and misses a failover. All other volumes are then destroyed, and its own term
/// history suggests that nothing was lost.
fn lose_a_term(world: &mut World) {
    world.nodes[0].shut_down();
    world.split_off(&[0]);
    world.until_failover(0);
    world.advance_by(20);
    let others: Vec<_> = (1..world.nodes.len()).collect();
    others.iter().for_each(|i| world.lose_volume(*i));
    world.ledger.forget();
    world.split_off(&others);
    world.restart_operator();
    world.until("the status shows the first master's epoch", |world| {
        world.plans[0].config == world.nodes[0].config
    });
    world.restart_operator();
    world.converge();
    assert_eq!(world.losses[&0].lossy_restarts(), 1, "the scenario loses no write");
}

#[test]
fn a_lost_term_that_only_an_earlier_operator_saw_is_reported() {
    run(2, Acknowledge::Async, lose_a_term);
}

#[test]
fn a_lost_term_that_no_operator_saw_is_reported() {
    run(3, Acknowledge::Async, |world| {
        world.operators.clear();
        lose_a_term(world);
    });
}
