//! Random writes to several sites, through their proxies and a cluster client, and a model of the expected
//! result.
//!
//! An *item* is a number that is added once, as a key or a collection element, and that any site may remove.
//! Counters are only incremented. The `hot:*` keys receive all kinds of writes, and only need to converge.

use std::cell::Cell;
use std::collections::BTreeMap;

use redis::cluster::ClusterClient;
use redis::cluster_async::ClusterConnection;
use redis::{Cmd, cmd};

use super::*;

/// Number of keys of each type.
const KEYS: u64 = 8;

/// Maximum number of items.
const MAX_ITEMS: usize = 400;

enum Client {
    Proxy(MultiplexedConnection),
    Cluster(ClusterConnection),
}

/// The elements of each key, by name. A string has one element with an empty name.
type Data = BTreeMap<String, BTreeMap<String, String>>;

pub struct Load {
    random: fastrand::Rng,
    /// The proxy and a node of each site.
    addresses: Vec<[String; 2]>,
    clients: BTreeMap<(usize, usize), Client>,
    next: u64,
    /// Items that must exist. Those affected by a failed request are in `uncertain`.
    items: BTreeSet<u64>,
    uncertain: BTreeSet<u64>,
    /// The minimum and maximum possible value of each counter.
    counters: BTreeMap<String, (i64, i64)>,
    /// The requests that have failed, by site.
    pub failures: BTreeMap<usize, Vec<String>>,
    pub acknowledged: u64,
    /// Set while masters are being killed. The cluster client retries a request whose reply was lost, so it
    /// could run twice.
    pub has_only_proxies: bool,
}

/// The key of an item, and the commands that add and remove it.
fn item(number: u64) -> (String, Cmd, Cmd) {
    let kind = number % 5;
    let key = format!("item:{kind}:{}", if kind == 0 { number } else { number % KEYS });
    let (add, remove) = match kind {
        0 => (Cmd::set(&key, number), Cmd::del(&key)),
        1 => (Cmd::hset(&key, number, 1), Cmd::hdel(&key, number)),
        2 => (Cmd::sadd(&key, number), Cmd::srem(&key, number)),
        3 => (Cmd::zadd(&key, number, 1), Cmd::zrem(&key, number)),
        _ => (Cmd::rpush(&key, number), Cmd::lrem(&key, 1, number)),
    };
    (key, add, remove)
}

const fn is_in_list(number: u64) -> bool {
    number % 5 == 4
}

impl Load {
    pub async fn new(mesh: &Mesh) -> Result<Self> {
        let (seed, mut addresses) = (kv_e2e::scenario::number("SEED", 1)?, Vec::new());
        println!("SEED={seed}");
        for site in &mesh.sites {
            addresses.push([site.proxy.clone(), site.local.access().await?.seeds.remove(0)]);
        }
        let (clients, items, uncertain, counters, failures) = Default::default();
        let random = fastrand::Rng::with_seed(seed);
        Ok(Self {
            random,
            addresses,
            clients,
            next: 0,
            items,
            uncertain,
            counters,
            failures,
            acknowledged: 0,
            has_only_proxies: false,
        })
    }

    async fn query(&mut self, site: usize, command: &Cmd) -> RedisResult<redis::Value> {
        let way = if self.has_only_proxies { 0 } else { self.random.usize(..2) };
        let address = &self.addresses[site][way];
        let mut client = match self.clients.remove(&(site, way)) {
            Some(client) => client,
            None if way == 0 => Client::Proxy(connect(address).await?),
            None => {
                let builder = ClusterClient::builder([format!("redis://{address}")]);
                let client =
                    builder.connection_timeout(SETTLE_WITHIN).response_timeout(SETTLE_WITHIN).build()?;
                Client::Cluster(client.get_async_connection().await?)
            }
        };
        let reply = match &mut client {
            Client::Proxy(line) => command.query_async(line).await,
            Client::Cluster(line) => command.query_async(line).await,
        };
        if !reply.as_ref().is_err_and(|error| error.code().is_none()) {
            self.clients.insert((site, way), client);
        }
        reply
    }

    /// Returns the reply, or `None` if the request failed with an unknown outcome.
    async fn send(&mut self, site: usize, command: &Cmd) -> Option<redis::Value> {
        match self.query(site, command).await {
            Err(error) if error.code() == Some("WRONGTYPE") => Some(redis::Value::Nil),
            Err(error) => {
                self.failures.entry(site).or_default().push(error.to_string());
                None
            }
            Ok(reply) => {
                self.acknowledged += 1;
                Some(reply)
            }
        }
    }

    async fn step(&mut self, site: usize) {
        match self.random.u8(..10) {
            0..3 if self.items.len() < MAX_ITEMS => {
                self.next += 1;
                self.next += u64::from(is_in_list(self.next) && site != EU);
                let is_known = self.send(site, &item(self.next).1).await.is_some();
                (if is_known { &mut self.items } else { &mut self.uncertain }).insert(self.next);
            }
            0..5 => {
                let chosen = self.items.iter().nth(self.random.usize(..=self.items.len())).copied();
                let Some(number) = chosen.filter(|number| !is_in_list(*number) || site == EU) else { return };
                match self.send(site, &item(number).2).await {
                    // The item has not reached this site, so it stays.
                    Some(redis::Value::Int(0)) => return,
                    Some(_) => {}
                    None => _ = self.uncertain.insert(number),
                }
                self.items.remove(&number);
            }
            5..7 => {
                let (key, step) = (format!("counter:{}", self.random.u64(..KEYS)), self.random.i64(1..100));
                let is_known = self.send(site, &Cmd::incr(&key, step)).await.is_some();
                let (min, max) = self.counters.entry(key).or_default();
                (*min, *max) = (*min + if is_known { step } else { 0 }, *max + step);
            }
            _ => {
                let (key, name) = (format!("hot:{}", self.random.u64(..KEYS)), self.random.u8(..3));
                let command = match self.random.u8(..9) {
                    0 => Cmd::set(key, name),
                    1 => Cmd::incr(key, 1),
                    2 => Cmd::hset(key, name, site),
                    3 => Cmd::hincr(key, name, 1),
                    4 => Cmd::sadd(key, name),
                    5 => Cmd::zincr(key, name, 1),
                    6 => Cmd::expire(key, 100_000),
                    _ => Cmd::del(key),
                };
                self.send(site, &command).await;
            }
        }
    }

    /// Sends `count` requests to these sites.
    pub async fn write(&mut self, sites: &[usize], count: usize) {
        for _ in 0..count {
            let site = self.random.choice(sites).copied().unwrap();
            self.step(site).await;
        }
    }

    /// Writes to these sites until `other` completes.
    pub async fn during<T>(&mut self, sites: &[usize], other: impl Future<Output = T>) -> T {
        let is_done = Cell::new(false);
        let write = async {
            while !is_done.get() {
                self.write(sites, 10).await;
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::join!(write, async { (other.await, is_done.set(true)).0 }).1
    }

    /// Describes an anomaly in a site's data, if there is one.
    fn fault(&self, data: &Data) -> Option<String> {
        let mut found = Vec::new();
        for (key, elements) in data.iter().filter(|(key, _)| key.starts_with("item:")) {
            let numbers = elements.iter().map(|(name, value)| {
                if key.starts_with("item:0") || key.starts_with("item:4") { value } else { name }
            });
            found.extend(numbers.map(|number| number.parse::<u64>().unwrap()));
        }
        found.sort_unstable();
        let value = |key: &String| data.get(key).map_or(0, |counter| counter[""].parse().unwrap());
        let twice = found.windows(2).find(|pair| pair[0] == pair[1]).map(|pair| (pair[0], "is there twice"));
        let lost = self.items.iter().find(|number| found.binary_search(number).is_err());
        let back =
            found.iter().find(|number| !self.items.contains(number) && !self.uncertain.contains(number));
        let wrong =
            twice.or(lost.map(|number| (*number, "is lost"))).or(back.map(|number| (*number, "was removed")));
        let counter = self.counters.iter().find(|(key, (min, max))| !(*min..=*max).contains(&value(key)));
        let counter = counter.map(|(key, range)| format!("{key} is {}, and not in {range:?}", value(key)));
        wrong.map(|(number, why)| format!("{number} of {} {why}", item(number).0)).or(counter)
    }

    /// Waits until all sites have the same data, including every acknowledged write and no removed item.
    pub async fn check(&mut self, mesh: &Mesh) {
        let began = Instant::now();
        loop {
            let all = futures::future::try_join_all(mesh.sites.iter().map(|site| read(&site.proxy))).await;
            let fault = match &all {
                Err(error) => Some(error.to_string()),
                Ok(all) => all.iter().find_map(|data| self.fault(data).or_else(|| difference(&all[0], data))),
            };
            let Some(fault) = fault else { return };
            assert!(began.elapsed() < SETTLE_WITHIN, "{fault}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

pub fn difference(one: &Data, other: &Data) -> Option<String> {
    let key = one.keys().chain(other.keys()).find(|key| one.get(*key) != other.get(*key))?;
    Some(format!("the sites differ in {key}: {:?} and {:?}", one.get(key), other.get(key)))
}

/// Reads all of a site's data. List elements are named by index, and a TTL is represented as an extra
/// element.
pub async fn read(proxy: &str) -> RedisResult<Data> {
    let mut line = connect(proxy).await?;
    let keys: Vec<String> = cmd("KEYS").arg("*").query_async(&mut line).await?;
    if keys.is_empty() {
        return Ok(Data::new());
    }
    let (mut kinds, mut values) = (redis::pipe(), redis::pipe());
    keys.iter().for_each(|key| _ = kinds.cmd("TYPE").arg(key).cmd("PEXPIRETIME").arg(key));
    let kinds: Vec<(String, i64)> = kinds.query_async(&mut line).await?;
    for (key, (kind, _)) in keys.iter().zip(&kinds) {
        values.add_command(match kind.as_str() {
            "hash" => Cmd::hgetall(key),
            "set" => Cmd::smembers(key),
            "zset" => Cmd::zrange_withscores(key, 0, -1),
            "list" => Cmd::lrange(key, 0, -1),
            _ => Cmd::get(key),
        });
    }
    let values: Vec<Vec<String>> = values.query_async(&mut line).await?;
    let elements = |((kind, time), words): ((String, i64), Vec<String>)| {
        let mut all: BTreeMap<_, _> = match kind.as_str() {
            "hash" | "zset" => words.chunks(2).map(|pair| (pair[0].clone(), pair[1].clone())).collect(),
            "set" => words.into_iter().map(|member| (member, String::new())).collect(),
            "list" => words.into_iter().enumerate().map(|(index, word)| (index.to_string(), word)).collect(),
            _ => words.into_iter().map(|word| (String::new(), word)).collect(),
        };
        all.extend((time > 0).then(|| ("expires".to_owned(), time.to_string())));
        all
    };
    Ok(keys.into_iter().zip(kinds.into_iter().zip(values).map(elements)).collect())
}
