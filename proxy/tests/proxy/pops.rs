//! Blocking pops whose keys span shards.

use kv_testkit::until;

use crate::support::{Proxy, Server, key_of};

#[test]
fn with_split_a_pop_waits_for_keys_of_several_shards() {
    let servers = Server::cluster(3);
    let proxy = Proxy::start(&servers[0], "transactionsAcrossShards: Split");
    let (mut worker, mut other) = (proxy.client(), proxy.client());
    let [a, b, c] = [0, 1, 2].map(|shard| key_of(shard, 3));

    // The first non-empty key is popped, even if the timeout expires before that key is polled.
    other.expect(&format!("RPUSH {b} b1 b2\nRPUSH {c} c1 c2 c3"), "2, 3");
    worker.expect(&format!("BRPOP {a} {c} {b} 0.001\nBLPOP {a} {b} {c} 0"), &format!("[{c} c3], [{b} b1]"));
    worker.expect(&format!("BLMPOP 0 3 {a} {{{a}}}2 {c} LEFT COUNT 5"), &format!("[{c} [c1 c2]]"));
    worker.expect(&format!("BLPOP {a} {c} 0.1\nLLEN {b}"), "nil, 1");
    worker.expect_part(&format!("BZPOPMIN {a} {b} 0"), "-WRONGTYPE");
    worker.expect(&format!("BLPOP {a} {b} -1"), "-ERR timeout is negative");
    worker.expect(&format!("BLPOP {a} {b} soon"), "-ERR timeout is not a float or out of range");
    worker.expect(&format!("BLMPOP 0 2 {a} {b} UP\nLPOP {b}"), "-ERR syntax error, b2");
    worker.expect_part(&format!("BLMOVE {a} {b} LEFT LEFT 0"), "-CROSSSLOT");

    // Later requests wait, and only one element is popped.
    let id = worker.query("CLIENT ID");
    let is_blocked = || proxy.client().query(&format!("CLIENT LIST ID {id}")).contains("flags=b");
    worker.send(&format!("BLPOP {a} {b} {c} 0\nLLEN {c}"));
    until("the worker waits", is_blocked);
    other.expect(&format!("RPUSH {c} one two"), "2");
    assert_eq!([worker.next(), worker.next()], [format!("[{c} one]"), "1".into()]);

    worker.send(&format!("BLPOP {a} {b} 0"));
    until("the worker is released", || {
        other.query(&format!("CLIENT UNBLOCK {id}"));
        !is_blocked()
    });
    assert_eq!(worker.next(), "nil");

    worker.send(&format!("BLPOP {a} {b} 0"));
    until("the worker waits", is_blocked);
    drop(worker);
    until("the worker is gone", || other.query(&format!("CLIENT LIST ID {id}")).is_empty());
    servers.iter().for_each(|server| server.until_info("blocked_clients:0"));
    other.expect(&format!("RPUSH {a} kept\nBLPOP {b} {a} 0"), &format!("1, [{a} kept]"));
}
