//! A node that should have data, but has not received it yet, never looks like an empty database.

use kv_testkit::shard::{Shard, accept, config, send_map};
use kv_testkit::{Process, free_port, until};
use kv_types::source::{Source, Writers};

const READS: [&[&str]; 11] = [
    &["DBSIZE"],
    &["KEYS", "*"],
    &["SCAN", "0"],
    &["RANDOMKEY"],
    &["CLUSTER", "COUNTKEYSINSLOT", "1"],
    &["CLUSTER", "GETKEYSINSLOT", "1", "1"],
    &["FUNCTION", "LIST"],
    &["FUNCTION", "DUMP"],
    &["FCALL", "report", "0"],
    &["EVAL", "return redis.call('DBSIZE')", "0"],
    &["EVAL_RO", "return redis.call('SCAN', 0)", "0"],
];

fn error_code(node: &Process, command: &[&str]) -> Option<String> {
    node.run::<redis::Value>(command).err()?.code().map(str::to_owned)
}

fn assert_is_loading(node: &Process) {
    for command in READS {
        assert_eq!(error_code(node, command).as_deref(), Some("LOADING"), "{command:?}");
    }
    for command in [&["SYNC"][..], &["PSYNC", "?", "-1"]] {
        let code = error_code(node, command);
        assert!(matches!(code.as_deref(), Some("LOADING" | "NOMASTERLINK")), "{command:?}: {code:?}");
    }
    for command in [&["PING"][..], &["INFO"], &["CLUSTER", "INFO"], &["EVAL", "return 1", "0"]] {
        assert_eq!(error_code(node, command), None, "{command:?}");
    }
}

#[test]
fn a_new_replica_describes_no_data_before_its_first_sync() {
    let (master, replica) = (Process::managed("s-0-0", &[]), Process::managed("s-0-1", &[]));
    assert_is_loading(&replica);
    let config = config(1, &master, &[&replica]);
    accept(&replica, &config).unwrap();
    assert_is_loading(&replica);
    accept(&master, &config).unwrap();
    assert_eq!(master.run::<u64>(&["DBSIZE"]).unwrap(), 0);
    send_map(&[&master, &replica], &config);
    until("the replica knows that the shard is empty", || replica.run::<u64>(&["DBSIZE"]).is_ok());
}

#[test]
fn a_shard_describes_no_data_before_its_source_has_sent_any() {
    for secret in [None, Some("restore:1"), Some("migration:")] {
        let (host, secret) = ("127.0.0.1".to_owned(), secret.map(str::to_owned));
        let source = Source { host, port: free_port(), secret, tls: None, writers: Writers::Pause };
        assert_is_loading(Shard::new(0, |config| config.source = Some(source)).master());
    }
}

#[test]
fn a_standby_describes_no_data_before_its_initial_sync() {
    let shard = Shard::new(0, |_| {});
    shard.master().control(&["CONFIG", r#"{"kv-site": "eu", "kv-site-primary": "us"}"#]).unwrap();
    until("the node is a standby", || shard.master().run::<u64>(&["DBSIZE"]).is_err());
    assert_is_loading(shard.master());
}
