//! Server report commands and `timeout`. The proxy must look like a single server without replicas.

use kv_testkit::until;

use crate::support::{Proxy, Server, key_of};

#[test]
fn the_reports_of_all_shards_become_one() {
    let cluster = Server::cluster(3);
    let proxy = Proxy::start(&cluster[0], "");
    let keys: Vec<_> = (0..3).map(|shard| key_of(shard, 3)).collect();
    let mut other = proxy.client();
    other.expect("ACL SETUSER app on >pw ~app:* +@all\nAUTH app pw", "OK, OK");
    for protocol in [2, 3] {
        let mut client = proxy.client();
        client.query(&format!("HELLO {protocol}"));
        let map = |text: &str| if protocol == 2 { format!("[{text}]") } else { format!("{{{text}}}") };
        client.expect("CONFIG GET cluster-enabled", &map("cluster-enabled no"));
        client.expect("CONFIG GET port", &map(&format!("port {}", proxy.port)));
        client.expect("CONFIG RESETSTAT\nACL LOG RESET\nCONFIG SET slowlog-log-slower-than 0", "OK, OK, OK");
        for key in &keys {
            client.expect(&format!("SET {key} 1"), "OK");
            other.expect_part(&format!("GET {key}"), "NOPERM");
        }
        client.expect_part("INFO commandstats", "cmdstat_set:calls=3,");
        client.expect_part("INFO errorstats", "errorstat_NOPERM:count=3");
        client.expect_part("LATENCY HISTOGRAM set", "calls 3 ");
        client.expect_part("MEMORY STATS", "keys.count 3 ");
        client.expect("CONFIG SET slowlog-log-slower-than -1", "OK");
        let log = client.query("SLOWLOG GET -1");
        assert!(keys.iter().all(|key| log.contains(&format!("[SET {key} 1]"))), "{log}");
        assert_eq!(client.query("SLOWLOG GET 2").matches("127.0.0.1:").count(), 2);
        let log = client.query("ACL LOG");
        assert!(keys.iter().all(|key| log.contains(&format!("object {key} "))), "{log}");
        assert_eq!(client.query("ACL LOG 2").matches("reason key").count(), 2);
    }
    until("only one client is left", || other.query("INFO clients").contains("connected_clients:1\r"));
    other.expect_part("DEBUG DIGEST", "several shards");
    let earliest = cluster.iter().map(|server| server.client().query("LASTSAVE")).min().unwrap();
    other.expect("LASTSAVE", &earliest);

    let sha = other.query("EVAL \"return redis.sha1hex('return 1')\" 1 app:a");
    other.expect(&format!("EVAL \"return 1\" 1 app:a\nSCRIPT EXISTS {sha}"), "1, [1]");

    other.expect("CONFIG SET notify-keyspace-events Ex", "OK");
    cluster[2].client().expect("CONFIG SET hz 11 notify-keyspace-events Kx", "OK");
    other.expect_part("CONFIG GET hz", "-ERR the masters have different values of 'hz'");
    other.expect("CONFIG GET h?\nCONFIG GET notify-keyspace-events", "[], [notify-keyspace-events x]");
}

#[test]
fn no_replica_shows() {
    let master = Server::start("");
    let _replica = Server::replica_of(master.port);
    let proxy = Proxy::start(&master, "");
    let mut client = proxy.client();
    let (role, info) = (client.query("ROLE"), client.query("INFO"));
    assert!(role.starts_with("[master ") && role.ends_with(" []]"), "{role}");
    assert!(info.contains("connected_slaves:0\r") && !info.contains("slave0:"), "{info}");
    assert!(info.contains(&format!("tcp_port:{}\r", proxy.port)), "{info}");
}

#[test]
fn timeout_closes_idle_clients_but_none_that_waits_or_listens() {
    let server = Server::start("");
    let proxy = Proxy::start(&server, "");
    let [mut blocked, mut subscriber, mut idle] = [(); 3].map(|()| proxy.client());
    subscriber.expect("SUBSCRIBE c", "[subscribe c 1]");
    blocked.send("BLPOP list 0");
    server.until_info("blocked_clients:1");
    idle.expect("PING", "PONG");
    server.client().expect("CONFIG SET timeout 1", "OK");
    assert_eq!(idle.next(), "closed");
    let mut last = proxy.client();
    until("the timeout is lifted", || {
        last = proxy.client();
        last.query("CONFIG SET timeout 0") == "OK"
    });
    last.expect("RPUSH list a\nPUBLISH c hi", "1, 1");
    assert_eq!([blocked.next(), subscriber.next()], ["[list a]", "[message c hi]"]);
}

#[test]
fn a_reset_of_the_proxys_slow_log_leaves_the_nodes_log_and_the_clients_watch() {
    let server = Server::start("--slowlog-log-slower-than 0 --slowlog-max-len 10000");
    let proxy = Proxy::start(&server, "slowLogOver: 0s");
    let mut client = proxy.client();
    client.expect("SET early 1\nWATCH a", "OK, OK");
    client.expect_part("PROXY SLOWLOG -1", " set early ");
    client.expect("PROXY SLOWLOG RESET\nPROXY SLOWLOG RESET", "OK, OK");
    assert!(!client.query("PROXY SLOWLOG -1").contains("early"));
    server.client().expect_part("SLOWLOG GET -1", "early");
    server.client().expect("SET a 1", "OK");
    client.expect("MULTI\nSET a 2\nEXEC\nGET a", "OK, QUEUED, nil, 1");
}

#[test]
fn info_counts_exactly_the_errors_that_clients_received() {
    let cluster = Server::cluster(2);
    let proxy = Proxy::start(&cluster[0], "slowLogOver: 0s");
    let (mut client, mut monitor) = (proxy.client(), proxy.client());
    cluster[0].client().expect_part("NOSUCHCOMMAND", "-ERR");
    client.expect("CLIENT SETNAME web", "OK");
    client.expect_part(&format!("RENAME {} {}\n", key_of(0, 2), key_of(1, 2)).repeat(3), "-CROSSSLOT");
    client.expect_part("SET a -1\nLPOP a\nMULTI\nGET a\nLPOP a\nEXEC", "-WRONGTYPE");
    let codes = "errorstat_CROSSSLOT:count=3\r\nerrorstat_WRONGTYPE:count=2\r\n";
    monitor.expect("INFO errorstats\nPING", &format!("# Errorstats\r\n{codes}, PONG"));
    monitor.expect_part("INFO stats", "total_error_replies:5\r");
    monitor.expect_part("INFO latencystats", "latency_percentiles_usec_kv_proxy:p50=");
    monitor.expect_part("CLIENT LIST NAME web", "tot-errors=5");
    monitor.expect_part("PROXY SLOWLOG -1 WITHCLIENTS", " web]");
    monitor.expect_part("PROXY INFO", "recent_application_requests:9\r");

    monitor.expect_part("CONFIG RESETSTAT\nGET\nINFO stats", "total_error_replies:1\r");
    monitor.expect_part("PROXY INFO", "recent_errorstat_CROSSSLOT:count=3\r");
    assert_eq!(proxy.metric("error_replies_total", &["CROSSSLOT"]), Some(3.0));
}

#[test]
fn keys_that_were_read_once_are_not_hot() {
    let server = Server::start("");
    let proxy = Proxy::start(&server, "");
    let (mut client, prefix) = (proxy.client(), "x".repeat(200));
    client.query(&(0..2000).map(|n| format!("GET {prefix}{n}")).collect::<Vec<_>>().join("\n"));
    client.expect("PROXY HOTKEYS", "[]");
}

#[test]
fn feature_probes_and_monitoring_are_not_application_traffic() {
    let cluster = Server::cluster(2);
    let proxy = Proxy::start(&cluster[0], "");
    let mut client = proxy.client();
    client.query("CONFIG GET maxmemory\nLATENCY LATEST\nSLOWLOG LEN\nSELECT 0");
    client.expect_part("PROXY INFO", "recent_application_requests:0\r");
    client.query("CLIENT MAINT_NOTIFICATIONS ON\nHELLO 4\nCLUSTER NODES\nSENTINEL MASTERS");
    client.expect_part("EVAL return 2 test1 test2", "-CROSSSLOT");
    client.expect_part("CLIENT INFO", "tot-errors=0");
    client.query("EVAL return 2 a b\nHELLO 3 AUTH nobody wrong");
    let codes = "errorstat_CROSSSLOT:count=1\r\nerrorstat_PROBE:count=5\r\nerrorstat_WRONGPASS:count=1\r\n";
    client.expect("INFO errorstats", &format!("# Errorstats\r\n{codes}"));
}
