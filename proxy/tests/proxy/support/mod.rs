//! Servers, proxies and clients for the tests. Processes are killed on drop.

mod client;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};

pub use client::Client;
use kv_testkit::{Child, binaries, free_port, until};
use tempfile::TempDir;

/// A redis-server.
pub struct Server {
    pub process: Child,
    pub port: u16,
    bus_port: u16,
    _folder: TempDir,
}

impl Server {
    /// Starts a server with the given space-separated directives.
    pub fn start(directives: &str) -> Self {
        for _ in 0..10 {
            let (folder, port, bus_port) = (TempDir::new().unwrap(), free_port(), free_port());
            let common = format!(
                "--bind 127.0.0.1 --port {port} --cluster-port {bus_port} --repl-diskless-sync-delay 0"
            );
            let mut command = Command::new("redis-server");
            command.args(["--save", ""]).args(common.split(' ')).args(directives.split_whitespace());
            let child = Child::spawn(command.current_dir(&folder).arg("--logfile").arg("log"));
            let mut process = child.expect("redis-server; `make tools` installs it");
            let is_up = || {
                std::fs::read_to_string(folder.path().join("log"))
                    .is_ok_and(|log| log.contains("Ready to accept"))
            };
            until("the server has started or failed", || is_up() || process.try_wait().unwrap().is_some());
            if is_up() {
                return Self { process, port, bus_port, _folder: folder };
            }
        }
        panic!("redis-server does not start with {directives}");
    }

    /// Starts a replica of the server at `port`, and waits for it to sync.
    pub fn replica_of(port: u16) -> Self {
        let replica = Self::start(&format!("--replicaof 127.0.0.1 {port}"));
        until("the replica follows", || {
            replica.client().query("INFO replication").contains("master_link_status:up")
        });
        replica
    }

    /// Starts a Redis Cluster of `count` masters with evenly divided slots.
    pub fn cluster(count: u16) -> Vec<Self> {
        let directives = "--cluster-enabled yes --cluster-require-full-coverage no";
        let servers: Vec<_> = (0..count).map(|_| Self::start(directives)).collect();
        for (index, server) in (0..).zip(&servers) {
            let range = kv_types::slot::even_share(index, count).ranges()[0];
            let mut client = server.client();
            client.expect(&format!("CLUSTER ADDSLOTSRANGE {} {}", range.first, range.last), "OK");
            client.expect(&format!("CLUSTER SET-CONFIG-EPOCH {}", index + 1), "OK");
        }
        for (index, server) in servers.iter().enumerate() {
            for other in &servers[..index] {
                server
                    .client()
                    .expect(&format!("CLUSTER MEET 127.0.0.1 {} {}", other.port, other.bus_port), "OK");
            }
        }
        for server in &servers {
            until("the cluster has formed", || {
                let info = server.client().query("CLUSTER INFO");
                info.contains("cluster_state:ok") && info.contains("cluster_slots_ok:16384")
            });
        }
        servers
    }

    /// Adds another server to this server's cluster, without slots.
    pub fn meet(&self, other: &Self) {
        other.client().expect(&format!("CLUSTER MEET 127.0.0.1 {} {}", self.port, self.bus_port), "OK");
        let id = other.client().query("CLUSTER MYID");
        until("the two have met", || {
            self.client().query("CLUSTER NODES").contains(&id)
                && other.client().query("CLUSTER INFO").contains("cluster_state:ok")
        });
    }

    /// Adds a replica to this cluster master, and waits until the master lists it.
    pub fn add_replica(&self) -> Self {
        let replica = Self::start("--cluster-enabled yes");
        replica.client().expect(&format!("CLUSTER MEET 127.0.0.1 {} {}", self.port, self.bus_port), "OK");
        let id = self.client().query("CLUSTER MYID");
        until("the replica knows its master", || {
            replica.client().query(&format!("CLUSTER REPLICATE {id}")) == "OK"
        });
        until("the master lists the replica", || {
            self.client().query("SET {a}offset 1\nCLUSTER SLOTS").contains(&format!(" {} ", replica.port))
        });
        replica
    }

    pub fn client(&self) -> Client {
        Client::connect(self.port)
    }

    /// Waits until an `INFO` line starts with `line`.
    pub fn until_info(&self, line: &str) {
        until(line, || self.client().query("INFO everything").lines().any(|found| found.starts_with(line)));
    }
}

/// A kv-proxy.
pub struct Proxy {
    pub process: Child,
    pub port: u16,
    health_port: u16,
    _folder: TempDir,
}

impl Proxy {
    /// Starts a proxy for the servers at `ports`, with additional YAML settings. Does not wait for readiness.
    pub fn launch(ports: &[u16], settings: &str) -> Self {
        let folder = TempDir::new().unwrap();
        std::fs::write(folder.path().join("proxy.yaml"), settings).unwrap();
        let mut command = Command::new(binaries::path("kv-proxy"));
        command.args("--config proxy.yaml --listen 127.0.0.1:0 --health-listen 127.0.0.1:0".split(' '));
        command.args(ports.iter().map(|port| format!("127.0.0.1:{port}"))).env_remove("KV_PASSWORD");
        let mut process = Child::spawn(command.current_dir(&folder).stderr(Stdio::piped())).unwrap();
        let mut log = BufReader::new(process.stderr.take().unwrap()).lines().map_while(Result::ok);
        let mut port_after = |words: &str| -> u16 {
            let line = log.by_ref().inspect(|line| eprintln!("{line}")).find(|line| line.contains(words));
            line.expect("the proxy starts").rsplit(':').next().unwrap().parse().unwrap()
        };
        let (health_port, port) =
            (port_after("Serving health checks and metrics on"), port_after("Clients connect to"));
        std::thread::spawn(move || log.for_each(|line| eprintln!("{line}")));
        Self { process, port, health_port, _folder: folder }
    }

    /// Starts a proxy and waits until it is ready.
    pub fn start(server: &Server, settings: &str) -> Self {
        let proxy = Self::launch(&[server.port], settings);
        proxy.until_readiness("ok");
        proxy
    }

    pub fn until_readiness(&self, start: &str) {
        until(&format!("/readyz says {start}"), || self.http("/readyz").starts_with(start));
    }

    pub fn client(&self) -> Client {
        Client::connect(self.port)
    }

    /// Fetches `path` from the health port and returns the body.
    pub fn http(&self, path: &str) -> String {
        let (mut stream, mut text) =
            (TcpStream::connect(("127.0.0.1", self.health_port)).unwrap(), String::new());
        write!(stream, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
        stream.read_to_string(&mut text).unwrap();
        text.split_once("\r\n\r\n").unwrap().1.to_owned()
    }

    /// The value of the `kv_proxy_NAME` series whose labels contain all of the given substrings.
    pub fn metric(&self, name: &str, labels: &[&str]) -> Option<f64> {
        let page = self.http("/metrics");
        let mut lines = page.lines().filter_map(|line| line.strip_prefix("kv_proxy_")?.strip_prefix(name));
        let line = lines
            .find(|rest| rest.starts_with(['{', ' ']) && labels.iter().all(|label| rest.contains(label)))?;
        line.rsplit(' ').next()?.parse().ok()
    }
}

/// A key owned by `shard`, when the slots are divided evenly among `count` shards.
pub fn key_of(shard: u16, count: u16) -> String {
    let slots = kv_types::slot::even_share(shard, count);
    (0..)
        .map(|n| format!("key{n}"))
        .find(|key| slots.contains(kv_types::slot::key_slot(key.as_bytes())))
        .unwrap()
}
