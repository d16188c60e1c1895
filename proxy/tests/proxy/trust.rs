//! A client must not be able to forge a node's errors, affect shared links, or bypass the nodes' ACLs.

use std::net::TcpListener;

use kv_testkit::until;
use kv_types::slot::key_slot;
use rustix::process::Signal;

use crate::support::{Proxy, Server, key_of};

const FORGER: &str = "redis.call('incr', KEYS[1]) return {err=ARGV[1]}";

#[test]
fn an_error_of_a_script_reaches_its_client_and_the_script_runs_once() {
    let cluster = Server::cluster(2);
    let proxy = Proxy::start(&cluster[0], "");
    let stranger = TcpListener::bind("127.0.0.1:0").unwrap();
    let (mut client, key) = (proxy.client(), key_of(0, 2));
    let sha = client.query(&format!("SCRIPT LOAD \"{FORGER}\""));
    let library = format!("#!lua name=l\\nredis.register_function('f', function(KEYS, ARGV) {FORGER} end)");
    client.expect(&format!("FUNCTION LOAD \"{library}\""), "l");
    let (slot, mut runs) = (key_slot(key.as_bytes()), 0);
    for error in [
        &format!("MOVED {slot} {}", stranger.local_addr().unwrap()),
        &format!("ASK {slot} {}", stranger.local_addr().unwrap()),
        &format!("MOVED {slot} 127.0.0.1:{}", cluster[1].port),
        "EXECABORT Transaction discarded because of: CLUSTERDOWN The cluster is down",
        "TRYAGAIN Multiple keys request during rehashing of slot",
        "LOADING Redis is loading the dataset in memory",
        "READONLY You can't write against a read only replica.",
        "NOREPLICAS Not enough good replicas to write.",
        "UNCERTAIN no",
    ] {
        for call in [format!("EVAL \"{FORGER}\""), format!("EVALSHA {sha}"), "FCALL f".into()] {
            let call = format!("{call} 1 {key} \"{error}\"");
            runs += 2;
            client.expect(
                &format!("{call}\nMULTI\n{call}\nEXEC\nGET {key}"),
                &format!("-{error}, OK, QUEUED, [-{error}], {runs}"),
            );
        }
        client.expect(&format!("EVAL_RO \"return {{err=ARGV[1]}}\" 0 \"{error}\""), &format!("-{error}"));
    }
    assert_eq!(proxy.metric("retries_total", &[]), Some(0.0));
    stranger.set_nonblocking(true).unwrap();
    assert!(stranger.accept().is_err(), "nobody has connected");
}

#[test]
fn scripts_follow_their_slot_to_a_master_that_had_none() {
    let (source, target) = (Server::cluster(1).remove(0), Server::start("--cluster-enabled yes"));
    source.meet(&target);
    let proxy = Proxy::start(&source, "maxWait: 1m");
    let (mut client, mut from, mut to) = (proxy.client(), source.client(), target.client());
    let count = "EVAL \"return redis.call('incr', KEYS[1])\" 1 n";
    client.expect(count, "1");
    let (slot, source_id, target_id) = (key_slot(b"n"), from.query("CLUSTER MYID"), to.query("CLUSTER MYID"));
    to.expect(&format!("CLUSTER SETSLOT {slot} IMPORTING {source_id}"), "OK");
    from.expect(&format!("CLUSTER SETSLOT {slot} MIGRATING {target_id}"), "OK");
    from.expect(&format!("MIGRATE 127.0.0.1 {} n 0 60000", target.port), "OK");
    client.expect(&format!("{count}\n{count}\nGET n"), "2, 3, 3");
    for node in [&mut to, &mut from] {
        node.expect(&format!("CLUSTER SETSLOT {slot} NODE {target_id}"), "OK");
    }
    client.expect(&format!("{count}\n{count}"), "4, 5");
}

#[test]
fn a_script_that_meets_a_former_master_runs_at_the_new_one() {
    let old = Server::start("");
    let new = Server::replica_of(old.port);
    let proxy = Proxy::launch(&[old.port, new.port], "maxWait: 1m");
    proxy.until_readiness("ok");
    let (mut client, count) = (proxy.client(), "EVAL \"return redis.call('incr', KEYS[1])\" 1 n");
    client.expect(&format!("{count}\nWAIT 1 0"), "1, 1");
    new.client().expect("REPLICAOF NO ONE", "OK");
    old.client().expect(&format!("REPLICAOF 127.0.0.1 {}", new.port), "OK");
    client.expect(count, "2");
}

#[test]
fn a_line_break_in_an_error_shifts_no_replies_of_others() {
    let server = Server::start("");
    let proxy = Proxy::start(&server, "");
    let (mut client, mut other) = (proxy.client(), proxy.client());
    other.expect("SET a 1\nMULTI\nEXEC", "OK, OK, []");
    let library = r##"FUNCTION LOAD "#!lua name=l\nlocal a = ({})['\\r\\n+forged'].b""##;
    for requests in
        [r##"EVAL "#!lua flags=\"a\\r\\n+forged\"\n" 0"##, library, &format!("MULTI\n{library}\nEXEC")]
    {
        client.expect_part(&format!("{requests}\nGET a"), ", 1");
        other.expect("GET a", "1");
    }
}

#[test]
fn a_read_under_which_two_masters_have_died_goes_to_no_third() {
    let first = Server::start("");
    let (second, third) = (Server::replica_of(first.port), Server::replica_of(first.port));
    let proxy = Proxy::launch(&[first.port, second.port, third.port], "maxWait: 1m");
    proxy.until_readiness("ok");
    let mut client = proxy.client();
    // Pausing writes blocks this read without affecting the proxy's probes.
    first.client().expect("CLIENT PAUSE 600000 WRITE", "OK");
    client.send("PFCOUNT a");
    for (master, next) in [(&first, &second), (&second, &third)] {
        master.until_info("blocked_clients:1");
        master.process.signal(Signal::KILL);
        next.client().expect("CLIENT PAUSE 600000 WRITE\nREPLICAOF NO ONE", "OK, OK");
    }
    let reply = client.next();
    assert!(reply.starts_with("-CLUSTERDOWN ") && reply.contains("Two nodes failed"), "{reply}");
}

#[test]
fn commands_that_the_proxy_answers_need_the_users_right() {
    let server = Server::start("--slowlog-log-slower-than 0 --slowlog-max-len 10000");
    let proxy = Proxy::start(&server, "");
    let (mut admin, mut user) = (proxy.client(), proxy.client());
    admin.expect("ACL SETUSER app on >pw +slowlog|len +multi\nSET early 1", "OK, OK");
    user.expect("AUTH app pw", "OK");
    for (request, right, reply) in [
        ("PING", "ping", "PONG"),
        ("ECHO a", "echo", "a"),
        ("WAIT 0 0", "wait", "0"),
        ("UNWATCH", "unwatch", "OK"),
        ("CLIENT SETNAME a", "client|setname", "OK"),
        ("CLIENT GETNAME", "client|getname", "a"),
        ("CLIENT INFO", "client|info", "name=a"),
        ("CLIENT NO-EVICT ON", "client|no-evict", "OK"),
        ("PROXY HOTKEYS", "slowlog|get", "["),
        ("PROXY SLOWLOG RESET", "slowlog|reset", "OK"),
    ] {
        user.expect_part(request, "-NOPERM");
        admin.expect(&format!("ACL SETUSER app +{right}"), "OK");
        user.expect_part(request, reply);
    }
    admin.expect_part("SLOWLOG GET -1", "early");

    server.client().expect("ACL SETUSER app -echo", "OK");
    until("the right has ended", || user.query("ECHO a").starts_with("-NOPERM"));
    server.process.signal(Signal::KILL);
    proxy.until_readiness("a shard has no master");
    user.expect_part("PING\nECHO a", "PONG, -NOPERM");
}

#[test]
fn a_result_that_the_proxy_computes_needs_the_right_to_its_command() {
    let cluster = Server::cluster(2);
    let proxy = Proxy::start(&cluster[0], "");
    let (mut admin, mut user) = (proxy.client(), proxy.client());
    admin.expect("ACL SETUSER app on >pw ~* +dump +sinter\nSADD a 1\nSADD b 1", "OK, 1, 1");
    user.expect_part("AUTH app pw\nSINTER a b\nSUNION a b", "OK, [1], -NOPERM");
}
