//! A two-master cluster, and the ways to migrate slots from the first master to the second.

use std::time::{Duration, Instant};

use kv_testkit::free_port;
use serde_json::{Value, json};

use super::super::servers::{Program, Server};
use super::SECOND;
use crate::cluster::local::Local;
use crate::cluster::{Cluster, Error, Result, manifest};
use crate::scenario::SETTLE_WITHIN;

/// Connection and reply timeout.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(10);
/// Keys per `MIGRATE` in a key-by-key migration.
const TOGETHER: usize = 100;

/// Two masters. The first one serves the slots before [`SECOND`].
pub(super) trait Pair {
    /// The ports of both masters.
    fn ports(&self) -> [u16; 2];

    /// The PID of the source master.
    fn source_pid(&self) -> u32;

    /// Starts migrating the source's slots.
    fn begin(&mut self) -> Result<()>;

    /// Number of slots that the source keeps.
    fn kept(&self) -> usize {
        0
    }

    /// Connects to the source (0) or the target (1).
    fn connect(&self, which: usize) -> Result<redis::Connection> {
        let port = self.ports().get(which).copied().unwrap_or_default();
        let connection =
            redis::Client::open(("127.0.0.1", port))?.get_connection_with_timeout(ANSWER_WITHIN)?;
        connection.set_read_timeout(Some(ANSWER_WITHIN))?;
        connection.set_write_timeout(Some(ANSWER_WITHIN))?;
        Ok(connection)
    }
}

/// Starts two masters from this binary, with or without AOF.
pub(super) fn start(program: &Program, files: bool) -> Result<Box<dyn Pair>> {
    if program.version.starts_with("kv-node") {
        return Ok(Box::new(Operated::start(files)?));
    }
    Ok(Box::new(Plain::start(program, files)?))
}

/// Our nodes, with migration driven by the operator.
struct Operated {
    files: bool,
    runtime: tokio::runtime::Runtime,
    local: Option<Local>,
    ports: [u16; 2],
    source_pid: u32,
}

impl Operated {
    /// The second shard's weight; the first one's is 1.
    const WEIGHT: usize = 100;

    fn spec(weight: usize, files: bool) -> Value {
        let rebalance = json!({"weights": {"1": weight}, "batchSlots": SECOND});
        let storage =
            if files { json!({"volume": {"size": "10Gi", "retention": "Delete"}}) } else { json!({}) };
        manifest("moves", 2, 0, &json!({ "rebalance": rebalance, "storage": storage }))
    }

    fn start(files: bool) -> Result<Self> {
        let runtime = tokio::runtime::Runtime::new()?;
        let (local, processes) = runtime.block_on(async {
            let local = Local::up(&Self::spec(1, files)).await?;
            local.wait("two shards", SETTLE_WITHIN, |view| view.settled(2, 1)).await?;
            let processes = [local.process("moves-0-0").await?, local.process("moves-1-0").await?];
            Ok::<_, Error>((local, processes))
        })?;
        let source_pid = processes.first().and_then(|one| u32::try_from(one.pid).ok()).unwrap_or_default();
        Ok(Self {
            files,
            runtime,
            local: Some(local),
            ports: processes.map(|process| process.port),
            source_pid,
        })
    }
}

impl Pair for Operated {
    fn ports(&self) -> [u16; 2] {
        self.ports
    }

    fn source_pid(&self) -> u32 {
        self.source_pid
    }

    fn begin(&mut self) -> Result<()> {
        let Some(local) = &mut self.local else { return Ok(()) };
        self.runtime.block_on(local.apply(&Self::spec(Self::WEIGHT, self.files)))
    }

    fn kept(&self) -> usize {
        2 * usize::from(SECOND) / (Self::WEIGHT + 1) + 1
    }
}

impl Drop for Operated {
    fn drop(&mut self) {
        // Dropping the cluster stops its tasks, which needs the runtime context.
        let _inside = self.runtime.enter();
        self.local = None;
    }
}

/// Two servers that no operator manages.
struct Plain {
    servers: [Server; 2],
    ids: [String; 2],
}

impl Plain {
    fn start(program: &Program, files: bool) -> Result<Self> {
        let program = program.everywhere();
        let appendonly = if files { "yes" } else { "no" };
        let start = || {
            let bus = free_port().to_string();
            // Otherwise a master that loses its last slot may become a replica before it receives its own
            // SETSLOT.
            let stays = ["--cluster-allow-replica-migration", "no"];
            let args = [
                &["--cluster-enabled", "yes", "--cluster-port", &bus][..],
                &stays,
                &["--appendonly", appendonly],
            ]
            .concat();
            let server = Server::start_with(&program, &args)?;
            Ok::<_, Error>((server, bus))
        };
        let ((first, bus), (second, _)) = (start()?, start()?);
        let mut connections = [first.connect()?, second.connect()?];
        let mut ids = [String::new(), String::new()];
        for ((connection, id), range) in
            connections.iter_mut().zip(&mut ids).zip([(0, SECOND - 1), (SECOND, 16383)])
        {
            *id = redis::cmd("CLUSTER").arg("MYID").query(connection)?;
            cluster(connection, &["ADDSLOTSRANGE", &range.0.to_string(), &range.1.to_string()])?;
        }
        let [_, connection] = &mut connections;
        cluster(connection, &["MEET", "127.0.0.1", &first.address.port().to_string(), &bus])?;
        for connection in &mut connections {
            let began = Instant::now();
            loop {
                let info: String = redis::cmd("CLUSTER").arg("INFO").query(connection)?;
                if info.contains("cluster_state:ok") && info.contains("cluster_slots_assigned:16384") {
                    break;
                }
                if began.elapsed() > ANSWER_WITHIN {
                    let (what, waited_s) = ("a cluster of two".into(), ANSWER_WITHIN.as_secs());
                    return Err(Error::TooLate { what, waited_s, last: info });
                }
                std::thread::sleep(POLL);
            }
        }
        Ok(Self { servers: [first, second], ids })
    }

    /// Migrates key by key with client redirects, like `redis-cli --cluster reshard`.
    fn by_key(&self) -> Result<()> {
        let (mut source, mut target) = (self.connect(0)?, self.connect(1)?);
        let ([from, to], [_, port]) = (&self.ids, self.ports());
        for slot in 0..SECOND {
            let slot = slot.to_string();
            cluster(&mut target, &["SETSLOT", &slot, "IMPORTING", from])?;
            cluster(&mut source, &["SETSLOT", &slot, "MIGRATING", to])?;
            loop {
                let mut command = redis::cmd("CLUSTER");
                let keys: Vec<String> =
                    command.arg("GETKEYSINSLOT").arg(&slot).arg(TOGETHER).query(&mut source)?;
                if keys.is_empty() {
                    break;
                }
                let mut migrate = redis::cmd("MIGRATE");
                migrate.arg(&["127.0.0.1", &port.to_string(), "", "0", "5000", "KEYS"]).arg(keys);
                migrate.query::<()>(&mut source)?;
            }
            cluster(&mut target, &["SETSLOT", &slot, "NODE", to])?;
            cluster(&mut source, &["SETSLOT", &slot, "NODE", to])?;
        }
        Ok(())
    }
}

impl Pair for Plain {
    fn ports(&self) -> [u16; 2] {
        [&self.servers[0], &self.servers[1]].map(|server| server.address.port())
    }

    fn source_pid(&self) -> u32 {
        self.servers[0].pid()
    }

    fn begin(&mut self) -> Result<()> {
        let mut source = self.connect(0)?;
        let [_, to] = &self.ids;
        match cluster(
            &mut source,
            &["MIGRATESLOTS", "SLOTSRANGE", "0", &(SECOND - 1).to_string(), "NODE", to],
        ) {
            Err(Error::Node(error)) if error.to_string().to_lowercase().contains("unknown subcommand") => {
                self.by_key()
            }
            outcome => outcome,
        }
    }
}

fn cluster(node: &mut redis::Connection, args: &[&str]) -> Result<()> {
    Ok(redis::cmd("CLUSTER").arg(args).query(node)?)
}
