//! A master and a replica with AOFs and the operator's default `maxmemory`, and a proxy.

use std::io;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use crate::client::Client;
use crate::support::group::Group;
use crate::support::{Process, eventually, free_port, until};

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
    _groups: [Group; 2],
}

/// A numeric field of `INFO`.
pub fn number(node: &Process, field: &str) -> io::Result<usize> {
    let info = node.try_connect().and_then(|mut it| redis::cmd("INFO").query::<redis::InfoDict>(&mut it));
    info.map_err(io::Error::other)?.get(field).ok_or_else(|| io::Error::other(format!("no {field}")))
}

impl Shard {
    /// Returns `None` if memory cannot be limited on this host.
    pub fn start(directives: &str) -> Option<Self> {
        let groups = [Group::with_memory(LIMIT as u64)?, Group::with_memory(LIMIT as u64)?];
        let args =
            format!("--maxmemory {MAXMEMORY} --appendonly yes --repl-diskless-sync-delay 0 {directives}");
        let [master, replica] = groups.each_ref().map(|group| {
            let node = Process::node(&args.split_whitespace().collect::<Vec<_>>());
            group.take(&node);
            until("the node knows its limit", || number(&node, "kv_budget_limit").unwrap() == LIMIT);
            node
        });
        let () = replica.run(&["REPLICAOF", "127.0.0.1", &master.port_text()]).unwrap();
        until("the replica is connected", || replica.info("master_link_status") == "up");
        Some(Self { master, replica, _groups: groups })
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
    pub child: Child,
    pub port: u16,
    _group: Group,
}

impl Proxy {
    pub fn start(master: &Process) -> Self {
        let (group, port) = (Group::with_memory(PROXY_LIMIT).unwrap(), free_port());
        let binary = Path::new(env!("CARGO_BIN_EXE_kv-node")).with_file_name("kv-proxy");
        assert!(binary.exists(), "this test needs `cargo build -p kv-proxy`");
        let child = Command::new("sh")
            .args(["-c", r#"echo $$ >"$0" && exec "$@""#])
            .args([group.process_list(), binary])
            .args(["--config", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/bounded/proxy.yaml")])
            .args(["--health-listen", "127.0.0.1:0", "--listen"])
            .args([port, master.port].map(|port| format!("127.0.0.1:{port}")))
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let proxy = Self { child, port, _group: group };
        until("the proxy is ready", || {
            Client::connect(port).and_then(|mut it| it.require("GET none")).is_ok()
        });
        proxy
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        _ = self.child.kill();
        _ = self.child.wait();
    }
}
