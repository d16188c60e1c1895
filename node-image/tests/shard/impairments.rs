//! Tests that each partial failure of `KVFAULT` has its effect, and ends automatically.

use kv_testkit::shard::{Shard, long_lease};
use kv_testkit::until;
use kv_testkit::wire::Wire;

#[test]
fn each_partial_failure_takes_effect_and_expires() {
    let shard = Shard::with(&["--kv-game-days", "yes", "--appendonly", "yes"], 1, long_lease);
    let (mut master, mut replica) = (Wire::connect(shard.master()), Wire::connect(&shard.nodes[1]));
    // A new fault replaces the previous one, so this shortens it.
    let expire = |node: &mut Wire, fault: &str| assert_eq!(node.run(&format!("KVFAULT {fault} 1")), "+OK");

    assert_eq!(master.run("KVFAULT NOACCEPT 60000"), "+OK");
    let mut newcomer = Wire::connect(shard.master());
    newcomer.send(&["PING"]);
    assert_eq!(master.run("SET a 1"), "+OK");
    assert!(newcomer.is_silent());
    expire(&mut master, "NOACCEPT");
    assert_eq!(newcomer.read(), "+PONG");

    assert!(master.run("KVFAULT STALL 60000").contains("not receiving a replication stream"));
    assert_eq!(master.run("WAIT 1 0"), ":1");
    assert_eq!(replica.run("KVFAULT STALL 60000"), "+OK");
    assert_eq!([master.run("SET a 2"), master.run("WAIT 1 100")], ["+OK", ":0"]);
    expire(&mut replica, "NOACCEPT"); // a second stall would find no stream
    assert_eq!(master.run("WAIT 1 0"), ":1");

    assert_eq!(master.run("KVFAULT DISK 60000"), "+OK");
    // The first failed write closes its connection.
    until("writes are refused", || {
        shard.master().run::<()>(&["SET", "a", "3"]).is_err_and(|error| error.code() == Some("MISCONF"))
    });
    expire(&mut master, "DISK");
    until("writes resume", || master.run("SET a 4") == "+OK");

    assert_eq!(replica.run("KVFAULT SLOW 60000"), "+OK");
    until("a request is delayed", || {
        let sent = std::time::Instant::now();
        replica.run("PING") == "+PONG" && sent.elapsed().as_millis() > 150
    });
}
