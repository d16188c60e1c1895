//! Tests for the `cli`, `logs` and `report` commands.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Lines, Write};
use std::process::{ChildStdout, Command, Output, Stdio};

use kv_testkit::Child;

use crate::harness::{Cluster, eventually, master, signal, text};

/// Runs `cli` with this input.
fn cli(cluster: &Cluster, args: &[&str], input: &str) -> Output {
    let mut command = cluster.command(&["cli"]);
    command.args(args).env_remove("KV_PASSWORD").env_remove("REDISCLI_AUTH");
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // The command may already have rejected its arguments and exited.
    _ = child.stdin.take().unwrap().write_all(input.as_bytes());
    child.wait_with_output().unwrap()
}

/// Runs commands that must succeed, and returns stdout.
#[track_caller]
fn well(cluster: &Cluster, args: &[&str], input: &str) -> String {
    let output = cli(cluster, args, input);
    assert!(output.status.success(), "{args:?} {input}: {}{}", text(&output.stdout), text(&output.stderr));
    text(&output.stdout)
}

/// Runs commands that must fail, and returns stdout and stderr.
#[track_caller]
fn failed(cluster: &Cluster, args: &[&str], input: &str) -> String {
    let output = cli(cluster, args, input);
    assert_eq!(output.status.code(), Some(1), "{args:?} {input}: {}", text(&output.stdout));
    text(&output.stdout) + &text(&output.stderr)
}

/// A command that runs until this is dropped.
struct Running(Child, Lines<BufReader<ChildStdout>>);

impl Running {
    fn start(cluster: &Cluster, args: &[&str]) -> Self {
        let mut child =
            Child::spawn(cluster.command(args).stdin(Stdio::piped()).stdout(Stdio::piped())).unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Self(child, lines)
    }

    fn lines(&mut self, count: usize) -> String {
        self.1.by_ref().take(count).map(Result::unwrap).collect::<Vec<_>>().join(" ")
    }

    fn query(&mut self, commands: &str, lines: usize) -> String {
        writeln!(self.0.stdin.as_ref().unwrap(), "{commands}").unwrap();
        self.lines(lines)
    }
}

fn start(spec: &str, files: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster::new();
    for (file, content) in files {
        let path = cluster.dir().join("secrets").join(file);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    }
    cluster.write(spec);
    cluster.up();
    cluster.wait_ready();
    cluster
}

#[test]
fn commands_across_slots_get_the_same_replies_as_from_the_proxy() {
    let cluster = start("{shards: 2, replicasPerShard: 0, failover: {downAfter: 30s}}", &[]);
    cluster.wait_for("a proxy", |status| status["cluster"]["status"]["proxy"]["ready"] == "1/1");
    let well = |input| well(&cluster, &[], input);
    well("SADD {a}s x y\nSADD {b}s y z\nPFADD {a}h x y\nPFADD {b}h y z\nXADD {a}x 1 f v\nXADD {b}x 2 g w");
    assert_eq!(well("SINTER {a}s {b}s\nPFCOUNT {a}h {b}h\nSELECT 1\nPFCOUNT {a}h {b}h"), "y\n3\nOK\n0\n");
    assert_eq!(well("JSON.MSET a $ 1 b $ 2\nJSON.MGET b none a $"), "OK\n[2]\n\n[1]\n");
    assert_eq!(well("XREAD STREAMS {a}x none {b}x 0 0 0"), "{a}x\n1-0\nf\nv\n{b}x\n2-0\ng\nw\n");
    assert_eq!(well("XREAD COUNT 1 STREAMS {a}x {b}x 1 2"), "\n");
    assert!(failed(&cluster, &[], "XREAD BLOCK 1 STREAMS {a}x {b}x 0 0").starts_with("CROSSSLOT"));
}

/// With two shards, key `b` is in the first and key `a` is in the second.
#[test]
fn several_shards_with_tls_answer_as_one_server() {
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let ca = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem();
    let spec = "{shards: 2, replicasPerShard: 0, proxy: {replicas: 0}, failover: {downAfter: 30s}, auth: {secretRef: {name: own}}, \
                tls: {clientCertificates: {caSecretRef: {name: clients}, mode: Required}}, config: {notify-keyspace-events: E$}, \
                users: [{name: app, rules: '~* +get +set', passwordsFrom: [{secretRef: {name: app}}]}]}";
    let cluster =
        start(spec, &[("own/password", "open sesame"), ("app/password", "other"), ("clients/ca.crt", &ca)]);
    let (well, failed) = (|input| well(&cluster, &[], input), |input| failed(&cluster, &[], input));
    eventually("both shards are known", || cli(&cluster, &["DBSIZE"], "").status.success().then_some(()));

    assert_eq!(
        well("SET a 1\nset b \"x y\\n\"\r\n\nMGET b a none\nDBSIZE\nEXISTS a b"),
        "OK\nOK\nx y\n\n1\n\n2\n2\n"
    );
    assert!(failed("SINTER a b").contains("only a proxy can combine keys"));
    assert_eq!(well("KEYS *").lines().collect::<BTreeSet<_>>(), ["a", "b"].into());
    assert_eq!(well("CLUSTER COUNTKEYSINSLOT 15495\nCLUSTER COUNTKEYSINSLOT 3300"), "1\n1\n");
    let info = well("INFO keyspace");
    assert!(info.starts_with("shop-0-0:\n# Keyspace") && info.contains("\nshop-1-0:\n"), "{info}");
    let (mut cursor, mut scanned) = ("0".to_owned(), String::new());
    while {
        let reply = self::well(&cluster, &["--", "SCAN", &cursor, "COUNT", "100000"], "");
        let (next, keys) = reply.split_once('\n').unwrap();
        (cursor, scanned) = (next.to_owned(), scanned + keys.trim());
        cursor != "0"
    } {}
    assert_eq!(scanned, "ba");

    assert_eq!(
        self::well(&cluster, &["--no-raw", "--", "MGET", "b", "none"], ""),
        "1) \"x y\\n\"\n2) (nil)\n"
    );
    assert_eq!(self::well(&cluster, &["-x", "--db", "3", "--", "SET", "a"], "three"), "OK\n");
    assert_eq!(well("GET b\nSELECT 3\nGET b\nGET a\nDBSIZE"), "x y\n\nOK\n\nthree\n1\n");
    let refused = cli(&cluster, &["--", "LPUSH", "a", "-1"], "");
    assert_eq!((refused.status.code(), refused.stdout.len()), (Some(1), 0));
    assert!(text(&refused.stderr).starts_with("WRONGTYPE"));
    assert!(failed("SELECT 99\nFLUSHDB").contains("line 1: SELECT failed"));
    assert!(failed("EVAL \"return redis.call('dbsize')\" 0").contains("only one of 2 shards"));
    assert!(self::failed(&cluster, &["--node", "shop-0-0", "--", "GET", "a"], "").starts_with("MOVED"));
    assert_eq!(self::well(&cluster, &["--node", "shop-1-0", "--", "DBSIZE"], ""), "1\n");

    assert_eq!(well("MULTI\nPING\nINCR a\nEXEC"), "OK\nQUEUED\nQUEUED\nPONG\n2\n");
    assert!(failed("MULTI\nINCR a\nDEL b\nEXEC").contains("CROSSSLOT"));
    assert!(failed("MULTI\nINCR a\nDBSIZE\nEXEC").contains("EXECABORT"));
    assert!(failed("MULTI\nINCR a").contains("MULTI was not followed by EXEC"));
    assert_eq!(well("WATCH a\nGET b\nINCR a\nMULTI\nINCR a\nEXEC\nGET a"), "OK\nx y\n\n3\nOK\nQUEUED\n\n3\n");
    let as_app = |input| cli(&cluster, &["--user", "app"], input);
    assert_eq!(text(&as_app("GET a").stdout), "3\n");
    assert!(
        text(&as_app("MULTI\nSET a 9\nEXEC\nGET a").stdout).ends_with("\n3\n"),
        "nothing runs without MULTI"
    );
    assert!(self::failed(&cluster, &["--user", "nobody", "PING"], "").contains("KV_PASSWORD"));

    let mut subscriber = Running::start(&cluster, &["cli", "--", "SUBSCRIBE", "__keyevent@0__:set", "news"]);
    let mut monitor = Running::start(&cluster, &["cli", "--", "MONITOR"]);
    assert_eq!(subscriber.lines(6), "subscribe __keyevent@0__:set 1 subscribe news 2");
    assert_eq!(monitor.lines(1), "OK");
    for (command, message) in [
        ("PUBLISH news once", "news once"),
        ("SET a 1", "__keyevent@0__:set a"),
        ("SET b 1", "__keyevent@0__:set b"),
    ] {
        well(command);
        assert_eq!(subscriber.lines(3), format!("message {message}"));
    }
    let sets = monitor.1.by_ref().map(Result::unwrap).filter(|line| line.contains("\"SET\"")).take(2);
    assert_eq!(sets.map(|line| line[..8].to_owned()).collect::<BTreeSet<_>>().len(), 2);
    assert_eq!(well("FLUSHALL\nDBSIZE"), "OK\n0\n");
}

#[test]
fn a_session_goes_on_after_a_switchover_whose_inner_steps_are_no_events() {
    let cluster = start("{shards: 1, proxy: {replicas: 0}, failover: {downAfter: 30s}}", &[]);
    let old = master(&cluster.wait_ready(), 0);
    let mut session = Running::start(&cluster, &["cli"]);
    assert_eq!(
        session.query("SELECT 2\nDBSIZE\nMULTI\nSET a 1\nSET b 2\nEXEC", 7),
        "OK 0 OK QUEUED QUEUED OK OK"
    );
    let mut logs = Running::start(&cluster, &["logs", "--all", "--follow", "--tail", "1"]);
    logs.lines(1);
    assert!(cluster.run(&["switchover", "--shard", "0"]).status.success());
    assert_eq!(session.query("INCR a\nMGET a b", 3), "2 2 2");
    assert!(
        logs.1
            .by_ref()
            .map(Result::unwrap)
            .any(|line| line.starts_with(&old) && line.contains("Replicating from 127"))
    );

    eventually("the old master answers as a replica", || {
        (cli(&cluster, &["--node", &old, "--db", "2", "--", "GET", "b"], "").stdout == b"2\n").then_some(())
    });
    eventually("the switchover is told", || cluster.said().contains("HandedOver").then_some(()));
    let said = cluster.said();
    for inner in ["SwitchingOver", "MasterFenced", "MasterPromoted", "InformingNodes", "AgreeingOnChange"] {
        assert!(!said.contains(inner), "{said}");
    }
    let all = text(&cluster.run(&["logs", "--all"]).stdout);
    let time = |line: &str| {
        jiff::civil::DateTime::strptime("%d %b %Y %T%.f", line.split(' ').collect::<Vec<_>>()[2..6].join(" "))
            .unwrap()
    };
    assert!(
        all.lines().map(time).is_sorted() && all.contains("shop-0-0 ") && all.contains("shop-0-1 "),
        "{all}"
    );
    assert!(all.contains("of shard 0 of cluster ") && !all.contains("Some("), "{all}");
}

#[test]
fn a_report_has_no_secrets_and_no_data_and_names_what_it_lacks() {
    let spec = "{shards: 1, replicasPerShard: 0, proxy: {replicas: 0}, failover: {downAfter: 30s}, auth: {secretRef: {name: own}}, \
                tls: {}, config: {slowlog-log-slower-than: 0, loglevel: debug}, \
                users: [{name: app, rules: '~PLANTED:* +get', passwordsFrom: [{secretRef: {name: app}}]}], \
                podTemplate: {spec: {containers: [{name: node, env: [{name: TOKEN, value: PLANTED-token}]}]}}}";
    let mut cluster = start(spec, &[("own/password", "PLANTED-password"), ("app/password", "PLANTED-too")]);
    let planting = "SET PLANTED-key PLANTED-value\nCLIENT SETNAME PLANTED\nACL SETUSER other on >PLANTED-other ~PLANTED\nPLANTED\n\
                    EVAL \"redis.log(redis.LOG_WARNING, ARGV[1]) return {err = ARGV[1] .. ' x'}\" 0 PLANTED";
    failed(&cluster, &[], planting);
    let log = cluster.dir().join("nodes/shop-0-0/node.log");
    eventually("the script's line", || {
        std::fs::read_to_string(&log).unwrap().contains("PLANTED").then_some(())
    });
    let control = std::fs::read_to_string(cluster.dir().join("control-password")).unwrap();
    let report = |cluster: &Cluster, name: &str| {
        let file = cluster.file().with_file_name(name);
        let output = cluster.run(&["report", "-f", file.to_str().unwrap()]);
        assert_eq!(text(&output.stdout).trim(), file.to_str().unwrap(), "{}", text(&output.stderr));
        assert!(
            !cluster.run(&["report", "-f", file.to_str().unwrap()]).status.success(),
            "nothing is overwritten"
        );
        let all = text(&Command::new("tar").arg("-xzOf").arg(&file).output().unwrap().stdout);
        let hash = |word: &str| word.len() == 64 && word.bytes().all(|byte| byte.is_ascii_hexdigit());
        for line in all.lines() {
            let has_hash = line.split('#').skip(1).any(|rest| rest.get(..64).is_some_and(hash));
            assert!(
                !has_hash && ["PLANTED", control.trim(), "PRIVATE KEY"].iter().all(|it| !line.contains(it)),
                "{line}"
            );
        }
        all
    };
    let all = report(&cluster, "well.tar.gz");
    for kept in [
        "kind: KvCluster",
        "db0:keys=1",
        "SET with 2 arguments",
        "Ready to accept connections",
        "loglevel debug",
    ] {
        assert!(all.contains(kept), "{kept}: {all}");
    }

    let node = cluster.pid("shop-0-0");
    cluster.kill_up();
    assert!(cluster.apply(&spec.replace("tls: {}, ", "")).status.success());
    assert_eq!(well(&cluster, &["PING"], ""), "PONG\n", "the node has TLS until an operator acts");
    assert!(!all.contains("Warning: `kv-operator local up` is not running"), "{all}");
    assert!(report(&cluster, "alone.tar.gz").contains("Warning: `kv-operator local up` is not running"));
    signal(node, "KILL");
    eventually("the node ends", || (!crate::harness::runs(node)).then_some(()));
    std::fs::write(cluster.dir().join("cluster.yaml"), "spec: {PLANTED").unwrap();
    let all = report(&cluster, "broken.tar.gz");
    for kept in ["cluster.yaml is corrupt", "- node diagnostics: ", "Ready to accept connections"] {
        assert!(all.contains(kept), "{kept}: {all}");
    }
}
