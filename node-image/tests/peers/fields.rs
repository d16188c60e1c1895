//! Replicates hashes with expiring fields from a peer through a node to another peer, in both snapshots and
//! the stream.

use kv_testkit::peers;
use kv_testkit::until;
use kv_testkit::wire::Wire;

const TIMES: &str = "HPEXPIRETIME hash FIELDS 4 a b c d";

#[test]
fn fields_that_expire_pass_through_a_node() {
    let peers = peers::all();
    let fit = |peer: &&peers::Peer| Wire::connect(&peer.start(&[])).run("HSETEX h FIELDS 1 f v") == ":1";
    let peers: Vec<_> = peers.iter().filter(fit).collect();
    for (first, last) in peers.iter().flat_map(|first| peers.iter().map(move |last| (first, last))) {
        let source = first.start(&["--repl-diskless-sync-delay", "0"]);
        let mut writer = Wire::connect(&source);
        writer.run("HSET hash a 1 b 2 c 3 d 4");
        writer.run("HPEXPIREAT hash 4102444800000 FIELDS 2 a b");
        (0..2000).for_each(|n| _ = writer.run(&format!("HSETEX large PXAT 410244480{n:04} FIELDS 1 f{n} v")));
        let node = source.start_replica(&[]);
        let leaf = last.start(&["--replicaof", "127.0.0.1", &node.port_text()]);
        until("the peer follows", || leaf.info("master_link_status") == "up");
        let mut readers = [Wire::connect(&node), Wire::connect(&leaf)];
        let mut agree = |writer: &mut Wire| {
            for line in
                [TIMES, "HLEN hash", "HGET hash b", "HLEN large", "HPEXPIRETIME large FIELDS 2 f0 f1999"]
            {
                until(line, || readers.iter_mut().all(|reader| reader.run(line) == writer.run(line)));
            }
        };
        agree(&mut writer);
        for line in ["HPERSIST hash FIELDS 1 a", "HINCRBYFLOAT hash b 0.5", "HGETEX hash EX 1000 FIELDS 1 c"]
        {
            writer.run(line);
        }
        writer.run("HPEXPIRE hash 1 FIELDS 1 d");
        until("the field is removed", || writer.run("HLEN hash") == ":3");
        agree(&mut writer);

        // From here on, the node is the master.
        let mut writer = Wire::connect(&node);
        for line in ["REPLICAOF NO ONE", "HINCRBYFLOAT hash b 1", "HSETEX hash EX 2000 FIELDS 1 d 5"] {
            writer.run(line);
        }
        writer.run("HPEXPIRE hash 1 FIELDS 1 a");
        until("the field is removed", || writer.run("HLEN hash") == ":3");
        agree(&mut writer);
    }
}
