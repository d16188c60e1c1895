//! Scripts and functions reach every shard that needs them.

use kv_testkit::until;
use rustix::process::Signal;

use crate::support::{Proxy, Server, key_of};

#[test]
fn evalsha_works_on_every_shard_without_the_permission_to_load_scripts() {
    const SCRIPT: &str = "\"return redis.call('incr', KEYS[1])\"";
    let cluster = Server::cluster(3);
    let proxy = Proxy::start(&cluster[0], "");
    let [first, second, third] = [0, 1, 2].map(|shard| key_of(shard, 3));
    let sha = cluster[0].client().query(&format!("SCRIPT LOAD {SCRIPT}"));
    let connect = |user: &str, rules: &str| {
        let mut client = proxy.client();
        client.expect(
            &format!("ACL SETUSER {user} on >pw ~key* +@all -script {rules}\nAUTH {user} pw"),
            "OK, OK",
        );
        client
    };
    let call = |key: &str| format!("EVALSHA {sha} 1 {key}");
    let mut client = connect("app", "");
    client.expect(&format!("EVAL {SCRIPT} 1 {first}"), "1");
    connect("by-source", "-evalsha").expect_part(&call(&second), "-NOPERM");
    connect("by-sha", "-eval").expect(&call(&first), "2");

    client.expect_part(&call(&format!("forbidden{{{second}}}")), "-NOPERM");
    client.expect(&format!("{0}\n{0}", call(&second)), "1, 2");
    client.expect(&format!("MULTI\n{0}\n{0}\nEXEC", call(&third)), "OK, QUEUED, QUEUED, [1 2]");
    client.expect_part(&format!("SCRIPT LOAD {SCRIPT}"), "-NOPERM");
}

#[test]
fn a_library_reaches_a_shard_that_gets_its_first_slot_during_the_load() {
    let cluster = Server::cluster(2);
    let new = Server::start("--cluster-enabled yes");
    cluster.iter().for_each(|server| server.meet(&new));
    let proxy = Proxy::start(&cluster[0], "maxWait: 1m");
    let mut client = proxy.client();
    cluster[1].process.signal(Signal::STOP);
    client
        .send(r##"FUNCTION LOAD "#!lua name=lib\nredis.register_function('one', function() return 1 end)""##);
    until("the first shard has the library", || cluster[0].client().query("FCALL one 0") == "1");

    let assign = format!("CLUSTER SETSLOT 1 NODE {}", new.client().query("CLUSTER MYID"));
    new.client().expect_part(&format!("CLUSTER BUMPEPOCH\n{assign}"), ", OK");
    cluster[0].client().expect(&assign, "OK");
    until("the proxy knows the new shard", || {
        proxy.metric("node_up", &[&format!(":{}\"", new.port)]).is_some()
    });
    cluster[1].process.signal(Signal::CONT);
    assert_eq!(client.next(), "lib");
    new.client().expect("FCALL one 0", "1");
}
