//! Tests that eviction is local to a site. Randomized scenarios are covered by the simulation.

use kv_data::active::{forget_tombstones, tombstones_memory};
use kv_data::keyspace::Policy;

use super::site::{Site, heal, pair};

/// Two sites with the same keys in one slot, after the first has evicted `{k}a`.
fn evicted() -> [Site; 2] {
    let mut sites = [Site::new(0, 1), Site::new(1, 2)];
    sites[1].writer.policy = Policy::named("allkeys-lru");
    sites[1].run("SET {k}b old; SET {k}a old; EXPIRE {k}a 1000; SET {k}c old");
    heal(&mut sites, false);
    assert!(sites[0].evict(b"{k}a"));
    sites
}

/// Delivers the other site's writes to site `to`.
fn send(sites: &mut [Site], to: usize, by_copies: bool) {
    let (to, from) = pair(sites, to, 1 - to);
    let behind = if by_copies { from.slots() } else { to.receive(&from.stream) };
    to.merge(from, behind);
}

#[test]
fn every_type_is_evicted_once_all_sites_are_upgraded() {
    for (mut site, all) in [(Site::new(0, 1), true), (Site::before_upgrade(0, 1), false)] {
        site.run("SET text v; SET number 5; INCR counter; HSET hash f v; RPUSH list a");
        let keys = ["text", "number", "counter", "hash", "list"];
        assert_eq!(keys.map(|key| site.evict(key.as_bytes())), [true, all, all, all, all]);
        let mut replica = site.successor(site.stream.len());
        replica.assert_same(&site, "the replica");
        replica.restart();
        assert_eq!(replica.keyspace.is_empty(), all);
        replica.run("INCR later");
        assert_eq!(replica.evict(b"later"), all, "the rules are stored with the data");
    }
}

#[test]
fn writes_to_an_evicted_key_add_to_what_the_other_site_has() {
    let cases = [
        ("HSET k a 1 b 2", "HSET k c 3", "HLEN k", ":3"),
        ("SADD k a b", "SADD k c; SREM k c", "SCARD k", ":2"),
        ("INCRBY k 5", "INCR k", "GET k", "6"),
        ("SET k 5", "INCR k", "GET k", "6"),
    ];
    for (before, after, read, expected) in cases {
        let mut sites = [Site::new(0, 1), Site::new(1, 2)];
        sites[0].run(before);
        heal(&mut sites, false);
        assert!(sites[0].evict(b"k"));
        sites[0].run(after);
        send(&mut sites, 1, false);
        assert_eq!(sites[1].run(read), expected, "{before}; {after}");
    }
}

#[test]
fn a_write_from_another_site_does_not_bring_back_part_of_an_evicted_key() {
    for (before, after) in [("HSET k a 1", "HSET k b 2"), ("INCRBY k 5", "INCR k"), ("SET k 5", "INCR k")] {
        for by_copies in [false, true] {
            let mut sites = [Site::new(0, 1), Site::new(1, 2)];
            sites[0].writer.policy = Policy::named("allkeys-lru");
            sites[1].run(before);
            heal(&mut sites, false);
            assert!(sites[0].evict(b"k"));
            sites[1].run(&format!("{after}; HSET {{k}}new f v"));
            send(&mut sites, 0, by_copies);
            send(&mut sites, 1, by_copies);
            assert_eq!(
                [sites[0].run("EXISTS k"), sites[0].run("HGET {k}new f"), sites[1].run("EXISTS k")],
                [":0", "v", ":1"]
            );
        }
    }
}

#[test]
fn a_merge_removes_deleted_fields_but_keeps_an_evicted_hash() {
    let mut sites = [Site::new(0, 1), Site::new(1, 2)];
    sites[1].run("HSET {k}changed a 1 b 2; HSET {k}evicted a 1 b 2");
    heal(&mut sites, false);
    sites[0].run("HDEL {k}changed a");
    assert!(sites[0].evict(b"{k}evicted"));
    forget_tombstones(&mut sites[0].keyspace, 0, 0);
    send(&mut sites, 1, true);
    assert_eq!([sites[1].run("HLEN {k}changed"), sites[1].run("HLEN {k}evicted")], [":1", ":2"]);
}

#[test]
fn the_other_site_keeps_an_evicted_key_until_it_is_written() {
    let cases = [
        ("SET {k}b new", "MGET {k}a {k}b", "*[old, new]"),
        ("EXPIRE {k}a 1; SET {k}d new", "GET {k}a", "old"),
        ("DELIFEQ {k}a other; DELEX {k}a IFEQ other; SET {k}a new IFEQ other", "GET {k}a", "old"),
        ("COPY {k}none {k}a; MSETNX {k}b new {k}a new; MOVE {k}a 1", "GET {k}a", "old"),
        ("DELEX {k}a", "MGET {k}a {k}b", "*[$-1, old]"),
        ("DEL {k}a", "MGET {k}a {k}b", "*[$-1, old]"),
        ("SET {k}a new XX", "MGET {k}a {k}b", "*[$-1, old]"),
        ("SET {k}a new", "TTL {k}a", ":-1"),
        ("HSET {k}a f v", "GET {k}a", "old"),
        ("INCR {k}a", "GET {k}a", "old"),
    ];
    for (write, read, expected) in cases {
        for (by_copies, restarts) in [(false, false), (true, false), (false, true), (true, true)] {
            let mut sites = evicted();
            if restarts {
                sites[0].restart();
            }
            sites[0].run(write);
            send(&mut sites, 1, by_copies);
            assert_eq!(sites[1].run(read), expected, "{write}, by copies: {by_copies}");
        }
    }
}

#[test]
fn a_merge_keeps_evicted_keys_and_no_dead_ones_after_a_long_gap() {
    let mut sites = [Site::new(0, 1), Site::new(1, 2)];
    sites[1].run("MSET {k}deleted old {k}replaced old {k}expiring old {k}evicted old");
    heal(&mut sites, false);
    sites[0].run("DEL {k}deleted; SET {k}replaced new; EXPIRE {k}expiring 1");
    sites[0].now += 2000;
    sites[0].tidy(u64::MAX);
    assert!(["{k}replaced", "{k}evicted"].iter().all(|key| sites[0].evict(key.as_bytes())));
    for n in 0..500 {
        sites[0].run(&format!("SET {{k}}{n} v; DEL {{k}}{n}; SET {{k}}new v"));
        assert!(sites[0].evict(b"{k}new"));
    }
    let updates = sites[0].stream.len();
    sites[0] = sites[0].successor(updates);
    sites[0].restart();
    send(&mut sites, 1, true);
    assert_eq!(sites[1].run("MGET {k}deleted {k}replaced {k}expiring {k}evicted"), "*[$-1, $-1, $-1, old]");
}

#[test]
fn a_merge_drops_an_evicted_key_only_if_it_has_missed_a_tombstone_that_is_forgotten() {
    let (kept, dropped) = ("*[old, $-1, old]", "*[$-1, $-1, old]");
    for (age_ms, bytes, expected) in
        [(150, usize::MAX, kept), (50, usize::MAX, dropped), (5000, 3200, kept), (5000, 800, dropped)]
    {
        let mut sites = evicted();
        (0..1000).for_each(|n| _ = sites[0].run(&format!("SET {n} v; DEL {n}")));
        send(&mut sites, 1, false);
        sites[0].run("DEL {k}b");
        (0..100).for_each(|n| _ = sites[0].run(&format!("SET {n} v; DEL {n}")));
        forget_tombstones(&mut sites[0].keyspace, sites[0].now - age_ms, bytes);
        assert!(tombstones_memory(&sites[0].keyspace) <= bytes.min(3200));
        send(&mut sites, 1, true);
        assert_eq!(sites[1].run("MGET {k}a {k}b {k}c"), expected, "{age_ms} ms, {bytes} bytes");
    }
}

#[test]
fn a_merge_reports_purged_tombstones_only_if_a_key_needed_them() {
    for (create, during_outage, is_reported) in [
        ("SET k v EX 1000", "EXPIRE k 2000", true),
        ("SET k v EX 1000", "PERSIST k", true),
        ("HSET k f v; EXPIRE k 1000", "EXPIRE k 2000", true),
        ("INCR k; EXPIRE k 1000", "EXPIRE k 2000", true),
        ("SET k v", "SET {k}new v EX 1000", false),
        ("HSET k f v; SET {k}kept v EX 1000", "HSET k g w", false),
    ] {
        for is_purged in [false, true] {
            let mut sites = [Site::new(0, 1), Site::new(1, 2)];
            sites[0].run(create);
            heal(&mut sites, false);
            sites[1].run(during_outage);
            sites[0].run("DEL k");
            if is_purged {
                forget_tombstones(&mut sites[0].keyspace, 0, 0);
            }
            heal(&mut sites, true);
            let reported = sites.map(|site| site.writer.uncertain_merge_ms.is_some());
            assert_eq!(reported, [false, is_reported && is_purged], "{create}; {during_outage}");
        }
    }
}

#[test]
fn purged_tombstones_of_other_keys_do_not_put_a_known_deletion_in_doubt() {
    let mut sites = [Site::new(0, 1), Site::new(1, 2)];
    sites[0].run("SET k v; EXPIRE k 1000; SET {k}other v");
    heal(&mut sites, false);
    sites[0].run("DEL {k}other");
    forget_tombstones(&mut sites[0].keyspace, 0, 0);
    sites[0].run("DEL k");
    send(&mut sites, 1, true);
    assert_eq!((sites[1].run("GET k").as_str(), sites[1].writer.uncertain_merge_ms), ("$-1", None));
}

#[test]
fn purged_tombstones_of_evicted_keys_are_reported_unless_the_receiver_may_evict_them() {
    for (policy, is_reported) in [("noeviction", true), ("volatile-lru", true), ("allkeys-lru", false)] {
        let mut sites = [Site::new(0, 1), Site::new(1, 2)];
        sites[1].writer.policy = Policy::named(policy);
        sites[0].run("SET k v");
        heal(&mut sites, false);
        assert!(sites[0].evict(b"k"));
        sites[0].run("DEL k");
        forget_tombstones(&mut sites[0].keyspace, 0, 0);
        send(&mut sites, 1, true);
        assert_eq!(sites[1].writer.uncertain_merge_ms.is_some(), is_reported, "{policy}");
    }
}

#[test]
fn purged_tombstones_are_reported_for_a_collection_from_an_earlier_release() {
    let mut sites = [Site::before_upgrade(0, 1), Site::before_upgrade(1, 2)];
    sites[0].run("HSET k f v; EXPIRE k 1000");
    heal(&mut sites, false);
    sites[1].run("EXPIRE k 2000");
    sites[0].run("DEL k");
    forget_tombstones(&mut sites[0].keyspace, 0, 0);
    send(&mut sites, 1, true);
    assert!(sites[1].writer.uncertain_merge_ms.is_some());
}

#[test]
fn a_site_that_drops_a_value_in_doubt_still_tells_a_third_what_that_has_replaced() {
    let mut sites = [0, 1, 2].map(|number| Site::new(number, number as u64));
    sites[0].run("SET k dead");
    heal(&mut sites, false);
    let [first, second, third] = &mut sites;
    second.writer.policy = Policy::named("allkeys-lru");
    third.now += 1000;
    first.run("SET k new");
    second.receive(&first.stream);
    assert!(first.evict(b"k"));
    third.run("SET {k}other v; DEL {k}other");
    first.receive(&third.stream);
    forget_tombstones(&mut first.keyspace, 0, 0);
    second.merge(first, first.slots());
    third.merge(second, second.slots());
    assert_eq!(third.run("GET k"), "$-1");
}

#[test]
fn the_removal_of_a_hidden_type_leaves_an_evicted_string_to_the_other_site() {
    let mut sites = [Site::new(0, 1), Site::new(1, 2)];
    sites[0].run("SET k string");
    assert!(sites[0].evict(b"k"));
    for (there, here) in [("SADD k a", "SADD k b"), ("DEL k; HSET k f v", "HSET k g v")] {
        sites[1].run(there);
        send(&mut sites, 0, false);
        sites[0].run(here);
    }
    send(&mut sites, 1, false);
    assert_eq!(sites[1].run("GET k"), "string");
}

#[test]
fn a_site_that_has_evicted_a_key_leaves_its_time_to_live_to_the_others() {
    let mut sites = evicted();
    sites[1].run("EXPIREAT {k}a 4000000000");
    send(&mut sites, 0, false);
    sites[0].tidy(0);
    send(&mut sites, 1, false);
    assert_eq!(sites[1].run("EXPIRETIME {k}a"), ":4000000000");
    assert!(!kv_data::active::has_hidden(&sites[0].keyspace, sites[0].keyspace.groups().slot(b"k")));
}

#[test]
fn a_member_that_survives_the_emptying_of_its_set_stays_at_an_evicting_site() {
    for (policy, by_copies) in [("allkeys-lru", false), ("allkeys-lru", true), ("volatile-lru", false)] {
        let mut sites = evicted();
        sites[0].writer.policy = Policy::named(policy);
        sites[1].run("SADD {k}online first");
        send(&mut sites, 0, false);
        sites[0].run("SREM {k}online first");
        sites[1].run("SADD {k}online second");
        send(&mut sites, 0, by_copies);
        send(&mut sites, 1, by_copies);
        assert_eq!(sites.map(|mut site| site.run("SMEMBERS {k}online")), ["*[second]"; 2], "{policy}");
    }
}

#[test]
fn the_primary_keeps_its_lists_for_a_site_without_a_policy() {
    let mut site = Site::new(0, 1);
    site.writer.has_lossless_peer = true;
    site.run("RPUSH list a; HSET hash f v");
    assert!(!site.evict(b"list") && site.evict(b"hash"));
}

#[test]
fn a_site_without_a_policy_keeps_its_members_and_ttl_whatever_the_evicting_site_does_next() {
    let histories = [
        ["SADD k x; SREM k x", "SADD k y", "SADD k z"],
        ["DEL none", "SADD k y", "SADD k z"],
        ["DEL none", "DEL none", "SADD k z"],
    ];
    for (number, [here, there, last]) in histories.into_iter().enumerate() {
        let mut sites = [Site::new(0, 1), Site::new(1, 2)];
        sites[0].writer.policy = Policy::named("volatile-lru");
        sites[1].run("SADD k a b; EXPIREAT k 4000000000");
        heal(&mut sites, false);
        sites[0].run(if number == 2 { "SADD k changed" } else { "DEL none" });
        assert!(sites[0].evict(b"k"));
        sites[0].run(here);
        send(&mut sites, 1, number == 2);
        sites[1].run(there);
        send(&mut sites, 0, true);
        sites[0].run(last);
        send(&mut sites, 1, true);
        assert_eq!(sites[1].run("SMISMEMBER k a b z"), "*[:1, :1, :1]", "{number}");
        assert_eq!(sites[1].run("EXPIRETIME k"), ":4000000000", "{number}");
    }
}
