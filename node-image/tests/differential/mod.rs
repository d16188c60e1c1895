//! Runs random commands on both a real Redis or Valkey and our command table. The replies must match, except
//! as listed in `commands/known.rs`. Replicated effects are applied to a second keyspace, which must end up
//! with the same data.
//!
//! | variable | meaning |
//! |---|---|
//! | `SEED` | replays a failure, using the seed that it printed |
//! | `KV_DIFFERENTIAL_COMMANDS` | number of commands per protocol |
//! | `KV_DIFFERENTIAL_SERVER` | binary to use instead of `redis-server` |
//! | `KV_DIFFERENTIAL_NODE` | `kv-node` binary to test instead of the table; skips replication checks |
//! | `KV_TEST_ALL_COLD` | makes that node spill values to disk after each command |
//! | `KV_DIFFERENTIAL_SKIP` | comma-separated commands to skip |

mod redis;

use std::collections::{BTreeMap, VecDeque};
use std::time::{SystemTime, UNIX_EPOCH};

use kv_data::command::ROWS;
use kv_data::command::row::Need;
use kv_node::command::{Args, Flags, Handler, table};
use kv_node::keyspace::ExpiryMode;
use kv_node::resp::Protocol;
use kv_node::value::Limits;
use kv_testkit::commands::generate::{ANY, Generator};
use kv_testkit::commands::reply::Reply;
use kv_testkit::tiering::{ALL_COLD, IN_PARTS};
use proptest::prelude::*;

use crate::commands::content::{contents, of_key};
use crate::commands::known::{self, Kind};
use crate::commands::node::{Node, words};
use redis::{BLOCK_ENTRIES, Redis};

type Argv = Vec<Vec<u8>>;

/// Number of commands between full data comparisons with Redis.
const ROUND: usize = 2000;

/// Maximum batch size. After each batch, all data is compared with the replica.
const BATCH: usize = 50;

/// How many earlier commands are kept, and how many of those on the same keys are printed with a difference.
const HISTORY: (usize, usize) = (2000, 8);

/// The comparison stops after this many distinct kinds of difference.
const DIFFERENCES: usize = 60;

fn number(variable: &str, default: u64) -> u64 {
    match std::env::var(variable) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{variable} must be a number, not {text:?}")),
        Err(_) => default,
    }
}

/// Unix time in milliseconds.
fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

fn argv(words: &[&str]) -> Vec<Vec<u8>> {
    words.iter().map(|word| word.as_bytes().to_vec()).collect()
}

/// The last argument, if it is a number.
fn addend(command: &[Vec<u8>]) -> f64 {
    let text = command.last().and_then(|arg| std::str::from_utf8(arg).ok());
    text.and_then(|text| text.parse().ok()).unwrap_or(0.0)
}

fn name_of(command: &Argv) -> &str {
    std::str::from_utf8(&command[0]).unwrap()
}

/// The implementation under test.
enum Subject {
    /// The command table, and its replica.
    Table(Box<[Node; 2]>),
    Program(Redis),
}

impl Subject {
    fn new(protocol: Protocol, seed: u64) -> Self {
        if let Ok(program) = std::env::var("KV_DIFFERENTIAL_NODE") {
            let is_all_cold = std::env::var_os("KV_TEST_ALL_COLD").is_some();
            return Self::start(&program, if is_all_cold { &ALL_COLD } else { &[] }, protocol);
        }
        Limits { stream_entries: BLOCK_ENTRIES, ..Limits::current() }.make_current();
        let node = Node::new(ExpiryMode::Delete, protocol, seed);
        Self::Table(Box::new([node, Node::new(ExpiryMode::Ignore, protocol, seed ^ 1)]))
    }

    fn start(program: &str, args: &[&str], protocol: Protocol) -> Self {
        let mut node = Redis::start(program, args);
        speak(&mut node, protocol);
        Self::Program(node)
    }

    fn execute(&mut self, commands: &[Argv]) -> Vec<Reply> {
        let [node, replica] = match self {
            Self::Table(nodes) => &mut **nodes,
            Self::Program(node) => {
                node.send(commands);
                return node.receive(commands);
            }
        };
        let execute = |command: &Argv| {
            let (reply, replicated) = node.execute(command, now());
            for effect in replicated {
                if let Err(failure) = replica.apply(&effect, now()) {
                    panic!("{failure}, an effect of {}", words(command));
                }
            }
            // Check now, because the next command may hide a difference.
            assert_eq!(difference(node, replica, command), None, "the replica after {}", words(command));
            reply
        };
        let replies = commands.iter().map(execute).collect();
        assert_eq!(contents(&node.keyspace), contents(&replica.keyspace), "the replica differs");
        assert_eq!(node.keyspace.used_memory() > 0, replica.keyspace.used_memory() > 0);
        replies
    }
}

fn speak(server: &mut Redis, protocol: Protocol) {
    if protocol == Protocol::Resp3 {
        server.query(&["HELLO", "3"]);
    }
}

struct Comparison {
    redis: Redis,
    kind: Kind,
    subject: Subject,
    history: VecDeque<(Argv, Reply)>,
    /// The number of random commands whose replies were compared.
    compared: usize,
    /// The first example of each kind of difference.
    differences: BTreeMap<String, String>,
}

impl Comparison {
    fn new(protocol: Protocol, subject: Subject) -> Self {
        let program = std::env::var("KV_DIFFERENTIAL_SERVER");
        let mut redis = Redis::start(program.as_deref().unwrap_or("redis-server"), &[]);
        let kind = redis.kind();
        speak(&mut redis, protocol);
        Self { redis, kind, subject, history: VecDeque::new(), compared: 0, differences: BTreeMap::new() }
    }

    /// Runs commands on both sides and returns our replies. Both sides are flushed after a difference that
    /// may have changed data.
    fn run(&mut self, commands: Vec<Argv>) -> Vec<Reply> {
        self.redis.send(&commands);
        let ours = self.subject.execute(&commands);
        let theirs = self.redis.receive(&commands);
        for ((command, theirs), ours) in commands.into_iter().zip(theirs).zip(&ours) {
            if theirs != *ours && !self.agree(&command, &theirs, ours) {
                let is_listed = known::is_listed(self.kind, &command, &theirs, ours);
                if !is_listed {
                    self.note(&command, &theirs, ours);
                }
                let writes = table::lookup(&command[0]).is_some_and(|spec| spec.flags.contains(Flags::WRITE));
                if (writes || !is_listed) && !(theirs.is_error() && ours.is_error()) {
                    self.history.clear();
                    self.redis.query(&["FLUSHALL"]);
                    self.subject.execute(&[argv(&["FLUSHALL"])]);
                    break;
                }
            }
            if self.history.len() == HISTORY.0 {
                self.history.pop_front();
            }
            self.history.push_back((command, theirs));
            self.compared += 1;
        }
        ours
    }

    /// Whether two unequal replies are equivalent.
    fn agree(&mut self, command: &Argv, theirs: &Reply, ours: &Reply) -> bool {
        let name = name_of(command);
        let is_partial =
            || theirs.is_partial_scan() || ours.is_partial_scan() || !command.contains(&b"0".to_vec());
        if name.ends_with("SCAN") && !theirs.is_error() && !ours.is_error() && is_partial() {
            return true;
        }
        if let (true, Reply::Bulk(sum)) = (is_float_sum(command), ours)
            && theirs.is_near(ours, addend(command))
        {
            // Redis's 80-bit floats have rounding errors, whereas we add decimals exactly. Continue with the
            // exact sum on both sides.
            let text = |bytes| std::str::from_utf8(bytes).unwrap();
            match name {
                "INCRBYFLOAT" => self.redis.query(&["SET", text(&command[1]), text(sum), "KEEPTTL"]),
                _ => self.redis.query(&["HSET", text(&command[1]), text(&command[2]), text(sum)]),
            };
            return true;
        }
        if name.ends_with("TTL") || name.ends_with("EXPIRETIME") {
            let seconds = !name.trim_start_matches('H').starts_with('P');
            if theirs.is_about(ours, seconds) {
                return true;
            }
        }
        let comparable = |reply: &Reply| reply.clone().comparable(name, command, self.kind == Kind::Valkey);
        comparable(theirs) == comparable(ours)
    }

    fn note(&mut self, command: &Argv, theirs: &Reply, ours: &Reply) {
        let gist = |reply: &Reply| {
            format!("{reply:?}").chars().take(if reply.is_error() { 24 } else { 1 }).collect::<String>()
        };
        let args: Vec<&[u8]> = command.iter().map(Vec::as_slice).collect();
        let keys =
            table::lookup(args[0]).map(|spec| spec.keys.positions(Args::new(&args))).unwrap_or_default();
        let related =
            self.history.iter().rev().filter(|(it, _)| keys.iter().any(|key| it.contains(&command[*key])));
        let shown = if theirs.is_error() && ours.is_error() { 0 } else { HISTORY.1 };
        let before: String = related
            .take(shown)
            .map(|(it, reply)| format!("   after: {} -> {reply:?}\n", words(it)))
            .collect();
        let example = format!("{}\n  theirs: {theirs:?}\n    ours: {ours:?}\n{before}", words(command));
        self.differences
            .entry(format!("{} {} {}", name_of(command), gist(theirs), gist(ours)))
            .or_insert(example);
    }

    /// Compares all data in database 0.
    fn compare_data(&mut self) {
        let kinds = ["s", "h", "l", "e", "z", "w", "c", "g", "r"];
        let keys: Vec<_> =
            kinds.iter().flat_map(|kind| (1..=4).map(move |index| format!("{kind}{index}"))).collect();
        let compared = self.compared;
        let types = self.run(keys.iter().map(|key| argv(&["TYPE", key])).collect());
        let reads =
            keys.iter().zip(&types).flat_map(|(key, kind)| [vec!["PEXPIRETIME", key], read_whole(kind, key)]);
        self.run(reads.map(|read| argv(&read)).collect());
        self.compared = compared;
    }
}

/// Whether our result may have to be copied to the reference server before the next command runs.
fn is_float_sum(command: &Argv) -> bool {
    command[0].ends_with(b"INCRBYFLOAT")
}

/// Describes the first of the command's keys that differs between a node and its replica.
fn difference(node: &Node, replica: &Node, command: &[Vec<u8>]) -> Option<String> {
    let args: Vec<&[u8]> = command.iter().map(Vec::as_slice).collect();
    let keys = table::lookup(args[0])?.keys.positions(Args::new(&args));
    keys.into_iter().filter_map(|index| args.get(index)).find_map(|key| {
        let (here, there) = (of_key(&node.keyspace, key), of_key(&replica.keyspace, key));
        (here != there).then(|| format!("{}: {here:?}, {there:?}", key.escape_ascii()))
    })
}

/// The command that reads an entire value.
fn read_whole<'k>(kind: &Reply, key: &'k str) -> Vec<&'k str> {
    match &format!("{kind:?}")[1..] {
        "list" => vec!["LRANGE", key, "0", "-1"],
        "hash" => vec!["HGETALL", key],
        "set" => vec!["SMEMBERS", key],
        "zset" => vec!["ZRANGE", key, "0", "-1", "WITHSCORES"],
        "stream" => vec!["XRANGE", key, "-", "+"],
        _ => vec!["GET", key],
    }
}

/// Compares the replies to the given number of commands, unless `KV_DIFFERENTIAL_COMMANDS` overrides the count. Returns
/// the subject in its final state.
fn compare(protocol: Protocol, commands: u64, subject: impl FnOnce(Protocol, u64) -> Subject) -> Subject {
    compare_but("", protocol, commands, subject)
}

/// Like [`compare`], but skips the command `left_out`.
fn compare_but(
    left_out: &str,
    protocol: Protocol,
    commands: u64,
    subject: impl FnOnce(Protocol, u64) -> Subject,
) -> Subject {
    let seed = number("SEED", 1);
    let commands = number("KV_DIFFERENTIAL_COMMANDS", commands) as usize;
    println!("SEED={seed}");
    let mut comparison = Comparison::new(protocol, subject(protocol, seed));
    let kind = comparison.kind;
    let skipped = std::env::var("KV_DIFFERENTIAL_SKIP").unwrap_or_default().to_uppercase() + "," + left_out;
    let random = fastrand::Rng::with_seed(if protocol == Protocol::Resp2 { seed } else { !seed });
    let mut generator = Generator::of_some(random, |mark, name| {
        known::has_options(kind, mark)
            && comparison.redis.knows(name)
            && !skipped.split(',').any(|it| it == name)
    });
    let (mut done, mut batch) = (0, Vec::new());
    while comparison.compared < commands && comparison.differences.len() < DIFFERENCES {
        let command = generator.next(now());
        if known::is_left_out(kind, name_of(&command), &command) {
            continue;
        }
        done += 1;
        let ends_round = done % ROUND == 0 || comparison.compared + batch.len() + 1 >= commands;
        let ends_batch = ends_round || batch.len() + 1 == BATCH || is_float_sum(&command);
        batch.push(command);
        if ends_batch {
            comparison.run(std::mem::take(&mut batch));
        }
        if ends_round {
            comparison.compare_data();
        }
    }
    println!("{} commands in {protocol:?} were compared with {kind:?}", comparison.compared);
    let examples: String = comparison.differences.into_values().collect();
    assert!(examples.is_empty(), "SEED={seed}: replies differ\n{examples}");
    comparison.subject
}

#[test]
fn replies_are_those_of_redis_in_resp3() {
    compare(Protocol::Resp3, 40_000, Subject::new);
}

#[test]
fn replies_are_those_of_redis_with_all_values_on_disk() {
    let start = |protocol, _| Subject::start(env!("CARGO_BIN_EXE_kv-node"), &ALL_COLD, protocol);
    let Subject::Program(mut node) = compare(Protocol::Resp2, 4000, start) else { panic!("no program") };
    assert!(node.number("tiering_reads") > 0);
}

#[test]
fn replies_are_those_of_redis_with_all_collections_in_parts() {
    let start = |protocol, _| {
        Subject::start(env!("CARGO_BIN_EXE_kv-node"), &[&ALL_COLD[..], &IN_PARTS].concat(), protocol)
    };
    let Subject::Program(mut node) = compare_but("OBJECT", Protocol::Resp2, 12_000, start) else {
        panic!("no program")
    };
    assert!(node.number("tiering_keys_in_parts") > 0);
}

/// Whether the command table says that this request needs a key's value. Subcommands are assumed to need it.
fn needs_a_value(command: &[Vec<u8>]) -> bool {
    let args: Vec<&[u8]> = command.iter().map(Vec::as_slice).collect();
    let args = Args::new(&args);
    let row = ROWS.iter().copied().flatten().find(|row| args.is(0, row.spec.name)).unwrap();
    let mut needs = row.details.keys(row.spec.keys, args).map(|(_, access)| access.need).peekable();
    !row.subcommands.is_empty()
        || needs.peek().is_none()
        || needs.any(|need| matches!(need, Need::Value | Need::ChangeByRead))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    /// For any arguments, a command produces exactly one complete reply, and its effects can be applied on a
    /// replica.
    #[test]
    fn no_arguments_panic(
        stream in prop::collection::vec((any::<prop::sample::Index>(), prop::collection::vec(0..ANY.len(), 0..8)), 1..300),
    ) {
        let specs: Vec<_> = table::NODE.all().filter(|spec| matches!(spec.handler, Handler::Data(_))).collect();
        let mut node = Node::new(ExpiryMode::Delete, Protocol::Resp3, 1);
        let mut replica = Node::new(ExpiryMode::Ignore, Protocol::Resp3, 2);
        for (spec, args) in stream {
            let spec = spec.get(&specs);
            let mut command = argv(&[spec.name]);
            // The first argument is usually a key.
            command.extend(args.iter().enumerate().map(|(i, arg)| ANY[if i == 0 { arg % 4 } else { *arg }].into()));
            let (reply, replicated) = node.execute(&command, now());
            let is_wrong_type = format!("{reply:?}").contains("WRONGTYPE");
            prop_assert!(!is_wrong_type || needs_a_value(&command), "the row of {} is wrong", words(&command));
            for effect in replicated {
                let applied = replica.apply(&effect, now());
                prop_assert!(applied.is_ok(), "{applied:?}, an effect of {}", words(&command));
            }
            prop_assert_eq!(difference(&node, &replica, &command), None, "after {}", words(&command));
        }
        prop_assert_eq!(contents(&node.keyspace), contents(&replica.keyspace));
        prop_assert_eq!(node.keyspace.used_memory() == 0, replica.keyspace.used_memory() == 0);
    }
}

mod long {
    use super::*;

    #[test]
    fn replies_are_those_of_redis_in_resp2() {
        compare(Protocol::Resp2, 40_000, Subject::new);
    }
}
