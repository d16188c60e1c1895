//! Client-side caching tests: which clients get which invalidations, and when.

use kv_testkit::pair::Pair;
use kv_testkit::shard::{Shard, accept, config, long_lease};
use kv_testkit::wire::{Wire, compare};
use kv_testkit::{Process, until};
use kv_types::policy::Acknowledge;
use kv_types::slot::{SlotSet, key_slot};
use rustix::process::Signal;

const ALL: &str = r#">["invalidate" _]"#;

fn invalidation(key: &str) -> String {
    format!(r#">["invalidate" *["{key}"]]"#)
}

/// Connects a RESP3 client that tracks keys with these options.
fn caching(node: &Process, options: &str) -> Wire {
    let mut client = Wire::connect(node);
    client.run("HELLO 3");
    assert_eq!(client.run(format!("CLIENT TRACKING ON {options}").trim_end()), "+OK");
    client
}

#[test]
fn all_modes_tell_what_redis_tells() {
    let script = "
        a HELLO 3
        a CLIENT GETREDIR
        a CLIENT CACHING YES
        a CLIENT TRACKING ON PREFIX x
        a CLIENT TRACKING ON REDIRECT 99999
        a CLIENT TRACKING ON
        a CLIENT TRACKING ON BCAST
        a MGET k1 k2
        b SET k1 1
        a <
        b SET k1 2
        b DEL k2
        a GET k1
        a INCR k1
        a <
        a GET k3
        b SET k3 1
        a <
        b FLUSHALL
        a <
        a CLIENT TRACKING ON OPTIN NOLOOP
        a GET k1
        a CLIENT CACHING YES
        a CLIENT TRACKINGINFO
        a MULTI
        a GET k2
        a GET k3
        a EXEC
        a GET k4
        a SET k2 1
        b MSET k1 1 k2 1 k3 1 k4 1
        a <
        a CLIENT TRACKING ON OPTOUT
        a CLIENT TRACKING OFF
        a CLIENT TRACKING ON OPTOUT
        a CLIENT CACHING NO
        a GET k1
        a CLIENT CACHING NO
        a GET
        a GET k2
        b MSET k1 2 k2 2
        a <
        a CLIENT TRACKING OFF
        a CLIENT TRACKING ON BCAST PREFIX user: PREFIX us
        a CLIENT TRACKING ON BCAST PREFIX user: PREFIX job: NOLOOP
        a CLIENT TRACKING ON BCAST PREFIX job:1
        a CLIENT TRACKINGINFO
        a SET user:0 1
        b MSET user:2 1 user:1 1 other 1
        a <
        a RESET
        b SET user:1 2
        a CLIENT TRACKINGINFO";
    compare(script, &[]);
}

#[test]
fn an_invalidation_follows_the_reply_of_a_transaction_or_a_script() {
    let node = Process::node(&[]);
    let mut client = caching(&node, "");
    ["MULTI", "GET k", "SET k 1", "PING"].into_iter().for_each(|line| _ = client.run(line));
    assert_eq!([client.run("EXEC"), client.read()], ["*[_ +OK +PONG]", &invalidation("k")]);
    let script = "EVAL return{redis.call('get','k'),redis.call('incr','k')} 0";
    assert_eq!([client.run(script), client.read()], [r#"*["1" :2]"#, &invalidation("k")]);
}

#[test]
fn keys_that_expire_are_evicted_swapped_or_too_many_are_invalidated() {
    let node = Process::node(&["--tracking-table-max-keys", "2"]);
    let (mut client, mut other) = (caching(&node, "NOLOOP"), Wire::connect(&node));
    client.run("MGET a b c");
    assert_eq!((client.read(), node.info("tracking_total_keys")), (invalidation("a"), "2".into()));
    other.run("SWAPDB 0 1");
    assert_eq!(client.read(), ALL);

    other.run("DEBUG SET-ACTIVE-EXPIRE 0");
    other.run("SET brief 1 PX 1");
    until("the key has expired", || other.run("KEYS *") == "*[]");
    // The client's own lookup expires the key, but NOLOOP does not apply because that is not a write.
    let mut listener = caching(&node, "BCAST NOLOOP");
    assert_eq!([listener.run("GET brief"), listener.read()], ["_", &invalidation("brief")]);

    other.run("SET large 1");
    client.run("GET large");
    other.run("CONFIG SET maxmemory-policy allkeys-random maxmemory 1");
    assert_eq!(client.read(), invalidation("large"));
}

#[test]
fn a_client_that_does_not_read_is_told_to_drop_everything_later() {
    let node = Process::node(&[]);
    let (mut listener, mut writer) = (caching(&node, "BCAST"), Wire::connect(&node));
    let key = "k".repeat(1 << 20);
    for _ in 0..48 {
        writer.send(&["SET", &key, "1"]);
        writer.read();
    }
    assert!((0..48).any(|_| listener.read() == ALL));
}

#[test]
fn a_replica_tells_of_the_stream_and_of_a_full_synchronisation() {
    let (master, replica) = (Process::node(&[]), Process::node(&[]));
    let (mut client, mut writer) = (caching(&replica, ""), Wire::connect(&master));
    Wire::connect(&replica).run(&format!("REPLICAOF 127.0.0.1 {}", master.port));
    assert_eq!([client.read(), client.read()], [ALL, ALL], "it stops leading, and then its data is replaced");
    until("the replica follows", || replica.info("master_link_status") == "up");
    assert_eq!(client.run("GET k"), "_");
    writer.run("SET k 1");
    assert_eq!(client.read(), invalidation("k"));
    drop(master);
    assert_eq!(client.read(), ALL);
}

#[test]
fn a_master_that_is_replaced_has_all_keys_dropped() {
    let nodes = Shard::new(1, |_| {}).nodes;
    let mut client = caching(&nodes[0], "");
    client.run("GET k");
    for node in &nodes {
        node.control(&["PREPARE", "uid", "0", "2", "ENDED"]).unwrap();
    }
    accept(&nodes[1], &config(2, &nodes[1], &[&nodes[0]])).unwrap();
    assert_eq!(client.read(), ALL);
}

#[test]
fn keys_of_slots_that_leave_are_invalidated_though_they_do_not_exist() {
    let mut pair = Pair::new();
    let (mut reader, mut listener) = (caching(&pair.nodes[0], ""), caching(&pair.nodes[0], "BCAST"));
    assert_eq!([reader.run("GET leaves"), reader.run("GET stays")], ["_", "_"]);
    pair.move_slots(&SlotSet::from_iter([key_slot(b"leaves")]));
    assert_eq!([reader.read(), listener.read()], [&invalidation("leaves"), ALL]);
    assert_eq!(reader.run("PING"), "+PONG");
}

#[test]
fn many_tracked_keys_are_all_invalidated_when_slots_leave() {
    let mut pair = Pair::new();
    let mut reader = caching(&pair.nodes[0], "");
    let keys: Vec<_> = (0..=50_000).map(|n| format!("{{stays}}{n}")).collect();
    reader.send(&[vec!["EXISTS"], keys.iter().map(String::as_str).collect()].concat());
    assert_eq!(reader.read(), ":0");
    pair.move_slots(&SlotSet::from_iter([key_slot(b"leaves")]));
    assert_eq!(reader.read(), ALL);
}

#[test]
fn invalidations_wait_behind_held_replies_and_survive_their_failure() {
    let shard = Shard::new(1, |config| {
        config.acknowledge = Acknowledge::Quorum { copies: 2, timeout_ms: 500 };
        long_lease(config);
    });
    let master = shard.master();
    let [mut inbox, mut writer] = [(); 2].map(|()| Wire::connect(master));
    until("a write is confirmed", || writer.run("SET k 0") == "+OK");
    let id = inbox.run("CLIENT ID");
    inbox.run("SUBSCRIBE __redis__:invalidate");
    let (mut direct, mut redirected) =
        (caching(master, ""), caching(master, &format!("REDIRECT {}", &id[1..])));
    shard.signal(&[1], Signal::STOP);
    writer.send(&["SET", "k", "1"]);
    let mut observer = Wire::connect(master);
    let mut has_run = |name: &str, count| {
        until("the commands have run", || {
            observer.run("CLIENT LIST").matches(&format!("cmd={name} ")).count() == count
        });
    };
    direct.send_bytes(b"SET other 1\r\nGET k\r\n");
    redirected.send_bytes(b"SET other 2\r\nGET k\r\nINCR k\r\n");
    has_run("incr", 1);
    assert_eq!(inbox.read(), r#"*["message" "__redis__:invalidate" *["k"]]"#);
    assert!(!redirected.is_silent(), "the message has overtaken the replies");
    assert!(direct.read().starts_with("-UNCERTAIN") && direct.read().starts_with("-UNCERTAIN"));
    assert_eq!(direct.read(), invalidation("k"));
    shard.signal(&[1], Signal::CONT);
}

#[test]
fn a_subscriber_in_resp2_may_redirect_to_itself() {
    let node = Process::node(&[]);
    let mut client = Wire::connect(&node);
    let id = client.run("CLIENT ID");
    assert_eq!(client.run(&format!("CLIENT TRACKING ON BCAST REDIRECT {}", &id[1..])), "+OK");
    client.run("SUBSCRIBE __redis__:invalidate");
    assert_eq!(Wire::connect(&node).run("SET k 1"), "+OK");
    assert_eq!(client.read(), r#"*["message" "__redis__:invalidate" *["k"]]"#);
}

#[test]
fn prefixes_add_little_to_tot_mem_and_all_of_their_memory_to_the_limit_of_clients() {
    let node = Process::node(&[]);
    let prefixes: Vec<_> = (0..10_000).map(|n| format!("PREFIX {n:040}")).collect();
    let mut client = caching(&node, &format!("BCAST {}", prefixes.join(" ")));
    let info = client.run("CLIENT INFO");
    let own: usize = info.split(' ').find_map(|field| field.strip_prefix("tot-mem=")?.parse().ok()).unwrap();
    assert!((160_000..290_000).contains(&own), "{own}");
    let () = node.run(&["CONFIG", "SET", "maxmemory-clients", "1mb"]).unwrap();
    until("the client is evicted", || node.info("evicted_clients") == "1");
}
