//! Tests that function libraries are replicated with the data, both from and to Redis and Valkey.

use kv_testkit::peers;
use kv_testkit::{Process, until};

#[test]
fn functions_pass_through_a_node() {
    for peer in peers::all() {
        let load = |server: &Process, name: &str| {
            let code = format!(
                "#!lua name={name}\nredis.register_function{{function_name='{name}', \
                 callback=function() return 1 end, flags={{'no-writes'}}}}"
            );
            let () = server.run(&["FUNCTION", "LOAD", &code]).unwrap();
        };
        let source = peer.start(&["--repl-diskless-sync-delay", "0"]);
        load(&source, "early");
        let node = Process::node(&["--replicaof", "127.0.0.1", &source.port_text()]);
        let leaf = peer.start(&["--replicaof", "127.0.0.1", &node.port_text()]);
        let has = |server: &Process, name: &str| server.run::<i64>(&["FCALL_RO", name, "0"]).is_ok();
        until("a snapshot brings them", || has(&node, "early") && has(&leaf, "early"));
        load(&source, "late");
        until("and the stream", || has(&node, "late") && has(&leaf, "late"));
        assert_eq!(node.info("kv_stream_left_out"), "0");
        let () = source.run(&["FUNCTION", "DELETE", "early"]).unwrap();
        until("as it does what deletes them", || !has(&node, "early") && !has(&leaf, "early"));
    }
}
