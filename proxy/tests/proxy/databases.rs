//! A request must never run in a database other than the one its client selected. See
//! `e2e/tests/clusters/long/databases.rs` for multi-shard tests.

use kv_testkit::until;
use kv_types::slot::key_slot;

use crate::support::{Proxy, Server, key_of};

#[test]
fn nothing_runs_after_a_refused_select_where_the_servers_have_no_databases() {
    for servers in [Server::cluster(2), vec![Server::start("--databases 1")]] {
        let proxy = Proxy::start(&servers[0], "");
        let mut sessions = proxy.client();
        sessions.expect("SELECT 0\nSET session 1", "OK, OK");
        for select in ["SELECT 1", "SELECT 7", "SELECT 99"] {
            let replies = proxy.client().query(&format!("GET session\n{select}\nSET page 1\nFLUSHDB"));
            assert!(replies.starts_with("1, -ERR ") && replies.ends_with(", closed, closed"), "{replies}");
        }
        proxy.client().expect_part("MULTI\nSELECT 1\nEXEC\nFLUSHDB", "previous errors., closed");
        let mut muted = proxy.client();
        muted.expect("CLIENT REPLY SKIP\nSELECT 1\nFLUSHDB", "closed, closed, closed");
        sessions.expect("MGET session page", "[1 nil]");
    }
}

#[test]
fn a_user_without_the_right_to_select_is_served_on_as_by_a_single_server() {
    let server = Server::start("");
    server.client().expect("ACL SETUSER app on >pw ~* +@all -select", "OK");
    let proxy = Proxy::start(&server, "");
    let replies = proxy.client().query("AUTH app pw\nSELECT 2\nINCR n");
    assert!(replies.starts_with("OK, -NOPERM ") && replies.ends_with(", 1"), "{replies}");
}

mod slow {
    use super::*;

    #[test]
    fn a_flush_reaches_a_shard_that_gets_slots_meanwhile_and_no_other_shard_twice() {
        let (cluster, new) = (Server::cluster(2), Server::start("--cluster-enabled yes"));
        cluster[1].meet(&new);
        let proxy = Proxy::start(&cluster[0], "maxWait: 60s");
        let (kept, moved) = (key_of(0, 2), key_of(1, 2));
        let (mut flushing, mut first, mut source) =
            (proxy.client(), cluster[0].client(), cluster[1].client());
        first.expect(&format!("SET {kept} old"), "OK");
        source.expect("CLIENT PAUSE 60000 WRITE", "OK");
        flushing.send("FLUSHALL");
        until("the first shard is flushed", || first.query("DBSIZE") == "0");
        cluster[1].until_info("blocked_clients:1");
        first.expect(&format!("SET {kept} new"), "OK");

        let (slot, from, to) =
            (key_slot(moved.as_bytes()), source.query("CLUSTER MYID"), new.client().query("CLUSTER MYID"));
        let take = format!(
            "CLUSTER SETSLOT {slot} IMPORTING {from}\nASKING\nSET {moved} old\nCLUSTER SETSLOT {slot} NODE {to}"
        );
        new.client().expect(&take, "OK, OK, OK, OK");
        for server in &cluster {
            until("all know the new shard", || server.client().query("CLUSTER SLOTS").contains(&to));
        }
        until("the proxy knows it", || proxy.metric("node_up", &[&format!(":{}\"", new.port)]).is_some());
        proxy.client().expect(&format!("GET {moved}"), "old");
        source.expect("CLIENT UNPAUSE", "OK");
        assert_eq!(flushing.next(), "OK");
        flushing.expect(&format!("MGET {kept} {moved}"), "[new nil]");
    }
}
