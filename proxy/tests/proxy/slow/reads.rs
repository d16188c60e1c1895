//! Replica reads: weighting, bounded staleness and read-your-writes.

use std::time::{Duration, Instant};

use kv_testkit::proxy::Proxy as Relay;
use kv_testkit::until;

use crate::support::{Client, Proxy, Server};

/// Waits until a replica's weight metric is labelled with `reason`, and returns the weight.
fn weight(proxy: &Proxy, replica: &Server, reason: &str) -> f64 {
    let mut weight = None;
    until(reason, || {
        weight = proxy.metric("replica_weight", &[&format!(":{}\"", replica.port), reason]);
        weight.is_some()
    });
    weight.unwrap()
}

fn reads(proxy: &Proxy, server: &Server) -> f64 {
    proxy.metric("node_reads_total", &[&format!(":{}\"", server.port)]).unwrap()
}

fn until_it_answers(proxy: &Proxy, client: &mut Client, replica: &Server) {
    weight(proxy, replica, "InSync");
    let before = reads(proxy, replica);
    until("the replica answers reads", || {
        client.query("GET calm") == "nil" && reads(proxy, replica) > before
    });
}

#[test]
fn a_replica_that_is_held_back_loses_its_reads_and_gets_them_back() {
    const MAX_STALENESS: Duration = Duration::from_secs(1);
    let held_for = std::env::var("KV_HELD_SECONDS").map_or(2, |seconds| seconds.parse().unwrap());
    let master = Server::start("");
    let relay = Relay::new(master.port);
    let (good, held) = (Server::replica_of(master.port), Server::replica_of(relay.port));
    let proxy = Proxy::start(&master, "reads: {from: Replicas, maxStaleness: 1s}");
    let (mut client, mut pooled, mut outside) = (proxy.client(), proxy.client(), master.client());
    outside.expect("SET theirs 0\nSET own 0", "OK, OK");
    client.expect("WAIT 2 0", "2");
    until_it_answers(&proxy, &mut client, &good);
    until_it_answers(&proxy, &mut client, &held);

    relay.stall(false, true);
    // When each value of the key was replaced.
    let (since, mut replaced, mut oldest) = (Instant::now(), Vec::new(), Duration::ZERO);
    while since.elapsed() < MAX_STALENESS * held_for {
        let next = replaced.len() + 1;
        outside.expect(&format!("SET theirs {next}"), "OK");
        replaced.push(Instant::now());
        client.expect(&format!("GET own\nSET own {next}\nGET own"), &format!("{}, OK, {next}", next - 1));
        pooled.expect("GET own", &next.to_string());

        let sent_at = Instant::now();
        let seen: usize = client.query("GET theirs").parse().unwrap();
        oldest = oldest.max(replaced.get(seen).map_or(Duration::ZERO, |at| sent_at.duration_since(*at)));
    }
    println!("{} rounds; the oldest read was {oldest:?} behind", replaced.len());
    assert!(oldest <= MAX_STALENESS, "{oldest:?}");
    assert_eq!(weight(&proxy, &held, "Stale"), 0.0);
    client.expect_part("PROXY INFO", "weight=0,reason=Stale");
    assert_ne!(client.query("SET own 0\nWAIT 2 300"), "OK, 2");
    client.expect("WAIT 1 0", "1");

    relay.stall(false, false);
    assert_eq!(weight(&proxy, &held, "Recovering"), 0.0);
    assert_eq!(weight(&proxy, &held, "InSync"), 1.0);
    until_it_answers(&proxy, &mut client, &held);
    drop((good, held));
    client.expect(&["GET own"; 20].join("\n"), &["0"; 20].join(", "));
}

#[test]
fn a_replica_answers_for_all_keys_but_those_whose_writes_it_lacks() {
    let master = Server::start("");
    let relay = Relay::new(master.port);
    let replica = Server::replica_of(relay.port);
    let proxy = Proxy::start(&master, "reads: {from: Replicas, maxStaleness: 1h}");
    let (mut client, mut pooled) = (proxy.client(), proxy.client());
    until_it_answers(&proxy, &mut client, &replica);
    relay.stall(false, true);
    master.client().expect("SET theirs 1", "OK");
    client.expect("RPUSH own 1\nLLEN own", "1, 1");
    pooled.expect("LLEN own", "1");
    until("the replica shows its old data", || client.query("GET theirs") == "nil");
    client.expect("SORT own STORE copy", "1");
    client.expect("LLEN copy", "1");
}

#[test]
fn the_nearest_replica_answers() {
    let master = Server::start("");
    let (near, far) = (Server::replica_of(master.port), Server::replica_of(master.port));
    let settings = format!(
        "reads: {{from: Nearest, maxStaleness: 1h}}\nzone: a\nzones: {{'127.0.0.1:{}': a}}",
        near.port
    );
    let proxy = Proxy::start(&master, &settings);
    let mut client = proxy.client();
    weight(&proxy, &far, "InSync");
    until_it_answers(&proxy, &mut client, &near);
    // A replica that answers a probe late is briefly excluded, so retry. 50 consecutive reads cannot hit one
    // replica by chance.
    until("only the near replica answers", || {
        let before = [&master, &far].map(|server| reads(&proxy, server));
        client.query(&["GET calm"; 50].join("\n"));
        [&master, &far].map(|server| reads(&proxy, server)) == before
    });
}

#[test]
fn a_key_that_has_left_its_shard_is_not_read_as_missing() {
    let cluster = Server::cluster(2);
    let replica = cluster[1].add_replica();
    let proxy = Proxy::start(&cluster[1], "reads: {from: Replicas, maxStaleness: 1h}");
    let (mut client, mut source, mut target) = (proxy.client(), cluster[1].client(), cluster[0].client());
    let slot = kv_types::slot::key_slot(b"a");
    source.expect("SET a 1", "OK");
    target.expect(&format!("CLUSTER SETSLOT {slot} IMPORTING {}", source.query("CLUSTER MYID")), "OK");
    source.expect(&format!("CLUSTER SETSLOT {slot} MIGRATING {}", target.query("CLUSTER MYID")), "OK");
    source.expect(&format!("MIGRATE 127.0.0.1 {} a 0 60000\nWAIT 1 0", cluster[0].port), "OK, 1");
    weight(&proxy, &replica, "InSync");
    until("the replica is asked", || {
        client.expect("GET a\nEXISTS a", "1, 1");
        // The metric is missing while the map comes from a node that does not know the replica yet.
        proxy.metric("node_reads_total", &[&format!(":{}\"", replica.port)]).is_some_and(|reads| reads > 0.0)
    });
}
