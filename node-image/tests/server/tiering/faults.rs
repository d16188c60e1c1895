//! Tests with a disk that returns corrupt data or fails writes.

use kv_testkit::tiering::{
    ALL_COLD, KEYS, TIERED, check, damage, number, try_write, until_all_cold, value, write,
};
use kv_testkit::wire::Wire;
use kv_testkit::{Process, eventually, until};

#[test]
fn a_damaged_value_is_an_error_that_names_its_key() {
    let node = Process::node(&ALL_COLD);
    write(&node, 0..10, 0);
    let () = node.run(&["RPUSH", "ids", "4", "5"]).unwrap();
    until_all_cold(&node);
    damage(&node, 5, 0);
    let mut client = Wire::connect(&node);
    let error = r#"ERR The value of key "key:5" cannot be read from the disk"#;
    for command in [
        "GET key:5",
        "MGET key:4 key:5",
        "APPEND key:5 more",
        "GETDEL key:5",
        "COPY key:5 copy",
        "DUMP key:5",
        "SORT ids GET key:*",
        "SORT ids GET key:* STORE copy",
        "EVAL return(redis.call('get','key:5')) 0",
        "EVAL return(redis.call('append','key:5','more')) 0",
        "GET key:5",
    ] {
        let reply = client.run(command);
        assert!(reply.starts_with('-') && reply.contains(error), "{command}: {reply:.200}");
    }
    client.run("MULTI");
    client.run("GET key:5");
    let reply = client.run("EXEC");
    assert!(reply.contains(error), "{reply:.200}");
    assert_eq!(client.run("EXISTS key:5 copy"), ":1");
    check(&node, (0..10).filter(|n| *n != 5), 0);
    assert!(number(&node, "tiering_read_errors") > 0);
    assert_ne!(node.info("tiering_last_error"), "");

    let () = node.run(&["BGSAVE"]).unwrap();
    until("the snapshot fails", || node.info("rdb_last_bgsave_status") == "err");
    assert!(!node.dir.path().join("dump.rdb").exists());

    let () = node.run(&["SET", "key:5", &value(5, 1)]).unwrap();
    until_all_cold(&node);
    check(&node, [5], 1);
}

#[test]
fn while_the_disk_takes_nothing_writes_are_refused_and_no_value_is_lost() {
    let node = Process::node(&TIERED);
    let mut connection = node.connect();
    write(&node, 0..KEYS / 2, 0);
    node.limit_files(Some(0));
    let mut batches = (KEYS / 2..2 * KEYS).step_by(20);
    let refusal = batches.find_map(|n| Some((n, try_write(&mut connection, n..n + 20, 0).err()?)));
    let (taken, refusal) = refusal.expect("a write that is refused");
    assert!(refusal.to_string().contains("MISCONF"), "{refusal}");
    check(&node, (0..taken).step_by(10), 0);
    node.limit_files(None);
    eventually("writes are taken again", || try_write(&mut connection, taken..taken + KEYS / 2, 0).ok());
    check(&node, 0..taken + KEYS / 2, 0);
}
