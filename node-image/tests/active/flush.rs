//! Tests that a flush at one site removes what that site has seen, at all sites.

use super::large::wait_for_replica;
use super::link::Master;
use super::nodes::{run, site};
use super::site::{Site, heal, pair};

#[test]
fn a_flush_reaches_the_replica_and_the_other_site_but_spares_other_databases_and_unseen_writes() {
    let args = ["--cluster-databases", "16"];
    let (eu, us) = (site("eu", &args, 0), site("us", &args, 1));
    let (a, b) = (Master(eu.master(), 0), Master(us.master(), 0));
    run(a.0, "SET s v; HSET h f v; RPUSH l a; INCRBY n 5; SELECT 9; SET s nine");
    b.catch_up(a);
    run(a.0, "SET unseen v; INCR n");
    let () = b.0.run(&["FLUSHDB"]).unwrap();
    a.catch_up(b);
    b.catch_up(a);
    wait_for_replica(b.0, &us.nodes[1]);
    assert_eq!([a.0, b.0, &us.nodes[1]].map(|node| node.report().keys), [3; 3]);
    assert_eq!(a.0.run::<(String, u8)>(&["MGET", "unseen", "n"]).unwrap(), ("v".into(), 1));
    run(a.0, "MULTI; FLUSHALL ASYNC; SET after v; EXEC");
    b.catch_up(a);
    assert_eq!([a.0, b.0].map(|node| node.report().keys), [1; 2]);
}

#[test]
fn a_flush_removes_the_keys_that_its_site_has_evicted() {
    let mut sites = [Site::new(0, 1), Site::new(1, 2)];
    sites[1].run("SET s v; HSET h f v");
    heal(&mut sites, false);
    assert!(sites[0].evict(b"s") && sites[0].evict(b"h"));
    sites[0].run("FLUSHDB");
    sites[0] = sites[0].successor(usize::MAX);
    kv_data::active::forget_tombstones(&mut sites[0].keyspace, u64::MAX, usize::MAX);
    let (to, from) = pair(&mut sites, 1, 0);
    let behind = to.receive(&from.stream);
    to.merge(from, behind);
    assert!(to.keyspace.is_empty());
}

#[test]
fn repeated_flushes_leave_one_tombstone_per_slot() {
    let mut sites = [Site::new(0, 1), Site::new(1, 2)];
    for _ in 0..3 {
        sites[0].run("SET k v; FLUSHALL");
        heal(&mut sites, false);
    }
    let [first, second] = sites.map(|site| kv_data::active::tombstones_memory(&site.keyspace));
    assert_eq!((first, second), (16, 16));
}
