//! The zone that the operator gives a node.

use kv_testkit::shard::Shard;
use kv_testkit::wire::Wire;

#[test]
fn a_new_zone_disconnects_only_glide_clients_and_survives_a_restart() {
    let mut shard = Shard::new(0, |_| {});
    let node = &mut shard.nodes[0];
    let configure = |directives: &str| _ = node.control(&["CONFIG", directives]).unwrap();
    let connect = |library: &str| {
        let mut client = Wire::connect(node);
        assert_eq!(client.run(&format!("CLIENT SETINFO LIB-NAME {library}")), "+OK");
        client
    };
    let (mut early, mut other) = (connect("GlidePy"), connect("redis-py"));
    configure(r#"{"availability-zone":"a"}"#);
    assert!(early.is_closed());

    let mut later = connect("GlidePy");
    configure("{}");
    configure(r#"{"availability-zone":"a","timeout":"60"}"#);
    assert_eq!([later.run("PING"), other.run("PING")], ["+PONG"; 2]);

    node.stop();
    node.restart();
    assert_eq!(node.info("availability_zone"), "a");
}
