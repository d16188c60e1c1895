//! Interprets probe results: the layout, replica weights, and which shards have a master. This module does no
//! I/O.

use std::net::SocketAddr;
use std::sync::Arc;

use foldhash::{HashMap, HashSet};
use kv_types::key_groups::KeyGroups;

use super::layout::{Address, Layout, ShardLayout};
use crate::freshness::{History, Micros, Reason, Scale, Seen};
use crate::table::Table;
use crate::view::Kind;
use crate::wire::{Value, field};

/// How often the command table is reloaded, since modules and upgrades can add commands.
const TABLE_PERIOD: Micros = 60_000_000;

/// How long a promoted replica may coexist with its former master and still be accepted as its successor.
const PROMOTION: Micros = 3_000_000;

/// In non-cluster mode, how long to remember an unresponsive node that no other node lists.
const REMEMBERED: Micros = 600_000_000;

/// The replication fields of `INFO`.
#[derive(Clone, Debug, Default)]
pub struct Replication {
    pub is_master: bool,
    /// The node is its shard's master, but reports itself as a replica until the cutover from `spec.source`.
    pub follows_source: bool,
    /// The master rejects writes because it can reach too few nodes in its shard.
    pub is_isolated: bool,
    pub is_syncing: bool,
    pub replid: String,
    /// The previous replication ID.
    pub replid2: String,
    pub offset: u64,
    /// How many replicas are connected.
    pub replicas: usize,
}

impl Replication {
    pub fn read(text: &str) -> Self {
        // A KvCluster node that is waiting for its role has no upstream, and so reports itself as a master.
        let has_role = !matches!(field(text, "kv_state"), Some("Blank" | "Joining"))
            && field(text, "kv_unconfirmed_master").is_none();
        let is_master = has_role && field(text, "role") == Some("master");
        let number = |name| field(text, name).and_then(|value| value.parse::<u64>().ok()).unwrap_or(0);
        Self {
            is_master,
            follows_source: number("kv_follows_source") != 0,
            is_isolated: number("kv_isolated") != 0,
            is_syncing: number("master_sync_in_progress") != 0,
            replid: field(text, "master_replid").unwrap_or_default().into(),
            replid2: field(text, "master_replid2").unwrap_or_default().into(),
            offset: number(if is_master { "master_repl_offset" } else { "slave_repl_offset" }),
            replicas: number("connected_slaves") as usize,
        }
    }
}

/// The result of a successful probe.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    /// When the probe was sent.
    pub sent_at: Micros,
    pub replication: Replication,
    pub kind: Kind,
    pub zone: Option<String>,
    /// In non-cluster mode, the node's master and replicas.
    pub related: Vec<Address>,
    pub map: Option<Layout>,
    pub groups: Option<KeyGroups>,
    /// The reply to `COMMAND`.
    pub table: Option<Vec<u8>>,
}

#[derive(Debug, Default)]
struct Known {
    /// The latest sample, or `None` if the node is unresponsive.
    sample: Option<Sample>,
    silence: Option<String>,
    history: History,
    scale: Scale,
    reason: Reason,
    /// Whether the node's last map had slots.
    has_map: bool,
    /// When the last successful probe was sent, and whether the node was a master then.
    last: Option<(Micros, bool)>,
    /// When the node was first seen as the master of its current replication history, or 0 if it always was.
    leads_since: Micros,
    /// In non-cluster mode: the node claimed to be a master while another node was, and has not been a
    /// replica since.
    is_stray: bool,
    /// Whether the node was a replica just before `leads_since`.
    was_promoted: bool,
}

/// The watcher's knowledge of all nodes.
#[derive(Debug)]
pub struct Survey {
    max_staleness: Micros,
    seeds: Result<Vec<Address>, String>,
    known: HashMap<SocketAddr, Known>,
    layout: Layout,
    /// The time of the probe or push that the layout came from.
    layout_time: Micros,
    /// In non-cluster mode, the nodes discovered through other nodes.
    found: Vec<Address>,
    kind: Option<Kind>,
    is_spread: bool,
    /// The key groups, and when they were observed.
    groups: (KeyGroups, Micros),
    table: Arc<Table>,
    /// When the commands were read, and a hash of the reply.
    table_read: (Micros, [u8; 40]),
    /// The nodes with new probe results since the weights were last updated.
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
            is_spread: false,
            groups: (KeyGroups::default(), 0),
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

    /// The backend properties and the command table, once the table has been loaded.
    pub fn kind(&self) -> Option<(Kind, Arc<Table>)> {
        self.kind.clone().filter(|_| self.table.is_complete).map(|kind| {
            (
                Kind { is_spread: self.is_spread, groups: self.groups.0.clone(), ..kind },
                Arc::clone(&self.table),
            )
        })
    }

    /// The nodes to probe.
    pub fn addresses(&self) -> Vec<Address> {
        self.layout.addresses().chain(self.seeds.iter().flatten()).chain(&self.found).cloned().collect()
    }

    pub fn forget(&mut self, address: SocketAddr) {
        self.known.remove(&address);
    }

    pub fn answers(&self, address: SocketAddr) -> bool {
        self.sample(address).is_some()
    }

    pub fn leads_since(&self, address: SocketAddr) -> Micros {
        self.known.get(&address).map_or(0, |known| known.leads_since)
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

    /// Updates the seed addresses. If resolution failed, the previous addresses are kept.
    pub fn take_seeds(&mut self, seeds: Result<Vec<Address>, String>) {
        if seeds.is_ok() || self.seeds.as_ref().is_ok_and(Vec::is_empty) || self.seeds.is_err() {
            self.has_changed |= seeds != self.seeds;
            self.seeds = seeds;
        }
    }

    /// Accepts a map observed at `time`. Ignores empty maps, which come from nodes that were reset or have
    /// just started.
    pub fn take_map(&mut self, time: Micros, layout: Layout) {
        if time >= self.layout_time && !layout.0.is_empty() {
            self.set_layout(layout);
            self.layout_time = time;
        }
    }

    /// Accepts the key groups observed at `time`, unless newer ones are known.
    pub fn take_groups(&mut self, time: Micros, groups: Option<KeyGroups>) {
        if let Some(groups) = groups.filter(|_| time >= self.groups.1) {
            self.has_changed |= groups != self.groups.0;
            self.groups = (groups, time);
        }
    }

    pub fn set_spread(&mut self, is_spread: bool) {
        self.has_changed |= std::mem::replace(&mut self.is_spread, is_spread) != is_spread;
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
            let (map, table, Sample { sent_at, replication, .. }) =
                (sample.map.take(), sample.table.take(), &sample);
            let last = known.last.replace((*sent_at, replication.is_master));
            known.is_stray &= replication.is_master;
            if replication.is_master {
                let goes_on = known.history.note(*sent_at, &replication.replid, replication.offset);
                if last.is_some_and(|(_, was_master)| !was_master || !goes_on) {
                    known.leads_since = *sent_at;
                    known.was_promoted = last.is_some_and(|(_, was_master)| !was_master);
                }
            }
            known.has_map =
                map.as_ref().map_or(known.has_map || !sample.kind.is_cluster, |map| !map.0.is_empty());
            let (sent_at, kind) = (*sent_at, sample.kind.clone());
            let groups = sample.groups.take();
            known.sample = Some(sample);
            self.take_groups(sent_at, groups);
            if let Some(map) = map {
                self.take_map(sent_at, map);
            }
            if let Some(reply) = table {
                self.take_table(sent_at, &reply, kind);
            }
        }
        if self.kind.as_ref().is_some_and(|kind| !kind.is_cluster) {
            self.find_master();
        }
    }

    fn take_table(&mut self, sent_at: Micros, reply: &[u8], kind: Kind) {
        // Each server lists its commands in its own order, so hashes differ between servers. That only costs
        // an unnecessary rebuild.
        let hash = crate::scripts::sha_of(reply);
        if std::mem::replace(&mut self.table_read, (sent_at, hash)).1 != hash {
            self.table = Arc::new(self.table.learn(&Value::parse(reply)));
        }
        self.kind = Some(kind);
        self.has_changed = true;
    }

    fn is_seed(&self, address: &Address) -> bool {
        self.seeds.iter().flatten().any(|seed| seed == address)
    }

    /// In non-cluster mode, the nodes with a credible claim to be the master.
    fn claimants(&self) -> Vec<Address> {
        let replication = |address: &Address| self.sample(address.socket).map(|sample| &sample.replication);
        let has_replicas = |address: &Address| replication(address).is_some_and(|it| it.replicas > 0);
        let is_stray =
            |address: &Address| self.known.get(&address.socket).is_some_and(|known| known.is_stray);
        let (mut masters, mut seen) = (self.addresses(), HashSet::default());
        // One server may be known by several addresses.
        masters.retain(|address| {
            self.is_master(address) && seen.insert(replication(address).map(|it| &it.replid))
        });
        masters.retain(|address| has_replicas(address) || !is_stray(address));
        let present =
            self.layout.0.first().map(|shard| &shard.master).filter(|master| masters.contains(master));
        if let Some(present) = present {
            // While the current master responds, the only other candidates are seed nodes and promoted replicas that
            // have replicas of their own.
            let succeeds = |address: &Address| {
                replication(address).map(|it| &it.replid2) == replication(present).map(|it| &it.replid)
            };
            masters.retain(|address| {
                address == present || self.is_seed(address) || (succeeds(address) && has_replicas(address))
            });
        }
        // Prefer masters with replicas, because a former master that returns after a failover has none.
        if masters.iter().any(has_replicas) {
            masters.retain(has_replicas);
        }
        masters
    }

    fn find_master(&mut self) {
        let claimants = self.claimants();
        if let [master] = claimants.as_slice() {
            self.mark_strays(master);
        }
        self.find_others();
        let is_only_silent = self.layout.0.iter().all(|shard| !self.answers(shard.master.socket));
        match <[Address; 1]>::try_from(claimants) {
            Ok([master]) => {
                let follows = |address: &Address| match self.sample(address.socket) {
                    Some(sample) => !sample.replication.is_master,
                    None => self.layout.addresses().any(|known| known == address),
                };
                let mut seen = HashSet::default();
                let others =
                    self.seeds.iter().flatten().chain(&self.found).filter(|address| **address != master);
                let replicas = others
                    .filter(|address| follows(address) && seen.insert(address.socket))
                    .cloned()
                    .collect();
                self.set_layout(Layout::single(master, replicas));
            }
            // Keep a master that is merely unresponsive, because it may recover and has requests in flight.
            Err(claimants) if claimants.is_empty() && is_only_silent => {}
            Err(_) => self.set_layout(Layout::default()),
        }
    }

    /// Marks other self-declared masters as strays, so that they do not take over when `master` is briefly
    /// unresponsive.
    fn mark_strays(&mut self, master: &Address) {
        let Some(Sample { sent_at, replication, .. }) = self.sample(master.socket).cloned() else { return };
        for known in self.known.values_mut() {
            let claims = known
                .sample
                .as_ref()
                .is_some_and(|it| it.replication.is_master && it.replication.replid != replication.replid);
            known.is_stray |= claims && (!known.was_promoted || sent_at > known.leads_since + PROMOTION);
        }
        self.known.entry(master.socket).or_default().is_stray = false;
    }

    /// Adds the nodes that other nodes list, and drops those that can be neither master nor replica.
    fn find_others(&mut self) {
        let samples = self.addresses().into_iter().filter_map(|address| self.sample(address.socket));
        let related: Vec<_> = samples.flat_map(|sample| &sample.related).collect();
        let now = self.known.values().filter_map(|known| known.last).max().map_or(0, |(sent_at, _)| sent_at);
        let may_return = |known: &Known| {
            !known.is_stray && known.last.is_some_and(|(sent_at, _)| now - sent_at < REMEMBERED)
        };
        let mut found = self.found.clone();
        found.retain(|address| {
            self.known.get(&address.socket).is_some_and(may_return) || related.contains(&address)
        });
        for address in related {
            if !found.contains(address) {
                found.push(address.clone());
            }
        }
        self.has_changed |= found != self.found;
        self.found = found;
    }

    /// Returns the time up to which each replica has all writes, and its weight. Covers only shards with new
    /// samples, unless `all` is set.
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

    /// The first problem in any shard, or `None` if every shard has exactly one master and it responds.
    pub fn fault(&self) -> Option<String> {
        let Some((kind, _)) = self.kind() else {
            let seeds = match &self.seeds {
                Ok(seeds) => seeds,
                Err(problem) => return Some(problem.clone()),
            };
            let silence = seeds.iter().find_map(|seed| self.silence(seed));
            return silence.or_else(|| Some("no node has responded yet".into()));
        };
        if self.layout.0.is_empty() {
            let claimants: Vec<_> =
                self.claimants().iter().map(|address| address.socket.to_string()).collect();
            return Some(match claimants.as_slice() {
                _ if kind.is_cluster => "no cluster node reports any slots".into(),
                [] => "none of the nodes is a master".into(),
                several => format!("several nodes are masters: {}", several.join(" ")),
            });
        }
        self.layout.0.iter().find_map(|shard| self.fault_of(shard))
    }

    /// Whether any shard has exactly one master and it responds.
    pub fn any_serves(&self) -> bool {
        self.layout.0.iter().any(|shard| self.fault_of(shard).is_none())
    }

    /// Whether the node is a responsive master that is not isolated.
    pub fn takes_requests(&self, master: SocketAddr) -> bool {
        self.sample(master).is_some_and(|sample| leads(sample) && !sample.replication.is_isolated)
    }

    fn fault_of(&self, ShardLayout { master, replicas, .. }: &ShardLayout) -> Option<String> {
        if !self.sample(master.socket).is_some_and(leads) {
            let why = self.silence(master);
            let why = why.unwrap_or_else(|| {
                format!("{}: the node has not confirmed that it is a master", master.socket)
            });
            return Some(format!("a shard has no master: {why}"));
        }
        let rival = replicas.iter().find(|replica| self.is_master(replica))?;
        Some(format!("a shard has two masters: {} and {}", master.socket, rival.socket))
    }

    fn silence(&self, address: &Address) -> Option<String> {
        let why = self.known.get(&address.socket)?.silence.as_ref()?;
        Some(format!("{}: {why}", address.socket))
    }
}

/// Whether the sample shows the node as its shard's master.
fn leads(sample: &Sample) -> bool {
    sample.replication.is_master || (sample.kind.is_cluster && sample.replication.follows_source)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(port: u16) -> Address {
        Address { socket: ([127, 0, 0, 1], port).into(), host: String::new() }
    }

    /// Feeds in a sample from a non-cluster server.
    fn answer(survey: &mut Survey, port: u16, is_master: bool, related: &[u16]) {
        let replicas = if is_master { related.len() } else { 0 };
        let replication =
            Replication { is_master, replid: port.to_string(), replicas, ..Replication::default() };
        let related = related.iter().map(|port| at(*port)).collect();
        let sample =
            Sample { sent_at: 1, replication, related, table: Some(b"*0\r\n".into()), ..Sample::default() };
        survey.take(at(port).socket, Ok(sample));
    }

    fn ports(survey: &Survey) -> Vec<u16> {
        survey.layout().addresses().map(|address| address.socket.port()).collect()
    }

    /// A survey with seed master 1 and replicas 2 and 3.
    fn trio() -> Survey {
        let mut survey = Survey::new(1_000_000, Arc::default());
        survey.take_seeds(Ok(vec![at(1)]));
        answer(&mut survey, 1, true, &[2, 3]);
        answer(&mut survey, 2, false, &[1]);
        answer(&mut survey, 3, false, &[1]);
        assert_eq!((ports(&survey), survey.fault()), (vec![1, 2, 3], None));
        survey
    }

    #[test]
    fn a_master_that_follows_its_source_is_a_master() {
        let mut survey = Survey::new(1_000_000, Arc::default());
        for (info, is_ready) in [("role:slave\r\n", false), ("role:slave\r\nkv_follows_source:1\r\n", true)] {
            let sample = Sample {
                replication: Replication::read(info),
                kind: Kind { is_cluster: true, ..Kind::default() },
                map: Some(Layout::single(at(1), Vec::new())),
                table: Some(b"*0\r\n".into()),
                ..Sample::default()
            };
            survey.take(at(1).socket, Ok(sample));
            assert_eq!(survey.fault().is_none(), is_ready, "{info}");
        }
    }

    #[test]
    fn an_isolated_master_is_a_master_that_takes_no_requests() {
        let mut survey = trio();
        assert!(survey.takes_requests(at(1).socket));
        let replication = Replication::read("role:master\r\nkv_isolated:1\r\n");
        survey.take(at(1).socket, Ok(Sample { sent_at: 2, replication, ..Sample::default() }));
        assert!(survey.any_serves() && !survey.takes_requests(at(1).socket));
    }

    #[test]
    fn a_node_that_waits_for_its_role_is_no_master() {
        for (state, is_master) in [("Blank", false), ("Joining", false), ("Master", true), ("Fenced", true)] {
            let info = format!("role:master\r\n\r\n# Cluster\r\nkv_state:{state}\r\n");
            assert_eq!(Replication::read(&info).is_master, is_master, "{state}");
        }
        assert!(
            !Replication::read("role:master\r\nkv_state:Fenced\r\nkv_unconfirmed_master:1\r\n").is_master
        );
    }

    #[test]
    fn a_promoted_replica_leads_though_the_old_master_returns() {
        let mut survey = trio();
        survey.take(at(1).socket, Err("refused".into()));
        assert_eq!(survey.fault().unwrap(), "a shard has no master: 127.0.0.1:1: refused");
        answer(&mut survey, 2, true, &[]);
        assert_eq!(ports(&survey)[0], 2);
        answer(&mut survey, 1, true, &[]);
        assert!(
            ports(&survey).is_empty() && survey.fault().unwrap().starts_with("several nodes are masters")
        );
        answer(&mut survey, 2, true, &[3]);
        assert_eq!((ports(&survey), survey.fault()), (vec![2, 3], None));
        survey.take(at(2).socket, Err("slow".into()));
        assert_eq!(ports(&survey)[0], 2, "the old master does not lead again because the new one is slow");
    }

    #[test]
    fn a_replica_that_had_lost_its_link_is_found_when_it_is_promoted() {
        let mut survey = trio();
        answer(&mut survey, 1, true, &[]);
        survey.take(at(1).socket, Err("refused".into()));
        answer(&mut survey, 3, true, &[]);
        assert_eq!(ports(&survey)[0], 3);
        assert!(survey.leads_since(at(3).socket) > 0 && survey.leads_since(at(1).socket) == 0);
    }

    #[test]
    fn a_detached_replica_is_left_out() {
        let mut survey = trio();
        answer(&mut survey, 1, true, &[]);
        answer(&mut survey, 2, true, &[]);
        answer(&mut survey, 3, true, &[]);
        assert_eq!((ports(&survey), survey.fault()), (vec![1], None));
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
