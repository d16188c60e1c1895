//! Tests that requests that exceed the available memory neither evict cold keys nor crash the process.

use std::ops::Range;

use kv_testkit::cgroup::Group;
use kv_testkit::tiering::{KEYS, MAXMEMORY, TIERED, check, key, number, write};
use kv_testkit::wire::Wire;
use kv_testkit::{Process, until};
use redis::RedisResult;

fn cache() -> Process {
    let node = Process::node(&[&TIERED[..], &["--maxmemory-policy", "allkeys-lru"]].concat());
    write(&node, 0..KEYS, 0);
    node
}

fn set_of_length(node: &Process, key: &str, len: usize) {
    let () = node.run(&["SETRANGE", key, &(len - 1).to_string(), "x"]).unwrap();
}

#[test]
fn values_that_are_too_large_for_the_disk_are_evicted_before_cold_keys() {
    let node = cache();
    (0..20).for_each(|n| set_of_length(&node, &format!("large:{n}"), MAXMEMORY as usize / 6));
    until("some were evicted", || number(&node, "evicted_keys") > 10);
    check(&node, 0..KEYS, 0);
}

#[test]
fn reads_of_more_than_the_container_holds_take_turns_or_are_streamed() {
    const LEN: usize = 512 * 1024;
    const COUNT: usize = 300;
    let Some(group) = Group::with_memory(64 << 20) else { return };
    let node = Process::node(&["--kv-tiering", "yes", "--maxmemory", "48mb"]);
    group.take(node.pid());
    (0..COUNT).for_each(|n| set_of_length(&node, &key(n), LEN));

    let mut clients: Vec<_> = (0..COUNT).map(|_| Wire::connect(&node)).collect();
    clients.iter_mut().enumerate().for_each(|(n, client)| client.send(&["STRLEN", &key(n)]));
    clients.iter_mut().for_each(|client| assert_eq!(client.read(), format!(":{LEN}")));

    let get = |keys: Range<usize>| -> RedisResult<Vec<String>> {
        redis::cmd("MGET").arg(keys.map(key).collect::<Vec<_>>()).query(&mut node.connect())
    };
    assert_eq!(get(0..COUNT).unwrap().concat().len(), COUNT * LEN);
}

mod long {
    use super::*;

    #[test]
    fn unread_replies_evict_no_key_and_refuse_no_write() {
        let node = cache();
        let keys: Vec<_> = (0..KEYS).map(key).collect();
        let request: Vec<_> = std::iter::once("MGET").chain(keys.iter().map(String::as_str)).collect();
        let mut slow = Wire::connect(&node);
        // The reply to a transaction is not streamed.
        [&["MULTI"][..], &request, &["EXEC"]].repeat(3).iter().for_each(|request| slow.send(request));
        until("the replies fill the memory", || number(&node, "mem_clients_normal") > MAXMEMORY);
        write(&node, KEYS..2 * KEYS, 0);
        check(&node, 0..2 * KEYS, 0);
    }
}
