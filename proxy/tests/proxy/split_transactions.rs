//! `transactionsAcrossShards: Split` against a Redis Cluster. See `e2e/tests/clusters/split_transactions.rs`
//! for a KvCluster.

use crate::support::{Proxy, Server, key_of};

const SPLIT: &str = "transactionsAcrossShards: Split";

/// Runs `commands` in a transaction and returns the `EXEC` reply.
fn exec(client: &mut crate::support::Client, commands: &str) -> String {
    client.send(&format!("MULTI\n{commands}\nEXEC"));
    (0..commands.lines().count() + 2).map(|_| client.next()).last().unwrap()
}

#[test]
fn the_replies_are_those_of_a_single_server() {
    let (cluster, single) = (Server::cluster(2), Server::start(""));
    let proxy = Proxy::start(&cluster[0], SPLIT);
    let (mut ours, mut theirs) = (proxy.client(), single.client());
    for protocol in ["HELLO 2", "HELLO 3"] {
        for client in [&mut ours, &mut theirs] {
            client.query(&format!("{protocol}\nFLUSHALL"));
        }
        for commands in [
            "MSET a 1 b 2 c 3\nEXPIRE a 100\nEXPIRE b 100\nEXPIRE none 100",
            "PING\nINCR a\nECHO between\nINCR b\nMGET c none a b\nINCR a",
            "LPUSH a wrong\nINCR b\nHSET h f v\nHGETALL h",
            "SADD s 1 2\nSADD t 2 3\nSINTER s t\nEXISTS a b none a\nDEL a b none\nGET a",
            "EVAL \"return redis.error_reply('MOVED 1 a:2')\" 1 a\nBLPOP empty 0\nSET b 1",
            "GET b\nGET c",
        ] {
            let all = format!("INCR b\nMULTI\n{commands}\nEXEC\nMGET a b c");
            assert_eq!(ours.query(&all), theirs.query(&all));
        }
    }
}

#[test]
fn nothing_runs_if_any_command_is_refused() {
    let cluster = Server::cluster(2);
    let (low, high) = (key_of(0, 2), key_of(1, 2));
    for server in &cluster {
        let users = format!("ACL SETUSER few on >pw ~{low} +@all\nACL SETUSER firm on >pw ~* +@all -discard");
        server.client().expect(&users, "OK, OK");
    }
    let proxy = Proxy::start(&cluster[0], SPLIT);
    let (mut client, both) = (proxy.client(), format!("INCR {low}\nINCR {high}"));
    for wrong in ["NOSUCH", "GET", "MSET a 1 b", "RENAME a b", "MSETNX a 1 b 2", "FLUSHALL"] {
        assert!(exec(&mut client, &format!("{both}\n{wrong}")).starts_with("-EXECABORT "), "{wrong}");
    }
    client.expect_part("MULTI\nMSET a 1 b\nEXEC", "OK, -ERR wrong number of arguments for 'mset'");
    client.expect(&format!("WATCH {low}"), "OK");
    client.expect_part(&format!("MULTI\n{both}\nEXEC"), "QUEUED, -CROSSSLOT ");
    cluster[1].client().expect("CONFIG SET maxmemory 1", "OK");
    assert!(exec(&mut client, &both).starts_with("-EXECABORT Transaction discarded because of: OOM "));
    cluster[1].client().expect("CONFIG SET maxmemory 0", "OK");
    client.expect("AUTH few pw", "OK");
    assert!(exec(&mut client, &both).starts_with("-EXECABORT Transaction discarded because of: NOPERM "));
    client.expect("DBSIZE\nAUTH firm pw", "0, OK");
    assert_eq!(exec(&mut client, &both), "[1 1]");
}

#[test]
fn split_can_be_limited_to_users() {
    let cluster = Server::cluster(2);
    for server in &cluster {
        server.client().expect("ACL SETUSER jobs on >pw ~* +@all", "OK");
    }
    let proxy = Proxy::start(&cluster[0], "splitTransactionsFor: {users: [jobs]}");
    let (mut client, low, high) = (proxy.client(), key_of(0, 2), key_of(1, 2));
    let (both, pop) = (format!("RPUSH {low} a\nRPUSH {high} b"), format!("BLPOP {low} {high} 1"));
    assert!(exec(&mut client, &both).starts_with("-EXECABORT "));
    client.expect_part(&pop, r#"splitTransactionsFor: {users: ["default", "jobs"]}"#);
    client.expect("AUTH jobs pw", "OK");
    assert_eq!(exec(&mut client, &both), "[1 1]");
    assert!(client.query(&pop).starts_with('['));
}

mod slow {
    use super::*;

    #[test]
    fn nothing_runs_while_a_shard_has_no_master() {
        let mut cluster = Server::cluster(2);
        let proxy = Proxy::start(&cluster[0], &format!("{SPLIT}\nmaxWait: 3s"));
        let mut client = proxy.client();
        client.expect("PING", "PONG");
        cluster.pop();
        let reply = exec(&mut client, &format!("INCR {}\nINCR {}", key_of(0, 2), key_of(1, 2)));
        assert!(reply.contains("CLUSTERDOWN this request made no changes"), "{reply}");
        cluster[0].client().expect("DBSIZE", "0");
    }
}
