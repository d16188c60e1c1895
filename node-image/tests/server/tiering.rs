//! Tiering tests: the same commands work on a dataset larger than `maxmemory`.

mod commands;
mod faults;
mod memory;
mod parts;
pub mod restarts;
mod space;

use kv_testkit::content::{LATER, assert_same, content, fill};
use kv_testkit::tiering::{
    ALL_COLD, KEYS, MAXMEMORY, TIERED, VALUE_LEN, bytes_of_segments, check, configure, delete, digest, key,
    number, on_disk, until_all_cold, until_within_maxmemory, write,
};
use kv_testkit::wire::{Wire, transcript};
use kv_testkit::{Process, until};
use redis::Value;

const DEBUG: [&str; 2] = ["--enable-debug-command", "yes"];

/// Creates values with state that neither [`content`] nor a digest covers.
fn fill_rare_types(node: &Process) {
    let script = format!(
        "a HSET fields f 1 g 2 h 3
         a HPEXPIREAT fields {LATER} FIELDS 2 f h
         a BF.INSERT bloom CAPACITY 2 ERROR 1e-9 ITEMS 1 2 3 4 5
         a XADD stream 1-1 f v
         a XADD stream 2-1 f w
         a XGROUP CREATE stream group 0
         a XGROUP CREATECONSUMER stream group idle
         a XREADGROUP GROUP group busy COUNT 1 STREAMS stream >"
    );
    let replies = transcript(node, &script);
    assert!(replies.iter().all(|line| !line.contains("-> -")), "{replies:#?}");
}

fn rare_types(node: &Process) -> Vec<String> {
    let script = "a HPEXPIRETIME fields FIELDS 3 f g h
                  a HMGET fields f g h
                  a BF.MEXISTS bloom 1 2 3 4 5 6
                  a BF.INFO bloom
                  a XINFO GROUPS stream
                  a XPENDING stream group";
    transcript(node, script)
}

#[test]
fn several_times_maxmemory_read_back_and_memory_holds() {
    let node = Process::node(&TIERED);
    write(&node, 0..KEYS, 0);
    until_within_maxmemory(&node);
    assert!(number(&node, "tiering_cold_bytes") >= (KEYS * VALUE_LEN) as u64 - MAXMEMORY);
    check(&node, 0..KEYS, 0);
    assert!(number(&node, "tiering_reads") >= KEYS as u64 / 2);
    // A value can be spilled again while its client waits for other values.
    assert!(number(&node, "tiering_blocking_reads") < number(&node, "tiering_reads") / 4);
    assert_eq!(number(&node, "evicted_keys"), 0);
    let peak = number(&node, "used_memory_peak");
    assert!(peak <= MAXMEMORY * 5 / 4, "{peak} bytes were used");
}

#[test]
fn every_type_comes_back_as_it_was() {
    let both = [&DEBUG[..], &["--bf.bloom-use-random-seed", "no"]].concat();
    let (plain, node) = (Process::node(&both), Process::node(&[&ALL_COLD[..], &both].concat()));
    for node in [&plain, &node] {
        fill(&mut node.connect(), "all");
        fill_rare_types(node);
        // Shrink values that have a large encoding. Rebuilding them would switch to the compact encoding.
        transcript(node, "a SREM all:set:packed a b\na LTRIM all:list:plain 1 1\na HDEL all:hash:table f");
    }
    let keys: Vec<String> = plain.run(&["KEYS", "*"]).unwrap();
    let query = |node: &Process, command: &str| {
        let mut client = Wire::connect(node);
        keys.iter()
            .map(|key| format!("{key} {}", client.run(&format!("{command} {key}"))))
            .collect::<Vec<_>>()
    };
    let collections = query(&plain, "TYPE").iter().filter(|line| !line.ends_with("+string")).count() as u64;
    let cool = || until("the collections are on disk", || on_disk(&node) >= collections + 2);
    cool();
    assert_eq!(query(&node, "TYPE"), query(&plain, "TYPE"));
    assert_eq!(query(&node, "OBJECT ENCODING"), query(&plain, "OBJECT ENCODING"));
    cool();
    assert_eq!(rare_types(&node), rare_types(&plain));
    assert_eq!(digest(&node), digest(&plain));
    // `content` cannot read Bloom filters, and stream delivery times differ between the two nodes.
    for node in [&plain, &node] {
        let () = node.run(&["DEL", "bloom", "stream", "all:stream:groups"]).unwrap();
    }
    assert_same(&content(&node), &content(&plain), "from the disk");
    assert_eq!(query(&node, "OBJECT ENCODING"), query(&plain, "OBJECT ENCODING"));
}

#[test]
fn fields_and_keys_expire_on_disk() {
    let node = Process::node(&ALL_COLD);
    write(&node, 0..1, 0);
    transcript(&node, "a HSET some f 1 g 2\na HSET all f 1");
    until_all_cold(&node);
    transcript(&node, "a HPEXPIRE some 200 FIELDS 1 f\na HPEXPIRE all 200 FIELDS 1 f\na PEXPIRE key:0 200");
    until("only one key is left", || node.run::<u64>(&["DBSIZE"]).unwrap() == 1);
    assert_eq!(node.run::<Vec<String>>(&["HGETALL", "some"]).unwrap(), ["g", "2"]);
    assert!(number(&node, "tiering_cold_bytes") < VALUE_LEN as u64);
}

#[test]
fn it_is_switched_on_with_data_and_off_where_they_fit() {
    let node = Process::node(&[]);
    write(&node, 0..KEYS, 0);
    let () = node.run(&["CONFIG", "SET", "maxmemory", "2mb", "kv-tiering", "yes"]).unwrap();
    until_within_maxmemory(&node);

    let refused = node.run::<Value>(&["CONFIG", "SET", "kv-tiering", "no"]).unwrap_err().to_string();
    assert!(refused.contains("maxmemory"), "{refused}");
    assert_eq!(node.run::<Vec<String>>(&["CONFIG", "GET", "kv-tiering"]).unwrap(), ["kv-tiering", "yes"]);

    delete(&node, 200..KEYS);
    assert!(number(&node, "tiering_cold_keys") > 0);
    configure(&node, "kv-tiering", "no");
    until("the files are gone", || bytes_of_segments(&node) == 0);
    check(&node, 0..200, 0);

    configure(&node, "kv-tiering", "yes");
    write(&node, 200..KEYS, 0);
    until_within_maxmemory(&node);
    check(&node, (0..KEYS).step_by(7), 0);
}

mod long {
    use super::*;

    #[test]
    fn keys_that_are_in_use_stay_in_memory() {
        let node = Process::node(&TIERED);
        write(&node, 0..KEYS / 5, 0);
        let last = key(KEYS / 5 - 1);
        until("all are idle", || node.run::<u64>(&["OBJECT", "IDLETIME", &last]).unwrap() > 0);
        check(&node, 0..20, 0);
        write(&node, KEYS / 5..KEYS / 3, 0);
        until_within_maxmemory(&node);
        assert!(number(&node, "tiering_cold_keys") > 0);
        let reads = number(&node, "tiering_reads");
        check(&node, 0..20, 0);
        // Allow a few misses, because there are few spill candidates at the end of each round.
        assert!(number(&node, "tiering_reads") <= reads + 2);
    }
}
