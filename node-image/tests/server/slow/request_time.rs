//! A request costs about as much CPU time as writing its data did. With a quadratic algorithm, each of these requests
//! would cost many times more.

use kv_testkit::wire::Wire;
use kv_testkit::{Process, until};
use redis::{Connection, ToRedisArgs, Value};

const N: usize = 40_000;

struct Node {
    process: Process,
    connection: Connection,
}

impl Node {
    fn start() -> Self {
        let process = Process::node(&["--enable-debug-command", "yes"]);
        Self { connection: process.connect(), process }
    }

    /// The CPU seconds that the data thread has used.
    fn cpu(&self) -> f64 {
        let seconds = |field| self.process.info(field).parse::<f64>().unwrap();
        seconds("used_cpu_user_main_thread") + seconds("used_cpu_sys_main_thread")
    }

    fn run(&mut self, words: &str, more: impl ToRedisArgs) -> Value {
        redis::Cmd::new()
            .arg(words.split(' ').collect::<Vec<_>>())
            .arg(more)
            .query(&mut self.connection)
            .unwrap()
    }

    /// Runs Lua statements for each `i` from 1 to `count`.
    fn repeat(&mut self, count: usize, statements: &str) {
        self.run("EVAL", (format!("for i = 1, {count} do {statements} end"), 0));
    }

    /// Runs a request, and asserts that it takes at most a few times as long as all earlier requests.
    #[track_caller]
    fn run_in_time(&mut self, words: &str, more: impl ToRedisArgs) -> Value {
        let before = self.cpu();
        let reply = self.run(words, more);
        let took = self.cpu() - before;
        assert!(took < 8.0 * before + 0.3, "{words} took {took} CPU seconds, and its preparation {before}");
        reply
    }

    fn with_stream() -> Self {
        let mut node = Self::start();
        node.repeat(N, "redis.call('XADD', 's', i .. '-0', 'f', 'v')");
        node
    }

    /// A stream whose entries are all pending in one group.
    fn with_pending(group: &str, consumer: &str) -> Self {
        let mut node = Self::with_stream();
        node.run("XGROUP CREATE s", (group, 0));
        node.run_in_time("XREADGROUP GROUP", (group, consumer, "STREAMS", "s", ">"));
        node
    }
}

fn numbers(count: usize) -> Vec<usize> {
    (1..=count).collect()
}

fn int(number: usize) -> Value {
    Value::Int(number as i64)
}

#[test]
fn set_operations_with_many_keys() {
    let mut node = Node::start();
    node.run("SADD large", numbers(N));
    node.repeat(N / 10, "redis.call('SADD', 'small' .. i, i, -i)");
    let small: Vec<_> = (1..=N / 10).map(|index| format!("small{index}")).collect();
    let (missing, repeated) = (vec!["missing"; N], vec!["large"; N / 10]);
    assert_eq!(node.run_in_time("SDIFFSTORE result large", &small), int(N - N / 10));
    assert_eq!(node.run_in_time("SDIFFSTORE result large", &missing), int(N));
    assert_eq!(node.run_in_time("SINTERSTORE result", &repeated), int(N));
    assert_eq!(node.run_in_time("SUNIONSTORE result large", vec!["result"; N / 10]), int(N));
    assert_eq!(node.run_in_time("ZDIFFSTORE result", (small.len() + 1, "large", &small)), int(N - N / 10));
    assert_eq!(node.run_in_time("ZINTERCARD", (repeated.len(), &repeated)), int(N));
}

#[test]
fn bit_operations_with_many_short_keys() {
    let mut node = Node::start();
    node.run("SETBIT long", (N * 80 - 1, 1));
    node.run("SET short x", &[""; 0]);
    for operator in ["AND", "OR", "XOR"] {
        assert_eq!(
            node.run_in_time("BITOP", (operator, "result", "long", vec!["short"; N / 10])),
            int(N * 10)
        );
    }
}

#[test]
fn removing_many_list_elements() {
    let mut node = Node::start();
    node.run("RPUSH short", vec![""; 5 * N]);
    assert_eq!(node.run_in_time("LREM short", (-5 * N as i64, "")), int(5 * N));
}

#[test]
fn removing_many_list_elements_during_a_streamed_reply() {
    let mut node = Node::start();
    // Each element fills a chunk.
    let (kept, unwanted) = ("k".repeat(520), "u".repeat(520));
    node.repeat(3 * N, &format!("redis.call('RPUSH', 'list', '{kept}', '{unwanted}')"));
    let mut reader = Wire::connect(&node.process);
    reader.send(&["LRANGE", "list", "0", "-1"]);
    until("the reply has started", || !reader.is_silent());
    assert_eq!(node.run_in_time("LREM list", (-3 * N as i64, unwanted)), int(3 * N));
}

#[test]
fn scanning_and_restoring_a_large_listpack_with_ttls() {
    const FIELDS: usize = 30_000;
    let mut node = Node::start();
    // The hash is written as a table, which is fast, and becomes a listpack when it is restored.
    node.repeat(FIELDS, "redis.call('HSETEX', 'table', 'EX', 100000 - i, 'FIELDS', 1, 'f' .. i, 'v')");
    node.run("CONFIG SET hash-max-listpack-entries", FIELDS);
    node.run("DEBUG SET-ACTIVE-EXPIRE", 0);
    let Value::BulkString(payload) = node.run("DUMP", "table") else { panic!("no payload") };
    node.run_in_time("RESTORE h 0", payload);
    assert_eq!(node.run("OBJECT ENCODING", "h"), Value::BulkString(b"listpackex".into()));
    node.run("HPEXPIRE h 1 FIELDS 1", "f1");
    until("the field has expired", || node.run("HEXISTS h", "f1") == int(0));
    let scan = ("return #redis.call('HSCAN', 'h', 0, 'NOVALUES')[2]", 0);
    assert_eq!(node.run_in_time("EVAL", scan), int(FIELDS - 1));
}

#[test]
fn deleting_entries_of_a_stream_with_many_groups() {
    for policy in ["ACKED", "DELREF"] {
        let mut node = Node::with_stream();
        let read = "redis.call('XREADGROUP', 'GROUP', i, 'c', 'STREAMS', 's', '>')";
        node.repeat(N / 5, &format!("redis.call('XGROUP', 'CREATE', 's', i, {}) {read}", N - 1));
        node.run_in_time("XDELEX s", (policy, "IDS", N / 2, numbers(N / 2)));
        let trimmed = node.run_in_time("XTRIM s MAXLEN 0", policy);
        assert_eq!(trimmed, int(N / 2 - usize::from(policy == "ACKED")));
    }
}

#[test]
fn reading_a_stream_that_is_named_many_times() {
    let mut node = Node::with_stream();
    node.run("XGROUP CREATE s", ("g", 0));
    node.run_in_time("XREADGROUP GROUP g c STREAMS", (vec!["s"; 2000], vec![">"; 2000]));
    assert_eq!(node.run("XGROUP DELCONSUMER s g", "c"), int(N));
}

#[test]
fn claiming_from_many_pending_entries() {
    let mut node = Node::with_pending("g", "c");
    node.run_in_time("XREADGROUP GROUP g other COUNT 1 CLAIM 0 STREAMS", (vec!["s"; 2000], vec![">"; 2000]));
    assert_eq!(node.run("XGROUP DELCONSUMER s g", "other"), int(2000));
}

#[test]
fn pending_entries_with_long_group_and_consumer_names() {
    let name = "x".repeat(2 << 20);
    let mut node = Node::with_pending(&name, &name);
    let Value::BulkString(payload) = node.run("DUMP", "s") else { panic!("no payload") };
    node.run_in_time("RESTORE copy 0", payload);
    assert_eq!(node.run_in_time("XACK s", (&name, numbers(N))), int(N));
    node.run_in_time("XACKDEL copy", (&name, "IDS", N, numbers(N)));
    assert_eq!(node.run("XLEN", "copy"), int(0));
}

#[test]
fn json_with_a_repeated_name_at_every_level() {
    let document = |second: &str| {
        format!(r#"{{"a":0,"{second}":1,"in":"#).repeat(120)
            + "["
            + &"7,".repeat(1 << 20)
            + "7]"
            + &"}".repeat(120)
    };
    let mut node = Node::start();
    node.run("JSON.SET distinct $", document("b"));
    node.run_in_time("JSON.SET repeated $", document("a"));
    assert_eq!(node.run("JSON.GET repeated", "$.in.a"), Value::BulkString(b"[1]".into()));
}

#[test]
fn json_with_many_deeply_nested_values() {
    let nested = r#"{"a":"#.repeat(120) + "[" + &"7,".repeat(1000) + "7]" + &"}".repeat(120);
    let members: Vec<_> = (0..1000).map(|index| format!(r#""{index}":{nested}"#)).collect();
    let (mut node, text) = (Node::start(), format!("{{{}}}", members.join(",")));
    node.run("JSON.MSET k $ 1 same $", &text);
    node.run_in_time("JSON.MERGE k $", &text);
    assert!(node.run("JSON.GET", "k") == node.run("JSON.GET", "same"));
    // The script discards the reply, which is nested too deeply for the client library.
    node.run_in_time("EVAL", ("redis.call('JSON.RESP', 'k')", 0));
}

#[test]
fn an_expensive_json_path_is_stopped_after_a_second() {
    const ITEMS: usize = 450_000;
    let items: Vec<_> = (0..ITEMS).map(|id| format!(r#"{{"id":{id},"tags":[1],"price":2.5}}"#)).collect();
    let mut node = Node::start();
    node.run("JSON.SET k $", format!("[{}]", items.join(",")));
    let ids: Vec<_> = (0..200).map(|index| format!("@.id == {}", index * 2000)).collect();
    for (command, filter) in [("JSON.DEL", &*ids.join(" || ")), ("JSON.GET", "@.id == $[*].price")] {
        let before = node.cpu();
        let error = node.process.run::<Value>(&[command, "k", &format!("$[?({filter})]")]).unwrap_err();
        let took = node.cpu() - before;
        assert!(took < 2.0 && error.to_string().contains("work limit"), "{took} CPU seconds: {error}");
    }
    assert_eq!(node.run("JSON.ARRLEN", "k"), int(ITEMS));
    assert_eq!(node.run("JSON.GET k", "$[-1000:][?(@ == 449999)]"), Value::BulkString(b"[449999]".into()));
}
