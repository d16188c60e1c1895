//! The conclusions from what nodes have answered: the layout, the weights of replicas, and whether the proxy is ready. No I/O.

use std::net::SocketAddr;
use std::sync::Arc;

use foldhash::{HashMap, HashSet};

use super::layout::{Address, Layout, ShardLayout};
use crate::freshness::{History, Micros, Reason, Scale, Seen};
use crate::table::Table;
use crate::view::Kind;
use crate::wire::{Value, field};

/// How often the commands are read again. Modules and updates add some.
const TABLE_PERIOD: Micros = 60_000_000;

/// What `INFO replication` says.
#[derive(Clone, Debug, Default)]
pub struct Replication {
    pub is_master: bool,
    pub is_syncing: bool,
    pub replid: String,
    pub offset: u64,
    /// How many replicas are connected.
    pub replicas: usize,
}

impl Replication {
    pub fn read(text: &str) -> Self {
        let is_master = field(text, "role") == Some("master");
        let number = |name| field(text, name).and_then(|value| value.parse::<u64>().ok()).unwrap_or(0);
        Self {
            is_master,
            is_syncing: number("master_sync_in_progress") != 0,
            replid: field(text, "master_replid").unwrap_or_default().into(),
            offset: number(if is_master { "master_repl_offset" } else { "slave_repl_offset" }),
            replicas: number("connected_slaves") as usize,
        }
    }
}

/// One answer of a node.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    /// When the question left.
    pub asked: Micros,
    pub replication: Replication,
    pub kind: Kind,
    pub zone: Option<String>,
    /// Outside a cluster: the node's master and its replicas.
    pub related: Vec<Address>,
    pub map: Option<Layout>,
    /// The reply to `COMMAND`.
    pub table: Option<Vec<u8>>,
}

#[derive(Debug, Default)]
struct Known {
    /// The last answer; `None` if the node is silent.
    sample: Option<Sample>,
    silence: Option<String>,
    history: History,
    scale: Scale,
    reason: Reason,
    /// Whether the node's last map had slots.
    has_map: bool,
}

/// All that the watcher knows.
#[derive(Debug)]
pub struct Survey {
    max_staleness: Micros,
    seeds: Result<Vec<Address>, String>,
    known: HashMap<SocketAddr, Known>,
    layout: Layout,
    /// The time of the question, or of the push, that the layout is from.
    layout_time: Micros,
    /// Outside a cluster, the nodes that were found through others.
    found: Vec<Address>,
    kind: Option<Kind>,
    table: Arc<Table>,
    /// When the commands were read, and a hash of the reply.
    table_read: (Micros, [u8; 40]),
    /// The nodes that have answered or fallen silent since the last weighing.
    fresh: HashSet<SocketAddr>,
    has_changed: bool,
}

impl Survey {
    pub fn new(max_staleness: Micros, table: Arc<Table>) -> Self {
        Self {
            max_staleness,
            seeds: Ok(Vec::new()),
            known: HashMap::default(),
            layout: Layout::default(),
            layout_time: 0,
            found: Vec::new(),
            kind: None,
            table,
            table_read: (0, [0; 40]),
            fresh: HashSet::default(),
            has_changed: false,
        }
    }

    /// Whether nodes, layout or commands may have changed since the last call.
    pub fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// What the servers are, once their commands are known.
    pub fn kind(&self) -> Option<(Kind, Arc<Table>)> {
        self.kind.clone().filter(|_| self.table.is_complete).map(|kind| (kind, Arc::clone(&self.table)))
    }

    /// The nodes that must be asked.
    pub fn addresses(&self) -> Vec<Address> {
        self.layout.addresses().chain(self.seeds.iter().flatten()).chain(&self.found).cloned().collect()
    }

    pub fn forget(&mut self, address: SocketAddr) {
        self.known.remove(&address);
    }

    pub fn has_map(&self, address: SocketAddr) -> bool {
        self.known.get(&address).is_some_and(|known| known.has_map)
    }

    pub fn wants_table(&self, now: Micros) -> bool {
        !self.table.is_complete || now.saturating_sub(self.table_read.0) > TABLE_PERIOD
    }

    pub fn zone(&self, address: SocketAddr) -> Option<&str> {
        self.sample(address)?.zone.as_deref()
    }

    pub fn reason(&self, address: SocketAddr) -> Reason {
        self.known.get(&address).map(|known| known.reason).unwrap_or_default()
    }

    fn sample(&self, address: SocketAddr) -> Option<&Sample> {
        self.known.get(&address)?.sample.as_ref()
    }

    fn is_master(&self, address: &Address) -> bool {
        self.sample(address.socket).is_some_and(|sample| sample.replication.is_master)
    }

    /// Takes the addresses of the nodes that the settings name. If a name cannot be resolved, the earlier ones stay.
    pub fn take_seeds(&mut self, seeds: Result<Vec<Address>, String>) {
        if seeds.is_ok() || self.seeds.as_ref().is_ok_and(Vec::is_empty) || self.seeds.is_err() {
            self.has_changed |= seeds != self.seeds;
            self.seeds = seeds;
        }
    }

    /// Takes a map that is from `time`. A node that was reset, or has just started, has one without slots.
    pub fn take_map(&mut self, time: Micros, layout: Layout) {
        if time >= self.layout_time && !layout.0.is_empty() {
            self.set_layout(layout);
            self.layout_time = time;
        }
    }

    fn set_layout(&mut self, layout: Layout) {
        self.has_changed |= layout != self.layout;
        self.layout = layout;
    }

    pub fn take(&mut self, address: SocketAddr, answer: Result<Sample, String>) {
        self.fresh.insert(address);
        let known = self.known.entry(address).or_default();
        (known.sample, known.silence) = (None, answer.as_ref().err().cloned());
        if let Ok(mut sample) = answer {
            let (map, table, Sample { asked, replication, .. }) =
                (sample.map.take(), sample.table.take(), &sample);
            if replication.is_master {
                known.history.note(*asked, &replication.replid, replication.offset);
            }
            known.has_map =
                map.as_ref().map_or(known.has_map || !sample.kind.is_cluster, |map| !map.0.is_empty());
            let (asked, kind) = (*asked, sample.kind.clone());
            known.sample = Some(sample);
            if let Some(map) = map {
                self.take_map(asked, map);
            }
            if let Some(reply) = table {
                self.take_table(asked, &reply, kind);
            }
        }
        if self.kind.as_ref().is_some_and(|kind| !kind.is_cluster) {
            self.find_master();
        }
    }

    fn take_table(&mut self, asked: Micros, reply: &[u8], kind: Kind) {
        // Servers list their commands in an order of their own, so the hash differs among them. A new table is only some work.
        let hash = crate::scripts::sha_of(reply);
        if std::mem::replace(&mut self.table_read, (asked, hash)).1 != hash {
            self.table = Arc::new(self.table.learn(&Value::parse(reply)));
        }
        self.kind = Some(kind);
        self.has_changed = true;
    }

    /// Outside a cluster: the nodes that claim to be the master, and that nothing speaks against.
    fn claimants(&self) -> Vec<Address> {
        let mut seen = HashSet::default();
        let mut masters = self.addresses();
        // One server may be known by several addresses.
        masters.retain(|address| {
            self.is_master(address)
                && seen.insert(self.sample(address.socket).map(|it| &it.replication.replid))
        });
        // A master that was replaced, and has come back, has no replicas.
        let has_replicas =
            |address: &Address| self.sample(address.socket).is_some_and(|it| it.replication.replicas > 0);
        if masters.iter().any(has_replicas) {
            masters.retain(has_replicas);
        }
        // A replica that was found, and was then detached, does not take the place of a master that goes on.
        let present =
            self.layout.0.first().map(|shard| &shard.master).filter(|master| masters.contains(master));
        if let Some(present) = present {
            masters.retain(|address| {
                address == present || self.seeds.iter().flatten().any(|seed| seed == address)
            });
        }
        masters
    }

    fn find_master(&mut self) {
        let samples = self.addresses().into_iter().filter_map(|address| self.sample(address.socket));
        let related: Vec<_> = samples.flat_map(|sample| sample.related.clone()).collect();
        let (master, mut found) = (<[Address; 1]>::try_from(self.claimants()), self.found.clone());
        // While there is no master, any node that was ever seen may become it.
        found.retain(|address| master.is_err() || related.contains(address));
        for address in related {
            if !found.contains(&address) {
                found.push(address);
            }
        }
        self.has_changed |= found != self.found;
        self.found = found;
        match master {
            Ok([master]) => {
                let mut seen = HashSet::default();
                let follows = |address: &Address| match self.sample(address.socket) {
                    Some(sample) => !sample.replication.is_master,
                    None => self.layout.addresses().any(|known| known == address),
                };
                let replicas =
                    self.addresses().into_iter().filter(|address| *address != master && follows(address));
                let is_named = |address: &Address| {
                    self.found.contains(address) || self.seeds.iter().flatten().any(|seed| seed == address)
                };
                let replicas =
                    replicas.filter(|address| is_named(address) && seen.insert(address.socket)).collect();
                self.set_layout(Layout::single(master, replicas));
            }
            // A master that is only silent may go on, and has open requests.
            Err(none)
                if none.is_empty()
                    && self.layout.0.iter().all(|shard| self.sample(shard.master.socket).is_none()) => {}
            Err(_) => {
                self.found.extend(
                    self.layout
                        .addresses()
                        .filter(|known| !self.found.contains(known))
                        .cloned()
                        .collect::<Vec<_>>(),
                );
                self.set_layout(Layout::default());
            }
        }
    }

    /// The time up to which each replica has all writes, and its weight: of `all` shards, or of those with news.
    pub fn weigh(&mut self, now: Micros, all: bool) -> Vec<(SocketAddr, Micros, u32)> {
        let (fresh, mut weights) = (std::mem::take(&mut self.fresh), Vec::new());
        for ShardLayout { master, replicas, .. } in &self.layout.0 {
            if !all && !replicas.iter().chain([master]).any(|node| fresh.contains(&node.socket)) {
                continue;
            }
            for Address { socket, .. } in replicas {
                let replica = self
                    .known
                    .get(socket)
                    .and_then(|known| known.sample.as_ref())
                    .map(|sample| &sample.replication);
                let history = self.known.get(&master.socket).map(|known| &known.history);
                let serving = replica.filter(|replica| !replica.is_syncing && !replica.is_master);
                let as_of = serving
                    .zip(history)
                    .map_or(0, |(replica, history)| history.as_of(&replica.replid, replica.offset));
                let seen = match replica {
                    None => Seen::Silent,
                    Some(replica) if replica.is_syncing => Seen::Syncing,
                    Some(_) => Seen::Age((as_of > 0).then(|| now.saturating_sub(as_of))),
                };
                let known = self.known.entry(*socket).or_default();
                let (weight, reason) = known.scale.weigh(now, seen, self.max_staleness);
                known.reason = reason;
                weights.push((*socket, as_of, weight));
            }
        }
        weights
    }

    /// Why the proxy is not ready; `None` if each shard has exactly one master, and that one answers.
    pub fn not_ready(&self) -> Option<String> {
        let silence = |address: &Address| {
            let why = self.known.get(&address.socket)?.silence.as_ref()?;
            Some(format!("{}: {why}", address.socket))
        };
        let Some((kind, _)) = self.kind() else {
            let seeds = match &self.seeds {
                Ok(seeds) => seeds,
                Err(problem) => return Some(problem.clone()),
            };
            return seeds.iter().find_map(silence).or_else(|| Some("no node has answered yet".into()));
        };
        if self.layout.0.is_empty() {
            let claimants: Vec<_> =
                self.claimants().iter().map(|address| address.socket.to_string()).collect();
            return Some(match claimants.as_slice() {
                _ if kind.is_cluster => "no node of the cluster knows of slots".into(),
                [] => "no node is a master".into(),
                several => format!("several nodes are masters: {}", several.join(" ")),
            });
        }
        self.layout.0.iter().find_map(|ShardLayout { master, replicas, .. }| {
            if !self.is_master(master) {
                let why = silence(master)
                    .unwrap_or_else(|| format!("{}: it has not confirmed that role", master.socket));
                return Some(format!("a shard has no master: {why}"));
            }
            let rival = replicas.iter().find(|replica| self.is_master(replica))?;
            Some(format!("a shard has two masters: {} and {}", master.socket, rival.socket))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(port: u16) -> Address {
        Address { socket: ([127, 0, 0, 1], port).into(), host: String::new() }
    }

    /// The answer of a server outside a cluster.
    fn answer(survey: &mut Survey, port: u16, is_master: bool, related: &[u16]) {
        let replicas = if is_master { related.len() } else { 0 };
        let replication =
            Replication { is_master, replid: port.to_string(), replicas, ..Replication::default() };
        let related = related.iter().map(|port| at(*port)).collect();
        let sample = Sample { replication, related, table: Some(b"*0\r\n".into()), ..Sample::default() };
        survey.take(at(port).socket, Ok(sample));
    }

    fn ports(survey: &Survey) -> Vec<u16> {
        survey.layout().addresses().map(|address| address.socket.port()).collect()
    }

    /// The master 1, which the settings name, with the replicas 2 and 3.
    fn trio() -> Survey {
        let mut survey = Survey::new(1_000_000, Arc::default());
        survey.take_seeds(Ok(vec![at(1)]));
        answer(&mut survey, 1, true, &[2, 3]);
        answer(&mut survey, 2, false, &[1]);
        answer(&mut survey, 3, false, &[1]);
        assert_eq!((ports(&survey), survey.not_ready()), (vec![1, 2, 3], None));
        survey
    }

    #[test]
    fn a_promoted_replica_leads_though_the_old_master_returns() {
        let mut survey = trio();
        survey.take(at(1).socket, Err("refused".into()));
        assert_eq!(survey.not_ready().unwrap(), "a shard has no master: 127.0.0.1:1: refused");
        answer(&mut survey, 2, true, &[]);
        assert_eq!(ports(&survey)[0], 2);
        answer(&mut survey, 1, true, &[]);
        assert!(
            ports(&survey).is_empty() && survey.not_ready().unwrap().starts_with("several nodes are masters")
        );
        answer(&mut survey, 2, true, &[3]);
        assert_eq!((ports(&survey), survey.not_ready()), (vec![2, 3], None));
    }

    #[test]
    fn a_detached_replica_is_left_out() {
        let mut survey = trio();
        answer(&mut survey, 1, true, &[]);
        answer(&mut survey, 2, true, &[]);
        answer(&mut survey, 3, true, &[]);
        assert_eq!((ports(&survey), survey.not_ready()), (vec![1], None));
    }

    #[test]
    fn an_older_or_empty_map_replaces_none() {
        let mut survey = Survey::new(1_000_000, Arc::default());
        survey.take_map(10, Layout::single(at(1), Vec::new()));
        survey.take_map(9, Layout::single(at(2), Vec::new()));
        survey.take_map(11, Layout::default());
        assert_eq!(ports(&survey), [1]);
    }
}
