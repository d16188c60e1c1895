//! CLUSTERSCAN, with and without an operator.

use std::collections::BTreeSet;

use kv_testkit::shard::{accept, config, send_map};
use kv_testkit::wire::Wire;
use kv_testkit::{Process, until};
use kv_types::slot::key_slot;

use super::unmanaged::{Client, id, owners, pair};

/// Runs a scan to completion and returns the keys.
fn scan(client: &mut Client, options: &[&str]) -> BTreeSet<String> {
    let (mut cursor, mut found) = ("0".to_owned(), BTreeSet::new());
    loop {
        let (next, keys): (String, Vec<String>) =
            client.run(&[&["CLUSTERSCAN", &cursor], options].concat()).unwrap();
        keys.into_iter().for_each(|key| assert!(found.insert(key), "twice"));
        if next == "0" {
            return found;
        }
        cursor = next;
    }
}

/// Writes keys across many slots and many keys in one slot, then checks each option.
fn check_options(node: &Process) {
    let mut client = Client::new(node);
    let spread: BTreeSet<_> = (0..100).map(|n| format!("key:{n}")).collect();
    let tagged: BTreeSet<_> = (0..200).map(|n| format!("{{t}}{n}")).collect();
    spread.iter().for_each(|key| client.run::<()>(&["SET", key, "v"]).unwrap());
    tagged.iter().for_each(|key| client.run::<()>(&["SADD", key, "v"]).unwrap());
    assert_eq!(scan(&mut client, &[]), &spread | &tagged);
    assert_eq!(scan(&mut client, &["COUNT", "1000", "TYPE", "STRING"]), spread);
    assert_eq!(scan(&mut client, &["MATCH", "key:*", "COUNT", "1"]), spread);
    assert_eq!(scan(&mut client, &["MATCH", "{t}*"]), tagged);
    assert_eq!(scan(&mut client, &["SLOT", &key_slot(b"t").to_string()]), tagged);
    assert!(scan(&mut client, &["SLOT", "0", "MATCH", "{t}*"]).is_empty());
}

#[test]
fn a_scan_goes_from_node_to_node() {
    let (a, b) = pair(&[]);
    let mut wire = Wire::connect(&a);
    assert_eq!(
        wire.run(&format!("CLUSTER MIGRATESLOTS SLOTSRANGE 1 5000 9000 16000 NODE {}", id(&b))),
        "+OK"
    );
    until("the slots have moved", || owners(&a)[&1] == b.port);
    check_options(&a);
    assert_eq!(wire.run("CLUSTERSCAN 0-{06S}-0"), r#"*["0-{Qi}-0" *[]]"#);
    assert_eq!(wire.run("CLUSTERSCAN 0-{Qi}-0"), format!("-MOVED 1 127.0.0.1:{}", b.port));

    // A cursor is not subject to key permissions.
    assert_eq!(wire.run("ACL SETUSER few on nopass ~only +@all"), "+OK");
    assert_eq!(wire.run("ACL DRYRUN few CLUSTERSCAN 0-{06S}-0"), "+OK");
    assert_eq!(wire.run(&format!("CLUSTER SETSLOT 0 MIGRATING {} TIMEOUT 10", id(&b))), "+OK");
    assert!(wire.run("CLUSTERSCAN 0-{06S}-0").starts_with("-TRYAGAIN"), "either node would miss keys");
}

#[test]
fn a_managed_node_is_scanned() {
    let master = Process::managed("s-0-0", &[]);
    let first = config(1, &master, &[]);
    accept(&master, &first).unwrap();
    send_map(&[&master], &first);
    check_options(&master);
}
