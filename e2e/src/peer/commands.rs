//! Benchmarks commands from every group, in requests per server CPU-second.

use super::floor::Floor;
use super::link::encode_line;
use super::report::Report;
use super::servers::{Program, Server};
use super::table::{Goal, Row, Unit};
use super::throughput::{Load, Target};
use super::{Bench, Scale, client, fill};
use crate::cluster::Result;

/// Pipeline depth.
pub const PIPELINE: usize = 16;

/// Size of a large string in bytes.
const LARGE: usize = 10_000;

/// Reads a key.
const READ: &str = "return redis.call('get', KEYS[1])";
/// Releases a lock if the caller still holds it.
const UNLOCK: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0";
/// A fixed-window rate limiter.
const LIMIT: &str = "local count = redis.call('incr', KEYS[1]) \
                     if count == 1 then redis.call('pexpire', KEYS[1], ARGV[1]) end \
                     return {count, redis.call('pttl', KEYS[1])}";

/// The initial dataset. `key:#` denotes a range of keys, and `e:#` a range of elements in the key `key`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Data {
    /// Strings of 64 bytes at `key:#`.
    Strings,
    /// Two million 64-byte strings.
    Many,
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
    /// A list with more elements than a run pops.
    List,
    /// A sorted set with a million members `e:#`, with shuffled scores.
    Sorted,
    /// Geo members `e:#`, on a grid with a spacing of 0.001 degrees.
    Places,
    /// A stream with entries of two fields.
    Stream,
    /// A HyperLogLog that has seen `e:#`.
    Sketch,
}

impl Data {
    /// The number of distinct values of `#`.
    fn count(self, scale: Scale) -> usize {
        match self {
            Self::Large => scale.served_keys / 100,
            Self::Many => scale.keys,
            Self::List | Self::Sorted => scale.elements,
            _ => scale.served_keys,
        }
    }

    /// Starts a server with this dataset.
    fn server(self, program: &Program, scale: Scale) -> Result<Server> {
        let (server, count) = (Server::start(program)?, self.count(scale));
        fill::with(&mut server.link()?, count, |number, out| encode_line(&self.command(number, count), out))?;
        Ok(server)
    }

    /// The command that adds the key or element with this number.
    fn command(self, number: usize, count: usize) -> String {
        let (key, element) = (client::key(number), format!("e:{number:012}"));
        let ten = |pair: fn(usize) -> String| (0..10).map(pair).collect::<Vec<_>>().join(" ");
        let degrees = |base: f64, steps: usize| base + steps as f64 / 1000.0;
        match self {
            Self::Strings | Self::Many => format!("SET {key} {}", client::value(64)),
            Self::Large => format!("SET {key} {}", client::value(LARGE)),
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

/// What a request does to the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    /// Leaves the data unchanged, so the next benchmark can reuse the servers.
    Reads,
    Writes,
    /// Removes a key or element. With `Removes(n)`, all runs together remove at most 1/n of the data.
    Removes(usize),
}

/// A row of the table.
#[derive(Clone, Copy, Debug)]
struct Command {
    name: &'static str,
    data: Data,
    effect: Effect,
    /// The request template. `#` is a random number; see [`word`] for other placeholders.
    request: &'static str,
    /// Approximate cost relative to a GET. The request count is divided by this.
    cost: usize,
    /// Target speedup over the peer.
    goal: f64,
}

/// All benchmarked commands.
fn all() -> Vec<Command> {
    use Data::{Hash, Hashes, Large, List, Many, Places, Rankings, Set, Sketch, Sorted, Stream, Strings};
    let row =
        |name, data, request, cost| Command { name, data, request, cost, effect: Effect::Reads, goal: 1.15 };
    let write =
        |name, data, request, cost| Command { effect: Effect::Writes, ..row(name, data, request, cost) };
    let remove = |name, data, request, one_in| Command {
        effect: Effect::Removes(one_in),
        ..row(name, data, request, 1)
    };
    let ahead = |goal, command| Command { goal, ..command };
    vec![
        write("`SET` with `EX`", Strings, "SET key:# $64 EX 1000", 1),
        write("`SET` of 10 kB", Large, "SET key:# $10000", 8),
        row("`GET` of 10 kB", Large, "GET key:#", 8),
        row("`MGET` of 10 keys", Strings, "MGET $keys", 4),
        write("`MSET` of 10 keys", Strings, "MSET $pairs", 4),
        write("`INCR`", Strings, "INCR counter:#", 1),
        write("`APPEND` of 8 bytes", Strings, "APPEND key:# $8", 1),
        write("`EXPIRE`", Strings, "EXPIRE key:# 1000", 1),
        remove("`DEL` of up to a quarter of 2M keys", Many, "DEL key:#", 4),
        row("`EXISTS`", Strings, "EXISTS key:#", 1),
        row("`SCAN` of 100 keys", Strings, "SCAN 0 COUNT 100", 10),
        write("`SETBIT`", Strings, "SETBIT key:# 77 1", 1),
        row("`BITCOUNT` of 10 kB", Large, "BITCOUNT key:#", 2),
        write("`PFADD`", Sketch, "PFADD key e:#", 1),
        row("`PFCOUNT`", Sketch, "PFCOUNT key", 1),
        row("`HGET`, 10 fields", Hashes, "HGET key:# field5", 1),
        write("`HINCRBY`, 10 fields", Hashes, "HINCRBY key:# field5 1", 1),
        row("`HGETALL`, 10 fields", Hashes, "HGETALL key:#", 3),
        row("`HGET`, 100,000 fields", Hash, "HGET key e:#", 1),
        write("`HEXPIRE`, 100,000 fields", Hash, "HEXPIRE key 1000 FIELDS 1 e:#", 2),
        remove("`RPOP`", List, "RPOP key", 2),
        write("`LMOVE`", List, "LMOVE key key LEFT RIGHT", 1),
        row("`LRANGE` of 100", List, "LRANGE key 0 99", 8),
        row("`SISMEMBER`", Set, "SISMEMBER key e:#", 1),
        row("`SMEMBERS` of 100", Set, "SMEMBERS small", 8),
        row("`SINTER` of 100 and 100,000", Set, "SINTER small key", 15),
        row("`ZRANGE WITHSCORES`, 10 members", Rankings, "ZRANGE key:# 0 -1 WITHSCORES", 3),
        row("`ZSCORE`, 1M members", Sorted, "ZSCORE key e:#", 1),
        ahead(2.5, row("`ZRANK`, 1M members", Sorted, "ZRANK key e:#", 3)),
        write("`ZINCRBY`, 1M members", Sorted, "ZINCRBY key 1000 e:#", 5),
        remove("`ZPOPMIN` of up to a fifth of 1M members", Sorted, "ZPOPMIN key", 5),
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
        write("`XADD`", Stream, "XADD key * sensor abc value 12", 2),
        row("`XRANGE` of 10", Stream, "XRANGE key 500 + COUNT 10", 6),
        row("`PUBLISH` to nobody", Strings, "PUBLISH channel $64", 1),
        row("`EVAL` that reads a key", Strings, "EVAL $read 1 key:#", 3),
        row("`EVAL` that tries to unlock", Strings, "EVAL $unlock 1 key:# token", 3),
        write("`EVAL` that limits a rate", Strings, "EVAL $limit 1 counter:# 60000", 4),
    ]
}

/// Expands one word of a request template into load generator arguments.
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

impl Command {
    fn row(&self) -> Row {
        let row = Row::new(self.name, Unit::PerSecond, Goal::Ratio(self.goal)).among_commands();
        if matches!(self.request.split_once(' '), Some(("GET" | "SET", _))) { row.with_floor() } else { row }
    }

    /// The load for one of `rounds` runs.
    fn turn(&self, scale: Scale, rounds: usize) -> Load {
        let (keys, usual) = (self.data.count(scale), scale.requests / self.cost);
        let requests = match self.effect {
            Effect::Removes(one_in) => usual.min(keys / one_in / rounds),
            Effect::Reads | Effect::Writes => usual,
        };
        Load { command: self.name, requests: requests.max(1), pipeline: PIPELINE, bytes: 0, keys }
    }
}

pub(super) fn measure(bench: &Bench, rounds: usize, report: &mut Report) {
    for commands in all().chunk_by(|one, next| one.data == next.data && one.effect == Effect::Reads) {
        let [Command { data, .. }, ..] = commands else { continue };
        report.attempt(&Vec::from_iter(commands.iter().map(Command::row)), |report| {
            let servers = bench.each(|program| data.server(program, bench.scale))?;
            let floor = Floor::start(LARGE, None)?;
            for command in commands {
                let load = command.turn(bench.scale, rounds);
                let request: Vec<String> = command.request.split(' ').flat_map(word).collect();
                report.turns(&[command.row()], rounds, &mut Target::all(&servers, &floor), |target| {
                    Ok(vec![1e6 / bench.generator.send_to(*target, &load, &request)?.cpu_us])
                });
            }
            Ok(())
        });
    }
}
