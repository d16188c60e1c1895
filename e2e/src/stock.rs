//! Sample keys (the "stock") of every type, half of them with a TTL. They are written before a cluster change
//! and verified afterwards.

use futures::{StreamExt as _, TryStreamExt as _};
use kv_types::digest::digest;
use redis::cluster_async::ClusterConnection;
use redis::{RedisResult, Value};

use crate::ledger::connect_cluster;
use crate::ledger::route::Access;

/// Number of sample keys.
const KEYS: usize = 3000;

/// Number of concurrent requests.
const AT_ONCE: usize = 64;

/// The earliest expiration time in Unix milliseconds, long after the test ends.
const EXPIRES_AT: usize = 4_102_444_800_000;

/// The data types, assigned to keys round-robin.
const TYPES: [&str; 6] = ["string", "hash", "list", "set", "zset", "stream"];

/// Returns a digest of the keys' values and expiration times. Writes the keys first if `fill` is set.
///
/// # Errors
/// If a write or read fails.
pub async fn take(access: &Access, fill: bool) -> RedisResult<String> {
    if fill {
        self::fill(access).await?;
    }
    read_all(access).await
}

async fn fill(access: &Access) -> RedisResult<()> {
    let connection = connect_cluster(access).await?;
    let put = |n: usize| put(connection.clone(), n);
    futures::stream::iter((0..KEYS).map(put)).buffer_unordered(AT_ONCE).try_collect().await
}

async fn read_all(access: &Access) -> RedisResult<String> {
    let connection = connect_cluster(access).await?;
    let read = |n: usize| read_key(connection.clone(), n);
    let found: Vec<String> =
        futures::stream::iter((0..KEYS).map(read)).buffered(AT_ONCE).try_collect().await?;
    Ok(digest(found.join("\n").as_bytes()))
}

fn key(n: usize) -> (String, &'static str) {
    let kind = TYPES.get(n % TYPES.len()).copied().unwrap_or_default();
    (format!("stock:{kind}:{n}"), kind)
}

async fn put(mut to: ClusterConnection, n: usize) -> RedisResult<()> {
    let (key, kind) = key(n);
    // Make a few values too large for a compact encoding.
    let items = if (n / TYPES.len()).is_multiple_of(50) { 1000 } else { 1 + n % 10 };
    let mut run = async |words: &[String]| -> RedisResult<()> {
        let (name, rest) = words.split_first().map_or(("", &[][..]), |(name, rest)| (name.as_str(), rest));
        redis::cmd(name).arg(rest).query_async(&mut to).await
    };
    let words = |text: String| -> Vec<String> { text.split(' ').map(str::to_owned).collect() };
    let each = |item: &dyn Fn(usize) -> String| (0..items).map(item).collect::<Vec<_>>().join(" ");
    run(&words(format!("DEL {key}"))).await?;
    match kind {
        "hash" => run(&words(format!("HSET {key} {}", each(&|i| format!("f{i} v{n}"))))).await?,
        "list" => run(&words(format!("RPUSH {key} {}", each(&|i| format!("e{i}"))))).await?,
        "set" => run(&words(format!("SADD {key} {}", each(&|i| format!("m{i}"))))).await?,
        "zset" => run(&words(format!("ZADD {key} {}", each(&|i| format!("{i}.5 m{i}"))))).await?,
        "stream" => {
            for i in 1..=items.min(20) {
                run(&words(format!("XADD {key} {i}-1 f v{n}"))).await?;
            }
            run(&words(format!("XGROUP CREATE {key} g 0"))).await?;
            run(&words(format!("XREADGROUP GROUP g c COUNT 2 STREAMS {key} >"))).await?;
        }
        _ => run(&words(format!("SET {key} {}", "v".repeat(items)))).await?,
    }
    if n % 2 == 1 {
        run(&words(format!("PEXPIREAT {key} {}", EXPIRES_AT + n))).await?;
    }
    Ok(())
}

async fn read_key(mut at: ClusterConnection, n: usize) -> RedisResult<String> {
    let (key, kind) = key(n);
    let (read, more): (&[&str], &[&str]) = match kind {
        "hash" => (&["HGETALL"], &[]),
        "list" => (&["LRANGE"], &["0", "-1"]),
        "set" => (&["SMEMBERS"], &[]),
        "zset" => (&["ZRANGE"], &["0", "-1", "WITHSCORES"]),
        "stream" => (&["XRANGE"], &["-", "+"]),
        _ => (&["GET"], &[]),
    };
    let mut words: Vec<&str> = read.to_vec();
    words.push(&key);
    words.extend(more);
    let mut run = async |words: &[&str]| -> RedisResult<Value> {
        let (name, rest) = words.split_first().map_or(("", &[][..]), |(name, rest)| (*name, rest));
        redis::cmd(name).arg(rest).query_async(&mut at).await
    };
    let mut found = match run(&words).await? {
        // Sets and hashes are unordered.
        Value::Array(items) if kind == "set" => sorted(items.chunks(1)),
        Value::Array(items) if kind == "hash" => sorted(items.chunks(2)),
        other => format!("{other:?}"),
    };
    if kind == "stream" {
        found += &format!("{:?}", run(&["XPENDING", &key, "g"]).await?);
    }
    let expires = run(&["PEXPIRETIME", &key]).await?;
    Ok(format!("{key} {expires:?} {found}"))
}

fn sorted<'a>(parts: impl Iterator<Item = &'a [Value]>) -> String {
    let mut parts: Vec<String> = parts.map(|part| format!("{part:?}")).collect();
    parts.sort();
    parts.join(" ")
}
