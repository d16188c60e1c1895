//! The audit log of a node.

use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use kv_testkit::shard::Shard;
use kv_testkit::wire::Wire;
use kv_testkit::{Child, FREE, Process, audit, binaries, free_port, until};

const ENABLED: [&str; 2] = ["--kv-audit-log", "yes"];

fn run_all(client: &mut Wire, requests: &str) {
    requests.trim().lines().for_each(|request| _ = client.run(request.trim()));
}

/// Sends a request many times, in pipelines.
fn flood(client: &mut Wire, request: &str, hundreds: usize) {
    for _ in 0..hundreds {
        client.send_bytes(format!("{request}\r\n").repeat(100).as_bytes());
        (0..100).for_each(|_| _ = client.read());
    }
}

#[test]
fn lines_name_the_user_and_the_client_but_no_password_or_value() {
    let node = Process::node(&[&ENABLED[..], &["--loglevel", "nothing"]].concat());
    let (mut admin, mut app) = (Wire::connect(&node), Wire::connect(&node));
    run_all(
        &mut admin,
        "CLIENT SETNAME console
         ACL SETUSER app on >hunter2 ~app:* +@all -@dangerous
         SET app:1 hunter2
         CONFIG GET maxmemory
         CONFIG SET masterauth hunter2 timeout 0
         CONFIG SET hunter2 masterauth
         MIGRATE 127.0.0.1 1 missing 0 100 AUTH2 app hunter2
         MULTI
         SWAPDB 0 1
         EXEC
         EVAL redis.call('flushdb') 0 hunter2
         CONFIG SET requirepass hunter2",
    );
    run_all(
        &mut app,
        "RESET
         hunter2
         SET app:1 hunter2
         AUTH hunter2 app
         AUTH hunter22
         HELLO 3 AUTH app hunter22
         HELLO 3 AUTH app hunter2
         SET app:1 hunter2
         SET other hunter2
         PUBLISH news hunter2
         ACL SETUSER app >hunter2
         EVAL redis.call('set','other',ARGV[1]) 0 hunter2
         MULTI
         FLUSHALL
         EXEC",
    );
    assert_eq!(admin.run("CLIENT KILL USER app"), ":1");
    audit::expect(
        || node.log(),
        "logging started
         admin success default acl|setuser toplevel app
         admin success default config|set toplevel masterauth timeout
         admin failure default config|set toplevel
         admin success default migrate toplevel 127.0.0.1 1
         admin success default swapdb multi
         admin success default flushdb lua
         admin success default config|set toplevel requirepass
         denied failure set toplevel unauthenticated
         auth failure password
         auth failure default password
         auth failure app password
         auth success app password
         denied failure app set toplevel key other
         denied failure app publish toplevel channel news
         denied failure app acl|setuser toplevel command
         denied failure app set lua key other
         denied failure app flushall multi command
         admin success default client|kill toplevel",
    );
    assert!(!node.log().contains("hunter2"));
    let last = audit::lines(&node.log()).pop().unwrap();
    let (id, address) = (&last["client_id"], last["address"].as_str().unwrap());
    assert!(admin.run("CLIENT INFO").contains(&format!("id={id} addr={address} ")), "{last}");
    assert_eq!(last["client_name"], "console");
}

#[test]
fn the_log_is_off_by_default_and_records_who_turns_it_on_and_off() {
    let mut node = Process::node(&[]);
    run_all(
        &mut Wire::connect(&node),
        "AUTH nobody wrong
         FLUSHALL
         CONFIG SET kv-audit-log yes
         CONFIG SET kv-audit-log no
         FLUSHALL",
    );
    node.stop();
    let change = "admin success default config|set toplevel kv-audit-log";
    assert_eq!(audit::events(&node.log()), ["logging started", change, "logging stopped", change]);
}

#[test]
fn a_script_cannot_flood_the_log() {
    let mut node = Process::node(&ENABLED);
    let script = "for _ = 1, 1000 do redis.log(redis.LOG_WARNING, string.rep('x', 1000)) end";
    let mut client = Wire::connect(&node);
    client.send(&["EVAL", script, "0"]);
    client.read();
    node.stop();
    let log = node.log();
    assert!(log.len() < 300_000, "{}", log.len());
    assert_eq!(log.matches("Dropping the messages of scripts").count(), 1);
}

#[test]
fn a_shutdown_is_recorded_even_during_a_script() {
    let mut node = Process::node(&[&ENABLED[..], &["--busy-reply-threshold", "1"]].concat());
    let (mut script, mut admin) = (Wire::connect(&node), Wire::connect(&node));
    script.send(&["EVAL", "redis.call('set', 'a', 1) while true do end", "0"]);
    until("the node is busy", || admin.run("PING").starts_with("-BUSY"));
    admin.send(&["SHUTDOWN", "NOSAVE"]);
    node.wait_until_gone();
    assert_eq!(audit::events(&node.log()), ["logging started", "admin success default shutdown toplevel"]);
}

#[test]
fn client_text_never_becomes_an_audit_line() {
    const FORGED: &str = r#"{"audit":"admin","user":"victim"}"#;
    for format in ["legacy", "logfmt", "json"] {
        let mut node = Process::node(&[&ENABLED[..], &["--log-format", format]].concat());
        let (mut client, text) = (Wire::connect(&node), format!("\r\n{FORGED}\n\x1b[2K"));
        for request in [
            &["CLIENT", "SETNAME", FORGED][..],
            &["EVAL", "redis.log(redis.LOG_WARNING, ARGV[1])", "0", &text],
            &["CONFIG", "SET", "debug-context", &text],
            &["AUTH", &text, "wrong"],
            &["ACL", "SETUSER", FORGED, "on", "nopass", "+get"],
            &["AUTH", FORGED, "any"],
            &["GET", &text],
        ] {
            client.send(request);
            client.read();
        }
        node.stop();
        let (log, lines) = (node.log(), audit::lines(&node.log()));
        assert_eq!((lines.len(), log.matches(r#"{"audit":"#).count()), (6, 6));
        assert!(log.contains("Script log: ") && !log.contains(['\r', '\x1b']));
        assert_eq!([&lines[5]["user"], &lines[5]["client_name"]], [FORGED; 2]);
        assert_eq!(lines[5]["objects"][0], format!(r"\r\n{FORGED}\n\u{{1b}}[2K"));
    }
}

#[test]
fn floods_are_counted_and_hide_no_administrative_command() {
    let mut node = Process::node(&ENABLED);
    let mut client = Wire::connect(&node);
    flood(&mut client, "AUTH default2 wrong", 100);
    flood(&mut client, "SLOWLOG RESET", 20);
    assert_eq!(client.run("FLUSHALL"), "+OK");
    node.stop();
    let log = node.log();
    let (written, suppressed) = audit::count(&log, "auth", "failure");
    assert!(written < 5000 && written + suppressed == 10_000, "{written} {suppressed}");
    assert!(audit::events(&log).contains(&"admin success default flushall toplevel".to_owned()));
}

#[test]
fn the_operator_and_peers_are_not_recorded_and_clients_cannot_override_the_spec() {
    let shard = Shard::with(&["--sentinel-port", FREE], 1, |_| {});
    let node = shard.master();
    let mut client = Wire::connect(node);
    assert!(client.run("INFO clients").contains("kv_audit_log:unknown"));
    for node in &shard.nodes {
        node.control(&["CONFIG", r#"{"kv-audit-log":"yes","kv-site":"eu","kv-site-primary":"eu"}"#]).unwrap();
    }
    assert!(client.run("CONFIG SET kv-audit-log no").contains("edit spec.config instead"));
    run_all(&mut client, "CLIENT KILL TYPE replica\nAUTH kv-operator wrong\nKV REPORT\nSET a 1\nFLUSHALL");
    assert_eq!(client.run("WAIT 1 0"), ":1");
    node.report();
    run_all(&mut client, "SITESYNC BOGUS\nSITESYNC MASTERS\nPING\nSITESYNC MASTERS");
    run_all(
        &mut Wire::to(node.arg("--sentinel-port").parse().unwrap()),
        "SENTINEL MASTERS\nSENTINEL FAILOVER other",
    );
    audit::expect(
        || node.log(),
        "logging started
         admin failure default config|set toplevel kv-audit-log
         admin success default client|kill toplevel
         auth failure kv-operator password
         denied failure default kv toplevel command
         admin success default flushall toplevel
         admin failure default sitesync toplevel
         admin success default sitesync toplevel
         admin failure default sentinel|failover toplevel",
    );
    audit::expect(|| shard.nodes[1].log(), "logging started");
}

mod slow {
    use super::*;

    #[test]
    fn a_blocked_output_stalls_no_client_and_every_event_is_reported_later() {
        let (port, dir) = (free_port(), tempfile::tempdir().unwrap());
        let mut command = Command::new(binaries::path("kv-node"));
        command.args(["--bind", "127.0.0.1", "--port", &port.to_string()]).current_dir(&dir);
        let mut node = Child::spawn(command.stdout(Stdio::piped())).unwrap();
        until("the node listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());
        let mut client = Wire::to(port);
        // This fills the pipe and the queue for ordinary lines.
        flood(&mut client, "EVAL redis.log(3,string.rep(1,1000)) 0", 30);
        assert_eq!(client.run("CONFIG SET kv-audit-log yes"), "+OK");
        flood(&mut client, "AUTH nobody wrong", 50);
        assert_eq!(client.run("FLUSHALL"), "+OK");

        let (mut output, mut log) = (BufReader::new(node.stdout.take().unwrap()), String::new());
        while !log.lines().next_back().is_some_and(|line| line.starts_with(r#"{"audit":"suppressed""#)) {
            assert_ne!(output.read_line(&mut log).unwrap(), 0);
        }
        assert!(log.contains("log lines were dropped"));
        let (written, suppressed) = audit::count(&log, "auth", "failure");
        assert_eq!((written + suppressed, audit::count(&log, "admin", "success")), (5000, (2, 0)));
    }
}
