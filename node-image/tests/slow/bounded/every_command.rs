//! Runs the requests of `commands.txt` on values that are too large to copy. `KV_TEST_ONLY` selects the cases whose
//! printed description contains all of its comma-separated parts.

use std::collections::BTreeSet;
use std::io;

use kv_testkit::Process;

use super::cases::{Section, expand, sections};
use super::client::Client;
use super::shard::{FULL, LIMIT, MB, Proxy, Shard};

/// More than a full node has free, and about the longest argument that an empty node accepts.
const VALUE: usize = 20 * MB;

/// At this usage, one copy of the value is allowed and three are fatal, which exposes underestimates.
const HALF_FULL: usize = 54 * MB;

/// The ways to send a request. The short test uses the first four.
const WAYS: [&str; 6] =
    ["direct alone", "direct multi", "direct script", "proxy alone", "proxy multi", "proxy script"];
const DURING_SNAPSHOT: &str = "during a snapshot";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Shape {
    TinyElements,
    MediumElements,
    HugeElement,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Memory {
    Full,
    HalfFull,
    /// Full, with tiering.
    Tiered,
    /// At `maxmemory`, so that a large request evicts keys. Only the filler keys can be evicted.
    Cache,
}

#[derive(Clone, Copy, Debug)]
struct Setup {
    shape: Shape,
    memory: Memory,
}

struct Bench {
    proxy: Proxy,
    shard: Shard,
    setup: Setup,
    /// The size of the intact data, or `None` before it is built.
    size: Option<[usize; 2]>,
}

impl Bench {
    fn start(setup: Setup) -> Option<Self> {
        let shard = Shard::start(match setup.memory {
            Memory::Full | Memory::HalfFull => "",
            Memory::Tiered => "--kv-tiering yes",
            Memory::Cache => "--maxmemory-policy volatile-lru",
        })?;
        Some(Self { proxy: Proxy::start(&shard.master), shard, setup, size: None })
    }

    fn usage(&self) -> usize {
        if self.setup.memory == Memory::HalfFull { HALF_FULL } else { FULL }
    }

    /// The number of keys, and the size of `k`.
    fn measure(&self) -> io::Result<[usize; 2]> {
        let mut client = self.shard.client()?;
        let length = match client.run("TYPE k")?.as_str() {
            "+hash" => "HLEN k",
            "+list" => "LLEN k",
            "+set" => "SCARD k",
            "+zset" => "ZCARD k",
            "+stream" => "XLEN k",
            "+ReJSON-RL" => "JSON.DEBUG MEMORY k",
            "+string" => "STRLEN k",
            _ => "EXISTS k",
        };
        Ok([client.run("DBSIZE")?, client.run(length)?].map(|reply| reply[1..].parse().unwrap_or(0)))
    }

    /// Builds the section's data again if a request has changed much of it.
    fn prepare(&mut self, section: &Section) -> io::Result<()> {
        let mut client = self.shard.client()?;
        client.run("DEL l")?;
        let (now, is_writable) = (self.measure()?, client.run("SET none 1 XX")? == "$-1");
        let is_similar = |size: [usize; 2]| size.iter().zip(now).all(|(was, is)| was.abs_diff(is) <= was / 8);
        if is_writable && self.size.is_some_and(is_similar) {
            return if self.setup.memory == Memory::Cache { self.shard.fill_cache() } else { Ok(()) };
        }
        client.require("FLUSHALL SYNC")?;
        client.require("SCRIPT FLUSH")?;
        // Only values can be spilled, so keys must fit in memory. So must a JSON document.
        let can_spill = self.setup.memory == Memory::Tiered && !matches!(&*section.name, "keys" | "json");
        let (count, batch, padding) = match self.setup.shape {
            Shape::TinyElements => (400_000, 2000, 0),
            Shape::MediumElements => (if can_spill { LIMIT } else { VALUE } / 10_000, 10, 10_000),
            Shape::HugeElement => (1, 1, VALUE),
        };
        for builder in &section.builders {
            for first in (0..if builder.contains('#') { count } else { 1 }).step_by(batch) {
                // A snapshot or the replica may still hold memory for the previous data.
                let request = expand(builder, first..first + batch, padding);
                let is_final =
                    |result: &io::Result<_>| !result.as_ref().is_err_and(|it| it.to_string().contains("OOM"));
                kv_testkit::eventually(builder, || Some(client.require(&request)).filter(is_final))?;
            }
        }
        match self.setup.memory {
            Memory::Cache => self.shard.fill_cache()?,
            _ => self.shard.fill_to(self.usage())?,
        }
        self.size = Some(self.measure()?);
        Ok(())
    }

    fn run(&mut self, section: &Section, template: &str, way: &str) -> io::Result<String> {
        self.prepare(section)?;
        if way == DURING_SNAPSHOT {
            self.shard.start_slow_snapshots()?;
        }
        // Arguments are close to the largest that are accepted. Lua can unpack only 8,000 of them.
        let free = LIMIT - self.usage() - 6 * MB;
        let request = expand(template, 0..if way.ends_with("script") { 2000 } else { free / 400 }, free / 5)
            .replace("PORT", &self.shard.replica.port_text());
        let port = if way.starts_with("proxy") { self.proxy.port } else { self.shard.master.port };
        let mut client = Client::connect(port)?;
        let reply = if way.ends_with("multi") {
            ["MULTI", &request, "EXEC"].iter().try_fold(String::new(), |_, request| client.run(request))?
        } else if way.ends_with("script") {
            client.run(&format!("EVAL return(redis.pcall(unpack(ARGV))) 1 k {request}"))?
        } else {
            client.run(&request)?
        };
        self.shard.sync()?;
        if way == DURING_SNAPSHOT {
            // The master may refuse to rebuild the value during its snapshot. The replica cannot.
            self.shard.client()?.require("CONFIG SET rdb-key-save-delay 0")?;
        }
        let is_invalid =
            ["syntax", "wrong number", "unknown command"].iter().any(|text| reply.contains(text));
        if is_invalid && way == "direct alone" { Err(io::Error::other(reply)) } else { Ok(reply) }
    }

    fn killed(&mut self) -> Vec<&'static str> {
        let is_up = |port| Client::connect(port).and_then(|mut client| client.run("PING")).is_ok();
        let ports = [
            ("master", self.shard.master.port),
            ("replica", self.shard.replica.port),
            ("proxy", self.proxy.port),
        ];
        ports.into_iter().filter(|(_, port)| !is_up(*port)).map(|(name, _)| name).collect()
    }
}

/// Returns a description of each case that failed.
fn failures(setup: Setup, ways: &[&str], is_quick: bool) -> Vec<String> {
    let only = std::env::var("KV_TEST_ONLY").unwrap_or_default();
    let (mut failures, sections) = (Vec::new(), sections());
    let any = &sections.iter().find(|section| section.name == "any").unwrap().requests;
    for section in sections.iter().filter(|section| !matches!(&*section.name, "any" | "exempt")) {
        if setup.shape != Shape::MediumElements && !section.builders.concat().contains('#') {
            continue; // the data has only one shape
        }
        if setup.shape == Shape::HugeElement && section.name == "json" {
            continue; // appending needs several copies of the element, so `json-string` covers this shape
        }
        let mut running = None;
        let requests =
            section.requests.iter().chain(any.iter().filter(|_| section.builders[0].contains(" k ")));
        for template in requests.filter(|template| !is_quick || template.starts_with('!')) {
            for way in ways {
                let case = format!("{setup:?} [{}] {template} ({way})", section.name);
                if !only.split(',').all(|part| case.contains(part)) {
                    continue;
                }
                let Some(mut bench) = running.take().or_else(|| Bench::start(setup)) else { return failures };
                match bench.run(section, template.trim_start_matches('!'), way) {
                    Ok(reply) => {
                        println!("{case}: {reply:.70}");
                        running = Some(bench);
                    }
                    Err(error) => {
                        let failure =
                            format!("{case}: {:.200}; killed: {:?}", error.to_string(), bench.killed());
                        println!("{failure}");
                        failures.push(failure);
                    }
                }
            }
        }
    }
    failures
}

#[test]
fn every_command_has_a_case() {
    let requests = sections().into_iter().flat_map(|section| section.requests);
    let covered: BTreeSet<_> = requests
        .map(|request| request.trim_start_matches('!').split(' ').next().unwrap().to_lowercase())
        .collect();
    let mut missing: Vec<String> = Process::node(&[]).run(&["COMMAND", "LIST"]).unwrap();
    missing.retain(|name| !name.contains('|') && !covered.contains(name));
    assert!(missing.is_empty(), "add these commands to tests/bounded/commands.txt: {missing:?}");
}

#[test]
fn the_replies_to_many_small_writes_in_one_transaction_kill_no_process() {
    const ENTRIES: usize = 2200;
    let Some(shard) = Shard::start("--auto-aof-rewrite-percentage 0") else { return };
    let (mut client, add) = (shard.client().unwrap(), format!("XADD k * f {}", "x".repeat(30_000)));
    client.require("XGROUP CREATE k g 0 MKSTREAM").unwrap();
    (0..ENTRIES).for_each(|_| _ = client.require(&add).unwrap());
    client.require("MULTI").unwrap();
    (0..ENTRIES).for_each(|_| _ = client.require("XREADGROUP GROUP g c COUNT 1 STREAMS k >").unwrap());
    // The node may disconnect a client with this much unread output.
    _ = client.run("EXEC");
    shard.sync().unwrap();
    let (delivered, ..): (usize, String, String, redis::Value) =
        shard.master.run(&["XPENDING", "k", "g"]).unwrap();
    assert!((1..ENTRIES).contains(&delivered), "{delivered} entries were delivered");
}

mod long {
    use super::*;

    #[test]
    fn the_most_demanding_commands_kill_no_process() {
        let failures =
            failures(Setup { shape: Shape::MediumElements, memory: Memory::Full }, &WAYS[..4], true);
        assert!(failures.is_empty(), "{failures:#?}");
    }

    fn assert_no_command_kills_a_process(shape: Shape, ways: &[&str]) {
        let setups = [Memory::Full, Memory::HalfFull, Memory::Tiered].map(|memory| Setup { shape, memory });
        let all = setups.map(|setup| failures(setup, ways, false)).concat();
        assert!(all.is_empty(), "{all:#?}");
    }

    #[test]
    fn no_command_on_tiny_elements_kills_a_process_at_scale() {
        assert_no_command_kills_a_process(Shape::TinyElements, &WAYS);
    }

    #[test]
    fn no_command_on_medium_elements_kills_a_process_at_scale() {
        assert_no_command_kills_a_process(Shape::MediumElements, &WAYS);
    }

    #[test]
    fn no_command_on_a_huge_element_kills_a_process_at_scale() {
        assert_no_command_kills_a_process(Shape::HugeElement, &WAYS);
    }

    #[test]
    fn no_command_kills_a_full_cache_at_scale() {
        // The eviction policy makes no difference to the proxy.
        let failures =
            failures(Setup { shape: Shape::MediumElements, memory: Memory::Cache }, &WAYS[..3], false);
        assert!(failures.is_empty(), "{failures:#?}");
    }

    #[test]
    fn a_full_cache_stores_or_refuses_a_large_write_of_any_size() {
        let Some(shard) = Shard::start("--maxmemory-policy allkeys-lru") else { return };
        let mut client = shard.client().unwrap();
        for megabytes in [1, 2, 3, 4, 6, 8, 10] {
            for template in
                ["SET k# @", "HSET h# f @", "EVAL return(redis.call('SET',KEYS[1],ARGV[1])) 1 s# @"]
            {
                shard.fill_cache().unwrap();
                let case = template.replace('#', &megabytes.to_string());
                let reply = client.run(&case.replace('@', &"x".repeat(megabytes * MB))).expect(&case);
                let is_refused = reply.starts_with("-OOM this request needs");
                assert!(!reply.starts_with('-') || (is_refused && megabytes > 1), "{case}: {reply}");
            }
        }
        shard.fill_cache().unwrap();
        assert!(
            client.run(&format!("SET {} v", "n".repeat(2 * MB))).unwrap().contains("key name is too long")
        );
    }

    #[test]
    fn many_small_writes_in_one_script_or_transaction_kill_no_process() {
        const WRITES: [&str; 2] = ["SETRANGE new:# 59999 x", "COPY source new:#"];
        for (write, is_script) in WRITES.into_iter().flat_map(|write| [(write, true), (write, false)]) {
            let Some(mut shard) = Shard::start("--maxmemory-policy volatile-lru") else { return };
            let mut client = shard.client().unwrap();
            client.require("SETRANGE source 59999 x").unwrap();
            shard.fill_cache().unwrap();
            if is_script {
                let arguments = write.replace(' ', "','").replace('#', "'..i..'");
                let script = format!("for\ti=1,1000\tdo\tredis.call('{arguments}')end");
                let reply = client.run(&format!("EVAL {script} 0")).expect(write);
                assert!(reply.contains("the script failed after writing"), "{write}: {reply}");
            } else {
                client.require("MULTI").unwrap();
                (0..1000).for_each(|n| _ = client.require(&write.replace('#', &n.to_string())).unwrap());
                assert_eq!(client.run("EXEC").expect(write), "*1000");
            }
            shard.sync().expect(write);
            assert_eq!(client.run("EXISTS new:20").unwrap(), ":1", "{write}");
            assert_eq!(client.run("EXISTS new:999").unwrap(), ":0", "{write}");
            shard.restart_replica().expect(write);
        }
    }

    #[test]
    fn snapshots_survive_every_command_on_a_huge_element_at_scale() {
        assert_no_command_kills_a_process(Shape::HugeElement, &[DURING_SNAPSHOT]);
    }
}
