//! A cluster whose new shards are running but have no slots yet, and the ways to migrate slots to them.

use std::time::Duration;

use kv_testkit::free_port;
use kv_types::rebalance::Move;
use kv_types::slot::{Slot, SlotSet, even_share};
use serde_json::{Value, json};

use super::super::servers::{Program, Server, until};
use super::Setup;
use crate::cluster::local::Local;
use crate::cluster::{Cluster as _, Error, Programs, Result, manifest};
use crate::scenario::SETTLE_WITHIN;

/// Connection and reply timeout.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);
/// Keys per `MIGRATE` in a key-by-key migration.
const TOGETHER: usize = 100;

/// The master of a shard.
#[derive(Clone, Copy)]
pub(super) struct Master {
    pub port: u16,
    pub pid: u32,
}

impl Master {
    pub fn connect(self) -> Result<redis::Connection> {
        let client = redis::Client::open(("127.0.0.1", self.port))?;
        let connection = client.get_connection_with_timeout(ANSWER_WITHIN)?;
        connection.set_read_timeout(Some(ANSWER_WITHIN))?;
        connection.set_write_timeout(Some(ANSWER_WITHIN))?;
        Ok(connection)
    }
}

pub(super) trait Cluster {
    /// The masters in the order of their shards.
    fn masters(&self) -> Vec<Master>;

    /// Starts the migrations of [`Setup::moves`].
    fn begin(&mut self) -> Result<()>;
}

/// Starts a cluster from this binary.
pub(super) fn start(program: &Program, setup: Setup) -> Result<Box<dyn Cluster>> {
    if let Some(programs) = program.installation() {
        return Ok(Box::new(Operated::start(programs, setup)?));
    }
    Ok(Box::new(Plain::start(program, setup)?))
}

/// Our nodes, with migration driven by the operator.
struct Operated {
    setup: Setup,
    runtime: tokio::runtime::Runtime,
    local: Option<Local>,
    masters: Vec<Master>,
}

impl Operated {
    fn spec(setup: Setup, shards: u16, is_paused: bool) -> Value {
        let volume = setup.has_files.then(|| json!({"size": "10Gi", "retention": "Delete"}));
        // The clients are cluster-aware, so the cluster needs no proxy.
        let mut rebalance = json!({"paused": is_paused, "singleServerClients": "Refuse"});
        if let Some((fields, slots)) = rebalance.as_object_mut().zip(setup.batch_slots) {
            fields.insert("batchSlots".into(), slots.into());
        }
        let spec = json!({"rebalance": rebalance, "storage": {"volume": volume}, "proxy": {"replicas": 0}});
        manifest("moves", shards.into(), setup.replicas, &spec)
    }

    fn start(programs: Programs, setup: Setup) -> Result<Self> {
        let (runtime, (before, after)) = (tokio::runtime::Runtime::new()?, setup.shards);
        let (local, masters) = runtime.block_on(async {
            let mut local = Local::up_from(&Self::spec(setup, before, false), programs).await?;
            local
                .wait("the first shards", SETTLE_WITHIN, |view| {
                    view.settled(before.into(), setup.replicas + 1)
                })
                .await?;
            local.apply(&Self::spec(setup, after, true)).await?;
            let view = local
                .wait("the new shards", SETTLE_WITHIN, |view| {
                    let ready = view.nodes().filter(|node| node.state == "Ready").count();
                    ready == usize::from(after) * (setup.replicas + 1)
                        && (0..after.into()).all(|shard| view.master(shard).is_some())
                })
                .await?;
            let mut masters = Vec::new();
            for shard in 0..after.into() {
                let process = local.process(view.master(shard).unwrap_or_default()).await?;
                masters.push(Master { port: process.port, pid: process.pid.unsigned_abs() });
            }
            Ok::<_, Error>((local, masters))
        })?;
        Ok(Self { setup, runtime, local: Some(local), masters })
    }
}

impl Cluster for Operated {
    fn masters(&self) -> Vec<Master> {
        self.masters.clone()
    }

    fn begin(&mut self) -> Result<()> {
        let Some(local) = &mut self.local else { return Ok(()) };
        self.runtime.block_on(local.apply(&Self::spec(self.setup, self.setup.shards.1, false)))
    }
}

impl Drop for Operated {
    fn drop(&mut self) {
        // Dropping the cluster stops its tasks, which needs the runtime context.
        let _inside = self.runtime.enter();
        self.local = None;
    }
}

/// Servers that no operator manages.
struct Plain {
    setup: Setup,
    /// The masters, followed by their replicas.
    nodes: Vec<Node>,
}

struct Node {
    server: Server,
    id: String,
    bus_port: String,
}

impl Node {
    fn start(program: &Program, has_files: bool) -> Result<Self> {
        let bus_port = free_port().to_string();
        let settings = [
            ["--cluster-enabled", "yes"],
            ["--cluster-port", &bus_port],
            // Otherwise the replicas of a master without slots would leave it.
            ["--cluster-allow-replica-migration", "no"],
            ["--repl-diskless-sync-delay", "0"],
            ["--appendonly", if has_files { "yes" } else { "no" }],
        ];
        let server = Server::start_with(&program.everywhere(), settings.as_flattened())?;
        let id = redis::cmd("CLUSTER").arg("MYID").query(&mut server.connect()?)?;
        Ok(Self { server, id, bus_port })
    }

    fn port(&self) -> String {
        self.server.address.port().to_string()
    }

    /// Waits until the node has finished its handshake with all `others`, and knows the owners of all slots.
    fn wait_for(&self, others: &[Self]) -> Result<()> {
        until(&mut self.server.link()?, "CLUSTER NODES", |nodes| {
            others.iter().all(|other| nodes.contains(&other.id))
        })?;
        until(&mut self.server.link()?, "CLUSTER INFO", |info| {
            info.contains("cluster_state:ok") && info.contains("cluster_slots_assigned:16384")
        })
    }
}

impl Plain {
    fn start(program: &Program, setup: Setup) -> Result<Self> {
        let (before, after) = setup.shards;
        let count = usize::from(after) * (setup.replicas + 1);
        let nodes = (0..count).map(|_| Node::start(program, setup.has_files)).collect::<Result<Vec<_>>>()?;
        for (index, node) in (0..).zip(&nodes) {
            let mut connection = node.server.connect()?;
            if index < before {
                redis::cmd("CLUSTER")
                    .arg("ADDSLOTSRANGE")
                    .arg(bounds(&even_share(index, before)))
                    .exec(&mut connection)?;
            }
            for other in nodes.iter().take(index.into()) {
                cluster(&mut connection, &["MEET", "127.0.0.1", &other.port(), &other.bus_port])?;
            }
        }
        nodes.iter().try_for_each(|node| node.wait_for(&nodes))?;
        let masters = nodes.iter().take(after.into()).cycle();
        for (replica, master) in nodes.iter().skip(after.into()).zip(masters) {
            cluster(&mut replica.server.connect()?, &["REPLICATE", &master.id])?;
            until(&mut replica.server.link()?, "INFO replication", |info| {
                info.contains("master_link_status:up")
            })?;
        }
        Ok(Self { setup, nodes })
    }
}

impl Cluster for Plain {
    fn masters(&self) -> Vec<Master> {
        let masters = self.nodes.iter().take(self.setup.shards.1.into());
        masters.map(|node| Master { port: node.server.address.port(), pid: node.server.pid() }).collect()
    }

    fn begin(&mut self) -> Result<()> {
        for Move { slots, from, to } in self.setup.moves() {
            let node = |shard: u16| self.nodes.get(usize::from(shard));
            let Some((source, target)) = node(from).zip(node(to)) else { continue };
            let mut command = redis::cmd("CLUSTER");
            command.arg(&["MIGRATESLOTS", "SLOTSRANGE"]).arg(bounds(&slots)).arg("NODE").arg(&target.id);
            match command.exec(&mut source.server.connect()?) {
                Err(error) if error.to_string().to_lowercase().contains("unknown subcommand") => {
                    migrate_by_key(source, target, &slots)?;
                }
                outcome => outcome?,
            }
        }
        Ok(())
    }
}

/// Migrates key by key with client redirects, like `redis-cli --cluster reshard`.
fn migrate_by_key(from: &Node, to: &Node, slots: &SlotSet) -> Result<()> {
    let (mut source, mut target) = (from.server.connect()?, to.server.connect()?);
    for slot in slots.iter().map(|slot| slot.to_string()) {
        cluster(&mut target, &["SETSLOT", &slot, "IMPORTING", &from.id])?;
        cluster(&mut source, &["SETSLOT", &slot, "MIGRATING", &to.id])?;
        loop {
            let mut command = redis::cmd("CLUSTER");
            let keys: Vec<String> =
                command.arg("GETKEYSINSLOT").arg(&slot).arg(TOGETHER).query(&mut source)?;
            if keys.is_empty() {
                break;
            }
            let mut migrate = redis::cmd("MIGRATE");
            migrate.arg(&["127.0.0.1", &to.port(), "", "0", "5000", "KEYS"]).arg(keys).exec(&mut source)?;
        }
        cluster(&mut target, &["SETSLOT", &slot, "NODE", &to.id])?;
        cluster(&mut source, &["SETSLOT", &slot, "NODE", &to.id])?;
    }
    Ok(())
}

/// The first and last slot of each range.
fn bounds(slots: &SlotSet) -> Vec<Slot> {
    slots.ranges().iter().flat_map(|range| [range.first, range.last]).collect()
}

fn cluster(node: &mut redis::Connection, args: &[&str]) -> Result<()> {
    Ok(redis::cmd("CLUSTER").arg(args).query(node)?)
}
