//! Tests that real nodes expire keys on time during a partition, without destroying what the other site has kept.

use kv_data::active::{Migration, Updates};
use kv_data::keyspace::Policy;
use kv_testkit::{eventually, until};
use kv_types::slot::SlotSet;

use super::large::{merge, wait_for_replica};
use super::link::Master;
use super::nodes::{run, site};
use super::site::{Site, heal};

const KEYS: [&str; 5] = ["{t}string", "{t}counter", "{t}hash", "{t}list", "{t}gone"];

#[test]
fn a_large_collection_is_rewritten_in_the_background_before_the_expiration_applies() {
    let (eu, us) = (site("eu", &[], 0), site("us", &[], 0));
    let (a, b) = (Master(eu.master(), 0), Master(us.master(), 0));
    let () =
        a.0.run(&["EVAL", "for i = 1, 10000 do redis.call('HSET', KEYS[1], i, i) end", "1", "{t}"]).unwrap();
    b.catch_up(a);
    let start = b.state().status.head.end;
    run(a.0, "PEXPIRE {t} 99999999");
    run(b.0, "PEXPIRE {t} 1");
    until("the key expires", || b.0.report().keys == 0);
    assert!(!a.follow(b, start).is_empty(), "the removal waits");
    eventually("the merge succeeds", || merge(a, b, |_| true).ok());
    merge(b, a, |_| true).unwrap();
    assert_eq!([a, b].map(|site| site.0.run::<u32>(&["HLEN", "{t}"]).unwrap()), [10_000; 2]);
}

#[test]
fn a_site_whose_clock_is_ahead_does_not_expire_keys_at_the_other_site() {
    for by_copies in [false, true] {
        let mut sites = [Site::new(0, 1), Site::new(1, 2)];
        sites[0].run("SET s v EX 1800; HSET h f v; EXPIRE h 1800");
        heal(&mut sites, false);
        sites[1].now += 3_600_000;
        sites[1].tidy(u64::MAX);
        heal(&mut sites, by_copies);
        assert_eq!(
            [sites[0].run("GET s"), sites[0].run("HGET h f"), sites[0].run("TTL h")],
            ["v", "v", ":1800"]
        );
    }
}

#[test]
fn a_field_that_arrives_after_its_key_has_expired_is_never_visible() {
    let mut sites = [Site::new(0, 1), Site::new(1, 2)];
    sites[0].run("HSET k f v; EXPIRE k 2");
    heal(&mut sites, false);
    let [writer, reader] = &mut sites;
    writer.run("HSET k g w");
    reader.now += 5000;
    reader.tidy(u64::MAX);
    reader.receive(&writer.stream);
    assert_eq!(reader.run("EXISTS k"), ":0");
}

#[test]
fn a_later_set_replaces_an_extended_key_together_with_its_ttl() {
    // The first `SET` follows the old key's expiration. The second precedes it, and expires too.
    for (before_ms, after_ms, expected) in [(5000, 0, ["new", ":60"]), (100, 70_000, ["$-1", ":-2"])] {
        for by_copies in [false, true] {
            let mut sites = [Site::new(0, 1), Site::new(1, 2)];
            sites[0].run("SET k old EX 4");
            heal(&mut sites, false);
            sites[1].run("PERSIST k");
            for (wait_ms, line) in [(before_ms, "SET k new EX 60"), (after_ms, "DEL none")] {
                sites.iter_mut().for_each(|site| site.now += wait_ms);
                sites[0].tidy(u64::MAX);
                sites[0].run(line);
            }
            heal(&mut sites, by_copies);
            assert_eq!(["GET k", "TTL k"].map(|line| sites[1].run(line)), expected, "by copies: {by_copies}");
        }
    }
}

#[test]
fn the_later_fields_of_an_extended_key_stay_hidden_until_the_whole_key_is_back() {
    for by_copies in [false, true] {
        let mut sites = [Site::new(0, 1), Site::new(1, 2)];
        sites[0].run("HSET k f v; EXPIRE k 2");
        heal(&mut sites, false);
        let [writer, reader] = &mut sites;
        writer.run("EXPIRE k 60; HSET k g w");
        reader.writer.is_catching_up = true;
        reader.now += 5000;
        reader.tidy(u64::MAX);
        if by_copies {
            reader.merge(writer, writer.slots());
        } else {
            reader.receive(&writer.stream);
        }
        reader.tidy(u64::MAX);
        for line in ["PERSIST k", "HDEL k g", "HSETNX k g x", "COPY k other", "MOVE k 1", "HLEN k"] {
            assert_eq!(reader.run(line), ":0", "{line}, by copies: {by_copies}");
        }
        assert_eq!(reader.successor(usize::MAX).run("HLEN k"), ":0", "a replica hides the field too");
        reader.restart();
        heal(&mut sites, by_copies);
        assert_eq!(sites.each_mut().map(|site| site.run("HLEN k")), [":2", ":2"], "by copies: {by_copies}");
    }
}

#[test]
fn a_flush_removes_a_key_that_its_site_has_expired_and_the_other_site_has_extended() {
    let mut sites = [Site::new(0, 1), Site::new(1, 2)];
    sites[0].run("SET s v EX 2; HSET h f v; EXPIRE h 2; SADD t old; EXPIRE t 2");
    heal(&mut sites, false);
    sites[0].run("PERSIST s; PERSIST h; PERSIST t");
    sites[1].now += 5000;
    sites[1].tidy(u64::MAX);
    sites[1].run("FLUSHDB");
    sites[0].now = sites[1].now + 1;
    sites[0].run("SADD t later");
    heal(&mut sites, false);
    for site in &mut sites {
        assert_eq!(
            ["EXISTS s h", "SCARD t", "SISMEMBER t later"].map(|line| site.run(line)),
            [":0", ":1", ":1"]
        );
    }
}

#[test]
fn emptying_a_later_key_with_the_same_name_does_not_delete_an_extended_key() {
    for by_copies in [false, true] {
        let mut sites = [Site::new(0, 1), Site::new(1, 2)];
        sites[0].run("SADD k a b; EXPIRE k 2");
        heal(&mut sites, false);
        sites[0].run("PERSIST k");
        sites[1].now += 5000;
        sites[1].run("SADD k x");
        // Only the link towards the site that has extended the key is down.
        sites[1].writer.heard_ms = sites[1].now + 1;
        sites[1].run("SREM k x");
        heal(&mut sites, by_copies);
        assert_eq!(sites.each_mut().map(|site| site.run("SCARD k")), [":2", ":2"], "by copies: {by_copies}");
        assert!(sites[1].evict(b"k"));
        let [complete, cache] = &mut sites;
        cache.run("SADD k x; SREM k x");
        if by_copies {
            complete.merge(cache, cache.slots());
        } else {
            assert!(complete.receive(&cache.stream).is_empty());
        }
        assert_eq!(complete.run("SCARD k"), ":2", "by copies: {by_copies}");
    }
}

#[test]
fn a_resync_does_not_mistake_the_removal_of_a_counter_for_an_earlier_expiration() {
    let mut sites = [Site::new(0, 1), Site::new(1, 2)];
    sites[0].run("HSET k old v; EXPIRE k 2");
    heal(&mut sites, false);
    let [writer, remover] = &mut sites;
    writer.run("DEL k; HINCRBY k n 5; HSET k f v; EXPIRE k 60");
    remover.now += 5000;
    remover.tidy(u64::MAX);
    remover.receive(&writer.stream);
    assert_eq!(remover.run("HDEL k n"), ":1");
    writer.now = remover.now;
    heal(&mut sites, true);
    for site in &mut sites {
        assert_eq!(["HGET k n", "HGET k f"].map(|line| site.run(line)), ["$-1", "v"]);
    }
}

#[test]
fn the_expiration_of_a_hidden_type_does_not_restart_the_rescue_of_a_large_collection() {
    let (mut keeper, mut other) = (Site::new(0, 1), Site::new(1, 2));
    let fields: String = (0..10_000).map(|field| format!(" {field} v")).collect();
    keeper.run(&format!("HSET k{fields}; EXPIRE k 60"));
    other.run("SADD k member; EXPIRE k 2");
    other.now += 5000;
    other.tidy(u64::MAX);
    assert!(!keeper.receive(&other.stream).is_empty(), "the removal waits");
    while keeper.with(false, |site, ctx| site.continue_rescue(ctx, &SlotSet::all())).0 {}
    assert!(keeper.receive(&other.stream).is_empty(), "the removal applies after one rescue");
    assert_eq!(keeper.run("HLEN k"), ":10000");
}

#[test]
fn a_resync_keeps_an_extended_key_whose_ttl_was_replaced_on_a_later_key() {
    let mut sites = [Site::new(0, 1), Site::new(1, 2)];
    sites[0].run("HSET k user u; EXPIRE k 2");
    heal(&mut sites, false);
    let [keeper, other] = &mut sites;
    keeper.run("EXPIRE k 60");
    other.now += 5000;
    other.run("HSET k page p; EXPIRE k 60");
    keeper.now = other.now;
    keeper.run("EXPIRE k 60");
    other.receive(&keeper.stream);
    other.run("EXPIRE k 60");
    heal(&mut sites, true);
    assert_eq!(sites.each_mut().map(|site| site.run("HGET k user")), ["u", "u"]);
}

#[test]
fn a_counter_keeps_its_ttl_if_a_cache_has_extended_and_evicted_it() {
    let (mut complete, mut cache) = (Site::new(0, 1), Site::new(1, 2));
    cache.writer.policy = Policy::named("allkeys-random");
    complete.run("INCR k; EXPIRE k 60");
    cache.receive(&complete.stream);
    cache.run("INCR k; EXPIRE k 90");
    assert!(cache.evict(b"k"));
    complete.merge(&cache, cache.slots());
    assert_eq!(["GET k", "TTL k"].map(|line| complete.run(line)), ["1", ":60"]);
}

#[test]
fn emptying_the_later_members_of_an_extended_key_does_not_delete_the_rest() {
    for by_copies in [false, true] {
        let mut sites = [Site::new(0, 1), Site::new(1, 2)];
        sites[0].run("SADD k a; EXPIRE k 2");
        heal(&mut sites, false);
        let [keeper, other] = &mut sites;
        keeper.run("EXPIRE k 60; SADD k b");
        other.now += 5000;
        other.tidy(u64::MAX);
        other.receive(&keeper.stream);
        assert_eq!(other.run("SADD k x; SREM k b x"), ":2");
        keeper.now = other.now;
        heal(&mut sites, by_copies);
        assert_eq!(
            sites.each_mut().map(|site| site.run("SISMEMBER k a")),
            [":1", ":1"],
            "by copies: {by_copies}"
        );
    }
}

#[test]
fn a_resync_from_a_cache_removes_the_last_element_of_a_key_that_once_expired() {
    let mut sites = [Site::new(0, 1), Site::new(1, 2)];
    sites[0].run("SADD k old; EXPIRE k 2");
    heal(&mut sites, false);
    for site in &mut sites {
        site.now += 3_600_000;
        site.tidy(u64::MAX);
    }
    for member in ["a", "b"] {
        heal(&mut sites, false);
        sites[0].run(&format!("SADD k {member}; SET {{k}}other v"));
        heal(&mut sites, false);
        assert!(sites[1].evict(b"{k}other"));
        let [complete, cache] = &mut sites;
        cache.run(&format!("SREM k {member}"));
        complete.merge(cache, cache.slots());
        assert_eq!(["EXISTS k", "GET {k}other"].map(|line| complete.run(line)), [":0", "v"], "{member}");
        complete.run("DEL {k}other");
    }
}

#[test]
fn deleting_a_key_that_has_expired_here_removes_it_at_the_site_that_extended_it() {
    for by_copies in [false, true] {
        let mut sites = [Site::new(0, 1), Site::new(1, 2)];
        sites[0].run("SET s v EX 2; HSET h f v; EXPIRE h 2; INCR c; EXPIRE c 2; SET kept v EX 2");
        heal(&mut sites, false);
        sites[0].run("EXPIRE s 60; EXPIRE h 60; PERSIST c; PERSIST kept");
        sites[1].now += 5000;
        assert_eq!(sites[1].run("DEL s"), ":0");
        sites[1].tidy(u64::MAX);
        assert_eq!(sites[1].run("UNLINK h c"), ":0");
        heal(&mut sites, by_copies);
        for site in &mut sites {
            let found = ["EXISTS s h c", "EXISTS kept"].map(|line| site.run(line));
            assert_eq!(found, [":0", ":1"], "by copies: {by_copies}");
        }
    }
}

#[test]
fn the_deleted_fields_of_a_large_rescued_hash_are_removed_in_the_background() {
    let mut sites = [Site::new(0, 1), Site::new(1, 2)];
    (0..10_000).for_each(|field| _ = sites[0].run(&format!("HSET k {field} v")));
    sites[0].run("EXPIRE k 2");
    heal(&mut sites, false);
    let [keeper, deleter] = &mut sites;
    keeper.run("PERSIST k");
    deleter.now = keeper.now + 5000;
    deleter.tidy(u64::MAX);
    let finish =
        |site: &mut Site| while site.with(false, |it, ctx| it.continue_rescue(ctx, &SlotSet::all())).0 {};
    keeper.receive(&deleter.stream);
    finish(keeper);
    deleter.run("DEL k");
    keeper.now = deleter.now + 1;
    keeper.run("HSET k later v");
    assert!(!keeper.receive(&deleter.stream).is_empty(), "the deletion waits");
    *keeper = keeper.successor(usize::MAX);
    keeper.receive(&deleter.stream);
    finish(keeper);
    heal(&mut sites, false);
    assert_eq!(sites.each_mut().map(|site| site.run("HLEN k")), [":1", ":1"]);
}

#[test]
fn a_shorter_ttl_applies_at_all_sites_after_a_set_that_was_concurrent_with_an_expire() {
    let mut sites = [Site::new(0, 1), Site::new(1, 2)];
    sites[0].run("SET k old");
    heal(&mut sites, false);
    sites[1].run("SET k new");
    sites[0].now = sites[1].now;
    sites[0].run("EXPIRE k 600");
    heal(&mut sites, false);
    sites[0].run("EXPIRE k 100");
    heal(&mut sites, false);
    assert_eq!(sites.each_mut().map(|site| site.run("TTL k")), [":100", ":100"]);
}

#[test]
fn a_rescued_key_survives_a_cache_that_emptied_its_own_key_and_then_evicted_the_rescued_one() {
    let mut sites = [Site::new(0, 1), Site::new(1, 2)];
    sites[0].run("SADD k a b; EXPIRE k 2");
    heal(&mut sites, false);
    let [keeper, cache] = &mut sites;
    keeper.run("PERSIST k");
    cache.now += 5000;
    cache.tidy(u64::MAX);
    keeper.receive(&cache.stream);
    cache.run("SADD k x; SREM k x");
    cache.receive(&keeper.stream);
    assert!(cache.evict(b"k"));
    keeper.merge(cache, cache.slots());
    assert_eq!(keeper.run("SCARD k"), ":2");
}

#[test]
fn a_rescued_value_keeps_its_ttl_and_its_write_time_in_a_slot_migration() {
    for write in ["SET k v", "INCR k", "RPUSH k a", "SETRANGE k 3000000 v", "HSET k f v"] {
        let mut sites = [Site::new(0, 1), Site::new(1, 2)];
        sites[0].run(&format!("{write}; EXPIRE k 2"));
        heal(&mut sites, false);
        let [source, other] = &mut sites;
        source.run("EXPIRE k 600");
        other.now += 5000;
        other.tidy(u64::MAX);
        source.receive(&other.stream);

        let (slot, mut updates) = (source.keyspace.groups().slot(b"k"), Updates::default());
        updates.push_slot(&source.keyspace, slot);
        let mut migration = Migration::new(std::env::temp_dir());
        while migration.send(&mut source.keyspace, slot, &mut updates).is_some() {}
        let mut target = source.successor(0);
        target.apply_all(&updates);
        assert_eq!(target.run("TTL k"), ":600", "{write}");
        target.assert_same(source, write);
    }
}

mod slow {
    use super::*;

    #[test]
    fn a_key_that_one_site_has_expired_comes_back_from_the_site_that_extended_it() {
        for way in ["stream", "merge", "chunks"] {
            let (eu, us) = (site("eu", &[], 1), site("us", &[], 0));
            let (a, b) = (Master(eu.master(), 0), Master(us.master(), 0));
            run(
                a.0,
                "SET {t}string v; INCRBY {t}counter 5; HSET {t}hash f v; RPUSH {t}list a; SET {t}gone v",
            );
            let start = a.state().status.head.end;
            b.catch_up(a);
            let from = b.state().status.head.end;
            KEYS.iter().for_each(|key| _ = run(a.0, &format!("PEXPIRE {key} 1500")));
            b.follow(a, start);
            KEYS[..4].iter().for_each(|key| _ = run(a.0, &format!("PERSIST {key}")));
            run(a.0, "INCR {t}counter; HSET {t}hash g w");
            until("the keys expire without news from the other site", || b.0.info("expired_keys") == "5");
            match way {
                "stream" => assert!(a.follow(b, from).is_empty()),
                "merge" => _ = a.catch_up(b),
                _ => _ = merge(a, b, |_| true).unwrap(),
            }
            b.catch_up(a);
            a.catch_up(b);
            for node in [a.0, b.0] {
                let values: (String, u8, Option<u8>) =
                    node.run(&["MGET", KEYS[0], KEYS[1], KEYS[4]]).unwrap();
                assert_eq!(values, ("v".into(), 6, None), "{way}");
                let numbers = [["HLEN", KEYS[2]], ["LLEN", KEYS[3]], ["TTL", KEYS[2]]]
                    .map(|it| node.run::<i8>(&it).unwrap());
                assert_eq!(numbers, [2, 1, -1], "{way}");
            }
            until("the abandoned key has expired once", || a.0.info("expired_keys") == "1");
            wait_for_replica(a.0, &eu.nodes[1]);
            assert_eq!(run(&eu.nodes[1], "READONLY; HLEN {t}hash"), run(a.0, "HLEN {t}hash"), "{way}");
            assert_eq!(eu.nodes[1].report().keys, 4, "{way}");
        }
    }
}
