//! SLOWLOG, MONITOR, MEMORY and DEBUG.

use std::collections::BTreeSet;

use kv_testkit::wire::{Wire, compare};
use kv_testkit::{Process, until};

#[test]
fn what_was_slow_is_logged_and_the_log_is_bounded() {
    let node = Process::node(&["--enable-debug-command", "yes"]);
    let mut client = Wire::connect(&node);
    client.run("CLIENT SETNAME me");
    client.run("PING");
    client.run("DEBUG SLEEP 0.02");
    assert_eq!(client.run("SLOWLOG LEN"), ":1");
    let entry = client.run("SLOWLOG GET");
    assert!(
        entry.contains("*[\"DEBUG\" \"SLEEP\" \"0.02\"] \"127.0.0.1:") && entry.ends_with("\"me\"]]"),
        "{entry}"
    );
    client.run("SLOWLOG RESET");
    // Now every command is logged, with secrets redacted.
    client.run("CONFIG SET slowlog-log-slower-than 0 slowlog-max-len 3");
    client.run("CONFIG SET masterauth secret");
    client.run("GET x");
    let log = client.run("SLOWLOG GET -1");
    assert!(
        log.contains("*[\"GET\" \"x\"]") && log.contains("\"(redacted)\"") && !log.contains("secret"),
        "{log}"
    );
    assert_eq!(client.run("SLOWLOG LEN"), ":3");
    client.run("CONFIG SET slowlog-log-slower-than -1");
    client.run("SLOWLOG RESET");
    client.run("GET x");
    assert_eq!(client.run("SLOWLOG LEN"), ":0");
}

#[test]
fn info_counts_commands_errors_and_hits_as_redis_does() {
    let told = |server: &Process| {
        let mut client = Wire::connect(server);
        client.run("CONFIG RESETSTAT");
        for command in [
            "SET k v",
            "GET k",
            "GET none",
            "MGET k none k",
            "INCR k",
            "GET",
            "LPUSH k x",
            "EXISTS k none",
            "NONESUCH",
            "TTL k",
            "GETSET k w",
            "GETDEL k",
            "GETEX k",
            "MULTI",
            "GET k",
            "EXEC",
            "HGET none f",
            "SADD s a",
            "SCARD s",
            "SINTER s none",
            "SUNIONSTORE u s none",
            "ZUNIONSTORE z 1 s",
            "SORT s ALPHA",
            "SET k 5 EX 100",
            "GETEX k PERSIST",
        ] {
            client.run(command);
        }
        for script in [
            "return redis.call('GET', KEYS[1])",
            "return redis.call('INCR', 's')",
            "return redis.call('SAVE')",
            "return redis.call('GET')",
            "return redis.error_reply('MY mistake')",
            "error('none of a command')",
        ] {
            client.send(&["EVAL", script, "1", "k"]);
            client.read();
        }
        let mut waiting = Wire::connect(server);
        waiting.send(&["BLPOP", "queue", "0"]);
        until("it waits", || client.run("INFO clients").contains("blocked_clients:1"));
        client.run("RPUSH queue x");
        waiting.read();
        client.send(&["INFO", "all"]);
        let info = client.read().replace("\\r\\n", "\n");
        let counts = ["cmdstat_", "errorstat_", "keyspace_hits", "keyspace_misses", "total_error_replies"];
        let lines = info.lines().filter(|line| counts.iter().any(|count| line.starts_with(count)));
        // Ignore timings and server commands.
        let of_server = ["cmdstat_config", "cmdstat_info", "cmdstat_client"];
        let lines = lines.filter(|line| !of_server.iter().any(|name| line.starts_with(name)));
        let is_time = |part: &&str| !part.starts_with("usec");
        lines
            .map(|line| line.split(',').filter(is_time).collect::<Vec<_>>().join(","))
            .collect::<BTreeSet<_>>()
    };
    let (node, redis) = (told(&Process::node(&[])), told(&Process::redis(&[])));
    assert!(redis.len() > 15, "{redis:?}");
    assert_eq!(node, redis);
    let node = Process::node(&[]);
    assert!(!node.run::<String>(&["INFO"]).unwrap().contains("# Commandstats"));
}

#[test]
fn a_monitor_sees_what_others_ask_for_as_in_redis() {
    let seen = |server: &Process| {
        let (mut monitor, mut client) = (Wire::connect(server), Wire::connect(server));
        assert_eq!(monitor.run("MONITOR"), "+OK");
        for command in ["SET k v", "SELECT 2", "MULTI", "GET k", "INCR n", "EXEC", "CONFIG GET port"] {
            client.run(command);
        }
        client.send(&["ECHO", "a\"b\\\r\n\u{1}é"]);
        client.read();
        let lines = (0..7).map(|_| monitor.read());
        // Strip the timestamp and port.
        let parts = |line: String| {
            let (head, command) = line.split_once("] ").unwrap();
            let db = head.split_once('[').unwrap().1.split(' ').next().unwrap().to_owned();
            format!("{db} {command}")
        };
        lines.map(parts).collect::<Vec<_>>()
    };
    assert_eq!(seen(&Process::node(&[])), seen(&Process::redis(&[])));
}

#[test]
fn a_monitor_that_is_reset_or_gone_sees_no_more() {
    let node = Process::node(&[]);
    let (mut monitor, mut client) = (Wire::connect(&node), Wire::connect(&node));
    monitor.run("MONITOR");
    assert!(client.run("CLIENT LIST").contains(" flags=O "), "which is for administrators, and not shown");
    client.run("CLIENT ID");
    assert!(monitor.read().ends_with("\"CLIENT\" \"ID\""));
    assert_eq!(monitor.run("RESET"), "+RESET");
    client.run("SET k v");
    assert_eq!(monitor.run("ECHO last"), "\"last\"");
    monitor.run("MONITOR");
    drop(monitor);
    client.run("SET k v");
    assert_eq!(client.run("GET k"), "\"v\"");
}

#[test]
fn the_digest_of_data_is_that_of_redis() {
    compare(
        "a DEBUG DIGEST
         a SET s hello
         a SET n 17 EX 1000
         a RPUSH l 3 1 2 word
         a HSET h a 1 b 2
         a SADD e 1 2 3 x
         a SADD i 1 2 3
         a ZADD z 1.5 a 2 b -3 c 1e17 d
         a DEBUG DIGEST
         a DEBUG DIGEST-VALUE s n l h e i z none
         a SELECT 3
         a SET s hello
         a DEBUG DIGEST
         a DEBUG RELOAD
         a DEBUG DIGEST",
        &["--enable-debug-command", "yes"],
    );
}

#[test]
fn debug_is_for_those_whom_the_directive_names() {
    compare("a DEBUG SLEEP 0\na DEBUG nonesuch", &[]);
    compare("a DEBUG SLEEP 0\na DEBUG nonesuch", &["--enable-debug-command", "local"]);
}

#[test]
fn the_memory_of_a_key_grows_with_its_value() {
    let node = Process::node(&[]);
    let mut client = Wire::connect(&node);
    let mut usage = |key: &str| client.run(&format!("MEMORY USAGE {key}"))[1..].parse::<usize>().ok();
    assert_eq!(usage("none"), None);
    let mut writer = Wire::connect(&node);
    writer.run(&format!("SET s {}", "x".repeat(1000)));
    let elements: Vec<_> = (0..1000).map(|n| format!("element-{n}")).collect();
    for command in ["RPUSH l", "SADD e"] {
        writer.run(&format!("{command} {}", elements.join(" ")));
    }
    for key in ["s", "l", "e"] {
        let bytes = usage(key).unwrap();
        assert!((1000..100_000).contains(&bytes), "{key}: {bytes}");
    }
}

#[test]
fn what_held_the_node_up_is_remembered() {
    let node = Process::node(&["--enable-debug-command", "yes", "--latency-monitor-threshold", "10"]);
    let mut client = Wire::connect(&node);
    assert_eq!(client.run("LATENCY LATEST"), "*[]");
    client.run("DEBUG SLEEP 0.02");
    client.run("PING");
    let latest = client.run("LATENCY LATEST");
    assert!(latest.starts_with("*[*[\"command\" :"), "{latest}");
    assert!(client.run("LATENCY HISTORY command").starts_with("*[*[:"));
    assert_eq!(client.run("LATENCY RESET"), ":1");
    assert_eq!(client.run("LATENCY HISTORY command"), "*[]");
}

#[test]
fn a_replica_shows_its_monitors_what_the_parent_sends() {
    let master = Process::node(&[]);
    let replica = master.start_replica(&[]);
    let mut monitor = Wire::connect(&replica);
    assert_eq!(monitor.run("MONITOR"), "+OK");
    Wire::connect(&master).run("SET k v");
    assert!((0..3).any(|_| monitor.read().ends_with(r#""SET" "k" "v""#)));
}

#[test]
fn expired_keys_stay_while_the_periodic_work_is_paused() {
    let node = Process::node(&["--enable-debug-command", "yes", "--hz", "500"]);
    let mut client = Wire::connect(&node);
    assert_eq!(client.run("DEBUG PAUSE-CRON 1"), "+OK");
    client.run("SET k v PX 1");
    assert_eq!(client.run("BLPOP nothing 0.03"), client.run("BLPOP nothing 0.001"));
    assert_eq!(client.run("DBSIZE"), ":1");
    client.run("DEBUG PAUSE-CRON 0");
    kv_testkit::until("the key is removed", || client.run("DBSIZE") == ":0");
}

#[test]
fn info_names_the_valkey_that_it_follows_and_shows_its_event_loop_only_on_request() {
    let node = Process::node(&[]);
    assert!(node.info("valkey_version").starts_with("9."));
    let mut client = Wire::connect(&node);
    assert!(!client.run("INFO everything").contains("# Debug"));
    assert_eq!(
        Process::node(&["--cluster-enabled", "yes"])
            .run::<String>(&["INFO", "cluster_info"])
            .unwrap()
            .lines()
            .nth(1),
        Some("cluster_state:fail")
    );
    client.send_bytes(&b"PING\r\n".repeat(50));
    (0..50).for_each(|_| assert_eq!(client.read(), "+PONG"));
    until("a turn with all of them is counted", || client.run("INFO debug").contains("per_cycle_max:50\\r"));
    assert!(!client.run("INFO debug").contains("eventloop_duration_max:0\\r"));
}

#[test]
fn errors_of_scripts_are_counted_under_their_bytes() {
    let node = Process::node(&[]);
    let mut connection = node.connect();
    let script = b"return redis.error_reply('\xff\xfeBAD thing')";
    let mut failing = Wire::connect(&node);
    failing.send_bytes(&redis::cmd("EVAL").arg(&script[..]).arg(0).get_packed_command());
    until("the code is shown as it is", || {
        let info: Vec<u8> = redis::cmd("INFO").arg("errorstats").query(&mut connection).unwrap();
        info == b"# Errorstats\r\nerrorstat_\xff\xfeBAD:count=1\r\n"
    });
}

#[test]
fn the_documentation_of_a_command_has_its_complexity_and_its_changes() {
    let docs = Wire::connect(&Process::node(&[])).run("COMMAND DOCS exists");
    let part = r#""complexity" "O(N), where N is the number of arguments." "history" *[*["3.0.3" "Accepts multiple keys."]] "arguments""#;
    assert!(docs.contains(part), "{docs}");
}
