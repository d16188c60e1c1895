//! Differential testing: random requests must produce the same replies and data through a three-shard proxy
//! as on a single node. Requests that the proxy legitimately rejects are not sent to the node, so matching
//! data also proves that they had no effect.
//!
//! `SEED` replays a failure, and `KV_PROXY_COMMANDS` sets the number of requests.

mod refusals;
mod requests;

use std::collections::BTreeMap;
use std::io::{BufReader, Write};
use std::net::TcpStream;

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::{Programs, Result, patient_manifest};
use kv_e2e::peer::servers::{Program, Server};
use kv_e2e::scenario::{SETTLE_WITHIN, Size, settled};
use kv_testkit::commands::reply::Reply;
use kv_testkit::short_or_long;
use requests::{CALL, COUNT_AND_CALL, LIBRARY, Request, Requests, Words, name, words};
use serde_json::json;

/// Requests between two comparisons of all data.
const ROUND: usize = 10_000;

/// Number of databases that requests use.
const DATABASES: usize = 6;

/// The comparison ends at this number of differences.
const DIFFERENCES: usize = 20;

/// Name prefixes of the `@read` and `@write` commands that are skipped, because they are server-to-server
/// commands or use no keys.
const LEFT_OUT: [&str; 6] = ["crdt", "migrate", "restore-asking", "cluster", "function|", "lolwut"];

fn number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().expect(variable))
}

fn bytes(reply: &Reply) -> Vec<u8> {
    let Reply::Bulk(bytes) = reply else { panic!("{reply:?} is no string") };
    bytes.clone()
}

fn items(reply: Reply) -> Vec<Reply> {
    let Reply::Array(_, items) = reply else { panic!("{reply:?} is no list") };
    items
}

struct Connection(BufReader<TcpStream>);

impl Connection {
    fn open(address: &str, protocol: &str) -> Self {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(SETTLE_WITHIN)).unwrap();
        stream.set_nodelay(true).unwrap();
        let mut connection = Self(BufReader::new(stream));
        connection.query(words(&["HELLO", protocol]));
        connection
    }

    fn pipeline<'a>(&mut self, commands: impl Iterator<Item = &'a Words>) -> Vec<Reply> {
        let mut pipeline = redis::pipe();
        for command in commands {
            pipeline.add_command(redis::Cmd::new().arg(command).to_owned());
        }
        self.0.get_mut().write_all(&pipeline.get_packed_pipeline()).unwrap();
        (0..pipeline.len()).map(|_| Reply::read(&mut self.0)).collect()
    }

    fn query(&mut self, command: Words) -> Reply {
        self.pipeline([&command].into_iter()).remove(0)
    }

    /// The keys of a whole scan, in order.
    fn scan(&mut self) -> Words {
        let (mut cursor, mut keys) = (b"0".to_vec(), Vec::new());
        loop {
            let mut page = items(self.query(vec![b"SCAN".into(), cursor, b"COUNT".into(), b"50".into()]));
            keys.extend(items(page.remove(1)).iter().map(bytes));
            cursor = bytes(&page[0]);
            if cursor == b"0" {
                keys.sort();
                return keys;
            }
        }
    }
}

/// A pair of matching clients, connected to the proxy and to the single reference node.
struct Twins {
    proxy: Connection,
    single: Connection,
}

/// A request, the proxy's reply, and the substitute to send to the single node if the proxy rejected it.
struct Exchange {
    request: Request,
    reply: Reply,
    instead: Option<Words>,
}

struct Comparison {
    /// Used to look up the keys of commands.
    oracle: Connection,
    refused: BTreeMap<&'static str, usize>,
    differences: Vec<String>,
}

impl Comparison {
    /// Runs requests on both sides, and returns the proxy's replies. Flushes both sides if their replies differ.
    fn run(&mut self, twins: &mut Twins, requests: &[Request]) -> Vec<Reply> {
        let (before, replies) =
            (self.differences.len(), twins.proxy.pipeline(requests.iter().map(|it| &it.sent)));
        let pairs = requests.iter().cloned().zip(replies.clone());
        let mut exchanges: Vec<_> =
            pairs.map(|(request, reply)| Exchange { request, reply, instead: None }).collect();
        let mut steps = Vec::new();
        let mut rest = exchanges.as_mut_slice();
        while !rest.is_empty() {
            let ends = |it: &Exchange| ["EXEC", "DISCARD"].contains(&name(&it.request.sent));
            let is_transaction = ["WATCH", "MULTI"].contains(&name(&rest[0].request.sent));
            let length = if is_transaction { rest.iter().position(ends).unwrap() + 1 } else { 1 };
            let step = rest.split_off_mut(..length).unwrap();
            self.leave_out_refused(step);
            steps.push(&*step);
        }
        let sent = steps.iter().copied().flatten().map(|it| it.instead.as_ref().unwrap_or(&it.request.sent));
        let mut expected = twins.single.pipeline(sent).into_iter();
        for step in steps {
            let expected: Vec<_> = expected.by_ref().take(step.len()).collect();
            if self.differences.len() == before {
                self.compare(step, &expected);
            }
        }
        if self.differences.len() > before {
            for connection in [&mut twins.proxy, &mut twins.single] {
                connection.pipeline([words(&["FLUSHALL"]), words(&["SELECT", "0"])].iter());
            }
        }
        replies
    }

    /// Removes the rejected parts of a request or transaction before it is sent to the single node.
    fn leave_out_refused(&mut self, step: &mut [Exchange]) {
        let together: Vec<_> = step.iter().map(|it| it.request.clone()).filter(|_| step.len() > 1).collect();
        let last = step.len() - 1;
        let (results, mut is_aborted) = (results(step, &step[last].reply), false);
        for (index, exchange) in step.iter_mut().enumerate() {
            let reply = results.get(&index).unwrap_or(&exchange.reply);
            let Some(kind) = refusals::kind(reply) else { continue };
            *self.refused.entry(kind).or_default() += 1;
            let request = &exchange.request;
            if !refusals::is_allowed(kind, request, &together, &mut self.oracle) {
                self.differences.push(format!("{request:?}\n  is refused: {reply:?}\n  in: {together:?}"));
            }
            is_aborted |= last > 0 && !results.contains_key(&index);
            let has_counted = request.sent.get(1).is_some_and(|text| text == COUNT_AND_CALL.as_bytes())
                && !["CROSSSLOT", "made no changes"].iter().any(|text| format!("{reply:?}").contains(text));
            exchange.instead = Some(if has_counted {
                vec![b"INCR".into(), request.sent[3].clone()]
            } else {
                words(&["PING"])
            });
        }
        if is_aborted {
            let end = &step[last];
            if name(&end.request.sent) == "EXEC" && !end.reply.is_error() {
                self.differences
                    .push(format!("{together:?}\n  has run in spite of a refusal: {:?}", end.reply));
            }
            for exchange in step.iter_mut().skip_while(|it| name(&it.request.sent) != "MULTI") {
                exchange.instead = Some(words(&["UNWATCH"]));
            }
        }
    }

    fn compare(&mut self, step: &[Exchange], expected: &[Reply]) {
        let last = step.len() - 1;
        let (ours, theirs) = (results(step, &step[last].reply), results(step, &expected[last]));
        for (index, exchange) in step.iter().enumerate().filter(|(_, it)| it.instead.is_none()) {
            let (reply, expected) = match (ours.get(&index), theirs.get(&index)) {
                (Some(reply), Some(expected)) => (reply, expected),
                _ if index == last && !ours.is_empty() && ours.len() == theirs.len() => continue,
                _ => (&exchange.reply, &expected[index]),
            };
            if !agree(&exchange.request, reply, expected) {
                let together: Vec<_> = step.iter().map(|it| &it.request).collect();
                let request = &exchange.request;
                self.differences.push(format!(
                    "{request:?}\n   proxy: {reply:?}\n  single: {expected:?}\n  in: {together:?}"
                ));
            }
        }
    }

    /// Compares the keys, values and expiration times in all databases.
    fn compare_data(&mut self, twins: &mut Twins) {
        for db in (0..DATABASES).rev() {
            self.run(twins, &[Request::of(&["SELECT", &db.to_string()]), Request::of(&["KEYS", "*"])]);
            let keys = twins.proxy.scan();
            assert_eq!(keys, twins.single.scan(), "the keys of database {db}");
            let with_key = |key: &Vec<u8>, text: &str| {
                Request::from(
                    text.split(' ')
                        .map(|word| if word == "$" { key.clone() } else { word.into() })
                        .collect::<Words>(),
                )
            };
            for key in &keys {
                let kind =
                    self.run(twins, &[with_key(key, "TYPE $"), with_key(key, "PEXPIRETIME $")]).remove(0);
                let read = match format!("{kind:?}").as_str() {
                    "+list" => "LRANGE $ 0 -1",
                    "+hash" => "HGETALL $",
                    "+set" => "SMEMBERS $",
                    "+zset" => "ZRANGE $ 0 -1 WITHSCORES",
                    "+stream" => "XINFO STREAM $ FULL COUNT 0",
                    "+string" => "GET $",
                    "+ReJSON-RL" => "JSON.GET $",
                    _ => "BF.INFO $",
                };
                self.run(twins, &[with_key(key, read)]);
            }
        }
    }
}

/// The results in a reply to `EXEC`, by the index of their request. Empty if the transaction has not run.
fn results(step: &[Exchange], exec: &Reply) -> BTreeMap<usize, Reply> {
    match (step.iter().position(|it| name(&it.request.sent) == "MULTI"), exec) {
        (Some(multi), Reply::Array(_, results)) => (multi + 1..).zip(results.iter().cloned()).collect(),
        _ => BTreeMap::new(),
    }
}

/// Whether two replies are equivalent. Ignores order, cursors, randomness, times and sizes where two
/// standalone servers would also differ.
fn agree(request: &Request, ours: &Reply, theirs: &Reply) -> bool {
    let (command, name) = (&request.inner, name(&request.inner));
    if ours == theirs || ours.is_error() || theirs.is_error() {
        return ours == theirs;
    }
    let kind = |reply: &Reply| format!("{reply:?}").chars().next();
    match name {
        "DUMP" | "MEMORY" => kind(ours) == kind(theirs),
        _ if name.ends_with("TTL") || name.ends_with("EXPIRETIME") => {
            is_about(ours, theirs, if name.trim_start_matches('H').starts_with('P') { 600_000 } else { 600 })
        }
        _ if name.ends_with("SCAN")
            && (ours.is_partial_scan()
                || theirs.is_partial_scan()
                || command[usize::from(name != "SCAN") + 1] != b"0") =>
        {
            true
        }
        // SORT results are ordered, unless they come unsorted from a set.
        "SORT" if !command.contains(&b"BY".to_vec()) => false,
        _ => ours.clone().comparable(name, command, true) == theirs.clone().comparable(name, command, true),
    }
}

/// Whether the times in two replies differ by at most `margin`.
fn is_about(ours: &Reply, theirs: &Reply, margin: u64) -> bool {
    let time = |line: &str| line.strip_prefix(':').and_then(|digits| digits.parse::<u64>().ok());
    match (ours, theirs) {
        (Reply::Array(_, these), Reply::Array(_, those)) if these.len() == those.len() => {
            these.iter().zip(those).all(|(ours, theirs)| is_about(ours, theirs, margin))
        }
        (Reply::Line(this), Reply::Line(that)) if this != that => {
            time(this).zip(time(that)).is_some_and(|(this, that)| this.abs_diff(that) <= margin)
        }
        _ => ours == theirs,
    }
}

fn compare(proxy: &str, single: &str) {
    let (seed, count) =
        (number("SEED", 1), number("KV_PROXY_COMMANDS", short_or_long(10_000, 1_000_000)) as usize);
    let open = |protocol| Twins {
        proxy: Connection::open(proxy, protocol),
        single: Connection::open(single, protocol),
    };
    let mut clients = ["2", "3"].map(open);
    let oracle = Connection::open(single, "2");
    let mut comparison = Comparison { oracle, refused: BTreeMap::new(), differences: Vec::new() };
    let setup: [&[&str]; 4] = [
        &["SCRIPT", "LOAD", CALL],
        &["RPUSH", "l1", "a", "b"],
        &["DUMP", "l1"],
        &["FUNCTION", "LOAD", LIBRARY],
    ];
    let replies = comparison.run(&mut clients[0], &setup.map(Request::of));
    let mut requests =
        Requests::new(seed, String::from_utf8(bytes(&replies[0])).unwrap(), bytes(&replies[2]));

    let mut done = 0;
    while done < count && comparison.differences.len() < DIFFERENCES {
        let (pipeline, twins) = (requests.pipeline(), &mut clients[done % 2]);
        comparison.run(twins, &pipeline);
        done += pipeline.len();
        if done % ROUND < pipeline.len() || done >= count {
            comparison.compare_data(twins);
        }
    }
    println!("SEED={seed}: {done} requests; refused: {:?}", comparison.refused);
    assert!(comparison.differences.is_empty(), "SEED={seed}:\n{}", comparison.differences.join("\n"));

    let on_data = ["read", "write"]
        .map(|it| comparison.oracle.query(words(&["COMMAND", "LIST", "FILTERBY", "ACLCAT", it])));
    let names = on_data.into_iter().flat_map(items).map(|name| String::from_utf8(bytes(&name)).unwrap());
    let is_missing =
        |name: &String| !requests.drawn.contains(name) && !LEFT_OUT.iter().any(|it| name.starts_with(it));
    assert_eq!(names.filter(is_missing).collect::<Vec<_>>(), [""; 0], "commands without a template");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_shards_answer_random_requests_as_one_node_does() -> Result<()> {
    refusals::check_docs();
    let spec = json!({"config": {"bf.bloom-use-random-seed": "no"}, "keyGroups": [{"prefix": requests::GROUP}], "proxy": {}});
    let local = Local::up(&patient_manifest("random", 3, 0, &spec)).await?;
    let program = Program::new(Programs::find()?.path("kv-node"))?.everywhere();
    let single = Server::start_with(&program, &["--bf.bloom-use-random-seed", "no"])?;
    settled(&local, Size { shards: 3, nodes: 1 }).await?;
    let proxy = local.proxy().await?;
    tokio::task::block_in_place(|| compare(&proxy, &single.address.to_string()));
    Ok(())
}
