//! Process-level tests: signals, logging, the data directory, Unix sockets and daemonizing.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use kv_testkit::wire::Wire;
use kv_testkit::{Process, Run, eventually, free_port, until};
use rustix::process::{Pid, Signal, getsid, kill_process, test_kill_process};

#[test]
fn a_closed_terminal_does_not_end_a_node() {
    let node = Process::node(&["--save", "3600 1000"]);
    let () = node.run(&["SET", "order", "17"]).unwrap();
    for signal in [Signal::HUP, Signal::PIPE, Signal::ALARM] {
        node.signal(signal);
    }
    // The signal thread handles signals in order.
    node.signal(Signal::HUP);
    assert_eq!(node.run::<String>(&["GET", "order"]).unwrap(), "17");
    let mut node = node;
    node.stop();
    assert!(node.log().contains("bye bye"));
}

#[test]
fn who_only_listens_is_not_idle() {
    let node = Process::node(&[]);
    let mut listeners = ["MONITOR", "SUBSCRIBE news", "PSUBSCRIBE n*", "BLPOP queue 0"]
        .map(|line| (line, Wire::connect(&node)));
    for (line, wire) in &mut listeners {
        wire.send(&line.split(' ').collect::<Vec<_>>());
        if !line.starts_with("BLPOP") {
            wire.read();
        }
    }
    until("the last one is blocked", || node.info("blocked_clients") == "1");
    let mut idle = Wire::connect(&node);
    assert_eq!(idle.run("CONFIG SET timeout 1"), "+OK");
    until("the idle one is closed", || idle.is_closed());
    for (line, wire) in &mut listeners {
        assert!(wire.is_silent() || !wire.is_closed(), "{line}");
    }
}

#[test]
fn a_log_that_was_moved_away_is_begun_anew() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("server.log");
    let node = Process::node(&["--logfile", log.to_str().unwrap(), "--save", "3600 1000"]);
    fs::rename(&log, dir.path().join("server.log.1")).unwrap();
    let () = node.run(&["BGSAVE"]).unwrap();
    until("a new file", || fs::read_to_string(&log).is_ok_and(|text| text.contains("saving")));
}

#[test]
fn a_log_that_nobody_reads_holds_up_neither_clients_nor_the_end() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("kv.sock");
    let mut node = Command::new(env!("CARGO_BIN_EXE_kv-node"))
        .args(["--port", "0", "--save", "", "--loglevel", "debug"])
        .args(["--unixsocket", socket.to_str().unwrap(), "--dir", dir.path().to_str().unwrap()])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    until("it answers", || query(&socket, "PING").is_some_and(|reply| reply == "+PONG"));
    // Each request logs a line, which overflows the pipe's 64 KB buffer.
    for _ in 0..1500 {
        let reply = query(&socket, "*1\r\nno request").unwrap();
        assert!(reply.contains("Protocol error"), "{reply}");
    }
    assert_eq!(query(&socket, "PING").unwrap(), "+PONG");
    kill_process(Pid::from_child(&node), Signal::TERM).unwrap();
    assert!(node.wait().unwrap().success());
    let mut text = String::new();
    node.stdout.take().unwrap().read_to_string(&mut text).unwrap();
    assert!(text.len() > 60_000, "the pipe was full");
}

#[test]
fn the_log_says_why_a_start_was_refused() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("dump.rdb"), "no snapshot").unwrap();
    let output = run(&["--port", &free_port().to_string(), "--dir", dir.path().to_str().unwrap()]);
    let log = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(!output.status.success() && log.contains("Server initialized"), "{log}");
    let file = dir.path().join("log");
    let port = free_port().to_string();
    let to_file = ["--logfile", file.to_str().unwrap(), "--dir", dir.path().to_str().unwrap()];
    let output = run(&[&["--port", &port][..], &to_file].concat());
    let (error, log) = (String::from_utf8_lossy(&output.stderr), fs::read_to_string(file).unwrap());
    assert!(error.contains("dump.rdb") && log.lines().last().unwrap().contains(error.trim()), "{log}");
}

#[test]
fn two_nodes_share_a_folder_if_they_write_other_files() {
    let first = Process::node(&["--dbfilename", "one.rdb"]);
    let dir = first.dir.path().to_str().unwrap();
    let mut second = Process::node(&["--dir", dir, "--dbfilename", "two.rdb"]);
    let () = first.run(&["SET", "a", "first"]).unwrap();
    let () = second.run(&["SET", "a", "second"]).unwrap();
    let () = first.run(&["SAVE"]).unwrap();
    let () = second.run(&["SAVE"]).unwrap();
    second.stop();
    second.restart();
    assert_eq!(second.run::<String>(&["GET", "a"]).unwrap(), "second");
    for (args, text) in [
        (vec!["--dbfilename", "one.rdb"], "another kv-node is writing to"),
        (
            vec!["--cluster-enabled", "yes", "--dbfilename", "three.rdb"],
            "another kv-node is using the directory",
        ),
    ] {
        let port = free_port().to_string();
        let output = run(&[vec!["--port", &port, "--dir", dir], args].concat());
        let error = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(!output.status.success() && error.contains(text), "{error}");
    }
}

#[test]
fn a_place_where_no_client_could_come_is_refused_with_what_to_do() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    for (args, text) in [
        (&["--port", "0"][..], "neither tls-port nor unixsocket is set"),
        // This address is reserved for documentation, so no host has it.
        (&["--port", "1", "--bind", "192.0.2.1"], "this host has no such address"),
        (&["--port", &port, "--bind", "127.0.0.1"], "another process is using the port"),
        (&["--port", &port, "--bind", "localhost"], "another process is using the port"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let output = run(&[args, &["--dir", dir.path().to_str().unwrap()]].concat());
        let error = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(!output.status.success() && error.contains(text), "{error}");
    }
}

fn run(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_kv-node")).args(args).output().unwrap()
}

/// Sends a request over a Unix socket. Returns the first line of the reply, or of the body for a bulk string.
fn query(socket: &Path, line: &str) -> Option<String> {
    let mut stream = BufReader::new(UnixStream::connect(socket).ok()?);
    stream.get_ref().set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    stream.get_mut().write_all(format!("{line}\r\n").as_bytes()).unwrap();
    let mut text = String::new();
    stream.read_line(&mut text).unwrap();
    if text.starts_with('$') {
        text.clear();
        stream.read_line(&mut text).unwrap();
    }
    Some(text.trim_end().to_owned())
}

#[test]
fn clients_of_this_machine_come_by_a_unix_socket() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("kv.sock");
    let path = socket.to_str().unwrap();
    for threads in ["1", "2"] {
        let args = ["--port", "0", "--save", "", "--unixsocket", path, "--unixsocketperm", "760"];
        let mut node = Command::new(env!("CARGO_BIN_EXE_kv-node"))
            .args(args)
            .args(["--io-threads", threads, "--dir", dir.path().to_str().unwrap()])
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        until("it answers", || query(&socket, "PING").is_some_and(|reply| reply == "+PONG"));
        assert_eq!(fs::metadata(&socket).unwrap().permissions().mode() & 0o777, 0o760);
        let client = query(&socket, "CLIENT LIST").unwrap();
        assert!(client.contains(&format!(" addr={path}:0 laddr={path}:0 ")), "{client}");
        assert!(client.contains(" flags=U "), "{client}");
        let long = "x".repeat(300_000);
        assert_eq!(query(&socket, &format!("ECHO {}", &long[..60_000])).unwrap(), long[..60_000]);
        kill_process(Pid::from_child(&node), Signal::TERM).unwrap();
        assert!(node.wait().unwrap().success());
        assert!(!socket.exists());
    }
}

/// Starts a daemonized node and returns the output and its process id.
fn start(dir: &Path, args: &[&str]) -> (Output, Option<Pid>) {
    let file = dir.join("pid");
    let all = ["--daemonize", "yes", "--save", "", "--dir", dir.to_str().unwrap()];
    let output = run(&[&all[..], &["--pidfile", file.to_str().unwrap()], args].concat());
    let id = fs::read_to_string(file).ok().and_then(|text| text.trim().parse().ok());
    (output, id.and_then(Pid::from_raw))
}

#[test]
fn a_node_goes_to_the_background_once_it_is_ready() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let (port, id) = eventually("a free port", || {
        let port = free_port().to_string();
        let (output, id) = start(dir.path(), &["--port", &port, "--logfile", log.to_str().unwrap()]);
        output.status.success().then(|| (port, id.unwrap()))
    });
    assert_eq!(getsid(Some(id)).unwrap(), id, "no terminal reaches it");
    let client = redis::Client::open(("127.0.0.1", port.parse().unwrap())).unwrap();
    let mut connection = client.get_connection().unwrap();
    assert_eq!(connection.run::<String>(&["PING"]).unwrap(), "PONG");

    let other = tempfile::tempdir().unwrap();
    let (output, none) = start(other.path(), &["--port", &port]);
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success() && none.is_none(), "{error}");
    assert!(error.contains("cannot listen on"), "{error}");

    kill_process(id, Signal::TERM).unwrap();
    until("it ends", || test_kill_process(id).is_err());
    assert!(fs::read_to_string(log).unwrap().contains("bye bye"));
}

#[test]
fn data_that_cannot_be_loaded_are_told_to_who_started_the_node() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("dump.rdb"), "no snapshot").unwrap();
    let log = dir.path().join("log");
    let port = free_port().to_string();
    let (output, id) = start(dir.path(), &["--port", &port, "--logfile", log.to_str().unwrap()]);
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success() && error.contains("dump.rdb"), "{error}");
    assert_eq!(id, None);
    assert!(fs::read_to_string(log).unwrap().contains(error.trim()), "who reads only the log learns it, too");
}
