//! Tests for authentication and for which commands clients may use.

use std::fs;
use std::net::{IpAddr, TcpStream, UdpSocket};
use std::process::Command;

use kv_testkit::wire::Wire;
use kv_testkit::{CONF, Process, Run, free_port, until};
use redis::{Connection, RedisResult};

/// Authenticates and runs a write.
fn enter(node: &Process, login: &[&str]) -> RedisResult<String> {
    let mut connection: Connection = node.connect();
    if !login.is_empty() {
        let () = connection.run(&[&["AUTH"], login].concat())?;
    }
    connection.run(&["SET", "a", "1"])
}

fn code(result: RedisResult<String>) -> String {
    result.unwrap_or_else(|error| error.code().unwrap_or_default().to_owned())
}

/// Starts a real Redis and a node with this ACL file.
fn with_users(text: &str, args: &[&str]) -> [Process; 2] {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("users.acl");
    fs::write(&file, text).unwrap();
    let args = [&["--aclfile", file.to_str().unwrap()], args].concat();
    [Process::redis(&args), Process::node(&args)]
}

#[test]
fn users_are_let_in_as_by_redis() {
    let logins: [&[&str]; 7] =
        [&[], &["one"], &["two"], &["wrong"], &["default", "one"], &["app", "secret"], &["app", "wrong"]];
    for text in [
        "user default on >one >two ~* &* +@all\n",
        "user default on nopass ~* &* +@all\nuser app on >secret allkeys allcommands\n",
        "user default off\nuser app on >secret ~* +@all\n",
        "user default reset on #7692c3ad3540bb803c020b3aee66cd8887123234ea0c6e7143c0add73ff431ed ~* &* +@all\n",
        "",
    ] {
        let [redis, node] = with_users(text, &[]);
        for login in logins {
            let (theirs, ours) = (code(enter(&redis, login)), code(enter(&node, login)));
            assert_eq!(ours, theirs, "{login:?} with {text}");
        }
    }
}

#[test]
fn a_user_without_channels_neither_hears_nor_speaks() {
    for node in with_users("user default on >one ~* +@all\n", &["--requirepass", "other"]) {
        let mut wire = Wire::connect(&node);
        assert_eq!(wire.run("AUTH other").split(' ').next(), Some("-WRONGPASS"));
        assert_eq!(wire.run("AUTH one"), "+OK");
        for line in ["PUBLISH a b", "SUBSCRIBE a", "PSUBSCRIBE a", "SSUBSCRIBE a", "SPUBLISH a b"] {
            assert_eq!(wire.run(line).split(' ').next(), Some("-NOPERM"), "{line}");
        }
        assert_eq!(wire.run("UNSUBSCRIBE a").split(' ').next(), Some("*[\"unsubscribe\""));
        assert_eq!(wire.run("GET a"), "$-1");
    }
}

#[test]
fn what_is_known_of_a_client_has_its_user() {
    let [_, node] = with_users("user app on >secret ~* &* +@all\n", &["--requirepass", "other"]);
    assert_eq!(code(enter(&node, &[])), "NOAUTH", "the file says nothing of the default user");
    let mut wire = Wire::connect(&node);
    assert!(wire.run("HELLO 2 AUTH app secret").contains("proto"));
    assert!(wire.run("CLIENT INFO").contains(" user=app "));
    assert!(wire.run("CLIENT LIST USER app").contains(" user=app "));
    assert_eq!(wire.run("RESET"), "+RESET");
    assert_eq!(wire.run("GET a").split(' ').next(), Some("-NOAUTH"));
}

/// Starts a node that is expected to fail, and returns its error output.
fn refusal(args: &[&str]) -> String {
    let port = free_port().to_string();
    let output =
        Command::new(env!("CARGO_BIN_EXE_kv-node")).args(args).args(["--port", &port]).output().unwrap();
    assert!(!output.status.success());
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn what_cannot_be_obeyed_keeps_a_node_from_starting() {
    let dir = tempfile::tempdir().unwrap();
    let (users, conf) = (dir.path().join("users.acl"), dir.path().join("kv.conf"));
    let folder = dir.path().to_str().unwrap();
    fs::write(&users, "user default on >secret ~* &* +@all\nuser app on >secret ~app:* +nonesuch\n").unwrap();
    let error = refusal(&["--dir", folder, "--aclfile", "users.acl"]); // relative to `dir`, as in Redis
    assert!(error.contains("users.acl:2: Error in ACL rule '+nonesuch'"), "{error}");
    assert!(!error.contains("secret"), "{error}");
    let error = refusal(&["--dir", folder, "--aclfile", "none.acl"]);
    assert!(error.contains("none.acl"), "{error}");

    fs::write(&conf, "port 1\nuser default on >secret +get get\n").unwrap();
    let error = refusal(&[conf.to_str().unwrap(), "--dir", folder]);
    assert!(error.contains("kv.conf:2 'user'") && !error.contains("secret"), "{error}");
    fs::write(&conf, "user default on >secret ~* +@all\naclfile users.acl\n").unwrap();
    let error = refusal(&[conf.to_str().unwrap(), "--dir", folder]);
    assert!(error.contains("in one place"), "{error}");
}

#[test]
fn users_of_the_configuration_count_and_a_new_password_does() {
    let rules = ["--user", "default", "on", ">one", "~*", "&*", "+@all", "--user", "app", "off"];
    let node = Process::node(&[&[CONF], &rules[..]].concat());
    assert_eq!((code(enter(&node, &[])), code(enter(&node, &["one"]))), ("NOAUTH".into(), "OK".into()));
    let mut wire = Wire::connect(&node);
    assert_eq!(wire.run("AUTH one"), "+OK");
    assert_eq!(wire.run("CONFIG SET requirepass two"), "+OK");
    assert_eq!(wire.run("CONFIG SET timeout 100"), "+OK");
    assert_eq!(
        (code(enter(&node, &["one"])), code(enter(&node, &["two"]))),
        ("WRONGPASS".into(), "OK".into())
    );
}

/// A non-loopback address of this host. No packets are sent to find it.
fn own_address() -> Option<IpAddr> {
    let socket = UdpSocket::bind(("0.0.0.0", 0)).ok()?;
    socket.connect(("192.0.2.1", 9)).ok()?;
    socket
        .local_addr()
        .ok()
        .map(|address| address.ip())
        .filter(|ip| !ip.is_loopback() && !ip.is_unspecified())
}

#[test]
fn without_a_password_only_this_machine_is_let_in() {
    let Some(ip) = own_address() else {
        return kv_testkit::skip("protected mode needs an address other than loopback");
    };
    let reply = |args: &[&str]| {
        let node = Process::node(&[&["--bind", "0.0.0.0"], args].concat());
        let mut stream = TcpStream::connect((ip, node.port)).unwrap();
        std::io::Write::write_all(&mut stream, b"PING\r\n").unwrap();
        let mut line = String::new();
        std::io::BufRead::read_line(&mut std::io::BufReader::new(stream), &mut line).unwrap();
        line.split(' ').next().unwrap_or_default().trim_end().to_owned()
    };
    assert_eq!(reply(&[]), "-DENIED", "whatever is bound");
    assert_eq!(reply(&["--protected-mode", "no"]), "+PONG");
    assert_eq!(reply(&["--requirepass", "x"]), "-NOAUTH");
    assert_eq!(reply(&["--user", "default", "off"]), "-NOAUTH");
}

#[test]
fn renamed_commands_are_known_by_their_new_names() {
    let script = "a SET a 1
         a FLUSHALL
         a keys-7F *
         a KEYS *
         a EVAL return~redis.call('keys-7f','*') 0
         a MULTI
         a cfg-b840fc02d524045429941cc15f59e41cb7be6c52 GET port
         a put b 2
         a EXEC
         a COMMAND INFO flushall
         a COMMAND COUNT
         a GET b";
    let renames = [
        "--rename-command",
        "FLUSHALL",
        "",
        "--rename-command",
        "KEYS",
        "keys-7F",
        "--rename-command",
        "config",
        "cfg-b840fc02d524045429941cc15f59e41cb7be6c52",
        "--rename-command",
        "SET",
        "put",
        "--rename-command",
        "GETSET",
        "SET",
    ];
    let node = Process::node(&[&renames[..], &["--appendonly", "yes"]].concat());
    let replica = Process::node(&["--replicaof", "127.0.0.1", &node.port_text()]);
    let mut wire = Wire::connect(&node);
    let mut replies = Vec::new();
    for line in script.lines() {
        let words: Vec<_> = line.trim().split(' ').skip(1).map(|word| word.replace('~', " ")).collect();
        wire.send(&words.iter().map(String::as_str).collect::<Vec<_>>());
        replies.push(wire.read());
    }
    let expected = [
        "$-1",
        "-ERR unknown",
        "*[\"a\"]",
        "-ERR unknown",
        "*[\"a\"]",
        "+OK",
        "+QUEUED",
        "+QUEUED",
        "*[*[\"port\"",
        "*[*-1]",
        ":",
        "\"2\"",
    ];
    for (reply, expected) in replies.iter().zip(expected) {
        assert!(reply.starts_with(expected), "{expected}: {replies:#?}");
    }
    until("the replica has all", || replica.run::<String>(&["GET", "b"]).is_ok_and(|value| value == "2"));
    let mut node = node;
    node.stop();
    node.restart();
    assert_eq!(node.run::<String>(&["GET", "b"]).unwrap(), "2");
}

#[test]
fn a_node_follows_a_redis_that_has_the_same_names_for_commands() {
    let renames = ["--rename-command", "SET", "put"];
    let redis = Process::redis(&[&renames[..], &["--repl-diskless-sync-delay", "0"]].concat());
    let node = redis.start_replica(&renames);
    let () = redis.run(&["put", "a", "1"]).unwrap();
    until("the replica has it", || node.run::<String>(&["GET", "a"]).is_ok());
}

#[test]
fn a_command_that_cannot_be_renamed_keeps_a_node_from_starting() {
    for (args, text) in [
        (vec!["nonesuch", "x"], "there is no command 'nonesuch'"),
        (vec!["keys", "get"], "the new name 'get' is already used by another command"),
        (vec!["cluster", "x", "--cluster-enabled", "yes"], "under its original name"),
    ] {
        let error = refusal(&[vec!["--rename-command"], args].concat());
        assert!(error.contains(text), "{error}");
    }
}

#[test]
fn a_new_password_replaces_that_of_a_rewritten_file() {
    let mut node = Process::node(&[CONF]);
    let file = node.dir.path().join("node.conf");
    node.stop();
    std::fs::write(&file, "user default on >old ~* &* +@all\n").unwrap();
    node.restart();
    let mut client = node.connect();
    let () = client.run(&["AUTH", "old"]).unwrap();
    let () = client.run(&["CONFIG", "SET", "requirepass", "new"]).unwrap();
    let () = client.run(&["CONFIG", "REWRITE"]).unwrap();
    node.stop();
    node.restart();
    let mut client = node.connect();
    assert_eq!(client.run::<()>(&["AUTH", "old"]).unwrap_err().code(), Some("WRONGPASS"));
    let () = client.run(&["AUTH", "new"]).unwrap();
}

#[test]
fn info_reports_the_time_paused_for_each_reason() {
    let node = Process::node(&[]);
    let mut client = Wire::connect(&node);
    let paused = |reason: &str| node.info(&format!("paused_{reason}_milliseconds")).parse::<u64>().unwrap();
    assert_eq!([client.run("CLIENT PAUSE 50 WRITE"), client.run("SET a 1")], ["+OK"; 2]);
    let first = paused("client_pause");
    assert!(first >= 50, "{first}");
    assert_eq!(client.run("CLIENT PAUSE 3600000 WRITE"), "+OK");
    until("the current pause is included", || paused("client_pause") > first);
    assert_eq!(["switchover", "replica_lag", "shutdown"].map(paused), [0; 3]);
    assert_eq!([client.run("CLIENT UNPAUSE"), client.run("CONFIG RESETSTAT")], ["+OK"; 2]);
    assert_eq!(paused("client_pause"), 0);
}
