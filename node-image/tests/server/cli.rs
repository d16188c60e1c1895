//! Tests for the command line and the output that tools rely on.

use std::process::{Command, Output};

use kv_testkit::{Process, until};

fn kv_node(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_kv-node")).args(args).output().unwrap()
}

#[test]
fn the_version_has_the_form_of_redis() {
    let output = kv_node(&["--version"]);
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success());
    assert!(text.contains(&format!(" v={} ", kv_types::REDIS_VERSION)), "{text}");
    kv_types::commit::set(option_env!("KV_COMMIT"));
    assert!(text.contains(&format!(" sha={} ", kv_types::commit::get().as_in_redis())), "{text}");
}

#[test]
fn a_wrong_directive_names_file_and_line() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("kv.conf");
    std::fs::write(&file, "port 7000\n\nappendfsync sometimes\n").unwrap();
    let output = kv_node(&[file.to_str().unwrap()]);
    assert!(!output.status.success());
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(error.contains(&format!("{}:3 'appendfsync'", file.display())), "{error}");
    let error = String::from_utf8(kv_node(&["--prot", "7000"]).stderr).unwrap();
    assert!(error.contains("did you mean 'port'"), "{error}");
}

#[test]
fn the_log_says_what_harnesses_wait_for() {
    let mut node = Process::node(&[]);
    for text in ["Server initialized", "Ready to accept connections", " PID: "] {
        until(text, || node.log().contains(text));
    }
    node.stop();
    assert!(node.log().contains("bye bye"));
}

#[test]
fn a_directive_that_does_nothing_is_not_accepted_silently() {
    let node = Process::node(&["--activedefrag", "yes", "--timeout", "70"]);
    until("it has started", || node.log().contains("Ready to accept"));
    let log = node.log();
    let warnings: Vec<_> = log.lines().filter(|line| line.contains("has no effect")).collect();
    assert!(warnings.len() == 1 && warnings[0].contains("activedefrag"), "{log}");
}

/// Mirrors Debian's systemd unit and configuration for Redis.
#[test]
fn a_service_manager_is_told_that_the_node_is_ready() {
    let dir = tempfile::tempdir().unwrap();
    let (socket, file) = (dir.path().join("notify"), dir.path().join("redis.pid"));
    let manager = std::os::unix::net::UnixDatagram::bind(&socket).unwrap();
    manager.set_read_timeout(Some(std::time::Duration::from_secs(60))).unwrap();
    std::fs::write(dir.path().join("redis.conf"), format!("daemonize yes\npidfile {}\n", file.display()))
        .unwrap();
    let mut node = Command::new(env!("CARGO_BIN_EXE_kv-node"))
        .args([
            "redis.conf",
            "--supervised",
            "systemd",
            "--daemonize",
            "no",
            "--port",
            "0",
            "--unixsocket",
            "kv.sock",
        ])
        .env("NOTIFY_SOCKET", &socket)
        .current_dir(dir.path())
        .stdout(std::process::Stdio::null())
        .spawn()
        .unwrap();
    let mut text = [0; 64];
    let len = manager.recv(&mut text).unwrap();
    assert!(text[..len].starts_with(b"READY=1\n"));
    assert_eq!(std::fs::read_to_string(&file).unwrap().trim(), node.id().to_string());
    let id = rustix::process::Pid::from_child(&node);
    rustix::process::kill_process(id, rustix::process::Signal::TERM).unwrap();
    assert!(node.wait().unwrap().success());
    assert!(!file.exists());
}

#[test]
fn a_reader_that_has_seen_enough_is_no_failure() {
    for flag in ["--help", "--version"] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let output = Command::new(env!("CARGO_BIN_EXE_kv-node")).arg(flag).stdout(writer).output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success() && error.is_empty(), "{flag}: {error}");
    }
}

#[test]
fn files_do_not_leave_their_folder() {
    for (name, value) in
        [("dbfilename", "../x.rdb"), ("appendfilename", "/tmp/x.aof"), ("appenddirname", "../x")]
    {
        let output = kv_node(&[&format!("--{name}"), value]);
        assert!(!output.status.success());
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(error.contains(name) && error.contains("a name without a path"), "{error}");
    }
}
