//! One shard has a prolonged outage while another keeps serving.

use kv_testkit::until;
use rustix::process::Signal;

use crate::support::{Proxy, Server, key_of};

#[test]
fn a_shard_without_a_master_holds_up_nothing_of_the_others() {
    let cluster = Server::cluster(2);
    // Otherwise the remaining master would stop serving once it noticed the failure.
    cluster.iter().for_each(|server| server.client().expect("CONFIG SET cluster-node-timeout 3600000", "OK"));
    let proxy = Proxy::start(&cluster[1], "maxWait: 2s");
    let [lost, kept] = [0, 1].map(|shard| key_of(shard, 2));
    cluster[0].process.signal(Signal::STOP);
    let fails_at_once = || proxy.client().query(&format!("GET {lost}")).contains("without a writable master");
    until("requests for the shard no longer wait", fails_at_once);

    // On a loaded host, the healthy shard may also appear unresponsive briefly.
    until("the other shard is served beside it", || {
        let replies = proxy.client().query(&format!("SET {lost} 1\nSET {kept} 1\nDBSIZE"));
        replies.matches("without a writable master").count() == 2 && replies.contains(", OK, ")
    });
    proxy.until_readiness("ok");
    until("the metrics count the slots", || proxy.metric("slots_down", &[]) == Some(8192.0));
    until("INFO says what it lacks", || {
        proxy.client().query("INFO keyspace").contains("kv_slots_left_out:8192")
    });
    until("a script is loaded", || proxy.client().query("SCRIPT LOAD \"return 1\"").starts_with("e0e1f9fa"));

    let replacement = Proxy::start(&cluster[1], "maxWait: 1s");
    until("a proxy that started during the outage serves the other shard", || {
        replacement.client().query(&format!("SET {kept} 2")) == "OK"
    });
    replacement.client().expect_part("DBSIZE", "CLUSTERDOWN");

    let late = Proxy::launch(&[cluster[1].port], "maxWait: 60s");
    late.until_readiness("a shard has no master");
    cluster[0].process.signal(Signal::CONT);
    late.until_readiness("ok");
    until("the shard is served again", || proxy.client().query(&format!("GET {lost}")) == "nil");
    cluster.iter().for_each(|server| server.process.signal(Signal::KILL));
    proxy.until_readiness("a shard has no master");
}
