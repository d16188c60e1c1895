//! Commands of every group: how many requests a server answers in a second of its own processor time.

use super::servers::{Program, Server};
use super::table::{Goal, Row, Unit};
use super::throughput::Load;
use super::{Bench, Scale, Scenario, client};
use crate::cluster::Result;

/// Requests that a connection sends at once.
pub const PIPELINE: usize = 16;

/// Reads a key.
const READ: &str = "return redis.call('get', KEYS[1])";
/// Gives up a lock if it is still the caller's.
const UNLOCK: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0";
/// Counts a request within a window of time.
const LIMIT: &str = "local count = redis.call('incr', KEYS[1]) \
                     if count == 1 then redis.call('pexpire', KEYS[1], ARGV[1]) end \
                     return {count, redis.call('pttl', KEYS[1])}";

/// What a server holds when the requests begin. `key:#` stands for many keys, and `e:#` for many elements of the key `key`.
#[derive(Clone, Copy, Debug)]
enum Data {
    /// Strings of 64 bytes at `key:#`.
    Strings,
    /// Strings of 10 kB at `key:#`.
    Large,
    /// Hashes with ten fields at `key:#`.
    Hashes,
    /// Sorted sets with ten members at `key:#`.
    Rankings,
    /// A hash with the fields `e:#`.
    Hash,
    /// A set with the members `e:#`, and the set `small` with 100 of them.
    Set,
    /// A list with more elements than a run takes away.
    List,
    /// A sorted set with a million members `e:#`, whose scores are in another order.
    Sorted,
    /// The places `e:#`, in rows and columns a thousandth of a degree apart.
    Places,
    /// A stream with entries of two fields.
    Stream,
    /// A HyperLogLog that has seen `e:#`.
    Sketch,
}

impl Data {
    /// How many different numbers `#` stands for.
    fn count(self, scale: Scale) -> usize {
        match self {
            Self::Large => scale.served_keys / 100,
            Self::List | Self::Sorted => scale.elements,
            _ => scale.served_keys,
        }
    }

    /// The command that adds the key or element with this number.
    fn command(self, number: usize, count: usize) -> String {
        let (key, element) = (client::key(number), format!("e:{number:012}"));
        let ten = |pair: fn(usize) -> String| (0..10).map(pair).collect::<Vec<_>>().join(" ");
        let degrees = |base: f64, steps: usize| base + steps as f64 / 1000.0;
        match self {
            Self::Strings => format!("SET {key} {}", client::value(64)),
            Self::Large => format!("SET {key} {}", client::value(10_000)),
            Self::Hashes => {
                format!("HSET {key} {}", ten(|field| format!("field{field} {}", 1_000_000 + field)))
            }
            Self::Rankings => format!("ZADD {key} {}", ten(|member| format!("{member}.5 member{member}"))),
            Self::Hash => format!("HSET key {element} some-value"),
            Self::Set if number < 100 => format!("SADD small {element}"),
            Self::Set => format!("SADD key e:{:012}", number - 100),
            Self::List => format!("RPUSH key {element}"),
            Self::Sorted => format!("ZADD key {} {element}", number * 7919 % count),
            Self::Places => {
                format!(
                    "GEOADD key {} {} {element}",
                    degrees(13.0, number % 300),
                    degrees(52.0, number / 300)
                )
            }
            Self::Stream => format!("XADD key {}-0 sensor abc value {number}", number + 1),
            Self::Sketch => format!("PFADD key {element}"),
        }
    }
}

/// A row of the table.
#[derive(Clone, Copy, Debug)]
pub(super) struct Command {
    name: &'static str,
    data: Data,
    /// The words of the request. `#` is a random number, and [`word`] has the other abbreviations.
    request: &'static str,
    /// About how many GETs the request costs. A run has so many times fewer requests.
    cost: usize,
    /// How many times as fast as the peer we mean to be.
    goal: f64,
}

/// All that are measured.
pub(super) fn all() -> Vec<Command> {
    use Data::{Hash, Hashes, Large, List, Places, Rankings, Set, Sketch, Sorted, Stream, Strings};
    let row = |name, data, request, cost| Command { name, data, request, cost, goal: 1.0 };
    let ahead = |goal, command| Command { goal, ..command };
    vec![
        row("`SET` with `EX`", Strings, "SET key:# $64 EX 1000", 1),
        row("`SET` of 10 kB", Large, "SET key:# $10000", 8),
        row("`GET` of 10 kB", Large, "GET key:#", 8),
        row("`MGET` of 10 keys", Strings, "MGET $keys", 4),
        row("`MSET` of 10 keys", Strings, "MSET $pairs", 4),
        row("`INCR`", Strings, "INCR counter:#", 1),
        row("`APPEND` of 8 bytes", Strings, "APPEND key:# $8", 1),
        row("`EXPIRE`", Strings, "EXPIRE key:# 1000", 1),
        row("`EXISTS`", Strings, "EXISTS key:#", 1),
        row("`SCAN` of 100 keys", Strings, "SCAN 0 COUNT 100", 10),
        row("`SETBIT`", Strings, "SETBIT key:# 77 1", 1),
        row("`BITCOUNT` of 10 kB", Large, "BITCOUNT key:#", 2),
        row("`PFADD`", Sketch, "PFADD key e:#", 1),
        row("`PFCOUNT`", Sketch, "PFCOUNT key", 1),
        row("`HGET`, 10 fields", Hashes, "HGET key:# field5", 1),
        row("`HINCRBY`, 10 fields", Hashes, "HINCRBY key:# field5 1", 1),
        row("`HGETALL`, 10 fields", Hashes, "HGETALL key:#", 3),
        row("`HGET`, 100,000 fields", Hash, "HGET key e:#", 1),
        row("`HEXPIRE`, 100,000 fields", Hash, "HEXPIRE key 1000 FIELDS 1 e:#", 2),
        row("`RPOP`", List, "RPOP key", 2),
        row("`LMOVE`", List, "LMOVE key key LEFT RIGHT", 1),
        row("`LRANGE` of 100", List, "LRANGE key 0 99", 8),
        row("`SISMEMBER`", Set, "SISMEMBER key e:#", 1),
        row("`SMEMBERS` of 100", Set, "SMEMBERS small", 8),
        row("`SINTER` of 100 and 100,000", Set, "SINTER small key", 15),
        row("`ZRANGE WITHSCORES`, 10 members", Rankings, "ZRANGE key:# 0 -1 WITHSCORES", 3),
        row("`ZSCORE`, 1M members", Sorted, "ZSCORE key e:#", 1),
        ahead(2.5, row("`ZRANK`, 1M members", Sorted, "ZRANK key e:#", 3)),
        row("`ZINCRBY`, 1M members", Sorted, "ZINCRBY key 1000 e:#", 5),
        row("`ZPOPMIN` of up to a fifth of 1M members", Sorted, "ZPOPMIN key", 2),
        row("`ZRANGE` of 100, 1M members", Sorted, "ZRANGE key 5000 5099", 8),
        ahead(3.0, row("`ZRANGE` of 1,000, 1M members", Sorted, "ZRANGE key 5000 5999", 60)),
        row(
            "`ZRANGE BYSCORE` of 1,000 anywhere, 1M members",
            Sorted,
            "ZRANGE key # +inf BYSCORE LIMIT 0 1000",
            150,
        ),
        row("`GEODIST`", Places, "GEODIST key e:# e:#", 2),
        row(
            "`GEOSEARCH` of 10 places",
            Places,
            "GEOSEARCH key FROMLONLAT 13.1502 52.0023 BYRADIUS 155 m ASC WITHDIST",
            8,
        ),
        row("`XADD`", Stream, "XADD key * sensor abc value 12", 2),
        row("`XRANGE` of 10", Stream, "XRANGE key 500 + COUNT 10", 6),
        row("`PUBLISH` to nobody", Strings, "PUBLISH channel $64", 1),
        row("`EVAL` that reads a key", Strings, "EVAL $read 1 key:#", 3),
        row("`EVAL` that tries to unlock", Strings, "EVAL $unlock 1 key:# token", 3),
        row("`EVAL` that limits a rate", Strings, "EVAL $limit 1 counter:# 60000", 4),
    ]
}

/// The arguments that a word of a request stands for, as the load generator takes them.
fn word(word: &str) -> Vec<String> {
    let random = |word: &str| word.replace('#', "__rand_int__");
    match word.strip_prefix('$') {
        None => vec![random(word)],
        Some("keys") => vec![random("key:#"); 10],
        Some("pairs") => (0..10).flat_map(|_| [random("key:#"), client::value(64)]).collect(),
        Some("read") => vec![READ.into()],
        Some("unlock") => vec![UNLOCK.into()],
        Some("limit") => vec![LIMIT.into()],
        Some(bytes) => bytes.parse().map(client::value).into_iter().collect(),
    }
}

impl Scenario for Command {
    fn rows(&self) -> Vec<Row> {
        vec![Row::new(self.name, Unit::PerSecond, Goal::Ratio(self.goal)).among_commands()]
    }

    fn rounds(&self, asked: usize) -> usize {
        asked.div_ceil(2)
    }

    fn run(&self, bench: &Bench, program: &Program) -> Result<Vec<f64>> {
        let server = Server::start(program)?;
        let count = self.data.count(bench.scale);
        client::send(&mut server.connect()?, count, |number| {
            let mut command = redis::Cmd::new();
            self.data.command(number, count).split(' ').for_each(|word| _ = command.arg(word));
            command
        })?;
        let requests = bench.scale.requests * 2 / self.cost;
        let load = Load { command: self.name, requests, pipeline: PIPELINE, bytes: 0, keys: count };
        let request: Vec<String> = self.request.split(' ').flat_map(word).collect();
        let ran = bench.generator.send(&server, &load, &request)?;
        Ok(vec![1e6 / ran.cpu_us])
    }
}
