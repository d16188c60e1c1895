//! Clients, replication and snapshots that compete for the same memory.

use kv_testkit::cgroup::Group;
use kv_testkit::wire::Wire;
use kv_testkit::{Process, until};

use super::client::Client;
use super::shard::{FULL, MB, Proxy, Shard, number};

#[test]
fn simultaneous_large_requests_are_served_or_refused_and_their_connections_remain_usable() {
    for threads in [1, 2] {
        let Some(shard) = Shard::start(&format!("--io-threads {threads}")) else { return };
        shard.fill_to(FULL).unwrap();
        let start = format!("*2\r\n$6\r\nEXISTS\r\n${MB}\r\n{}", "x".repeat(MB));
        let mut clients: Vec<_> = (0..60).map(|_| Wire::connect(&shard.master)).collect();
        clients.iter_mut().for_each(|client| client.send_bytes(start.as_bytes()));
        until("the requests have arrived", || {
            number(&shard.master, "total_net_input_bytes").unwrap() > 60 * MB
        });
        let mut served = 0;
        for client in &mut clients {
            client.send_bytes(b"\r\nPING\r\n");
            let reply = client.read();
            assert!(reply == ":0" || reply.starts_with("-OOM this request needs"), "{reply}");
            assert_eq!(client.read(), "+PONG");
            served += usize::from(reply == ":0");
        }
        assert!((1..60).contains(&served));
        assert_eq!(number(&shard.master, "kv_budget_reserved_requests").unwrap(), 0);
    }
}

#[test]
fn a_queued_transaction_keeps_its_memory_until_it_ends() {
    let Some(shard) = Shard::start("") else { return };
    let (mut other, push) = (shard.client().unwrap(), format!("RPUSH k {}", "x".repeat(100_000)));
    for end in ["QUIT", "DISCARD", "EXEC"] {
        let mut client = shard.client().unwrap();
        client.require("MULTI").unwrap();
        (0..200).for_each(|_| _ = client.require(&push).unwrap());
        assert!(other.run("SETRANGE l 30000000 x").unwrap().starts_with("-OOM "));
        client.require(end).unwrap();
        until("nothing is reserved", || {
            number(&shard.master, "kv_budget_reserved_transactions").unwrap() == 0
        });
    }
    shard.sync().unwrap();
    assert_eq!(shard.replica.run::<usize>(&["LLEN", "k"]).unwrap(), 200);
}

#[test]
fn a_request_that_is_too_large_to_receive_aborts_its_transaction() {
    let Some(shard) = Shard::start("") else { return };
    shard.fill_to(FULL).unwrap();
    let mut client = shard.client().unwrap();
    let replies = ["MULTI", &format!("SET k {}", "x".repeat(30 * MB)), "SET l v", "EXEC", "EXISTS k l"]
        .map(|request| client.run(request).unwrap().split(' ').next().unwrap().to_owned());
    assert_eq!(replies, ["+OK", "-OOM", "+QUEUED", "-EXECABORT", ":0"]);
}

#[test]
fn a_replica_evicts_clients_to_apply_a_write() {
    for write in ["COPY k l".to_owned(), format!("SET l {}", "x".repeat(12 * MB))] {
        let Some(shard) = Shard::start("") else { return };
        let mut client = shard.client().unwrap();
        client.require("SETRANGE k 36000000 x").unwrap();
        shard.sync().unwrap();
        // The reply to a transaction is not streamed, so it stays in memory until it is read.
        let mut reader = Wire::connect(&shard.replica);
        reader.send_bytes(b"MULTI\r\nGET k\r\nEXEC\r\n");
        until("the reply is buffered", || number(&shard.replica, "mem_clients_normal").unwrap() > 30 * MB);
        client.require(&write).unwrap();
        shard.sync().unwrap();
        assert_eq!(shard.replica.run::<usize>(&["DBSIZE"]).unwrap(), 2);
        assert_eq!([shard.replica.info("evicted_clients"), shard.master.info("sync_full")], ["1", "1"]);
    }
}

#[test]
fn a_replica_aborts_its_snapshot_rather_than_run_out_of_memory() {
    for (command, is_running, rewrite_status) in
        [("BGSAVE", "rdb_bgsave_in_progress", "ok"), ("BGREWRITEAOF", "aof_rewrite_in_progress", "err")]
    {
        let Some(group) = Group::with_memory(32 << 20) else { return };
        let master = Process::node(&["--repl-diskless-sync-delay", "0"]);
        let replica = Process::node(&["--appendonly", "yes"]);
        group.take(replica.pid());
        let () = replica.run(&["REPLICAOF", "127.0.0.1", &master.port_text()]).unwrap();
        let mut client = Client::connect(master.port).unwrap();
        let mut add_key = |n: usize| {
            client.require(&format!("SETRANGE {n} 60000 x")).unwrap();
            until("the replica has the key", || client.run("WAIT 1 100").unwrap() == ":1");
        };
        (0..100).for_each(&mut add_key);
        until("the replica's first AOF is complete", || replica.info("aof_rewrite_in_progress") == "0");
        let () = replica.run(&["CONFIG", "SET", "rdb-key-save-delay", "60000000"]).unwrap();
        let () = replica.run(&[command]).unwrap();
        until("the snapshot has started", || replica.info(is_running) == "1");

        (100..1000).take_while(|_| replica.info(is_running) == "1").for_each(add_key);
        until("the node says why", || replica.log().contains("Aborting the snapshot"));
        assert_eq!(replica.info("aof_last_bgrewrite_status"), rewrite_status);
        assert!(number(&replica, "used_memory").unwrap() > 16 * MB);
    }
}

#[test]
fn writes_that_reach_the_aof_in_pieces_survive_a_restart() {
    let Some(mut shard) = Shard::start("--auto-aof-rewrite-percentage 0 --aof-timestamp-enabled yes") else {
        return;
    };
    let (mut client, value) = (shard.client().unwrap(), "0123456789".repeat(MB * 3 / 2));
    for request in [&format!("SET k {value} EX 999"), "MULTI", &format!("SET l {}", &value[..MB]), "EXEC"] {
        client.require(request).unwrap();
    }
    shard.sync().unwrap();
    for node in [&mut shard.replica, &mut shard.master] {
        node.stop();
        node.restart();
        assert!(node.run::<Vec<String>>(&["MGET", "k", "l"]).unwrap() == [&value[..], &value[..MB]]);
    }
}

#[test]
fn restore_is_refused_if_a_small_payload_expands_beyond_the_free_memory() {
    let Some(shard) = Shard::start("") else { return };
    let redis = Process::redis(&[]); // Redis compresses its payloads
    for (offset, error) in [("100000000", Some("OOM")), ("10000000", None)] {
        let () = redis.run(&["SETRANGE", offset, offset, "x"]).unwrap();
        let payload: Vec<u8> = redis.run(&["DUMP", offset]).unwrap();
        let result = redis::cmd("RESTORE").arg("k").arg(0).arg(payload).exec(&mut shard.master.connect());
        assert_eq!(result.as_ref().err().map(|error| error.code().unwrap()), error);
    }
    shard.sync().unwrap();
}

#[test]
fn listeners_that_do_not_read_cannot_exhaust_memory() {
    let Some(shard) = Shard::start("") else { return };
    shard.fill_to(FULL).unwrap();
    for listen in ["MONITOR", "SUBSCRIBE c"] {
        let nodes = [&shard.master, &shard.replica].repeat(100);
        let mut listeners: Vec<_> = nodes.into_iter().map(Wire::connect).collect();
        listeners.iter_mut().for_each(|listener| _ = listener.run(listen));
        let mut client = Wire::connect(&shard.master);
        client.send(&["EVAL", "for i = 1, 200 do redis.call('PUBLISH', 'c', ('x'):rep(4000)) end", "0"]);
        client.read();
        shard.sync().unwrap();
    }
}

#[test]
fn the_keys_tracked_for_client_side_caching_are_limited() {
    let Some(shard) = Shard::start("") else { return };
    shard.fill_to(FULL).unwrap();
    let mut client = shard.client().unwrap();
    client.require("CLIENT TRACKING ON").unwrap();
    for batch in 0..600 {
        let keys: String = (0..100).map(|n| format!(" {batch}:{n:0500}")).collect();
        client.require(&format!("MGET{keys}")).unwrap();
    }
}

#[test]
fn spop_removes_nothing_if_one_member_is_too_large() {
    let Some(shard) = Shard::start("") else { return };
    let (mut client, small) = (shard.client().unwrap(), (0..99).map(|n| format!(" {n}")).collect::<String>());
    client.require(&format!("SADD k {}{small}", "x".repeat(16 * MB))).unwrap();
    shard.fill_to(FULL).unwrap();
    let mut expected = 100;
    while client.run("SPOP k 2").unwrap() == "*2" {
        expected -= 2;
    }
    assert!(expected > 0);
    assert_eq!(client.run("SCARD k").unwrap(), format!(":{expected}"));
}

#[test]
fn without_a_container_limit_only_a_tiered_node_limits_its_commands() {
    for (tiering, expected) in [("yes", "-OOM this request needs"), ("no", ":90000001")] {
        let node = Process::node(&["--maxmemory", "16mb", "--kv-tiering", tiering]);
        if node.info("kv_container_free") == "-1" {
            let reply = Client::connect(node.port).unwrap().run("SETRANGE k 90000000 x").unwrap();
            assert!(reply.starts_with(expected), "{reply}");
        }
    }
}

#[test]
fn the_proxy_refuses_a_subscription_that_exceeds_its_memory() {
    let Some(shard) = Shard::start("") else { return };
    let proxy = Proxy::start(&shard.master);
    for command in ["SUBSCRIBE", "PSUBSCRIBE", "SSUBSCRIBE", "UNSUBSCRIBE"] {
        let mut client = Client::connect(proxy.port).unwrap();
        let reply = client.run(&format!("{command} {}", "x".repeat(7 * MB))).unwrap();
        assert!(reply.starts_with("-OOM "), "{command}: {reply:.70}");
        assert_eq!(client.run(&format!("{command} {}", "x".repeat(MB))).unwrap(), "*3");
    }
}

#[test]
fn the_proxy_counts_subscriptions_that_await_a_node() {
    let Some(shard) = Shard::start("") else { return };
    let proxy = Proxy::start(&shard.master);
    let mut clients = [(); 2].map(|()| Client::connect(proxy.port).unwrap());
    clients.iter_mut().for_each(|client| _ = client.require("SUBSCRIBE c").unwrap());
    shard.master.signal(rustix::process::Signal::STOP);
    let request = format!("SUBSCRIBE {}", "x".repeat(3 * MB / 2));
    let (sender, replies) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        // Each request fits in the budget, but the two together do not.
        for client in &mut clients {
            scope.spawn(|| {
                sender.send(client.run(&request)).unwrap();
            });
        }
        let first = replies.recv().unwrap();
        shard.master.signal(rustix::process::Signal::CONT);
        assert!(first.unwrap().starts_with("-OOM "));
    });
    drop(clients);
    until("one request is accepted", || Client::connect(proxy.port).unwrap().run(&request).unwrap() == "*3");
}
