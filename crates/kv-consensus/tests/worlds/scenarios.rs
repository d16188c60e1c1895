//! Scripted sequences of faults that random worlds reach too rarely. A scenario runs in the same world and under the
//! same invariants, but without random faults. The seed still varies the timing and the writes.
//!
//! `SCENARIO_SEEDS` sets the number of seeds per scenario.

use kv_plan::spec::PlannerSpec;
use kv_protocol::control::NodeState;
use kv_protocol::health::ReplicationProblem;
use kv_types::policy::{Acknowledge, Home, Preferred};
use kv_types::rebalance::Rebalance;
use kv_types::topology::Topology;

use crate::data::{Entry, Key};
use crate::faults::Climate;
use crate::liveness::{self, Fault};
use crate::network::Channel;
use crate::node::Node;
use crate::world::{TICK_MS, World, say};

/// The number of seeds for each scenario.
const SEEDS: u64 = 3;

const QUORUM: Acknowledge = Acknowledge::Quorum { copies: 2, timeout_ms: 1000 };

/// Runs a script against a healthy shard whose master is node 0. The cluster must then converge.
fn run(nodes: u16, acknowledge: Acknowledge, script: impl Fn(&mut World)) {
    for seed in 0..crate::number("SCENARIO_SEEDS").unwrap_or(SEEDS) {
        println!("seed {seed}");
        let mut world = World::calm(seed, nodes, acknowledge);
        world.is_watched = true;
        script(&mut world);
        world.converge();
    }
}

impl World {
    /// A healthy shard with data, whose master is node 0. No random faults occur.
    pub fn calm(seed: u64, nodes: u16, acknowledge: Acknowledge) -> Self {
        let mut world = Self::new(seed);
        (world.faults, world.climate) = (false, Climate::default());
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
        world
    }

    pub fn advance_by(&mut self, ticks: u32) {
        (0..ticks).for_each(|_| _ = self.tick());
    }

    /// Runs until the condition holds. Fails if that takes more than a simulated minute.
    pub fn until(&mut self, what: &str, condition: impl Fn(&Self) -> bool) {
        self.within(60_000, what, condition);
    }

    fn within(&mut self, limit_ms: u64, what: &str, condition: impl Fn(&Self) -> bool) {
        for _ in 0..=limit_ms / TICK_MS {
            if condition(self) {
                say!(self, "reached: {what}");
                return;
            }
            self.tick();
        }
        panic!("not reached within {limit_ms} ms: {what}\n{}", self.history());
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

/// A master hangs just after it has changed to Async, while it still holds replies from before. It must not send them
/// once it has a successor.
#[test]
fn a_change_to_async_releases_no_replies_without_a_lease() {
    run(3, QUORUM, |world| {
        (0..20).for_each(|_| world.write());
        let mut config = world.nodes[0].config.clone().expect("a master has a config");
        (config.epoch, config.acknowledge) = (config.epoch.next(), Acknowledge::Async);
        world.spec.acknowledge = Acknowledge::Async;
        assert!(world.accept(0, &config) && !world.nodes[0].waiting.is_empty());
        world.split_off(&[0]);
        world.nodes[0].frozen_until = world.now + 10_000;
        world.until_failover(0);
        world.advance_by(200);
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

/// The nodes complete a handover while the operator's reports from the source still show the write pause. The
/// source's missing certificate must not be mistaken for one that it has removed.
#[test]
fn outdated_reports_of_the_source_do_not_end_a_migration() {
    run(3, QUORUM, |world| {
        world.spec.shards = 2;
        world.until("a handover has started", World::is_handing_over);
        world.unseen = world.nodes[..3].iter().map(Node::place).collect();
        world.advance_by(60);
        let target = world.nodes[3].config.as_ref().expect("the target has a config");
        assert!(!target.taken.is_empty() && world.are_slots_available(), "{}", world.history());
    });
}

/// No majority of the target responds to the next operator, but the remaining node knows that there was one.
#[test]
fn a_two_node_target_keeps_its_new_slots_if_it_loses_a_node_after_the_handover() {
    for lost in [2, 3] {
        run(2, Acknowledge::Async, |world| {
            world.spec.shards = 2;
            world.until("a handover has started", World::is_handing_over);
            world.operators.clear();
            world.until("the nodes have completed the handover", World::are_slots_available);
            world.advance_by(10);
            world.nodes[lost].frozen_until = u64::MAX;
            world.restart_operator();
            world.advance_by(200);
            assert!(world.are_slots_available(), "{}", world.history());
        });
    }
}

/// The operator's last act is a change to the target that leaves its old and new quorums overlapping.
#[test]
fn nodes_end_an_overlap_that_blocks_a_handover() {
    for is_committed in [false, true] {
        run(3, QUORUM, |world| {
            world.spec.shards = 2;
            world.until("a handover has started", World::is_handing_over);
            world.operators.clear();
            if is_committed {
                world.drops_config = |_, config| !config.taken.is_empty();
                world.until("the source has committed", |world| !world.nodes[0].owners.between().is_empty());
                world.drops_config = |_, _| false;
            }
            let mut config = world.nodes[3].config.clone().expect("the target has a config");
            (config.epoch, config.overlap) = (world.nodes[3].promised, vec![config.electorate()]);
            config.acknowledge = Acknowledge::Quorum { copies: 3, timeout_ms: 1000 };
            assert!((3..6).all(|i| world.accept(i, &config)), "{}", world.history());
            world.within(1900, "the target serves the slots", |world| {
                world.are_slots_available() && world.nodes[3].owners.shown().contains_key(&1)
            });
            world.restart_operator();
        });
    }
}

#[test]
fn a_replica_that_misses_one_request_of_a_handover_is_not_announced_as_down() {
    run(3, QUORUM, |world| {
        world.spec.shards = 2;
        world.until("a handover has started", World::is_handing_over);
        world.operators.clear();
        world.nodes[5].frozen_until = world.now + 900;
        world.advance_by(60);
        assert!(world.nodes[0].owners.shown().contains_key(&1), "{}", world.history());
        let mut maps = world.nodes.iter().filter_map(|node| node.map.as_ref());
        assert!(maps.all(|map| map.down.is_empty()), "{}", world.history());
        world.restart_operator();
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

/// The first master keeps running, and the volumes of all nodes that know of its successor are destroyed.
#[test]
fn a_master_that_is_unaware_of_its_successor_continues_in_a_new_term() {
    for nodes in [2, 3] {
        run(nodes, Acknowledge::Async, |world| {
            world.split_off(&[0]);
            let second = world.until_failover(0);
            let epoch = world.nodes[second].epoch();
            world.operators.clear();
            (1..world.nodes.len()).for_each(|i| world.lose_volume(i));
            world.ledger.forget();
            world.split_off(&[]);
            world.restart_operator();
            world.until("the first master has a newer config", |world| world.nodes[0].epoch() > epoch);
            let term = world.nodes[0].term.as_ref().expect("the first master has kept its role");
            assert!(term.epoch > epoch, "{term:?}\n{}", world.history());
        });
    }
}

/// Without its promise, the restarted voter would confirm writes of the old master that the new one lacks.
#[test]
fn a_promise_survives_a_crash() {
    run(3, QUORUM, |world| {
        let successor = |world: &World| (1..3).find(|i| world.nodes[*i].state() == NodeState::Master);
        world.drops_config = |node, config| config.master != node.id;
        world.split_off(&[0]);
        world.until("a replica is elected", |world| successor(world).is_some());
        let second = successor(world).expect("the condition holds");
        world.operators.clear();
        world.nodes[3 - second].crash();
        world.split_off(&[second]);
        world.until("the voter has restarted", |world| world.nodes[3 - second].running);
        world.advance_by(40);
        world.drops_config = |_, _| false;
        world.split_off(&[0]);
        world.advance_by(100);
    });
}

/// Each node of two is partitioned with one of two operators, and the old leader has not noticed its replacement.
#[test]
fn a_replaced_operator_does_not_keep_a_lease_alive() {
    run(2, Acknowledge::Async, |world| {
        world.split_off(&[0]);
        world.replace_operator();
        world.operators[0].replaced = Some((world.now, world.now + 7000));
        world.operators[0].unseen = [(0, 1)].into();
        world.until_failover(0);
    });
}

#[test]
fn a_late_cluster_map_does_not_return_slots_to_their_source() {
    run(3, QUORUM, |world| {
        let old = world.nodes[0].map.clone().expect("the node has a map");
        world.spec.shards = 2;
        world.until("the slots have moved", |world| world.settled && world.nodes.len() == 6);
        world.operators.clear();
        world.nodes[0].take_map(&old, "old", world.now);
        world.advance_by(100);
    });
}

/// Leaves only the replicas' heartbeats and probes between the master and the rest of the cluster.
fn leave_only_inbound_heartbeats(world: &mut World) {
    world.unseen.insert((0, 0));
    world.network.no_outbound.insert((0, 0));
    for channel in [Channel::Poll, Channel::Election, Channel::Replication] {
        world.network.blocked.extend([1, 2].map(|ordinal| ((0, ordinal), (0, 0), channel)));
    }
}

#[test]
fn a_grant_in_its_own_heartbeat_binds_a_voter() {
    run(3, Acknowledge::Async, |world| {
        leave_only_inbound_heartbeats(world);
        world.advance_by(200);
        assert!(world.nodes[0].holds_lease(world.now), "the lease has expired\n{}", world.history());
    });
}

/// The voters are free again, and elect a new master, while their grants are still in transit.
#[test]
fn a_delayed_grant_does_not_revive_a_lease() {
    run(3, Acknowledge::Async, |world| {
        leave_only_inbound_heartbeats(world);
        world.until("a voter grants a lease", |world| world.ledger.inbound_grants > 0);
        world.network.slow.extend([1, 2].map(|ordinal| (((0, ordinal), (0, 0)), 4500)));
        world.until_failover(0);
        world.advance_by(100);
    });
}

fn check_every_fault(nodes: u16, has_operator: bool) {
    for fault in Fault::ALL {
        let mut world = World::calm(0, nodes, Acknowledge::Async);
        world.is_watched = true;
        liveness::check(world, fault, has_operator);
    }
}

#[test]
fn an_operator_responds_to_every_lasting_fault_of_two_nodes() {
    check_every_fault(2, true);
}

#[test]
fn three_nodes_respond_to_every_lasting_fault_without_an_operator() {
    check_every_fault(3, false);
}

#[test]
fn a_master_that_gives_up_its_lease_is_replaced_before_the_lease_would_expire() {
    for nodes in [2, 3] {
        run(nodes, Acknowledge::Async, |world| {
            world.advance_by(60);
            Fault::NoNewConnections.inject(world, 0);
            world.until("the lease is revoked", |world| world.ledger.revoked > 0);
            world.within(1000, "a replica acknowledges a write", |world| {
                world.nodes[1..].iter().any(|node| node.last_acked.is_some())
            });
        });
    }
}

/// A master without a lease still deletes expired keys. A replica that has voted no longer receives those deletions.
#[test]
fn a_replica_that_has_voted_does_not_wait_for_more_of_the_stream() {
    run(2, Acknowledge::Async, |world| {
        world.advance_by(60);
        Fault::NoNewConnections.inject(world, 0);
        world.until("the replica has voted", |world| world.nodes[1].state() == NodeState::Fenced);
        world.operators.clear();
        world.nodes[0].write(Entry::Delete(Key::new(world.next_key)));
        for _ in 0..30 {
            world.tick();
            assert!(!world.nodes[1].report(&world.uid, world.now).bound, "{}", world.history());
        }
        world.restart_operator();
    });
}

#[test]
fn a_revocation_by_a_minority_causes_no_outage() {
    run(3, Acknowledge::Async, |world| {
        world.operators.clear();
        let [first, second] = [1, 2].map(|i| world.nodes[i].place());
        world.network.cut.extend([(first, second), (second, first)]);
        assert!(world.revoke(1, world.nodes[0].epoch()));
        for _ in 0..200 {
            world.tick();
            assert!(world.nodes[0].holds_lease(world.now), "the lease is lost\n{}", world.history());
        }
    });
}

#[test]
fn the_successor_of_a_master_that_gave_up_its_lease_proves_that_nothing_was_lost() {
    for (nodes, fault) in
        [(2, Fault::NoNewConnections), (3, Fault::NoNewConnections), (3, Fault::FailedVolume)]
    {
        run(nodes, Acknowledge::Async, |world| {
            world.advance_by(60);
            let before = world.nodes[0].epoch();
            fault.inject(world, 0);
            let second = world.until_failover(0);
            let node = &world.nodes[second];
            assert!(
                node.terms.is_drained_between(before, node.epoch()),
                "{:?}\n{}",
                node.terms,
                world.history()
            );
        });
    }
}

/// The master's pings bind the replicas between its fsyncs, and arrive too often for an ordinary election.
#[test]
fn a_master_that_repeatedly_regains_its_lease_is_replaced_without_an_operator() {
    run(3, Acknowledge::Async, |world| {
        world.operators.clear();
        let start = world.now;
        while world.nodes[1..].iter().all(|node| node.last_acked.is_none()) {
            assert!(world.now - start < 15_000, "no failover\n{}", world.history());
            world.nodes[0].block(world.now, 2200);
            world.advance_by(44);
        }
    });
}

/// Restored replicas cannot elect a master on their own. Their backoffs end at different times, so each could start a
/// revocation while that of the other is still active.
#[test]
fn a_revocation_that_cannot_lead_to_an_election_ends() {
    run(3, QUORUM, |world| {
        let epoch = world.nodes[0].epoch();
        world.network.blocked = [1, 2].map(|i| world.route(i, 0, Channel::Replication)).into();
        // The operator plans revocations only while some node is suspect.
        world.network.blocked.insert(world.route(1, 0, Channel::Probe));
        [1, 2].into_iter().for_each(|i| world.nodes[i].crash());
        world.until("the replicas have restarted", |world| world.nodes.iter().all(|node| node.running));
        world.advance_by(40);
        assert!(world.revoke(1, epoch));
        world.advance_by(20);
        assert_eq!(world.ledger.revoked, 1, "the revocation has spread\n{}", world.history());
    });
}

/// Fails unless the node `i` receives the master's current writes within 10 seconds.
fn assert_catches_up(world: &mut World, i: usize) {
    world.advance_by(20);
    let length = world.nodes[0].data.len();
    assert!(world.nodes[i].data.len() < length, "the fault has no effect\n{}", world.history());
    world.within(9000, "the replica catches up", |world| world.nodes[i].data.len() >= length);
}

#[test]
fn a_stalled_stream_is_reconnected() {
    run(2, Acknowledge::Async, |world| {
        let route = world.route(1, 0, Channel::Replication);
        world.network.connections.get_mut(&route).expect("the replica is connected").is_stalled = true;
        assert_catches_up(world, 1);
    });
}

#[test]
fn a_stream_that_stalls_on_every_connection_is_reported() {
    run(2, Acknowledge::Async, |world| {
        let problem = |world: &World| world.spec.health[&world.nodes[1].id].report.as_ref()?.replication;
        world.network.blocked.insert(world.route(1, 0, Channel::Replication));
        world.within(5000, "the stall is reported", |world| {
            problem(world) == Some(ReplicationProblem::Stalled)
        });
        world.within(10_000, "the lag is reported", |world| {
            problem(world) == Some(ReplicationProblem::Lagging)
        });
        world.heal();
        world.within(5000, "the report ends", |world| problem(world).is_none());
    });
}

#[test]
fn a_silent_relay_is_bypassed_without_an_operator() {
    let freeze: fn(&mut World) = |world| world.nodes[1].frozen_until = u64::MAX;
    let block_input =
        |world: &mut World| _ = world.network.blocked.insert(world.route(1, 0, Channel::Replication));
    let block_output =
        |world: &mut World| _ = world.network.blocked.insert(world.route(2, 1, Channel::Replication));
    for fault in [freeze, block_input, block_output] {
        run(3, Acknowledge::Async, |world| {
            world.spec.topology = Topology::Chain;
            world.until("node 1 is a relay", |world| world.settled && !world.nodes[1].feeds.is_empty());
            world.operators.clear();
            fault(world);
            assert_catches_up(world, 2);
        });
    }
}

/// Each new master is healthy for a while, and is then starved as well.
#[test]
fn repeated_failovers_back_off() {
    run(3, Acknowledge::Async, |world| {
        let (mut master, mut previous) = (0, 0);
        for min_interval_ms in [0, 0, 16_000, 36_000] {
            Fault::Starved.inject(world, master);
            let old = master;
            master = world.until_failover(old);
            let interval_ms = world.now - std::mem::replace(&mut previous, world.now);
            assert!(interval_ms >= min_interval_ms, "a failover after {interval_ms} ms\n{}", world.history());
            world.nodes[old].slowness = None;
            world.advance_by(140);
        }
    });
}

#[test]
fn a_fault_that_follows_the_master_causes_only_one_failover() {
    run(3, Acknowledge::Async, |world| {
        Fault::Starved.inject(world, 0);
        let master = world.until_failover(0);
        world.nodes[0].slowness = None;
        Fault::Starved.inject(world, master);
        let epoch = world.nodes[master].epoch();
        world.advance_by(800);
        assert_eq!(world.ledger.newest(0), epoch, "a second failover\n{}", world.history());
    });
}
