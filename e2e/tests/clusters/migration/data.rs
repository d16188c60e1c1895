//! Writes data of all types, and reads it back independently of the migrator's own comparison.

use std::collections::BTreeMap;
use std::sync::mpsc::{Sender, TryRecvError, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use kv_testkit::until;
use redis::{Connection, Value};

use super::servers::{command, connect};

/// Each `#` stands for a small random number, and `%` for a large one. Servers reject what they do not support.
pub const SINGLE_KEY: &[&str] = &[
    "SET s% %",
    "DEL s%",
    "SET s# % EX 9%000",
    "SET volatile% % PX 1#",
    "APPEND s# x",
    "INCR n#",
    "PERSIST s#",
    "SETBIT b# % 1",
    "RPUSH l# %",
    "RPUSH l# % %",
    "LPOP l#",
    "SADD t# % m%",
    "SPOP t#",
    "ZADD z# 0.% m%",
    "ZINCRBY z# 0.1 m#",
    "HSET h# f% % f# %",
    "HDEL h# f#",
    "EXPIRE h# 9%000",
    "DEL any#",
    "SET any# %",
    "SADD any# %",
];
pub const STREAMS: &[&str] = &[
    "XADD x# * a %",
    "XGROUP CREATE x# g# 0 MKSTREAM",
    "XREADGROUP GROUP g# c# COUNT 3 STREAMS x# >",
    "XTRIM x# MAXLEN 2#",
];
pub const REDIS_ONLY: &[&str] = &[
    "MSET s# % s% %",
    "DEL s# s%",
    "RENAME s# s#",
    "LMOVE l# l# LEFT RIGHT",
    "SUNIONSTORE any# t# t#",
    "SMOVE t# t# #",
    "COPY z# any# REPLACE",
    "MOVE s# 2",
    "COPY h# h# DB 1 REPLACE",
    "PFADD p# %",
    "PFMERGE p# p#",
    "XAUTOCLAIM x# g# c# 0 0 COUNT 2",
    "HEXPIRE h# 9%000 FIELDS 1 f#",
    "SORT l# BY n* STORE any#",
];

fn expand(template: &str, random: &mut fastrand::Rng) -> redis::Cmd {
    let part = |c| match c {
        '#' => random.u8(..8).to_string(),
        '%' => random.u16(..5000).to_string(),
        c => c.to_string(),
    };
    command(&template.chars().map(part).collect::<String>())
}

/// Sends random commands, and values that need several pages, to each port.
pub fn fill(ports: &[u16], templates: &[&str]) {
    let (mut random, mut all) = (fastrand::Rng::with_seed(1), redis::pipe());
    (0..10_000).for_each(|_| _ = all.add_command(expand(random.choice(templates).unwrap(), &mut random)));
    all.set("long", (0..300_000).map(|n| n.to_string()).collect::<String>()).set(b"\xff\r\n", "");
    all.rpush("many", Vec::from_iter(0..20_000)).hset("wide", "field", "v".repeat(200_000));
    ports
        .iter()
        .for_each(|port| all.ignore_errors().query::<Value>(&mut connect(*port).unwrap()).map(drop).unwrap());
}

/// Sends random commands to each port until it is dropped.
pub struct Writer(Option<(Sender<()>, JoinHandle<()>)>);

impl Writer {
    pub fn start(ports: Vec<u16>, templates: Vec<&'static str>) -> Self {
        let (stop, stopped) = channel();
        let thread = std::thread::spawn(move || {
            let mut random = fastrand::Rng::with_seed(2);
            while stopped.try_recv() == Err(TryRecvError::Empty) {
                let mut batch = redis::pipe();
                (0..50).for_each(|_| {
                    _ = batch.add_command(expand(random.choice(&templates).unwrap(), &mut random))
                });
                for mut connection in ports.iter().filter_map(|port| connect(*port).ok()) {
                    connection.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
                    let sent = connection.send_packed_command(&batch.get_packed_pipeline());
                    // A paused or failed server ends the batch.
                    let _ = sent.and_then(|()| {
                        (0..batch.len()).try_for_each(|_| connection.recv_response().map(drop))
                    });
                }
                std::thread::sleep(Duration::from_millis(50));
            }
        });
        Self(Some((stop, thread)))
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let (stop, thread) = self.0.take().unwrap();
        drop(stop);
        let _ = thread.join();
    }
}

fn query<T: redis::FromRedisValue>(connection: &mut Connection, name: &str, key: &[u8], rest: &str) -> T {
    command(name).arg(key).arg(rest.split_whitespace().collect::<Vec<_>>()).query(connection).unwrap()
}

fn stream(connection: &mut Connection, key: &[u8]) -> String {
    let mut text = format!("{:?}", query::<Value>(connection, "XRANGE", key, "- +"));
    text += &format!(
        "{:?}",
        query::<BTreeMap<String, Value>>(connection, "XINFO STREAM", key, "")["last-generated-id"]
    );
    for group in query::<Vec<BTreeMap<String, Value>>>(connection, "XINFO GROUPS", key, "") {
        let name: String = redis::from_redis_value(group["name"].clone()).unwrap();
        let pending: Vec<(String, String, i64, u64)> =
            query(connection, "XPENDING", key, &format!("{name} - + 100000"));
        let pending: Vec<_> =
            pending.iter().map(|(id, consumer, _, deliveries)| (id, consumer, deliveries)).collect();
        text += &format!(" {name} {:?} {:?} {pending:?}", group["last-delivered-id"], group["consumers"]);
    }
    text
}

fn value(connection: &mut Connection, key: &[u8]) -> String {
    match query::<String>(connection, "TYPE", key, "").as_str() {
        // The bytes of a HyperLogLog include a cached count.
        "string" if key.starts_with(b"p") => {
            format!("{:?}", query::<Vec<u8>>(connection, "GETRANGE", key, "16 -1"))
        }
        "string" | "bitmap" => format!("{:?}", query::<Value>(connection, "GET", key, "")),
        "list" => format!("{:?}", query::<Vec<String>>(connection, "LRANGE", key, "0 -1")),
        "set" => {
            format!("{:?}", query::<std::collections::BTreeSet<String>>(connection, "SMEMBERS", key, ""))
        }
        "zset" => format!("{:?}", query::<Vec<(String, f64)>>(connection, "ZRANGE", key, "0 -1 WITHSCORES")),
        "ReJSON-RL" => query(connection, "JSON.GET", key, ""),
        "stream" => stream(connection, key),
        "hash" => {
            let fields: BTreeMap<String, String> = query(connection, "HGETALL", key, "");
            let names = Vec::from_iter(fields.keys());
            let times =
                command("HPEXPIRETIME").arg(key).arg("FIELDS").arg(names.len()).arg(&names).query(connection);
            format!("{fields:?} {:?}", times.unwrap_or_else(|_| vec![-1_i64; names.len()]))
        }
        other => other.to_owned(),
    }
}

/// The value and expiry time of each key on these masters, except for keys that expire during a test.
pub fn contents(ports: &[u16]) -> BTreeMap<String, String> {
    let mut all = BTreeMap::new();
    for port in ports {
        let connection = &mut connect(*port).unwrap();
        // The status can say that a copy is complete just before a master has received its end.
        until("the server has finished loading", || {
            !command("DBSIZE").exec(connection).is_err_and(|error| error.code() == Some("LOADING"))
        });
        let info: String = command("INFO keyspace").query(connection).unwrap();
        for (db, _) in info.lines().filter_map(|line| line.strip_prefix("db")?.split_once(':')) {
            query::<()>(connection, "SELECT", db.as_bytes(), "");
            for key in query::<Vec<Vec<u8>>>(connection, "KEYS", b"*", "")
                .iter()
                .filter(|key| !key.starts_with(b"volatile"))
            {
                let text = format!(
                    "{} {}",
                    query::<i64>(connection, "PEXPIRETIME", key, ""),
                    value(connection, key)
                );
                assert_eq!(all.insert(format!("{db} {}", key.escape_ascii()), text), None);
            }
        }
    }
    all
}
