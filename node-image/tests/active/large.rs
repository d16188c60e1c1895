//! Slots and keys that are too large to copy or delete in one step.

use kv_testkit::content::{assert_same, content};
use kv_testkit::pair::Pair;
use kv_testkit::shard::{accept, config, send_map};
use kv_testkit::{Process, until};
use kv_types::slot::{SlotSet, key_slot};
use redis::RedisResult;

use super::link::{Master, join};
use super::nodes::{run, site};

/// Calls `redis.call(arguments)` for each `i` up to `count`. `v` is a string of 4 kB.
fn fill(node: &Process, count: usize, arguments: &str) {
    let script =
        format!("local v = ('x'):rep(4000) for i = ARGV[1], ARGV[1] + 99 do redis.call({arguments}) end");
    let mut connection = node.connect();
    for first in (1..=count).step_by(100) {
        redis::cmd("EVAL").arg(&script).arg(1).arg("{t}").arg(first).exec(&mut connection).unwrap();
    }
}

/// Creates many small keys and one large key of each type, with about 2 MB each, all in one slot.
fn fill_slot(node: &Process) {
    run(node, "JSON.SET {t}json $ []");
    for arguments in [
        "'SET', '{t}' .. i, v",
        "'APPEND', '{t}string', v",
        "'HSET', '{t}hash', i, v",
        "'SADD', '{t}set', v .. i",
        "'ZADD', '{t}zset', i, v .. i",
        "'RPUSH', '{t}list', v .. i",
        "'JSON.ARRAPPEND', '{t}json', '.', cjson.encode(v)",
        "'XADD', '{t}stream', '*', 'f', v",
    ] {
        fill(node, 500, arguments);
    }
    run(
        node,
        "BF.RESERVE {t}filter 0.001 1000000; BF.ADD {t}filter a; EXPIRE {t}list 9999; EXPIRE {t}hash 9999",
    );
    run(node, "XGROUP CREATE {t}stream g 0");
}

/// Runs a chunked merge of that slot for as long as `continues` returns true. Returns the size of the largest
/// chunk.
pub fn merge(
    to: Master<'_>,
    from: Master<'_>,
    mut continues: impl FnMut(usize) -> bool,
) -> RedisResult<usize> {
    let (own, id) = (to.state(), fastrand::u32(..).to_string());
    let (site, term, id) = (own.status.wish.site.as_bytes(), own.term.as_bytes(), id.as_bytes());
    to.query::<()>("KV SITE BEGIN", &[term, id, key_slot(b"t").to_string().as_bytes()])?;
    let mut largest = 0;
    for round in (0..).take_while(|round| continues(*round)) {
        assert!(round < 1000, "the merge does not finish");
        let request: Vec<u8> = to.query("KV SITE REQUEST", &[term, id])?;
        let (_, chunk): (String, Vec<u8>) = from.query("SITESYNC CHUNK", &[site, id, &request])?;
        let chunk = zstd::stream::decode_all(chunk.as_slice()).unwrap();
        largest = largest.max(chunk.len());
        if to.query::<String>("KV SITE CHUNK", &[term, id, &chunk])? == "true" {
            break;
        }
    }
    Ok(largest)
}

pub fn wait_for_replica(master: &Process, replica: &Process) {
    let offset = |node: &Process| node.info("master_repl_offset").parse::<u64>().unwrap();
    let end = offset(master);
    until("the replica has caught up", || offset(replica) >= end);
}

#[test]
fn a_large_slot_is_merged_in_small_chunks_despite_writes_and_a_failover() {
    let (eu, us) = (site("eu", &[], 0), site("us", &[], 1));
    let (a, old, new) = (Master(eu.master(), 0), Master(&us.nodes[0], 0), Master(&us.nodes[1], 0));
    fill_slot(a.0);
    merge(old, a, |_| old.0.run::<u8>(&["DEL", "{t}1"]).unwrap() == 0).unwrap();
    wait_for_replica(old.0, new.0);
    let promotion = config(2, new.0, &[]);
    accept(new.0, &promotion).unwrap();
    send_map(&[new.0], &promotion);

    let mut rounds = 0;
    let largest = merge(new, a, |round| {
        run(
            a.0,
            "INCR {t}n; RPUSH {t}list more; APPEND {t}string more; XADD {t}stream * f v; BF.ADD {t}filter b",
        );
        run(a.0, "JSON.ARRAPPEND {t}json . 1");
        run(new.0, &format!("INCR {{t}}n; HDEL {{t}}hash {round}"));
        let length: usize = new.0.run(&["LLEN", "{t}list"]).unwrap();
        assert!(length == 0 || length >= 500, "clients see part of a list");
        rounds += 1;
        true
    });
    assert!(largest.unwrap() < 1 << 20);
    merge(a, new, |_| true).unwrap();
    assert_same(&content(new.0), &content(a.0), "the other site");
    assert_eq!(new.0.run::<u8>(&["EXISTS", "{t}1"]).unwrap(), 0);
    assert_eq!(new.0.run::<usize>(&["GET", "{t}n"]).unwrap(), 2 * rounds);
}

#[test]
fn removing_the_fields_that_have_arrived_keeps_the_rest_of_a_hash_and_its_ttl() {
    let (eu, us) = (site("eu", &[], 0), site("us", &[], 0));
    let (a, b) = (Master(eu.master(), 0), Master(us.master(), 0));
    fill(a.0, 500, "'HSET', '{t}', i, v");
    run(a.0, "EXPIREAT {t} 4102444800");
    let mut removed = Vec::<String>::new();
    merge(b, a, |_| {
        if removed.is_empty() {
            removed = b.0.run(&["HKEYS", "{t}"]).unwrap();
            if !removed.is_empty() {
                assert_eq!(b.0.run::<()>(&["RENAME", "{t}", "{t}2"]).unwrap_err().code(), Some("TRYAGAIN"));
            }
            removed.iter().for_each(|field| _ = run(b.0, &format!("HDEL {{t}} {field}")));
        }
        true
    })
    .unwrap();
    merge(a, b, |_| true).unwrap();
    assert!((1..500).contains(&removed.len()));
    assert_eq!(a.0.run::<usize>(&["HLEN", "{t}"]).unwrap(), 500 - removed.len());
    assert_eq!(a.0.run::<i64>(&["EXPIRETIME", "{t}"]).unwrap(), 4_102_444_800);
    assert_same(&content(b.0), &content(a.0), "the other site");
}

#[test]
fn refilling_a_hash_that_is_still_arriving_keeps_its_ttl() {
    for existed in [false, true] {
        let (eu, us) = (site("eu", &[], 0), site("us", &[], 0));
        let (a, b) = (Master(eu.master(), 0), Master(us.master(), 0));
        run(a.0, "HSET {t} first v; EXPIREAT {t} 4102444800");
        if existed {
            merge(b, a, |_| true).unwrap();
        }
        fill(a.0, 500, "'HSET', '{t}', i, v");
        let mut replies = Vec::new();
        merge(b, a, |_| {
            let fields: Vec<String> = b.0.run(&["HKEYS", "{t}"]).unwrap();
            if fields.len() > 1 {
                if replies.is_empty() {
                    run(b.0, &format!("HDEL {{t}} {}", fields.join(" ")));
                }
                replies.push(run(b.0, "HSET {t} new v"));
            }
            true
        })
        .unwrap();
        merge(a, b, |_| true).unwrap();
        assert_eq!(a.0.run::<i64>(&["EXPIRETIME", "{t}"]).unwrap(), 4_102_444_800);
        assert!(replies[0].contains("TRYAGAIN") && !replies[1].contains("TRYAGAIN"), "{replies:?}");
        assert_same(&content(b.0), &content(a.0), "the other site");
    }
}

#[test]
fn a_merge_needs_little_memory_in_both_masters_and_the_replica() {
    let (eu, us) = (site("eu", &[], 0), site("us", &[], 1));
    fill_slot(eu.master());
    let limit = eu.master().resident() + (12 << 20);
    let is_within_bounds = |_| eu.nodes.iter().chain(&us.nodes).all(|node| node.resident() < limit);
    merge(Master(us.master(), 0), Master(eu.master(), 0), is_within_bounds).unwrap();
    wait_for_replica(us.master(), &us.nodes[1]);
    assert!(is_within_bounds(0));
    assert_eq!(us.nodes[1].report().keys, eu.master().report().keys);
}

#[test]
fn a_merge_that_cannot_fit_is_refused_with_both_sizes() {
    let (eu, us) = (site("eu", &[], 0), site("us", &["--maxmemory", "4mb"], 0));
    fill(eu.master(), 2000, "'SET', '{t}' .. i, v");
    let error = merge(Master(us.master(), 0), Master(eu.master(), 0), |_| true).unwrap_err().to_string();
    let numbers: Vec<u64> = error.split(' ').filter_map(|word| word.parse().ok()).collect();
    assert!(matches!(*numbers, [_, 8_000_000..10_000_000, 1..5_000_000]), "{error}");
    assert_eq!(us.master().report().keys, 0);
}

#[test]
fn large_values_migrate_with_their_dots() {
    let (mut eu, us) = (Pair::new(), site("us", &[], 0));
    eu.nodes.iter().for_each(|node| join(node, "eu"));
    Master(&eu.nodes[0], 0).hear(1);
    fill_slot(&eu.nodes[0]);
    let expected = content(&eu.nodes[0]);
    eu.move_slots(&SlotSet::from_iter([key_slot(b"t")]));
    merge(Master(us.master(), 0), Master(&eu.nodes[1], 1), |_| true).unwrap();
    assert_same(&content(us.master()), &expected, "a site that merges from the target");
}

#[test]
fn deleting_many_counters_of_another_site_resets_them_in_the_background() {
    let (eu, us) = (site("eu", &[], 0), site("us", &[], 0));
    let (a, b) = (Master(eu.master(), 0), Master(us.master(), 0));
    fill(b.0, 3000, "'ZINCRBY', '{t}', 10, i");
    a.catch_up(b);
    let mut transaction = redis::pipe();
    transaction.atomic().unlink("{t}").cmd("INFO").arg("replication");
    let (_, info): (u8, String) = transaction.query(&mut a.0.connect()).unwrap();
    assert!(info.contains("kv_site_deletion_records_bytes:0\r"), "{info}");
    run(b.0, "ZINCRBY {t} 1 7");
    until("only the concurrent increment is left", || {
        b.catch_up(a);
        a.catch_up(b);
        let members = |site: &Master<'_>| site.0.run::<Vec<u32>>(&["ZRANGE", "{t}", "0", "-1", "WITHSCORES"]);
        [a, b].iter().all(|site| members(site).unwrap() == [7, 1])
    });
}
