//! Tests an unmanaged cluster that redis-cli creates, checks, reshards and fixes while a client writes.

use std::collections::BTreeMap;
use std::io::Write;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use kv_testkit::content::{Content, assert_same, content, fill, rounded};
use kv_testkit::shard::{accept, config, send_map, streaming};
use kv_testkit::wire::Wire;
use kv_testkit::{Process, Run, eventually, until};
use kv_types::slot::key_slot;
use redis::{Connection, FromRedisValue, RedisResult};

pub fn start(args: &[&str]) -> Process {
    Process::node(&[&["--cluster-enabled", "yes"], args].concat())
}

pub fn id(node: &Process) -> String {
    node.run(&["CLUSTER", "MYID"]).unwrap()
}

fn at(node: &Process) -> String {
    format!("127.0.0.1:{}", node.port)
}

/// Runs `redis-cli --cluster`, asserts success, and returns its output.
fn manage(args: &[&str]) -> String {
    let mut command = Command::new("redis-cli");
    command.arg("--cluster").args(args).arg("--cluster-yes");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut running = command.spawn().unwrap();
    // `fix` prompts despite --cluster-yes. Other subcommands may already have exited.
    let _ = running.stdin.take().unwrap().write_all(b"yes\nyes\nyes\n");
    let output = running.wait_with_output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{args:?}: {text}{}", String::from_utf8_lossy(&output.stderr));
    text
}

/// Waits until all changes have propagated and `redis-cli` finds no problems.
pub fn check(node: &Process) {
    let at = at(node);
    let mut said = String::new();
    until("the cluster is in order", || {
        let output = Command::new("redis-cli").args(["--cluster", "check", &at]).output().unwrap();
        said = String::from_utf8_lossy(&output.stdout).into_owned();
        output.status.success()
            && said.contains("[OK] All nodes agree about slots configuration.")
            && said.contains("[OK] All 16384 slots covered.")
            && !said.contains("[WARNING]")
            && !said.contains("[ERR]")
    });
}

/// A client that follows redirects.
pub struct Client {
    connections: BTreeMap<u16, Connection>,
    slots: BTreeMap<u16, u16>,
    first: u16,
}

impl Client {
    pub fn new(node: &Process) -> Self {
        Self { connections: BTreeMap::new(), slots: BTreeMap::new(), first: node.port }
    }

    fn connection(&mut self, port: u16) -> &mut Connection {
        let connect = || redis::Client::open(("127.0.0.1", port)).unwrap().get_connection().unwrap();
        self.connections.entry(port).or_insert_with(connect)
    }

    pub fn run<T: FromRedisValue>(&mut self, args: &[&str]) -> RedisResult<T> {
        let slot = key_slot(args[1].as_bytes());
        let mut port = self.slots.get(&slot).copied().unwrap_or(self.first);
        let mut asks = false;
        for _ in 0..100 {
            let connection = self.connection(port);
            if std::mem::take(&mut asks) {
                let () = connection.run(&["ASKING"])?;
            }
            let error = match connection.run(args) {
                Err(error) if error.redirect_node().is_some() || error.code() == Some("TRYAGAIN") => error,
                done => return done,
            };
            if let Some((node, _)) = error.redirect_node() {
                port = node.rsplit_once(':').unwrap().1.parse().unwrap();
                asks = error.code() == Some("ASK");
                if !asks {
                    self.slots.insert(slot, port);
                }
            }
        }
        panic!("sent around for ever: {args:?}");
    }
}

/// Stops the writers on drop, even if an assertion fails.
pub struct End<'a>(pub &'a AtomicBool);

impl Drop for End<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Writes until stopped, asserting that every write succeeds. Returns the number of writes per key.
fn write(node: &Process, name: &str, ends: &AtomicBool) -> BTreeMap<String, i64> {
    let mut client = Client::new(node);
    let mut written = BTreeMap::new();
    while !ends.load(Ordering::Relaxed) {
        for n in 0..200 {
            let key = format!("{name}:{n}");
            let count: i64 = if n % 2 == 0 {
                client.run(&["INCR", &key]).unwrap()
            } else {
                client.run(&["RPUSH", &key, "x"]).unwrap()
            };
            let expected = written.entry(key).or_insert(0);
            *expected += 1;
            assert_eq!(count, *expected);
        }
    }
    written
}

/// Migrates all keys in database 0, one by one.
pub fn send_all(from: &Process, mut to: impl FnMut(u16) -> u16) -> usize {
    let keys: Vec<String> = from.run(&["KEYS", "*"]).unwrap();
    for key in &keys {
        let port = to(key_slot(key.as_bytes())).to_string();
        let done: String = from.run(&["MIGRATE", "127.0.0.1", &port, key, "0", "20000"]).unwrap();
        assert_eq!(done, "OK");
    }
    keys.len()
}

pub fn first(server: &Process) -> Content {
    content(server).into_iter().filter(|((db, _), _)| *db == 0).collect()
}

fn owners_of(node: &Process, slot: &str) -> bool {
    owners(node).get(&slot.parse().unwrap()) == Some(&node.port)
}

/// Maps each slot to its master's port, according to this node.
pub fn owners(node: &Process) -> BTreeMap<u16, u16> {
    type Range = (u16, u16, (String, u16, String, Vec<String>));
    let ranges: Vec<redis::Value> = node.run(&["CLUSTER", "SLOTS"]).unwrap();
    let mut owners = BTreeMap::new();
    for range in ranges {
        let redis::Value::Array(mut parts) = range else { panic!() };
        parts.truncate(3);
        let (first, last, (_, port, ..)): Range =
            redis::from_redis_value(redis::Value::Array(parts)).unwrap();
        owners.extend((first..=last).map(|slot| (slot, port)));
    }
    owners
}

/// Two masters that know each other; the first has all slots.
pub fn pair(args: &[&str]) -> (Process, Process) {
    let (a, b) = (start(args), start(args));
    let () = a.run(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]).unwrap();
    let () = a.run(&["CLUSTER", "MEET", "127.0.0.1", &b.port_text()]).unwrap();
    until("both know who has the slots", || owners(&b).get(&0) == Some(&a.port));
    (a, b)
}

#[test]
fn messages_reach_the_other_shards() {
    let (a, b) = pair(&[]);
    let mut listener = Wire::connect(&b);
    assert_eq!(listener.run("PSUBSCRIBE n*"), "*[\"psubscribe\" \"n*\" :1]");
    let () = a.run(&["PUBLISH", "news", "1"]).unwrap();
    assert_eq!(listener.read(), "*[\"pmessage\" \"n*\" \"news\" \"1\"]");
    // This internal command has no reply, which would leave a gap in the EXEC reply.
    let mut client = Wire::connect(&a);
    let replies = ["MULTI", "CLUSTER KV-PUBLISH news 2", "EXEC"].map(|line| client.run(line));
    assert!(replies[2].contains("not allowed inside a transaction"), "{replies:?}");
}

#[test]
fn messages_reach_the_other_shards_during_and_after_a_password_change() {
    let (a, b) = pair(&[]);
    let [mut publisher, mut admin, mut listener] = [&a, &b, &b].map(Wire::connect);
    assert_eq!(listener.run("SUBSCRIBE news"), "*[\"subscribe\" \"news\" :1]");
    let mut publish = |publisher: &mut Wire, message: &str| {
        publisher.run(&format!("PUBLISH news {message}"));
        assert_eq!(listener.read(), format!("*[\"message\" \"news\" \"{message}\"]"));
    };
    publish(&mut publisher, "before");
    assert_eq!(admin.run("CONFIG SET requirepass first"), "+OK");
    assert_eq!(publisher.run("CONFIG SET requirepass second"), "+OK");
    publish(&mut publisher, "while-passwords-differ");
    assert_eq!(admin.run("CONFIG SET requirepass second"), "+OK");
    admin.run("CLIENT KILL TYPE normal");
    assert_eq!(admin.run("PING"), "+PONG");
    publish(&mut publisher, "after-reconnecting");
}

#[test]
fn keys_of_a_slot_that_moves_are_found_where_they_are() {
    let (a, b) = pair(&[]);
    let (slot, port) = (key_slot(b"t").to_string(), b.port);
    let mut wire = Wire::connect(&a);
    wire.run("MSET {t}1 x {t}2 y");
    assert_eq!(
        wire.run(&format!("CLUSTER SETSLOT {slot} MIGRATING {}", id(&a))),
        "-ERR Target node is myself"
    );
    let () = a.run(&["CLUSTER", "SETSLOT", &slot, "MIGRATING", &id(&b)]).unwrap();
    let () = b.run(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", &id(&a)]).unwrap();
    let redirect = format!("-ASK {slot} 127.0.0.1:{port}");
    assert_eq!(wire.run("GET {t}1"), "\"x\"");
    assert_eq!(wire.run("GET {t}3"), redirect);
    assert_eq!(wire.run("MGET {t}1 {t}3"), "-TRYAGAIN Multiple keys request during rehashing of slot");
    assert_eq!(wire.run(&format!("MIGRATE 127.0.0.1 {port} {{t}}1 0 5000")), "+OK");
    assert_eq!(wire.run("GET {t}1"), redirect);
    let mut there = Wire::connect(&b);
    assert_eq!(there.run("GET {t}1"), format!("-MOVED {slot} 127.0.0.1:{}", a.port));
    assert_eq!(there.run("ASKING"), "+OK");
    assert_eq!(there.run("GET {t}1"), "\"x\"");
    assert!(there.run("GET {t}1").starts_with("-MOVED"), "it counts for one command");
    let transaction = ["ASKING", "MULTI", "INCR {t}4", "GET {t}4", "EXEC"].map(|line| there.run(line));
    assert_eq!(transaction, ["+OK", "+OK", "+QUEUED", "+QUEUED", "*[:1 \"1\"]"]);
    there.run("ASKING");
    assert!(there.run("MGET {t}1 {t}2").starts_with("-TRYAGAIN"));
    let refused = wire.run(&format!("CLUSTER SETSLOT {slot} NODE {}", id(&b)));
    assert!(refused.contains("while I still hold keys"), "{refused}");
    assert_eq!(wire.run(&format!("MIGRATE 127.0.0.1 {port} {{t}}2 0 5000")), "+OK");
    for node in [&b, &a] {
        let () = node.run(&["CLUSTER", "SETSLOT", &slot, "NODE", &id(&b)]).unwrap();
    }
    assert_eq!(wire.run("GET {t}1"), format!("-MOVED {slot} 127.0.0.1:{port}"));
    assert_eq!(there.run("MGET {t}1 {t}2 {t}4"), "*[\"x\" \"y\" \"1\"]");
}

#[test]
fn managed_nodes_are_checked_and_say_what_to_change_instead() {
    let (master, replica) = (Process::managed("s-0-0", &[]), Process::managed("s-0-1", &[]));
    let first = config(1, &master, &[&replica]);
    [&master, &replica].into_iter().for_each(|node| _ = accept(node, &first).unwrap());
    send_map(&[&master, &replica], &first);
    until("the replica streams", || streaming(&replica));
    check(&replica);
    assert!(manage(&["info", &at(&master)]).contains("[OK] 0 keys in 1 masters."));
    let me = id(&master);
    for (command, hint) in [
        (vec!["ADDSLOTS", "1"], "spec.shards"),
        (vec!["SETSLOT", "1", "NODE", &me], "spec.shards"),
        (vec!["MEET", "127.0.0.1", "7000"], "spec.replicasPerShard"),
        (vec!["REPLICATE", &me], "spec.replicasPerShard"),
        (vec!["RESET"], "spec.shards"),
        (vec!["BUMPEPOCH"], "epochs"),
        (vec!["MIGRATESLOTS", "SLOTSRANGE", "1", "2", "NODE", &me], "spec.shards"),
        (vec!["CANCELSLOTMIGRATIONS"], "spec.shards"),
        (vec!["FLUSHSLOT", "1"], "GETKEYSINSLOT"),
    ] {
        let refused = master.run::<String>(&[&["CLUSTER"], &command[..]].concat()).unwrap_err().to_string();
        assert!(refused.contains("not allowed") && refused.contains(hint), "{refused}");
    }
}

#[test]
fn nodes_reconnect_with_a_password_that_was_set_at_runtime() {
    let nodes = <[Process; 2]>::from(pair(&[]));
    let mut clients = nodes.each_ref().map(Process::connect);
    let views = |clients: &mut [Connection; 2]| {
        clients.each_mut().map(|client| client.run::<String>(&["CLUSTER", "NODES"]).unwrap())
    };
    until("both are connected", || {
        views(&mut clients).iter().all(|nodes| nodes.matches(" connected").count() == 2)
    });
    for client in &mut clients {
        let () = client.run(&["CONFIG", "SET", "requirepass", "secret"]).unwrap();
    }
    for client in &mut clients {
        let _: usize = client.run(&["CLIENT", "KILL", "TYPE", "normal"]).unwrap();
    }
    for client in &mut clients {
        until("its peer has reconnected", || {
            client
                .run::<String>(&["CLIENT", "LIST"])
                .unwrap()
                .lines()
                .any(|line| line.contains("cmd=cluster"))
                && client.run::<String>(&["INFO", "commandstats"]).unwrap().contains("cmdstat_auth")
        });
    }
}

#[test]
fn a_password_is_asked_for_and_a_replica_takes_over() {
    let secret = ["--requirepass", "secret", "--masterauth", "secret", "--cluster-node-timeout", "1000"];
    let nodes: Vec<Process> = (0..3).map(|_| start(&secret)).collect();
    let run = |node: &Process, words: &[&str]| -> RedisResult<redis::Value> {
        let mut connection = node.connect();
        let () = connection.run(&["AUTH", "secret"])?;
        connection.run(words)
    };
    let text = |node: &Process, words: &[&str]| -> String {
        redis::from_redis_value(run(node, words).unwrap()).unwrap()
    };
    run(&nodes[0], &["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]).unwrap();
    let master = text(&nodes[0], &["CLUSTER", "MYID"]);
    for node in &nodes[1..] {
        run(node, &["CLUSTER", "MEET", "127.0.0.1", &nodes[0].port_text()]).unwrap();
        eventually("it replicates", || run(node, &["CLUSTER", "REPLICATE", &master]).ok());
    }
    run(&nodes[0], &["SET", "k", "v"]).unwrap();
    let has = |node: &Process, needle: &str| text(node, &["INFO"]).contains(needle);
    until("both have it", || nodes[1..].iter().all(|node| has(node, "db0:keys=1")));
    run(&nodes[1], &["CLUSTER", "FAILOVER", "TAKEOVER"]).unwrap();
    run(&nodes[1], &["SET", "k", "w"]).unwrap();
    for node in [&nodes[0], &nodes[2]] {
        until("it follows the new master", || {
            has(node, &format!("master_port:{}", nodes[1].port)) && has(node, "master_link_status:up")
        });
    }
    until("the old master sends clients on", || {
        run(&nodes[0], &["GET", "k"]).is_err_and(|error| error.code() == Some("MOVED"))
    });
}

#[test]
fn a_replica_and_its_master_change_places_and_no_client_sees_more_than_moved() {
    let nodes: Vec<Process> = (0..2).map(|_| start(&[])).collect();
    let () = nodes[0].run(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]).unwrap();
    let master: String = nodes[0].run(&["CLUSTER", "MYID"]).unwrap();
    let () = nodes[1].run(&["CLUSTER", "MEET", "127.0.0.1", &nodes[0].port_text()]).unwrap();
    eventually("it replicates", || nodes[1].run::<()>(&["CLUSTER", "REPLICATE", &master]).ok());
    for (from, to) in [(0, 1), (1, 0), (0, 1)] {
        until("it is in sync", || nodes[to].info("master_link_status") == "up");
        let syncs = [from, to].map(|node: usize| nodes[node].info("sync_full"));
        let mut writer = nodes[from].connect();
        let mut written = writer.run::<i64>(&["INCR", "n"]).unwrap();
        let () = nodes[to].run(&["CLUSTER", "FAILOVER"]).unwrap();
        let refused = loop {
            match writer.run::<i64>(&["INCR", "n"]) {
                Ok(number) => written = number,
                Err(error) => break error,
            }
        };
        assert_eq!(refused.code(), Some("MOVED"), "{refused}");
        assert_eq!(nodes[to].run::<i64>(&["INCR", "n"]).unwrap(), written + 1);
        until("the old master follows", || nodes[from].info("master_link_status") == "up");
        assert_eq!(nodes[to].run::<String>(&["CLUSTER", "MYSHARDID"]).unwrap(), master);
        assert_eq!(
            [from, to].map(|node| nodes[node].info("sync_full")),
            syncs,
            "by what it has, not by a copy"
        );
    }
}

#[test]
fn what_a_node_announces_can_change_while_it_runs() {
    let (a, b) = pair(&[]);
    let () = a.run(&["CLUSTER", "DELSLOTS", "1"]).unwrap();
    eventually("the slot is free", || b.run::<()>(&["CLUSTER", "ADDSLOTS", "1"]).ok());
    let (mut here, mut there) = (Wire::connect(&a), Wire::connect(&b));
    let set = "CONFIG SET cluster-announce-client-ipv4 127.0.0.9 cluster-announce-client-port 7 availability-zone z1";
    assert_eq!(here.run(set), "+OK");
    until("clients are sent there", || {
        there.run("GET k") == format!("-MOVED {} 127.0.0.9:7", key_slot(b"k"))
    });
    let ours = format!(r#"*["127.0.0.9" :7 "{}" *["availability-zone" "z1"]]"#, id(&a));
    let theirs = format!(r#"*["127.0.0.1" :{} "{}" *[]]"#, b.port, id(&b));
    assert_eq!(
        there.run("CLUSTER SLOTS"),
        format!("*[*[:0 :0 {ours}] *[:1 :1 {theirs}] *[:2 :16383 {ours}]]")
    );
    assert!(there.run("CLUSTER SHARDS").contains(r#""availability-zone" "z1""#));
    // Nodes still reach each other.
    assert_eq!(here.run(&format!("CLUSTER MIGRATESLOTS SLOTSRANGE 0 0 NODE {}", id(&b))), "+OK");
    until("the slot has moved", || owners(&a).get(&0) == Some(&b.port));
    until("the link is listed", || there.run("CLUSTER LINKS").contains(&id(&a)));
}

#[test]
fn the_costs_of_a_slot_are_counted_on_request() {
    let node = start(&[]);
    let mut wire = Wire::connect(&node);
    assert_eq!(wire.run("CLUSTER ADDSLOTSRANGE 0 16383"), "+OK");
    let busiest = "CLUSTER SLOT-STATS ORDERBY network-bytes-in LIMIT 1";
    assert!(wire.run(busiest).contains("Unrecognized"));
    assert_eq!(wire.run("CONFIG SET cluster-slot-stats-enabled yes"), "+OK");
    assert_eq!([wire.run("SET foo value"), wire.run("GET foo")], ["+OK", "\"value\""]);
    let (slot, stats) = (key_slot(b"foo"), wire.run(busiest));
    assert!(stats.starts_with(&format!("*[*[:{slot} ")) && !stats.contains(r#""cpu-usec" :0"#), "{stats}");
    assert!(stats.contains(r#""network-bytes-in" :55 "network-bytes-out" :16"#), "{stats}");
    for change in ["DELSLOTS", "ADDSLOTS"] {
        assert_eq!(wire.run(&format!("CLUSTER {change} {slot}")), "+OK");
    }
    assert!(wire.run(busiest).contains(r#""network-bytes-in" :0"#), "a slot that comes back begins anew");

    let mut waiter = Wire::connect(&node);
    waiter.send(&["BLPOP", "{foo}l", "0"]);
    until("it waits", || node.info("blocked_clients") == "1");
    assert!(wire.run(busiest).contains(r#""network-bytes-in" :0"#), "a command counts when it ends");
    assert_eq!(["MULTI", "LPUSH {foo}l v", "EXEC"].map(|line| wire.run(line)), ["+OK", "+QUEUED", "*[:1]"]);
    let stats = wire.run(busiest);
    assert!(stats.contains(r#""network-bytes-in" :97 "network-bytes-out" :31"#), "{stats}");
}

mod slow {
    use super::*;

    #[test]
    fn redis_cli_makes_checks_moves_and_fixes_a_cluster_under_writes() {
        let mut nodes: Vec<Process> = (0..6).map(|_| start(&[])).collect();
        let places: Vec<String> = nodes.iter().map(at).collect();
        let mut words = vec!["create"];
        words.extend(places.iter().map(String::as_str));
        words.extend(["--cluster-replicas", "1"]);
        assert!(manage(&words).contains("[OK] All 16384 slots covered."));
        check(&nodes[0]);
        let masters: Vec<usize> = (0..6).filter(|n| nodes[*n].info("role") == "master").collect();
        assert_eq!(masters.len(), 3);

        // Import data of every type, with TTLs, from a standalone server.
        let source = Process::node(&[]);
        fill(&mut source.connect(), "data");
        let data = first(&source);
        let owners: BTreeMap<u16, u16> = owners(&nodes[0]);
        assert_eq!(send_all(&source, |slot| owners[&slot]), data.len());

        let ends = AtomicBool::new(false);
        let written = std::thread::scope(|scope| {
            let end = End(&ends);
            let writers = ["a", "b"].map(|name| {
                let (node, ends) = (&nodes[0], &ends);
                scope.spawn(move || write(node, name, ends))
            });
            let (from, to) = (id(&nodes[masters[0]]), id(&nodes[masters[1]]));
            let reshard = ["--cluster-from", &from, "--cluster-to", &to, "--cluster-slots", "25"];
            manage(&[&["reshard", &places[0]], &reshard[..]].concat());
            check(&nodes[2]);
            let seventh = start(&[]);
            manage(&["add-node", &at(&seventh), &places[0]]);
            check(&seventh);
            // Migrate slots from all other masters to the new one, and then back.
            let new = id(&seventh);
            let knows = |node: &Process| node.run::<String>(&["CLUSTER", "NODES"]).unwrap().contains(&new);
            until("all know the new one", || nodes.iter().all(knows));
            let some = ["--cluster-from", "all", "--cluster-to", &new, "--cluster-slots", "15"];
            manage(&[&["reshard", &places[0]], &some[..]].concat());
            check(&nodes[1]);
            manage(&[
                "rebalance",
                &places[0],
                "--cluster-weight",
                &format!("{new}=0"),
                "--cluster-threshold",
                "1",
            ]);
            check(&nodes[1]);
            assert!(manage(&["info", &places[0]]).contains("[OK]"));
            manage(&["del-node", &places[0], &new]);
            until("the others know it no more", || {
                nodes.iter().all(|node| !node.run::<String>(&["CLUSTER", "NODES"]).unwrap().contains(&new))
            });
            drop(end);
            writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect::<BTreeMap<_, _>>()
        });

        // Create an interrupted migration and an unassigned slot.
        let (source, target) = (&nodes[masters[0]], &nodes[masters[1]]);
        let slot = key_slot(b"a:0").to_string();
        let owner = |slot: &str| nodes.iter().find(|node| owners_of(node, slot)).unwrap();
        let (holder, other) =
            (owner(&slot), [source, target].into_iter().find(|node| !owners_of(node, &slot)).unwrap());
        let () = other.run(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", &id(holder)]).unwrap();
        let () = holder.run(&["CLUSTER", "SETSLOT", &slot, "MIGRATING", &id(other)]).unwrap();
        let empty = (0..16384u16).map(|slot| slot.to_string()).find(|slot| {
            owners_of(source, slot) && source.run::<i64>(&["CLUSTER", "COUNTKEYSINSLOT", slot]).unwrap() == 0
        });
        let () = source.run(&["CLUSTER", "DELSLOTS", &empty.unwrap()]).unwrap();
        until("all know that it is nobody's", || {
            nodes.iter().all(|node| {
                node.run::<String>(&["CLUSTER", "INFO"]).unwrap().contains("slots_assigned:16383")
            })
        });
        manage(&["fix", &places[0]]);
        check(&nodes[0]);

        // Restart all nodes, which must keep their cluster state.
        for node in &mut nodes {
            let () = node.run(&["SAVE"]).unwrap();
            node.stop();
        }
        nodes.iter_mut().for_each(Process::restart);
        check(&nodes[3]);
        let mut client = Client::new(&nodes[0]);
        for (key, count) in &written {
            let is_list = client.run::<String>(&["TYPE", key]).unwrap() == "list";
            let found: i64 = client.run(&[if is_list { "LLEN" } else { "GET" }, key]).unwrap();
            assert_eq!(found, *count, "{key}");
        }
        let back = Process::node(&[]);
        for node in nodes.iter().filter(|node| node.info("role") == "master") {
            send_all(node, |_| back.port);
        }
        let found = first(&back).into_iter().filter(|((_, key), _)| key.starts_with(b"data")).collect();
        assert_same(&found, &data, "after all that");
    }

    #[test]
    fn slots_go_to_real_servers_and_back() {
        for peer in kv_testkit::peers::all() {
            let (source, back) = (Process::node(&[]), Process::node(&[]));
            let theirs = peer.start(&["--cluster-enabled", "yes", "--cluster-require-full-coverage", "no"]);
            let node = start(&[]);
            fill(&mut source.connect(), "{x}");
            let data = first(&source);
            let slot = key_slot(b"x").to_string();
            let all = ["CLUSTER", "ADDSLOTSRANGE", "0", "16383"];
            let () = theirs.run(&all).unwrap();
            until("it serves", || {
                theirs.run::<String>(&["CLUSTER", "INFO"]).unwrap().contains("cluster_state:ok")
            });
            send_all(&source, |_| theirs.port);
            for (from, to) in [(&theirs, &node), (&node, &theirs)] {
                // There is no cluster bus between them, so the target only knows that it is importing or owns the
                // slot.
                let own = id(to);
                let takes = if to.port == node.port {
                    vec!["CLUSTER", "SETSLOT", &slot, "IMPORTING", &own]
                } else {
                    vec!["CLUSTER", "ADDSLOTS", &slot]
                };
                let () = to.run(&takes).unwrap();
                while from.run::<i64>(&["CLUSTER", "COUNTKEYSINSLOT", &slot]).unwrap() > 0 {
                    let keys: Vec<String> = from.run(&["CLUSTER", "GETKEYSINSLOT", &slot, "10"]).unwrap();
                    let port = to.port_text();
                    let mut words = vec!["MIGRATE", "127.0.0.1", &port, "", "0", "20000", "KEYS"];
                    words.extend(keys.iter().map(String::as_str));
                    let done: String = from.run(&words).unwrap();
                    assert_eq!(done, "OK");
                }
                let () = to.run(&["CLUSTER", "SETSLOT", &slot, "NODE", &own]).unwrap();
                let () = from.run(&["CLUSTER", "DELSLOTS", &slot]).unwrap();
                assert_eq!(
                    to.run::<i64>(&["CLUSTER", "COUNTKEYSINSLOT", &slot]).unwrap() as usize,
                    data.len()
                );
            }
            until("it serves again", || theirs.run::<String>(&["GET", "{x}:text"]).is_ok());
            send_all(&theirs, |_| back.port);
            assert_same(&rounded(first(&back)), &rounded(data), &peer.name);
        }
    }
}
