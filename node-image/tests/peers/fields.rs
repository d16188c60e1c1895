//! Hashes with expiring fields: replication through peers, and comparisons with the encodings and the memory usage of Redis.

use kv_testkit::peers;
use kv_testkit::wire::Wire;
use kv_testkit::{Process, Run, until};

const TIMES: &str = "HPEXPIRETIME hash FIELDS 4 a b c d";

#[test]
fn fields_that_expire_pass_through_a_node() {
    let peers = peers::all();
    let fit = |peer: &&peers::Peer| Wire::connect(&peer.start(&[])).run("HSETEX h FIELDS 1 f v") == ":1";
    let peers: Vec<_> = peers.iter().filter(fit).collect();
    for (first, last) in peers.iter().flat_map(|first| peers.iter().map(move |last| (first, last))) {
        let source = first.start(&["--repl-diskless-sync-delay", "0"]);
        let mut writer = Wire::connect(&source);
        writer.run("HSET hash a 1 b 2 c 3 d 4");
        writer.run("HPEXPIREAT hash 4102444800000 FIELDS 2 a b");
        (0..2000).for_each(|n| _ = writer.run(&format!("HSETEX large PXAT 410244480{n:04} FIELDS 1 f{n} v")));
        let node = source.start_replica(&[]);
        let leaf = last.start(&["--replicaof", "127.0.0.1", &node.port_text()]);
        until("the peer follows", || leaf.info("master_link_status") == "up");
        let mut readers = [Wire::connect(&node), Wire::connect(&leaf)];
        let mut agree = |writer: &mut Wire| {
            for line in
                [TIMES, "HLEN hash", "HGET hash b", "HLEN large", "HPEXPIRETIME large FIELDS 2 f0 f1999"]
            {
                until(line, || readers.iter_mut().all(|reader| reader.run(line) == writer.run(line)));
            }
        };
        agree(&mut writer);
        for line in ["HPERSIST hash FIELDS 1 a", "HINCRBYFLOAT hash b 0.5", "HGETEX hash EX 1000 FIELDS 1 c"]
        {
            writer.run(line);
        }
        writer.run("HPEXPIRE hash 1 FIELDS 1 d");
        until("the field is removed", || writer.run("HLEN hash") == ":3");
        agree(&mut writer);

        // From here on, the node is the master.
        let mut writer = Wire::connect(&node);
        for line in ["REPLICAOF NO ONE", "HINCRBYFLOAT hash b 1", "HSETEX hash EX 2000 FIELDS 1 d 5"] {
            writer.run(line);
        }
        writer.run("HPEXPIRE hash 1 FIELDS 1 a");
        until("the field is removed", || writer.run("HLEN hash") == ":3");
        agree(&mut writer);
    }
}

/// The peers that have a compact encoding for field TTLs.
fn compact_peers() -> impl Iterator<Item = peers::Peer> {
    peers::all().into_iter().filter(|peer| {
        let process = peer.start(&[]);
        let mut client = Wire::connect(&process);
        client.run("HSETEX h EX 1000 FIELDS 1 f v");
        client.run("OBJECT ENCODING h") == r#""listpackex""#
    })
}

#[test]
fn encodings_and_contents_are_those_of_redis() {
    const LIMITS: [&str; 4] = ["--hash-max-listpack-entries", "6", "--hash-max-listpack-value", "20"];
    let tiered = [&LIMITS[..], &kv_testkit::tiering::ALL_COLD].concat();
    for peer in compact_peers() {
        let servers = [peer.start(&LIMITS), Process::node(&LIMITS), Process::node(&tiered)];
        let (mut clients, mut random) = (servers.each_ref().map(Wire::connect), fastrand::Rng::with_seed(1));
        let mut history = Vec::new();
        for _ in 0..1500 {
            let (field, time) = (random.u8(..8), 4_102_444_800 + random.u64(..3).pow(20));
            let value = "7".repeat(match random.u8(..40) {
                0 => 5000,
                1 | 2 => 21,
                _ => random.usize(1..=20),
            });
            let set = format!("HSET h {field} {value}");
            // Redis also converts a hash if HEXPIRE finds no field, so the field is set first.
            let mut lines = match random.u8(..30) {
                0 => vec!["DEL h".to_owned()],
                1..6 => vec![format!("HDEL h {field}")],
                6..10 => vec![format!("HPERSIST h FIELDS 1 {field}")],
                10..14 => vec![set, format!("HEXPIREAT h {time} FIELDS 1 {field}")],
                14..18 => vec![format!("HSETEX h EXAT {time} FIELDS 1 {field} {value}")],
                18..22 => vec![format!("HSETEX h KEEPTTL FIELDS 1 {field} {value}")],
                _ => vec![set],
            };
            history.extend(lines.iter().map(|line| format!("{line:.60}")));
            let reads = [
                "OBJECT ENCODING h",
                "HLEN h",
                "HMGET h 0 1 2 3 4 5 6 7",
                "HEXPIRETIME h FIELDS 8 0 1 2 3 4 5 6 7",
            ];
            lines.extend(reads.map(String::from));
            for line in lines {
                let [theirs, ours @ ..] = clients.each_mut().map(|client| client.run(&line));
                let recent = &history[history.len().saturating_sub(12)..];
                assert_eq!(ours, [theirs.as_str(); 2], "{line:.60} after {recent:#?}");
            }
        }
    }
}

mod slow {
    use super::*;

    #[test]
    fn small_hashes_with_ttls_take_no_more_memory_than_in_redis() {
        const SESSIONS: &str = "
            redis.call('HSETEX', 'session:' .. i, 'EX', 86400, 'FIELDS', 6,
                'user', i, 'role', 'member', 'cart', i * 7, 'lang', 'en', 'seen', i * 3, 'step', 2)
            redis.call('HSETEX', 'device:' .. i, 'EX', 86400, 'FIELDS', 2, 'token', 't' .. i * 7919, 'seen', i)";
        const TOKENS: &str = "
            redis.call('HSET', 'user:' .. redis.sha1hex(i), 'token', string.rep('x', 100), 'name', i)
            redis.call('HEXPIRE', 'user:' .. redis.sha1hex(i), 86400, 'FIELDS', 1, 'token')";
        let growth = |server: Process, statements: &str| {
            let memory = || [server.info("used_memory").parse().unwrap(), server.resident()];
            let (before, mut connection) = (memory(), server.connect());
            let script = format!("for i = ARGV[1] * 1000, ARGV[1] * 1000 + 999 do {statements} end");
            (0..100).for_each(|batch| connection.run(&["EVAL", &script, "0", &batch.to_string()]).unwrap());
            let after = memory();
            [after[0] - before[0], after[1] - before[1]]
        };
        for peer in compact_peers() {
            for statements in [SESSIONS, TOKENS] {
                let (theirs, ours) =
                    (growth(peer.start(&[]), statements), growth(Process::node(&[]), statements));
                assert!(
                    ours[0] <= theirs[0] && ours[1] <= theirs[1],
                    "{ours:?} and {theirs:?} bytes for {statements}"
                );
            }
        }
    }
}
