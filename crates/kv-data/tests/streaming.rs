//! A streamed reply equals the reply that the command would have written immediately, whatever is written meanwhile.

#![cfg(test)]

use fastrand::Rng;
use kv_data::command::{Args, Ctx, Effects, LongReply, Settings, row};
use kv_data::keyspace::Keyspace;
use kv_data::resp::{Protocol, Reply};
use kv_data::value::Step;

const ELEMENTS: usize = 6000;

struct Node {
    keyspace: Keyspace,
    protocol: Protocol,
    random: Rng,
}

impl Node {
    fn run(&mut self, line: &str, is_part: bool) -> (Vec<u8>, Option<Box<LongReply>>) {
        let words: Vec<_> = line.split(' ').map(str::as_bytes).collect();
        let (mut out, mut effects) = (Vec::new(), Effects::streaming(|_, _| Ok(())));
        let ctx = &mut Ctx {
            keyspace: &mut self.keyspace,
            db: 0,
            now: 1000,
            reply: Reply::new(&mut out, self.protocol),
            effects: &mut effects,
            random: &mut self.random,
            settings: &Settings {
                max_bulk: 1 << 30,
                cluster_enabled: false,
                databases: 2,
                obeys: false,
                is_part,
            },
        };
        // A random write may refer to an element that no longer exists.
        let _ = (row::find(words[0]).unwrap().spec.handler)(ctx, Args::new(&words));
        (out, effects.take_rest())
    }

    /// Runs a command with `#` replaced by `n`, `@` by element `n`, and `?` by a random number.
    fn write(&mut self, template: &str, n: usize) {
        let element = format!("{n}{}", "x".repeat(if n.is_multiple_of(499) { 70_000 } else { n % 700 }));
        let line = template.replace('#', &n.to_string()).replace('?', &self.random.u16(..3000).to_string());
        self.run(&line.replace('@', &element), false);
    }
}

/// The header and the elements of a reply. The elements of a hash or set are sorted.
fn normalized<'a>(read: &str, reply: &'a [u8]) -> Vec<Vec<&'a str>> {
    let lines: Vec<_> = str::from_utf8(reply).unwrap().lines().collect();
    let mut elements: Vec<_> =
        lines.rchunks(if read.starts_with("HGETALL") { 4 } else { 2 }).map(Vec::from).collect();
    if read.starts_with(['H', 'S']) {
        elements.sort_unstable();
    }
    elements
}

/// Streams all `reads` concurrently, with random `writes` between their steps. Each list is separated by commas.
fn check(fill: &str, reads: &str, writes: &str) {
    let writes: Vec<_> = writes.split(", ").collect();
    let upheavals: [fn(&mut Node, &[&str]); 7] = [
        |_, _| {},
        |node, _| node.write("UNLINK k", 0),
        |node, _| node.write("RENAME k l", 0),
        |node, _| node.keyspace.flush_all(true),
        |node, _| assert!(node.keyspace.swap_databases(0, 1)),
        // The first write removes an element, and the second adds one.
        |node, writes| (50..ELEMENTS).for_each(|n| node.write(writes[0], n)),
        |node, writes| (ELEMENTS..3 * ELEMENTS).for_each(|n| node.write(writes[1], n)),
    ];
    let rounds = if std::env::var_os("KV_TEST_LONG").is_some() { 10 } else { 1 };
    for (upheaval, seed) in upheavals.repeat(rounds).into_iter().zip(0..) {
        let protocol = if seed % 2 == 0 { Protocol::Resp2 } else { Protocol::Resp3 };
        let node = &mut Node { keyspace: Keyspace::new(2), protocol, random: Rng::with_seed(seed) };
        (0..ELEMENTS).for_each(|n| node.write(fill, n));
        let mut readers = Vec::new();
        for read in reads.split(", ") {
            let (expected, (out, rest)) = (node.run(read, true).0, node.run(read, false));
            assert!(rest.is_some(), "{read:.40} is not streamed");
            readers.push((read, expected, out, rest));
        }
        for step in 0.. {
            for (.., out, rest) in &mut readers {
                let before = out.len();
                rest.take_if(|rest| {
                    rest.advance(Some(&node.keyspace), &mut Reply::new(out, protocol)).unwrap() == Step::Done
                });
                assert!(out.len() - before < 40_000, "long elements are split");
            }
            if readers.iter().all(|(.., rest)| rest.is_none()) {
                break;
            } else if step == 40 {
                upheaval(node, &writes);
            }
            for _ in 0..if step < 200 { 5 } else { 0 } {
                let (write, n) = (node.random.choice(&writes).unwrap(), node.random.usize(..ELEMENTS + 500));
                node.write(write, n);
            }
        }
        for (read, expected, out, _) in readers {
            assert!(normalized(read, &expected) == normalized(read, &out), "{read:.40} with seed {seed}");
        }
    }
}

#[test]
fn hashes() {
    check(
        "HSET k # @",
        "HGETALL k, HKEYS k, HVALS k",
        "HDEL k #, HSET k # ?, HSET k ? @, HEXPIRE k ? FIELDS 1 #",
    );
}

#[test]
fn sets() {
    check("SADD k @", "SMEMBERS k", "SREM k @, SADD k @, SPOP k 3");
}

#[test]
fn lists() {
    let writes =
        "RPOP k, LPUSH k @, RPUSH k #, LPOP k 3, LSET k ? @, LINSERT k AFTER @ @, LREM k 0 @, LTRIM k 2 -3";
    check("RPUSH k @", "LRANGE k 0 -1, LRANGE k 1001 -1002", writes);
}

#[test]
fn lists_with_removals_from_many_chunks() {
    let long = "y".repeat(900);
    let writes = format!(
        "RPOP k, LPUSH k @, LSET k ? @, LREM k 40 {long}, LREM k -40 {long}, LREM k -9 a, LREM k 9 a"
    );
    check(&format!("RPUSH k @ {long} a"), "LRANGE k 0 -1, LRANGE k 1001 -1002", &writes);
}

#[test]
fn sorted_sets() {
    let reads = "ZRANGE k 0 -1 WITHSCORES, ZREVRANGE k 500 -500 WITHSCORES, ZRANGEBYSCORE k 500 2500";
    check("ZADD k ? @", reads, "ZREM k @, ZADD k ? @, ZINCRBY k 1 @, ZINCRBY k -1 @, ZPOPMIN k, ZPOPMAX k 2");
}

#[test]
fn streams() {
    let reads =
        "XRANGE k - +, XREVRANGE k + - COUNT 4000, XRANGE k 1-77 + COUNT 4000, XREVRANGE k 1-5000 (1-100";
    check("XADD k 1-# f @ g ?", reads, "XDEL k 1-#, XADD k * f @, XTRIM k MINID 1-?");
}

#[test]
fn one_string() {
    check("APPEND k @", "GET k, GETRANGE k 1000 -1000", "SETRANGE k #00 ?, APPEND k #, SETBIT k #000 1");
}

#[test]
fn many_strings() {
    let keys: Vec<_> = (0..ELEMENTS + 10).chain(0..1000).map(|n| n.to_string()).collect();
    check("SET # @", &format!("MGET {}", keys.join(" ")), "DEL #, SET ? @, APPEND # ?, SETRANGE # 1 ?");
}
