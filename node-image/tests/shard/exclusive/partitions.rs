//! Runs a shard over a slow network with one-way and two-way partitions, and lets the nodes elect their own
//! masters. Two masters must never accept writes at once, and no write acknowledged under Quorum may be lost.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use fastrand::Rng;
use kv_testkit::proxy::Proxy;
use kv_testkit::shard::{Shard, send_map_at};
use kv_testkit::wire::Wire;
use kv_testkit::{eventually, until};
use kv_types::policy::{Acknowledge, Failover};

const NODES: usize = 3;

/// A write that was acknowledged.
#[derive(Clone, Copy, Debug)]
struct Ack {
    node: usize,
    value: u64,
    sent: Instant,
}

/// Writes unique values to one node until stopped. Only a master accepts them.
fn write(port: u16, node: usize, next: &AtomicU64, acks: &Mutex<Vec<Ack>>, stop: &AtomicBool) {
    let mut wire = Wire::to(port);
    wire.run("CLUSTER MYID"); // cluster-aware clients stay connected across a failover
    while !stop.load(Ordering::SeqCst) {
        let value = next.fetch_add(1, Ordering::SeqCst);
        let sent = Instant::now();
        if wire.run(&format!("SADD written {value}")) == ":1" {
            acks.lock().unwrap().push(Ack { node, value, sent });
        }
        thread::sleep(Duration::from_millis(5));
    }
}

/// How often the acknowledging node changed. With two concurrent masters, it would alternate on every write.
fn changes(acks: &[Ack]) -> u64 {
    let mut sorted = acks.to_vec();
    sorted.sort_by_key(|ack| ack.sent);
    sorted.windows(2).filter(|pair| pair[0].node != pair[1].node).count() as u64
}

/// The links between nodes, keyed by (from, to).
type Links = BTreeMap<(usize, usize), Proxy>;

/// Partitions some of a node's links in a random way.
fn hurt(links: &Links, around: usize, random: &mut Rng) -> String {
    let mut told = Vec::new();
    let way = random.u8(0..4);
    for ((from, to), link) in links.iter().filter(|((from, to), _)| *from == around || *to == around) {
        let (there, back) = match way {
            // Block the node's outgoing traffic, its incoming traffic, both, or a random mix.
            0 => (*from == around, *to == around),
            1 => (*to == around, *from == around),
            2 => (true, true),
            _ => (random.bool(), random.bool()),
        };
        link.stall(there, back);
        told.push(format!("{from}>{to} {there} {back}"));
    }
    told.join(", ")
}

/// Set `KV_PARTITIONS` to run more than 4 partitions, and `SEED` to replay a run's random choices.
#[test]
fn no_partition_makes_two_masters_or_loses_what_was_acknowledged() {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let seed = number("SEED").unwrap_or(1);
    println!("SEED={seed}");
    let mut random = Rng::with_seed(seed);
    let shard = Shard::new(NODES - 1, |config| {
        config.failover = Failover { down_after_ms: 800, lease_ms: 600, ..Failover::default() };
        config.acknowledge = Acknowledge::Quorum { copies: 2, timeout_ms: 500 };
    });
    let ids: Vec<_> = shard.nodes.iter().map(|node| node.report().id).collect();
    let pairs = (0..NODES).flat_map(|from| (0..NODES).map(move |to| (from, to))).filter(|(a, b)| a != b);
    let slow = |(from, to): (usize, usize)| {
        let delay = Duration::from_millis(random.u64(0..10));
        ((from, to), Proxy::slow(shard.nodes[to].port, delay))
    };
    let links: Links = pairs.map(slow).collect();
    for (from, node) in shard.nodes.iter().enumerate() {
        let of_node = links.iter().filter(|((one, _), _)| *one == from);
        let ports: Vec<_> = of_node.map(|((_, to), link)| (ids[*to], link.port)).collect();
        send_map_at(&[node], &shard.config, &ports);
    }
    let (next, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
    let acks = Arc::new(Mutex::new(Vec::new()));
    let writers: Vec<_> = shard.nodes.iter().map(|node| node.port).enumerate().collect();
    let writers = writers.into_iter().map(|(node, port)| {
        let (next, acks, stop) = (Arc::clone(&next), Arc::clone(&acks), Arc::clone(&stop));
        thread::spawn(move || write(port, node, &next, &acks, &stop))
    });
    let writers: Vec<_> = writers.collect();
    let taken =
        |since: Instant| acks.lock().unwrap().iter().rev().find(|ack| ack.sent > since).map(|ack| ack.node);
    for _ in 0..number("KV_PARTITIONS").unwrap_or(4) {
        let since = Instant::now();
        let master = eventually("writes are taken", || taken(since));
        println!("around {master}: {}", hurt(&links, master, &mut random));
        thread::sleep(Duration::from_millis(random.u64(1000..3500)));
        links.values().for_each(|link| link.stall(false, false));
        let since = Instant::now();
        eventually("writes are taken again", || taken(since));
    }
    stop.store(true, Ordering::SeqCst);
    writers.into_iter().for_each(|writer| writer.join().unwrap());
    let acks = acks.lock().unwrap().clone();
    let elections = shard.nodes.iter().map(|node| node.report().promised.0).max().unwrap() - 1;
    println!("{} writes acknowledged, {} changes of master, {elections} epochs", acks.len(), changes(&acks));
    assert!(changes(&acks) <= elections, "two masters took writes at a time");
    until("one leads and has all", || {
        let Some(leader) = shard.leader(&[0, 1, 2]) else { return false };
        let mut wire = Wire::connect(&shard.nodes[leader]);
        wire.run("CLUSTER MYID"); // this may be a former master that has yet to step down
        let missing = acks.iter().filter(|ack| wire.run(&format!("SISMEMBER written {}", ack.value)) != ":1");
        missing.count() == 0
    });
}
