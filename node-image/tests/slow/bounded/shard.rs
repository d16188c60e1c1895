//! A master and a replica with AOFs and the operator's default `maxmemory`, and a proxy.

use std::io;
use std::process::{Command, Stdio};

use kv_testkit::cgroup::Group;
use kv_testkit::{Child, Process, eventually, free_port, until};

use super::client::Client;

pub const MB: usize = 1 << 20;
pub const LIMIT: usize = 96 * MB;
const MAXMEMORY: usize = LIMIT / 5 * 4;
/// The memory usage of a full node that still accepts writes.
pub const FULL: usize = MAXMEMORY - 2 * MB;
const PROXY_LIMIT: u64 = 48 << 20;

/// The processes are dropped before their cgroups.
pub struct Shard {
    pub master: Process,
    pub replica: Process,
    groups: [Group; 2],
}

/// A numeric field of `INFO`.
pub fn number(node: &Process, field: &str) -> io::Result<usize> {
    info(node)?.get(field).ok_or_else(|| io::Error::other(format!("no {field}")))
}

/// Waits for a node that is busy with a long command, but fails if the node is down.
fn info(node: &Process) -> io::Result<redis::InfoDict> {
    let result = eventually("the node responds", || {
        let result = node.try_connect().and_then(|mut it| redis::cmd("INFO").query(&mut it));
        Some(result).filter(|result| !result.as_ref().is_err_and(redis::RedisError::is_timeout))
    });
    result.map_err(io::Error::other)
}

/// Waits until a numeric field of `INFO` is 0. Fails if the node is down.
fn wait_for_zero(node: &Process, field: &str) -> io::Result<()> {
    eventually(field, || Some(number(node, field)).filter(|value| !matches!(value, Ok(1..)))).map(drop)
}

/// Lets a running snapshot finish, and starts an AOF rewrite that waits `delay` microseconds per key.
fn start_rewrite(node: &Process, delay: usize) -> io::Result<()> {
    let mut client = Client::connect(node.port)?;
    client.require("CONFIG SET rdb-key-save-delay 0")?;
    wait_for_zero(node, "rdb_bgsave_in_progress")?;
    wait_for_zero(node, "aof_rewrite_in_progress")?;
    client.require(&format!("CONFIG SET rdb-key-save-delay {delay}"))?;
    // This fails if an automatic rewrite has just started, which serves the same purpose.
    client.run("BGREWRITEAOF").map(drop)
}

impl Shard {
    /// Returns `None` if memory cannot be limited on this host.
    pub fn start(directives: &str) -> Option<Self> {
        let groups = [Group::with_memory(LIMIT as u64)?, Group::with_memory(LIMIT as u64)?];
        let args =
            format!("--maxmemory {MAXMEMORY} --appendonly yes --repl-diskless-sync-delay 0 {directives}");
        let [master, replica] = groups.each_ref().map(|group| {
            let node = Process::node(&args.split_whitespace().collect::<Vec<_>>());
            group.take(node.pid());
            until("the node knows its limit", || number(&node, "kv_budget_limit").unwrap() == LIMIT);
            node
        });
        let () = replica.run(&["REPLICAOF", "127.0.0.1", &master.port_text()]).unwrap();
        until("the replica is connected", || replica.info("master_link_status") == "up");
        Some(Self { master, replica, groups })
    }

    pub fn client(&self) -> io::Result<Client> {
        Client::connect(self.master.port)
    }

    /// Adds strings until the master uses about `bytes`.
    pub fn fill_to(&self, bytes: usize) -> io::Result<()> {
        const STRING: usize = 60 << 10;
        self.sync()?;
        let (mut client, used) = (self.client()?, number(&self.master, "used_memory_dataset")? + MB);
        (0..bytes.saturating_sub(used) / STRING)
            .try_for_each(|n| client.run(&format!("SETRANGE filler:{n} {} x", STRING - 1)).map(drop))
    }

    /// Adds strings with a TTL until the master evicts a key.
    pub fn fill_cache(&self) -> io::Result<()> {
        let (mut client, evicted) = (self.client()?, number(&self.master, "evicted_keys")?);
        let value = "x".repeat(60 << 10);
        while number(&self.master, "evicted_keys")? == evicted {
            for _ in 0..8 {
                client.run(&format!("SET filler:{} {value} EX 9999", fastrand::u64(..)))?;
            }
        }
        self.sync()
    }

    /// Starts snapshots on both nodes that make almost no progress.
    pub fn start_slow_snapshots(&self) -> io::Result<()> {
        [&self.master, &self.replica].into_iter().try_for_each(|node| start_rewrite(node, 1_000_000))
    }

    /// Rewrites the replica's AOF, so that its next start loads a snapshot instead of replaying commands.
    pub fn rewrite_replica(&self) -> io::Result<()> {
        start_rewrite(&self.replica, 0)?;
        wait_for_zero(&self.replica, "aof_rewrite_in_progress")
    }

    /// Restarts the replica as a standalone node, and waits until it has loaded its files.
    pub fn restart_replica(&mut self) -> io::Result<()> {
        self.replica.stop();
        self.replica.spawn_again_in(&self.groups[1]);
        eventually("the replica has loaded its files", || {
            if !self.replica.is_running() {
                return Some(Err(io::Error::other("the replica has exited")));
            }
            self.replica.try_connect().and_then(|mut it| redis::cmd("DBSIZE").exec(&mut it)).ok().map(Ok)
        })
    }

    /// Makes the replica replace its data in a full resync.
    pub fn resync(&self) -> io::Result<()> {
        let mut client = Client::connect(self.replica.port)?;
        client.require("REPLICAOF NO ONE")?;
        client.require(&format!("REPLICAOF 127.0.0.1 {}", self.master.port))?;
        eventually("the replica is connected", || match info(&self.replica) {
            Ok(info) if info.get("master_link_status") != Some("up".to_owned()) => {
                self.client().err().map(Err)
            }
            Ok(_) => Some(Ok(())),
            Err(error) => Some(Err(error)),
        })
    }

    /// Waits until the replica has applied all writes. Fails if a node is down.
    pub fn sync(&self) -> io::Result<()> {
        let offset = number(&self.master, "master_repl_offset")?;
        eventually("the replica has caught up", || match number(&self.replica, "master_repl_offset") {
            Ok(applied) if applied < offset => self.client().err().map(Err),
            result => Some(result.map(drop)),
        })
    }
}

pub struct Proxy {
    pub port: u16,
    _child: Child,
    _group: Group,
}

impl Proxy {
    pub fn start(master: &Process) -> Self {
        let (group, port) = (Group::with_memory(PROXY_LIMIT).unwrap(), free_port());
        let binary = kv_testkit::binaries::find(&["kv-proxy"]).unwrap().join("kv-proxy");
        let mut command = Command::new("sh");
        command
            .args(["-c", r#"echo $$ >"$0" && exec "$@""#])
            .args([group.process_list(), binary])
            .args(["--config", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/slow/bounded/proxy.yaml")])
            .args(["--health-listen", "127.0.0.1:0", "--listen"])
            .args([port, master.port].map(|port| format!("127.0.0.1:{port}")))
            .stderr(Stdio::null());
        let proxy = Self { port, _child: Child::spawn(&mut command).unwrap(), _group: group };
        until("the proxy is ready", || {
            Client::connect(port).and_then(|mut it| it.require("GET none")).is_ok()
        });
        proxy
    }
}
