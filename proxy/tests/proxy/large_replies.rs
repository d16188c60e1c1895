//! Replies that exceed the proxy's memory, and reads that may have crashed a node.

use rustix::process::Signal;

use crate::support::{Group, Proxy, Server, key_of, until};

const LIMIT: u64 = 96 << 20;
const BUDGET: u32 = 32 << 20;

fn limited_proxy(group: &Group, server: &Server) -> Proxy {
    let proxy = Proxy::start(server, "threads: 1\nmaxWait: 1m");
    group.take(&proxy.process);
    until("the budget follows the limit", || proxy.metric("memory_budget_bytes", &[]) == Some(BUDGET.into()));
    proxy
}

fn set_megabytes(server: &Server, key: &str, megabytes: usize) {
    let length = megabytes * 1_000_000;
    server.client().expect(&format!("SETRANGE {key} {} x", length - 1), &length.to_string());
}

#[test]
fn an_oversized_reply_fails_only_its_own_request() {
    let Some(group) = Group::with_memory(LIMIT) else { return };
    let server = Server::start("");
    let proxy = limited_proxy(&group, &server);
    set_megabytes(&server, "huge", 100);
    set_megabytes(&server, "large", 25);
    let (mut client, mut other) = (proxy.client(), proxy.client());
    for (round, request) in (1..).zip(["GET huge", "MGET large large none large large"]) {
        client.send(&format!("{request}\nINCR mine"));
        other.expect("INCR theirs", &round.to_string());
        let reply = client.next();
        assert!(reply.starts_with("-OOM the reply is 1000000"), "{reply:.200}");
        assert_eq!(client.next(), round.to_string());
    }
    client.expect_part("HELLO 3\nMULTI\nGET huge\nEXEC", "OOM the reply is");
    client.expect_part("GETDEL huge", "-UNCERTAIN the node executed this request");
    assert_eq!(client.ask("GET large").len(), 25_000_000);
    assert_eq!(proxy.metric("retries_total", &[]), Some(0.0));
}

#[test]
fn concurrent_and_merged_replies_share_the_budget() {
    let Some(group) = Group::with_memory(LIMIT) else { return };
    let cluster = Server::cluster(2);
    let proxy = limited_proxy(&group, &cluster[0]);
    let [a, b] = [0, 1].map(|shard| key_of(shard, 2));
    let requests = [format!("GET {a}"), format!("GET {b}"), format!("MGET {a} {b}")];
    for megabytes in [3, 7, 13, 28] {
        set_megabytes(&cluster[0], &a, megabytes);
        set_megabytes(&cluster[1], &b, megabytes);
        std::thread::scope(|scope| {
            for request in requests.iter().cycle().take(6) {
                let mut client = proxy.client();
                scope.spawn(move || {
                    for _ in 0..3 {
                        let reply = client.ask(request);
                        assert!(
                            reply.starts_with("-OOM ") || reply.len() >= megabytes * 1_000_000,
                            "{reply:.200}"
                        );
                    }
                });
            }
        });
    }
    assert_eq!(proxy.client().ask(&requests[0]).len(), 28_000_000);
}

#[test]
fn a_pipeline_whose_replies_exceed_the_budget_is_served_as_its_client_reads() {
    let Some(group) = Group::with_memory(LIMIT) else { return };
    let server = Server::start("");
    let proxy = limited_proxy(&group, &server);
    server.client().expect("SETRANGE k 49999 x", "50000");
    let mut client = proxy.client();
    client.send(&["GET k"; 2000].join("\n"));
    // This request shares the pipeline's connection to the node, so earlier replies have reached the proxy.
    proxy.client().expect("STRLEN k", "50000");
    (0..2000).for_each(|_| assert_eq!(client.next().len(), 50_000));

    let set = format!("SET k {}", "x".repeat(50_000));
    client.send(&[vec!["GET k"; 300], vec![set.as_str(); 800]].concat().join("\n"));
    assert_eq!((0..1100).filter(|_| client.next() == "OK").count(), 800);
}

/// The replies to reads that were in flight when their master was killed.
fn replies_after_failover(replicas: usize, reads: &[&str]) -> Vec<String> {
    let master = Server::start("");
    let replicas: Vec<_> = (0..replicas).map(|_| Server::replica_of(master.port)).collect();
    let proxy = Proxy::start(&master, "maxWait: 1m");
    let sent_to = |server: &Server| proxy.metric("node_requests_total", &[&format!(":{}\"", server.port)]);
    until("the proxy knows the replicas", || replicas.iter().all(|replica| sent_to(replica).is_some()));
    let (mut client, count) = (proxy.client(), replicas.len());
    client.expect(&format!("HSET h f v\nRPUSH l a\nWAIT {count} 0"), &format!("1, 1, {count}"));

    master.process.signal(Signal::STOP);
    let before = sent_to(&master).unwrap();
    client.send(&reads.join("\n"));
    until("the reads were sent", || sent_to(&master) == Some(before + reads.len() as f64));
    master.process.signal(Signal::KILL);
    let label = format!(":{}\"", master.port);
    until("the proxy has noticed", || proxy.metric("node_up", &[&label]) == Some(0.0));
    replicas[0].client().expect("REPLICAOF NO ONE", "OK");
    reads.iter().map(|_| client.next()).collect()
}

#[test]
fn only_cheap_reads_are_resent_to_the_last_copy() {
    let cheap = ["HGET h f", "MGET a b", "LRANGE l 0 9", "HSCAN h 0"];
    let unbounded = ["HGETALL h", "LRANGE l 0 -1", "HRANDFIELD h -5000", "SORT_RO l ALPHA"];
    let replies = replies_after_failover(1, &[cheap, unbounded].concat());
    assert_eq!(replies[..4], ["v", "[nil nil]", "[a]", "[0 [f v]]"]);
    for reply in &replies[4..] {
        assert!(reply.starts_with("-CLUSTERDOWN ") && reply.contains("last remaining node"), "{reply:.200}");
    }
}

#[test]
fn any_read_is_resent_while_another_replica_remains() {
    assert_eq!(replies_after_failover(2, &["HGETALL h"]), ["[f v]"]);
}
