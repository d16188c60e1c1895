//! Requests and replies that exceed the proxy's memory, and reads that may have crashed a node.

use kv_testkit::cgroup::Group;
use kv_testkit::until;
use rustix::process::Signal;

use crate::support::{Proxy, Server, key_of};

const LIMIT: u64 = 96 << 20;
const BUDGET: u32 = 32 << 20;

fn limited_proxy(group: &Group, server: &Server) -> Proxy {
    let proxy = Proxy::start(server, "threads: 1\nmaxWait: 1m");
    group.take(proxy.process.id());
    until("the budget follows the limit", || proxy.metric("memory_budget_bytes", &[]) == Some(BUDGET.into()));
    proxy
}

fn set_megabytes(server: &Server, key: &str, megabytes: usize) {
    let length = megabytes * 1_000_000;
    server.client().expect(&format!("SETRANGE {key} {} x", length - 1), &length.to_string());
}

#[test]
fn an_oversized_request_or_transaction_changes_nothing() {
    let server = Server::start("");
    let proxy = Proxy::start(&server, "threads: 4\nmaxMemory: 16Mi");
    let set = |bytes: usize| kv_wire::request(&[b"SET", b"k", &vec![b'x'; bytes]]);
    let mut client = proxy.client();
    client.send_bytes(&[b"INCR n\r\n", set(60_000_000).as_slice(), b"INCR n\r\n"].concat());
    assert_eq!(client.next(), "1");
    assert!(client.next().starts_with("-OOM the request needs at least 60000033 bytes"));
    assert_eq!(client.next(), "2");

    client.send_bytes(&kv_wire::request(&vec![b"DEL".as_slice(); 1_000_000]));
    assert!(client.next().starts_with("-OOM the request needs"));

    for (bytes, count) in [(10_000, 4000), (30_000_000, 1)] {
        client.expect("MULTI\nINCR n", "OK, QUEUED");
        client.send_bytes(&set(bytes).repeat(count));
        assert_eq!((0..count).filter(|_| client.next().starts_with("-OOM ")).count(), 1);
        client.expect_part("EXEC", "-EXECABORT");
    }
    client.expect("GET n\nEXISTS k", "2, 0");
    assert!(proxy.process.peak_memory() < 50 << 20);

    // One thread may use more than its share of the budget.
    client.send_bytes(&set(12_000_000));
    assert_eq!(client.next(), "OK");
}

#[test]
fn a_cross_shard_result_that_does_not_fit_fails_only_its_own_request() {
    let cluster = Server::cluster(2);
    let proxy = Proxy::start(&cluster[0], "maxMemory: 16Mi\nmaxWait: 1m");
    let (mut client, [a, b]) = (proxy.client(), [0, 1].map(|shard| key_of(shard, 2)));
    // These members compress well, so the payload of DUMP is small.
    let fill = "for i = 1, 400 do redis.call('SADD', KEYS[1], i, i .. ('x'):rep(100000)) end";
    client.expect(&format!("EVAL \"{fill}\" 1 {a}\nSADD {b} 7"), "nil, 1");
    client.expect_part(&format!("SUNION {a} {b}"), "-OOM the cross-shard computation needs at least 120");

    client.expect(&format!("DEL {a} {b}"), "2");
    let fill = "for i = 1, 400 do redis.call('XADD', KEYS[1], '*', 'f', ('x'):rep(100000)) end";
    client.expect(&format!("EVAL \"{fill}\" 1 {a}"), "nil");
    client.expect_part(&format!("SUNION {a} {b}"), "-WRONGTYPE");
    client.send(&format!("XREAD STREAMS {a} {b} 0 0\nXLEN {a}"));
    assert!(client.next().starts_with("-OOM the reply needs at least 400"));
    assert_eq!(client.next(), "400");
    assert!(proxy.process.peak_memory() < 40 << 20);
}

#[test]
fn concurrent_and_merged_replies_share_the_budget() {
    let Some(group) = Group::with_memory(LIMIT) else { return };
    let cluster = Server::cluster(2);
    let proxy = limited_proxy(&group, &cluster[0]);
    let [a, b] = [0, 1].map(|shard| key_of(shard, 2));
    let requests = [format!("GET {a}"), format!("GET {b}"), format!("MGET {a} {b}")];
    for megabytes in [3, 28] {
        set_megabytes(&cluster[0], &a, megabytes);
        set_megabytes(&cluster[1], &b, megabytes);
        std::thread::scope(|scope| {
            for request in requests.iter().cycle().take(6) {
                let mut client = proxy.client();
                scope.spawn(move || {
                    for _ in 0..3 {
                        let reply = client.query(request);
                        assert!(reply.len() >= megabytes * 1_000_000, "{reply:.200}");
                    }
                });
            }
        });
    }
    assert_eq!(proxy.client().query(&requests[0]).len(), 28_000_000);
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
    // Open the link that the reads will use.
    client.expect("HGETALL h", "[f v]");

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
