//! A shard that has keys before it joins an active-active site.

use kv_crdt::note::Note;
use kv_data::active::is_converting;
use kv_protocol::backup::orders::Problem;
use kv_testkit::content::{assert_same, content};
use kv_testkit::shard::{Shard, accept, config, send_map};
use kv_testkit::{Process, until};

use super::link::{Master, join};
use super::nodes::{DATABASES, FILL, run, site};
use super::site::Site;

/// Asks a master to convert its keys. Returns the reason and the message while it cannot replicate.
fn convert(node: &Process, are_peers_empty: bool) -> Option<String> {
    let text: String =
        Master(node, 0).query("KV SITE CONVERT", &[are_peers_empty.to_string().as_bytes()]).unwrap();
    let problem: Option<Problem> = serde_json::from_str(&text).unwrap();
    problem.map(|Problem { reason, message }| format!("{reason}: {message}"))
}

/// Starts an ordinary shard with a replica, fills it, and then assigns it to site `eu`.
fn filled(lines: &str) -> Shard {
    let shard = Shard::with(&[&DATABASES[..], &["--enable-debug-command", "yes"]].concat(), 1, |_| ());
    run(shard.master(), lines);
    let large = "for n = 1, 700 do redis.call('HSET', '{l}h', n, n) redis.call('SADD', '{l}s', 'm' .. n) \
                 redis.call('ZADD', '{l}z', n, n) redis.call('RPUSH', '{l}l', n) end redis.call('EXPIRE', '{l}h', 9000)";
    let () = shard.master().run(&["EVAL", large, "1", "{l}"]).unwrap();
    shard.nodes.iter().for_each(|node| join(node, "eu"));
    shard
}

fn await_replica(shard: &Shard) {
    let offset = |node: &Process| node.info("master_repl_offset").parse::<u64>().unwrap();
    let end = offset(shard.master());
    until("the replica has all", || offset(&shard.nodes[1]) >= end);
}

#[test]
fn existing_keys_reach_an_empty_site_and_merge_with_its_writes() {
    let (eu, us) =
        (filled(&format!("HSET ttl f v; HEXPIRE ttl 9000 FIELDS 1 f; {FILL}")), site("us", &DATABASES, 0));
    let (a, b) = (Master(eu.master(), 0), Master(us.master(), 0));
    assert!(convert(a.0, false).unwrap().starts_with("NotEmpty: "));
    assert!(convert(a.0, true).unwrap().contains("HPERSIST") && !a.state().is_active);
    run(a.0, "HPERSIST ttl FIELDS 1 f");
    let before = content(a.0);
    until("the conversion", || convert(a.0, true).is_none());
    assert!(a.state().is_active && !a.state().awaits_peers);
    b.catch_up(a);
    await_replica(&eu);
    [a.0, &eu.nodes[1], b.0].iter().for_each(|node| assert_same(&content(node), &before, "converted keys"));

    run(a.0, "INCR n; HDEL {l}h 1; RPOP {l}l");
    run(b.0, "INCR n; HDEL {l}h 2; DEL z");
    (0..2).for_each(|_| _ = (a.catch_up(b), b.catch_up(a)));
    assert_same(&content(b.0), &content(a.0), "the other site");
    assert_eq!([run(b.0, "INCR n"), run(b.0, "HLEN {l}h"), run(b.0, "LLEN {l}l")], [":8", ":698", ":699"]);
}

#[test]
fn a_conversion_that_lacks_memory_allows_writes_and_continues_after_a_failover() {
    const CHANGES: &str = "DEL {l}s x; HDEL {l}h 1; LPOP l; PERSIST z; SREM e a b; EXPIRE s 9000; RENAME {l}z {l}moved; GETDEL t";
    let lines = format!("{FILL}; SELECT 0; DEBUG SET-ACTIVE-EXPIRE 0; SET short v PX 1");
    let (eu, us, plain) = (filled(&lines), site("us", &DATABASES, 0), filled(&lines));
    let (master, replica) = (eu.master(), &eu.nodes[1]);
    run(master, "CONFIG SET maxmemory 1");
    until("the stall", || convert(master, true).is_some_and(|text| text.starts_with("NoRoomForData: ")));
    [master, plain.master()]
        .iter()
        .for_each(|node| _ = run(node, &format!("{CHANGES}; DEBUG SET-ACTIVE-EXPIRE 1")));
    until("the expiration", || {
        master.info("expired_keys") == "1" && plain.master().info("expired_keys") == "1"
    });
    await_replica(&eu);
    let keys = |node: &Process| node.report().keys;
    assert_eq!([keys(master), keys(replica)], [keys(plain.master()); 2]);
    let expected = content(master);
    assert_same(&content(replica), &expected, "the replica");

    let next = config(2, replica, &[]);
    accept(replica, &next).unwrap();
    send_map(&[replica], &next);
    until("the conversion", || Master(replica, 0).state().is_active);
    Master(us.master(), 0).catch_up(Master(replica, 0));
    assert_same(&content(us.master()), &expected, "the other site");
}

/// A site with the keys that `lines` create, none of which has been converted.
fn converting(lines: &str, seed: u64) -> Site {
    let mut site = Site::new(0, seed);
    site.run(lines);
    [Note::Leave, Note::Converting(true), Note::Upgraded(true)]
        .iter()
        .for_each(|it| site.apply(b"", &it.to_update()));
    site
}

mod slow {
    use super::*;

    #[test]
    fn writes_restarts_and_failovers_can_happen_at_any_point_of_a_conversion() {
        const WRITES: [&str; 14] = [
            "HDEL h 5",
            "HINCRBY h 6 1",
            "SPOP s",
            "DEL s",
            "SET h v",
            "RENAME s h",
            "COPY z s REPLACE",
            "ZPOPMIN z",
            "EXPIRE h 9000",
            "PEXPIRE z 1",
            "INCR n",
            "SET n 1 NX",
            "LPOP l",
            "SUNIONSTORE l s",
        ];
        let members =
            |pattern: &str| (0..600).map(|n| pattern.replace('#', &n.to_string())).collect::<String>();
        let lines = format!(
            "HSET h{0}; ZADD z{0}; SADD s{1}; EXPIRE s 9000; SET n 7; RPUSH l a b",
            members(" # #"),
            members(" m#")
        );
        for seed in 0..20 {
            let (mut site, mut random) = (converting(&lines, seed), fastrand::Rng::with_seed(seed));
            let step = |site: &mut Site| site.with(false, |writer, ctx| writer.continue_conversion(ctx)).0;
            while step(&mut site) {
                match random.u8(..12) {
                    0..3 => _ = site.run(random.choice(WRITES).unwrap()),
                    3 => site.tidy(site.now),
                    4 if random.bool() => site.restart(),
                    5 if random.u8(..4) == 0 => {
                        let next = site.successor(usize::MAX);
                        next.assert_same(&site, &format!("the replica of seed {seed}"));
                        site = next;
                    }
                    _ => {}
                }
            }
            assert!(is_converting(&site.keyspace));
            site.successor(usize::MAX).assert_same(&site, &format!("the replica of seed {seed}"));
            let mut other = Site::new(1, seed);
            other.merge(&site, site.slots());
            other.assert_same(&site, &format!("the other site of seed {seed}"));
        }
    }
}
