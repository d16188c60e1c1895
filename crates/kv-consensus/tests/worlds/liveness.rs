//! Checks the response to a single lasting fault in an otherwise healthy shard. Either a replica takes over in time,
//! or the master stays because a failover would not help.

use kv_types::policy::Acknowledge;

use crate::faults::mode;
use crate::network::{Channel, OPERATOR};
use crate::node::{Node, Place, Slowness};
use crate::world::{TICK_MS, World, say};

/// The time from the start of a fault until a new master must acknowledge writes.
const FAILOVER_MS: u64 = 10_000;

/// The hard limit for a fault under which some probes succeed. Chance decides how long the detection takes, so
/// [`FAILOVER_MS`] applies only to most worlds.
const INTERMITTENT_FAILOVER_MS: u64 = 30_000;

/// How long a master must stay under a fault that calls for no failover.
const STAY_MS: u64 = 15_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    // Faults of the master that call for a failover.
    NoInboundPackets,
    /// Inbound connections fail, including the replication streams, while the master's own connections work.
    NoInboundConnections,
    NoNewConnections,
    /// The master can store neither writes nor votes.
    FailedVolume,
    Starved,
    SlowDisk,
    PacketLoss,
    Delay,
    // Faults that a failover would not cure, or that do not affect clients.
    NoOutboundConnections,
    /// One replica cannot open connections, and finds every other node unreachable.
    FaultyReplica,
    /// The operator's probes fail.
    FaultyOperator,
    AllStarved,
    AllSlowDisks,
    AllDelayed,
    /// The master has a whole CPU, and runs long commands continuously.
    Load,
}

impl Fault {
    pub const ALL: [Self; 15] = [
        Self::NoInboundPackets,
        Self::NoInboundConnections,
        Self::NoNewConnections,
        Self::FailedVolume,
        Self::Starved,
        Self::SlowDisk,
        Self::PacketLoss,
        Self::Delay,
        Self::NoOutboundConnections,
        Self::FaultyReplica,
        Self::FaultyOperator,
        Self::AllStarved,
        Self::AllSlowDisks,
        Self::AllDelayed,
        Self::Load,
    ];

    /// Starts the fault in a shard whose master is the node `i`. The seed varies its severity.
    pub fn inject(self, world: &mut World, i: usize) {
        say!(world, "{self:?} starts");
        let World { nodes, network, rng, unseen, .. } = world;
        let master = nodes[i].place();
        let places: Vec<Place> = nodes.iter().map(Node::place).chain([OPERATOR]).collect();
        let links = places.iter().flat_map(|from| places.iter().map(move |to| (*from, *to)));
        let mut slowness = |range, cpu_percent| Some(Slowness { max_ms: rng.u64(range), cpu_percent });
        match self {
            Self::NoInboundPackets => {
                network.cut.extend(links.filter(|(_, to)| *to == master));
                unseen.insert(master);
            }
            Self::NoInboundConnections => _ = network.no_inbound.insert(master),
            Self::NoNewConnections => _ = network.unconnectable.insert(master),
            Self::FailedVolume => nodes[i].full = true,
            Self::Starved => nodes[i].slowness = slowness(1000..3000, Some(2)),
            Self::SlowDisk => nodes[i].slowness = slowness(1000..3000, None),
            Self::PacketLoss => _ = network.loss.insert(master, rng.u8(25..=40)),
            Self::Delay => {
                let delay_ms = rng.u64(200..800);
                network.slow.extend(links.filter(|(from, _)| *from == master).map(|link| (link, delay_ms)));
            }
            Self::NoOutboundConnections => _ = network.no_outbound.insert(master),
            Self::FaultyReplica => _ = network.no_outbound.insert(nodes[(i + 1) % nodes.len()].place()),
            Self::FaultyOperator => {
                network.blocked.extend(places.iter().map(|to| (OPERATOR, *to, Channel::Probe)))
            }
            Self::AllStarved | Self::AllSlowDisks => {
                let shared = if self == Self::AllStarved {
                    slowness(300..3000, Some(2))
                } else {
                    slowness(600..1000, None)
                };
                nodes.iter_mut().for_each(|node| node.slowness = shared);
            }
            Self::AllDelayed => {
                let delay_ms = rng.u64(50..200);
                network.slow.extend(links.map(|link| (link, delay_ms)));
            }
            Self::Load => nodes[i].slowness = slowness(300..3500, Some(100)),
        }
    }
}

/// Runs the fault and the shard that the seed selects. Returns whether the response took at most [`FAILOVER_MS`].
pub fn run(seed: u64) -> bool {
    let mut rng = fastrand::Rng::with_seed(seed);
    let fault = Fault::ALL[seed as usize % Fault::ALL.len()];
    let nodes = rng.u16(2..=5);
    let acknowledge = match mode(&mut rng, nodes - 1) {
        // Without the faulty node, no master could collect a copy from every node.
        Acknowledge::Quorum { copies, .. } if copies == nodes => Acknowledge::Async,
        acknowledge => acknowledge,
    };
    let world = World::calm(seed, nodes, acknowledge);
    check(world, fault, nodes == 2 || rng.bool())
}

/// Injects a fault into a [calm](World::calm) world, and checks the response. Returns whether it took
/// at most [`FAILOVER_MS`].
pub fn check(mut world: World, fault: Fault, has_operator: bool) -> bool {
    // The observers learn the normal latency first.
    let ticks = world.rng.u32(40..80);
    world.advance_by(ticks);
    if !has_operator {
        world.operators.clear();
    }
    let case = format!(
        "{fault:?} with {} nodes, {}, operator: {has_operator}",
        world.nodes.len(),
        world.spec.acknowledge
    );
    fault.inject(&mut world, 0);
    let result = match fault {
        Fault::NoInboundPackets | Fault::NoNewConnections | Fault::FailedVolume => {
            expect_failover(&mut world, FAILOVER_MS, Stream::Works)
        }
        Fault::NoInboundConnections => expect_failover(&mut world, FAILOVER_MS, Stream::Fails),
        Fault::Starved | Fault::SlowDisk | Fault::Delay => {
            expect_failover(&mut world, INTERMITTENT_FAILOVER_MS, Stream::Works)
        }
        Fault::PacketLoss => expect_failover(&mut world, INTERMITTENT_FAILOVER_MS, Stream::Fails),
        // Heartbeats do not vouch for a node that waits for its disk, so the lease can expire.
        Fault::AllSlowDisks => observe(&mut world, |_| true),
        Fault::NoOutboundConnections
        | Fault::FaultyReplica
        | Fault::FaultyOperator
        | Fault::AllStarved
        | Fault::AllDelayed
        | Fault::Load => observe(&mut world, |world| world.nodes[0].holds_lease(world.now)),
    };
    let is_timely = result.unwrap_or_else(|problem| panic!("{case}: {problem}\n{}", world.history()));
    world.converge();
    is_timely
}

/// What a fault does to the master's replication streams.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stream {
    /// No acknowledged write may be lost, even under Async.
    Works,
    /// Only the guarantees of the acknowledgment mode apply.
    Fails,
}

/// Runs until a replica acknowledges a write. Returns whether that took at most [`FAILOVER_MS`].
fn expect_failover(world: &mut World, limit_ms: u64, stream: Stream) -> Result<bool, String> {
    let (start, epoch, mut last_acked) = (world.now, world.nodes[0].epoch(), None);
    while world.now - start <= limit_ms {
        // A promise ends a replica's stream, and an election of an unresponsive master can begin while it has a lease.
        if world.nodes[1..].iter().all(|node| node.promised == epoch) {
            last_acked = world.nodes[0].last_acked.or(last_acked);
        }
        if let Some(successor) = world.nodes[1..].iter().find(|node| node.last_acked.is_some()) {
            return match last_acked.filter(|write| stream == Stream::Works && !successor.has(write)) {
                Some(write) => Err(format!("{write:?} is lost")),
                None => Ok(world.now - start <= FAILOVER_MS),
            };
        }
        world.tick();
    }
    Err(format!("no failover within {limit_ms} ms"))
}

/// Checks that no lease is revoked, and that the master `is_serving` throughout. A master that holds its lease
/// acknowledges writes as fast as the fault itself allows.
fn observe(world: &mut World, is_serving: fn(&World) -> bool) -> Result<bool, String> {
    for _ in 0..STAY_MS / TICK_MS {
        world.tick();
        if world.ledger.revoked > 0 {
            return Err("needless failover".into());
        }
        if !is_serving(world) {
            return Err("needless outage".into());
        }
    }
    Ok(true)
}
