//! A typical non-cluster Valkey deployment: three servers with an AOF, three sentinels, and a supervisor that
//! restarts exited servers. Each sentinel is a separate host, which the faults of a server do not affect.
//!
//! In a sandbox with DNS, the servers are configured by name, as on Kubernetes. Clients still get IP addresses.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use futures::future::select_all;
use redis::{FromRedisValue, RedisResult};
use tempfile::TempDir;
use tokio::process::{Child, Command};

use super::writer::MASTER;
use super::{Topology, World, poll};
use crate::cluster::{Error, POLL, Result};
use crate::ledger::route::{Access, CONNECT};
use crate::sandbox::{Host, Sandbox};
use crate::scenario::SETTLE_WITHIN;

/// The first server starts as the master.
const SERVERS: [u16; 3] = [6379, 6380, 6381];
const SENTINELS: [u16; 3] = [26379, 26380, 26381];
const QUORUM: usize = 2;
/// Delay before restarting an exited server, matching that of our nodes.
const RESTART: Duration = Duration::from_secs(1);

/// A sentinel's description of a server.
type Facts = BTreeMap<String, String>;

/// A server or sentinel.
struct Process {
    port: u16,
    arguments: Vec<String>,
    child: Child,
    ended: Option<Instant>,
}

/// Server and sentinel processes, killed on drop.
pub struct Valkey {
    program: PathBuf,
    topology: Topology,
    servers: Vec<Process>,
    sentinels: Vec<Process>,
    folder: TempDir,
}

impl Valkey {
    /// Starts all servers and sentinels.
    ///
    /// # Errors If a process cannot be started.
    pub fn start(sandbox: &Sandbox, program: &Path, topology: Topology) -> Result<Self> {
        let folder = tempfile::Builder::new().prefix("kv-sentinel-").tempdir()?;
        let program = sandbox.wrap(program)?;
        let mut this = Self { program, topology, servers: Vec::new(), sentinels: Vec::new(), folder };
        let [master, middle, _] = SERVERS;
        let upstreams = [None, Some(master), Some(if topology == Topology::Chain { middle } else { master })];
        for (port, upstream) in SERVERS.into_iter().zip(upstreams) {
            let replicaof = upstream.map(|port| format!("replicaof {} {port}\n", sandbox.host_name(port)));
            let text = format!(
                "save \"\"\nappendonly yes\nrepl-diskless-sync-delay 0\nreplica-announce-ip {}\n{}",
                sandbox.host_name(port),
                replicaof.unwrap_or_default()
            );
            let server = this.spawn(port, &text, &[])?;
            this.servers.push(server);
        }
        for port in SENTINELS {
            let text = format!(
                "sentinel resolve-hostnames yes\n\
                 sentinel monitor {MASTER} {} {master} {QUORUM}\n\
                 sentinel down-after-milliseconds {MASTER} 2000\n\
                 sentinel failover-timeout {MASTER} 10000\n",
                sandbox.host_name(master)
            );
            let sentinel = this.spawn(port, &text, &["--sentinel"])?;
            this.sentinels.push(sentinel);
        }
        Ok(this)
    }

    fn spawn(&self, port: u16, text: &str, more: &[&str]) -> Result<Process> {
        let dir = format!("{}/{port}", self.folder.path().display());
        std::fs::create_dir(&dir)?;
        let file = format!("{dir}.conf");
        std::fs::write(&file, format!("bind 127.0.0.1\nprotected-mode no\n{text}"))?;
        let mut arguments = vec![file, "--port".into(), port.to_string(), "--dir".into(), dir];
        arguments.extend(more.iter().map(|one| (*one).to_owned()));
        let child = run(&self.program, &arguments)?;
        Ok(Process { port, arguments, child, ended: None })
    }

    /// The master's port, if all sentinels agree on it and all replicas are in sync.
    async fn settled_now(&self) -> RedisResult<Option<u16>> {
        // Sentinels know only the master's direct replicas.
        let direct = if self.topology == Topology::Chain { "1" } else { "2" };
        let mut named = Vec::new();
        for sentinel in SENTINELS {
            let facts: Facts = query(sentinel, &["SENTINEL", "MASTER", MASTER]).await?;
            let expected = [("num-other-sentinels", "2"), ("num-slaves", direct), ("flags", "master")];
            let is_complete = expected.iter().all(|(name, value)| fact(&facts, name) == *value);
            named.push(fact(&facts, "port").parse().ok().filter(|_| is_complete));
        }
        named.dedup();
        let (mut online, mut masters) = (0, Vec::new());
        for server in SERVERS {
            let info: String = query(server, &["INFO", "replication"]).await?;
            online += info.matches("state=online").count();
            masters.extend(info.contains("role:master").then_some(Some(server)));
        }
        Ok(match *named {
            [master] if online == SERVERS.len() - 1 && masters == [master] => master,
            _ => None,
        })
    }

    fn hosts(&self, master: u16) -> Vec<Host> {
        let host = |server: &Process| {
            Some(Host {
                pid: server.child.id()?.try_into().ok()?,
                port: server.port,
                other_ports: Vec::new(),
            })
        };
        let mut hosts: Vec<Host> = self.servers.iter().filter_map(host).collect();
        hosts.sort_by_key(|host| host.port != master);
        hosts
    }
}

impl World for Valkey {
    fn sentinels(&self) -> Vec<String> {
        SENTINELS.iter().map(|port| format!("127.0.0.1:{port}")).collect()
    }

    async fn settled(&mut self) -> Result<Vec<Host>> {
        let began = Instant::now();
        loop {
            self.restart_exited()?;
            let last = match self.settled_now().await {
                Ok(Some(master)) => return Ok(self.hosts(master)),
                Ok(None) => "not all replicas are in sync".to_owned(),
                Err(error) => error.to_string(),
            };
            if began.elapsed() > SETTLE_WITHIN {
                let what = "a master that all sentinels name, with two replicas".to_owned();
                return Err(Error::TooLate { what, waited_s: SETTLE_WITHIN.as_secs(), last });
            }
            tokio::time::sleep(POLL).await;
        }
    }

    fn restart_exited(&mut self) -> Result<()> {
        for server in &mut self.servers {
            if server.child.try_wait()?.is_none() {
                server.ended = None;
            } else if server.ended.get_or_insert_with(Instant::now).elapsed() >= RESTART {
                server.child = run(&self.program, &server.arguments)?;
                server.ended = None;
            }
        }
        Ok(())
    }

    /// Any flag of any sentinel counts, and so does any failure status in a server's `INFO`. Each process is polled
    /// independently, so that a faulty server does not delay the reports of the others.
    async fn complaint(&self, master: &Host) -> String {
        let sentinels =
            SENTINELS.map(|port| Box::pin(poll(async move || sentinel_complaint(port, master.port).await)));
        let servers = SERVERS.map(|port| Box::pin(poll(async move || server_complaint(port).await)));
        tokio::select! {
            (complaint, ..) = select_all(sentinels) => complaint,
            (complaint, ..) = select_all(servers) => complaint,
        }
    }
}

async fn sentinel_complaint(sentinel: u16, master: u16) -> Option<String> {
    let named: Facts = query(sentinel, &["SENTINEL", "MASTER", MASTER]).await.ok()?;
    if fact(&named, "port") != master.to_string() {
        return Some("a new master".to_owned());
    }
    let replicas: Vec<Facts> = query(sentinel, &["SENTINEL", "REPLICAS", MASTER]).await.ok()?;
    let mut flags = replicas.iter().chain([&named]).map(|facts| fact(facts, "flags"));
    flags.find(|flags| flags.contains(',')).map(str::to_owned)
}

async fn server_complaint(server: u16) -> Option<String> {
    let info: String = query(server, &["INFO", "replication", "persistence"]).await.ok()?;
    info.lines()
        .find(|line| line.ends_with("_status:down") || line.ends_with("_status:err"))
        .map(str::to_owned)
}

fn fact<'a>(facts: &'a Facts, name: &str) -> &'a str {
    facts.get(name).map_or("", String::as_str)
}

async fn query<T: FromRedisValue>(port: u16, words: &[&str]) -> RedisResult<T> {
    let mut connection = Access::default().connect(&format!("127.0.0.1:{port}"), CONNECT).await?;
    redis::Cmd::new().arg(words).query_async(&mut connection).await
}

fn run(program: &Path, arguments: &[String]) -> Result<Child> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).kill_on_drop(true);
    Ok(command.spawn()?)
}
