//! Tests with peers that have or send unsupported data. The node reports it and stops replicating, without
//! applying anything partially.

use kv_testkit::peers;
use kv_testkit::tiering::number;
use kv_testkit::{Process, Run, until};

fn follow(master: &Process, more: &[&str]) -> Process {
    Process::node(&[&["--replicaof", "127.0.0.1", &master.port_text()], more].concat())
}

fn master(peer: &peers::Peer) -> Process {
    peer.start(&["--repl-diskless-sync-delay", "0", "--repl-ping-replica-period", "1"])
}

fn get(server: &Process, key: &str) -> Option<String> {
    server.run(&["GET", key]).unwrap()
}

#[test]
fn what_does_not_fit_is_named_and_nothing_of_its_snapshot_is_served() {
    for peer in peers::all() {
        let source = master(&peer);
        let () = source.run(&["SET", "before", "1"]).unwrap();
        let replica = follow(&source, &["--databases", "9"]);
        until("it is in sync", || get(&replica, "before").is_some());
        let other = master(&peer);
        let () = other.run(&["SET", "other", "2"]).unwrap();
        let mut connection = other.connect();
        let () = connection.run(&["SELECT", "9"]).unwrap();
        let () = connection.run(&["SET", "elsewhere", "1"]).unwrap();
        let () = replica.run(&["REPLICAOF", "127.0.0.1", &other.port_text()]).unwrap();
        until("it says what it cannot load", || replica.info("kv_link_error").contains("database 9"));
        until("and so does its log", || replica.log().contains("database 9"));
        assert_eq!(get(&replica, "before").as_deref(), Some("1"), "what it held stays readable");
        assert_eq!(get(&replica, "other"), None);
        assert_eq!(replica.info("master_link_status"), "down");
        // Each attempt costs the master a snapshot, so retries back off.
        assert!(number(&other, "sync_full") <= 3, "{}", other.info("sync_full"));
        let () = connection.run(&["FLUSHDB"]).unwrap();
        until("it goes on by itself when that is gone", || get(&replica, "other").is_some());
        assert_eq!(replica.info("kv_link_error"), "");
        assert_eq!(get(&replica, "before"), None);
    }
}

#[test]
fn an_unknown_command_ends_the_link_and_is_neither_kept_nor_passed_on() {
    for peer in peers::all() {
        // The source replicates a renamed command under its new name, which the replica does not know.
        let renamed = ["--rename-command", "SETRANGE", "NOVELTY", "--repl-diskless-sync-delay", "0"];
        let source = peer.start(&renamed);
        let () = source.run(&["SET", "a", "1"]).unwrap();
        let mut replica = follow(&source, &["--appendonly", "yes"]);
        let leaf = follow(&replica, &[]);
        until("they are in sync", || get(&replica, "a").is_some() && get(&leaf, "a").is_some());
        let mut connection = source.connect();
        // The rest of the transaction is not applied either.
        let () = redis::pipe()
            .atomic()
            .cmd("SET")
            .arg("b")
            .arg(1)
            .cmd("NOVELTY")
            .arg(&["events", "0", "v"])
            .query::<redis::Value>(&mut connection)
            .map(drop)
            .unwrap();
        until("it is counted", || number(&replica, "kv_stream_refused") == 1);
        let error = replica.info("kv_link_error");
        assert!(error.contains("'NOVELTY'") && error.contains("\"events\""), "{error}");
        until("the log names it, too", || replica.log().contains("'NOVELTY'"));
        assert_eq!(get(&replica, "b"), None);
        // The leaf keeps its data and never receives the command.
        assert_eq!(get(&leaf, "a").as_deref(), Some("1"));
        assert_eq!(number(&leaf, "kv_stream_refused"), 0);
        replica.stop();
        replica.restart();
        assert_eq!(get(&replica, "a").as_deref(), Some("1"), "its own file holds none of it");
        let () = connection.run(&["DEL", "events"]).unwrap();
        until("all get what is right", || get(&replica, "b").is_some() && get(&leaf, "b").is_some());
    }
}
