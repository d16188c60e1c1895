//! Real servers to migrate from.

use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use kv_testkit::{Child, free_port, until};
use redis::{Connection, FromRedisValue, RedisResult};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::WITHIN;

pub fn connect(port: u16) -> RedisResult<Connection> {
    let mut info = redis::IntoConnectionInfo::into_connection_info(("127.0.0.1", port))?;
    // Twemproxy closes the connection on `CLIENT SETINFO`.
    info = info.set_redis_settings(redis::RedisConnectionInfo::default().set_skip_set_lib_name());
    redis::Client::open(info)?.get_connection_with_timeout(WITHIN)
}

pub fn command(line: &str) -> redis::Cmd {
    let mut command = redis::Cmd::new();
    command.arg(line.split(' ').collect::<Vec<_>>());
    command
}

/// Runs a script in `scripts/install`, and returns the path that it prints.
fn install(script: &str, argument: &str) -> String {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/install").join(script);
    let output = Command::new(&script).arg(argument).stderr(Stdio::inherit()).output().unwrap();
    assert!(output.status.success(), "{} {argument} failed", script.display());
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// A process that is killed on drop.
pub struct Server {
    pub port: u16,
    process: Child,
    command: Command,
    _dir: TempDir,
}

impl Server {
    /// `arguments` gets the port and the working directory.
    fn start(program: &str, arguments: impl Fn(u16, &Path) -> String) -> Self {
        let mut started = None;
        // The process exits if another one has taken its port.
        until("a server starts", || {
            let (port, dir, mut command) = (free_port(), tempfile::tempdir().unwrap(), Command::new(program));
            command.args(arguments(port, dir.path()).split_whitespace()).current_dir(dir.path());
            let process = Child::spawn(command.stdout(Stdio::null())).unwrap();
            started.insert(Self { port, process, command, _dir: dir }).listens()
        });
        started.unwrap()
    }

    fn listens(&mut self) -> bool {
        until("a server listens", || {
            self.process.try_wait().unwrap().is_some() || TcpStream::connect(("127.0.0.1", self.port)).is_ok()
        });
        self.process.try_wait().unwrap().is_none()
    }

    fn redis_from(program: &str, options: &str) -> Self {
        Self::start(program, |port, _| {
            format!(
                "--port {port} --cluster-port {} --bind 127.0.0.1 --repl-diskless-sync-delay 0 {options}",
                free_port()
            )
        })
    }

    pub fn redis(options: &str) -> Self {
        Self::redis_from("redis-server", options)
    }

    pub fn redis_8(options: &str) -> Self {
        Self::redis_from(&install("peer", "redis"), options)
    }

    /// A Sentinel that monitors `master` under the name `main`. Its failovers never time out.
    pub fn sentinel(master: &Self) -> Self {
        Self::start(&install("peer", "redis"), |port, dir| {
            let monitor = format!("monitor main 127.0.0.1 {} 2", master.port);
            let lines = [&monitor, "down-after-milliseconds main 3000", "failover-timeout main 3600000"];
            std::fs::write(dir.join("conf"), lines.map(|line| format!("sentinel {line}\n")).concat())
                .unwrap();
            format!("conf --sentinel --port {port} --bind 127.0.0.1")
        })
    }

    pub fn kvrocks() -> Self {
        Self::start(&(install("conda", "kvrocks=2.14.0") + "/kvrocks"), |port, _| {
            format!("--port {port} --bind 127.0.0.1 --dir .")
        })
    }

    pub fn twemproxy(servers: &[Self]) -> Self {
        Self::start("nutcracker", |port, dir| {
            let servers: String =
                servers.iter().map(|server| format!("   - 127.0.0.1:{}:1\n", server.port)).collect();
            let pool = format!(
                "pool:\n  listen: 127.0.0.1:{port}\n  redis: true\n  hash: md5\n  servers:\n{servers}"
            );
            std::fs::write(dir.join("pool.yml"), pool).unwrap();
            format!("-c pool.yml -o log -a 127.0.0.1 -s {}", free_port())
        })
    }

    /// Three masters, followed by a replica of the first.
    pub fn cluster() -> Vec<Self> {
        let options = "--cluster-enabled yes --cluster-node-timeout 3000 --repl-backlog-size 32mb";
        let all: Vec<_> = (0..4).map(|_| Self::redis(options)).collect();
        for (server, slots) in all.iter().zip(["0 4000", "4001 12000", "12001 16383"]) {
            server.run(&format!("CLUSTER ADDSLOTSRANGE {slots}"));
        }
        for other in &all {
            let (_, bus): (String, u16) = other.query("CONFIG GET cluster-port");
            all.iter().for_each(|server| server.run(&format!("CLUSTER MEET 127.0.0.1 {} {bus}", other.port)));
        }
        until("the cluster is up", || {
            all.iter().all(|server| server.query::<String>("CLUSTER INFO").contains("state:ok"))
        });
        all[3].run(&format!("CLUSTER REPLICATE {}", all[0].query::<String>("CLUSTER MYID")));
        until("the replica is in sync", || all[3].query::<String>("INFO").contains("master_link_status:up"));
        all
    }

    pub fn kill(&mut self) {
        self.process.kill().and(self.process.wait()).unwrap();
    }

    /// Starts the server again from the files that it has saved.
    pub fn restart(&mut self) {
        self.kill();
        self.process = Child::spawn(&mut self.command).unwrap();
        assert!(self.listens());
    }

    pub fn address(&self) -> Value {
        json!({"host": "127.0.0.1", "port": self.port})
    }

    pub fn query<T: FromRedisValue>(&self, line: &str) -> T {
        command(line)
            .query(&mut connect(self.port).unwrap())
            .unwrap_or_else(|error| panic!("{line}: {error}"))
    }

    pub fn run(&self, line: &str) {
        self.query(line)
    }

    /// Whether writes are paused. `PUBLISH` waits like a write, but changes nothing.
    pub fn is_paused(&self) -> bool {
        let mut connection = connect(self.port).unwrap();
        connection.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
        command("PUBLISH probe 1").exec(&mut connection).is_err_and(|error| error.is_timeout())
    }
}
