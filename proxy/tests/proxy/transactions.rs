//! Atomicity of `MULTI` and `WATCH` transactions.

use crate::support::{Proxy, Server};

#[test]
fn a_transaction_runs_in_one_slot_or_not_at_all() {
    let cluster = Server::cluster(2);
    let proxy = Proxy::start(&cluster[0], "");
    let (mut client, mut other) = (proxy.client(), proxy.client());
    client.expect(
        "MULTI\nINCR {a}1\nPING\nINCR {a}2\nEXEC\nMULTI\nEXEC",
        "OK, QUEUED, QUEUED, QUEUED, [1 PONG 1], OK, []",
    );
    for wrong in ["INCR b", "NOSUCH", "GET", "FLUSHALL", "SUBSCRIBE c"] {
        client.expect_part(&format!("MULTI\nINCR {{a}}1\n{wrong}\nEXEC"), ", -EXECABORT");
    }
    client.expect("MULTI\nINCR {a}1\nDISCARD\nMGET {a}1 b", "OK, QUEUED, OK, [1 nil]");
    client.expect("EXEC\nDISCARD", "-ERR EXEC without MULTI, -ERR DISCARD without MULTI");

    client.expect("WATCH {a}1\nGET {a}1", "OK, 1");
    other.expect("INCR {a}1", "2");
    client.expect("MULTI\nINCR {a}2\nEXEC", "OK, QUEUED, nil");
    client.expect("WATCH {a}1\nUNWATCH\nWATCH {a}2", "OK, OK, OK");
    other.expect("INCR {a}1", "3");
    client.expect("MULTI\nINCR {a}2\nEXEC", "OK, QUEUED, [2]");
    client.expect_part("WATCH a\nWATCH b", "OK, -CROSSSLOT");
}

#[test]
fn a_watch_whose_link_was_lost_aborts_its_transaction() {
    let server = Server::start("");
    let proxy = Proxy::start(&server, "");
    let mut client = proxy.client();
    client.expect(
        "WATCH a\nSELECT 1\nMULTI\nSET a 1\nEXEC\nGET a\nSELECT 0\nWATCH a",
        "OK, OK, OK, QUEUED, [OK], 1, OK, OK",
    );
    server.client().query("CLIENT KILL TYPE normal");
    client.expect("GET a\nMULTI\nSET a 1\nEXEC\nGET a", "nil, OK, QUEUED, nil, nil");
}

mod long {
    use super::*;

    #[test]
    fn the_rights_of_a_user_fail_a_transaction_whole() {
        let server = Server::start("");
        server
            .client()
            .expect("ACL SETUSER few on >pw ~a* +@all\nACL SETUSER single on >pw ~* +@all -multi", "OK, OK");
        let proxy = Proxy::start(&server, "");
        let mut client = proxy.client();
        client.expect_part(
            "AUTH few pw\nMULTI\nSET a 1\nSET b 1\nEXEC",
            "-EXECABORT Transaction discarded because of: NOPERM",
        );
        client.expect_part("AUTH single pw\nMULTI", "OK, -NOPERM");
        client.expect("DBSIZE", "0");
    }
}
