//! Idempotent stream writes with Redis as a replica.

use kv_testkit::peers;
use kv_testkit::wire::Wire;
use kv_testkit::{Process, until};

#[test]
fn a_replica_applies_the_retry_of_a_trimmed_entry_without_an_error() {
    for peer in peers::all() {
        let replica = peer.start(&[]);
        let write = "XADD s IDMP p a * f v";
        if Wire::connect(&replica).run(write).starts_with('-') {
            continue;
        }
        let node = Process::node(&[]);
        let () = replica.run(&["REPLICAOF", "127.0.0.1", &node.port_text()]).unwrap();
        until("the replica is in sync", || replica.info("master_link_status") == "up");
        let mut client = Wire::connect(&node);
        let id = client.run(write);
        client.run("XTRIM s MAXLEN 0");
        assert_eq!(client.run(write), id);
        assert_eq!(client.run("WAIT 1 0"), ":1");
        assert_eq!(replica.run::<u64>(&["XLEN", "s"]).unwrap(), 0);
        assert_eq!(replica.info("unexpected_error_replies"), "0", "{}", replica.log());
    }
}
