//! The cluster as clients see it: `CLUSTER INFO`, `NODES`, `SLOTS` and `SHARDS`.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Write as _;

use kv_protocol::shard::{Member, NodeAddress, ShardConfig};
use kv_types::digest::digest;
use kv_types::id::NodeId;
use kv_types::slot::SLOT_COUNT;

use super::{CommandError, CommandResult};
use crate::resp::Reply;
use crate::server::{ClientKey, Routing, Server};

/// Rejects the command unless cluster mode is enabled.
pub(super) fn check_enabled(server: &Server) -> CommandResult {
    if server.tunables.cluster_enabled {
        Ok(())
    } else {
        Err(CommandError::text("ERR This instance has cluster support disabled"))
    }
}

/// This node's view of a cluster member.
pub(super) struct Node<'a> {
    pub(super) config: &'a ShardConfig,
    pub(super) member: &'a Member,
    /// The node's address as seen from the requesting client's network.
    address: Option<Cow<'a, NodeAddress>>,
    /// Whether the operator or a quorum of the node's shard has declared it down.
    down: bool,
    /// Whether the local node suspects that the member is down, without confirmation from other nodes.
    suspected: bool,
    /// When this node last heard from the member, in Unix milliseconds.
    heard_ms: u64,
    /// Whether the node has reported that it is loading data. Unmanaged clusters only.
    loading: bool,
}

/// All nodes, as a client sees them.
pub(super) fn nodes(server: &Server, key: ClientKey) -> Vec<Node<'_>> {
    let side = server.clients.side(key);
    let down = |id: NodeId| server.routing.map().is_some_and(|map| map.down.contains(&id));
    let (liveness, me) = (server.unmanaged.peer_monitor.liveness(), server.routing.id());
    let is_loading = server.is_loading();
    let nodes =
        server.routing.shards().flat_map(|config| config.members.iter().map(move |member| (config, member)));
    nodes
        .map(|(config, member)| {
            let peer = server.peer_liveness(member.id);
            let down = member.id != server.routing.id() && down(member.id);
            let unheard = if down { server.clock.unix_ms } else { 0 };
            let silent_ms =
                peer.map_or(unheard, |peer| crate::peers::clock_ms().saturating_sub(peer.answered));
            Node {
                config,
                member,
                address: server.routing.address_on(member.id, side),
                down: down || peer.is_some_and(|peer| peer.failed),
                suspected: peer.is_some_and(|peer| peer.down_since.is_some())
                    || liveness.silent().contains(&member.id),
                heard_ms: liveness
                    .heard_ms(member.id)
                    .unwrap_or(server.clock.unix_ms.saturating_sub(silent_ms)),
                loading: liveness
                    .status(member.id)
                    .map_or(member.id == me && is_loading, |status| status.loading),
            }
        })
        .collect()
}

impl Node<'_> {
    pub(super) fn is_master(&self) -> bool {
        self.config.master == self.member.id
    }

    /// The node's availability zone. Empty if it is not known.
    fn zone<'a>(&self, routing: &'a Routing) -> &'a str {
        routing.for_clients(self.member.id).map_or("", |announced| &announced.zone)
    }

    /// Whether clients may be sent to this node.
    fn usable(&self) -> bool {
        self.address.is_some() && !self.down
    }

    pub(super) fn line(&self, server: &Server) -> String {
        let mut flags = Vec::new();
        if self.member.id == server.routing.id() {
            flags.push("myself");
        }
        flags.push(if self.is_master() { "master" } else { "slave" });
        if self.down {
            flags.push("fail");
        } else if self.suspected {
            flags.push("fail?");
        }
        if self.address.is_none() {
            flags.push("noaddr");
        }
        if server.routing.for_clients(self.member.id).is_some_and(|announced| announced.no_failover) {
            flags.push("nofailover");
        }
        let address = match self.address.as_deref() {
            Some(address) => {
                let NodeAddress { port, bus_port, .. } = address;
                let ip = server.routing.shown_ip(address);
                let hostname = server.routing.told_hostname(address);
                let comma = if hostname.is_empty() { "" } else { "," };
                format!("{ip}:{port}@{bus_port}{comma}{hostname}")
            }
            None => ":0@0".to_owned(),
        };
        let master = if self.is_master() { "-".to_owned() } else { self.config.master.to_string() };
        let mut line = format!(
            "{} {address} {} {master} 0 {} {} {}",
            self.member.id,
            flags.join(","),
            self.heard_ms,
            self.config.epoch,
            if self.down || self.suspected || self.address.is_none() { "disconnected" } else { "connected" },
        );
        if self.is_master() {
            for range in server.routing.shown(self.config.shard).ranges() {
                let _ = write!(line, " {range}");
            }
        }
        if self.member.id == server.routing.id() {
            line += &server.routing.open_slots();
        }
        line
    }

    /// Writes the node's `CLUSTER SLOTS` entry: the preferred endpoint and any other known addresses.
    fn entry(&self, reply: &mut Reply<'_>, routing: &Routing) {
        let Some(address) = self.address.as_deref() else { return };
        let endpoint = routing.endpoint(address);
        reply.array(4);
        reply.bulk_or_nil(endpoint.map(str::as_bytes));
        reply.integer(i64::from(address.port));
        reply.bulk(self.member.id.to_string().as_bytes());
        let others = [("ip", routing.shown_ip(address)), ("hostname", routing.told_hostname(address))];
        let others = others.into_iter().filter(|(_, text)| !text.is_empty() && Some(*text) != endpoint);
        let others = others
            .chain(Some(("availability-zone", self.zone(routing))).filter(|(_, zone)| !zone.is_empty()));
        reply.map(others.clone().count());
        for (name, text) in others {
            reply.field(name).bulk(text.as_bytes());
        }
    }
}

pub(super) fn info(server: &mut Server, key: ClientKey) {
    let text = info_text(server, key);
    server.reply(key).verbatim(&text);
}

/// The lines of `CLUSTER INFO`.
pub(super) fn info_text(server: &Server, key: ClientKey) -> String {
    let routing = &server.routing;
    let shown = |shard: u16| routing.shown(shard).len();
    let assigned: usize = routing.shards().map(|config| shown(config.shard)).sum();
    let nodes = nodes(server, key);
    let slots_of = |is: fn(&Node<'_>) -> bool| -> usize {
        nodes.iter().filter(|n| n.is_master() && is(n)).map(|n| shown(n.config.shard)).sum()
    };
    let lost = slots_of(|node| !node.usable());
    let suspected = slots_of(|node| node.usable() && node.suspected);
    let size = nodes.iter().filter(|node| node.is_master() && shown(node.config.shard) > 0).count();
    let (highest, own) = routing.config_epochs();
    let epoch = routing.shards().map(|config| config.epoch).fold(highest, Ord::max);
    let mine = routing.config().map_or(own, |config| config.epoch).0;
    // Assigned slots are served even while others are unassigned, but setup scripts rely on `ok` to mean that
    // all slots are assigned.
    let complete = assigned == usize::from(SLOT_COUNT) || !server.tunables.full_coverage;
    let is_up = if server.unmanaged.peer_monitor.is_strict() {
        !server.unmanaged.peer_monitor.is_cluster_down()
    } else {
        complete && size > 0
    };
    let ok = is_up && server.can_serve();
    // The state comes first, because some clients look only at the beginning.
    let mut text = format!("cluster_state:{}\r\n", if ok { "ok" } else { "fail" });
    let count = |is: &dyn Fn(&Node<'_>) -> bool| nodes.iter().filter(|node| is(node)).count() as u64;
    let votes = |node: &Node<'_>| node.is_master() && shown(node.config.shard) > 0;
    let (letters, publications) = (server.stats.letters, server.stats.publications);
    for (name, number) in [
        ("cluster_slots_assigned", assigned as u64),
        ("cluster_slots_ok", (assigned - lost - suspected) as u64),
        ("cluster_slots_pfail", suspected as u64),
        ("cluster_slots_fail", lost as u64),
        ("cluster_nodes_pfail", count(&|node| node.suspected && !node.down)),
        ("cluster_nodes_fail", count(&|node| node.down)),
        ("cluster_voting_nodes_pfail", count(&|node| node.suspected && !node.down && votes(node))),
        ("cluster_voting_nodes_fail", count(&|node| node.down && votes(node))),
        ("cluster_known_nodes", nodes.len().max(1) as u64),
        ("cluster_size", size as u64),
        ("cluster_current_epoch", epoch.0),
        ("cluster_my_epoch", mine),
        ("cluster_stats_messages_publish_sent", publications.sent),
        ("cluster_stats_messages_sent", letters.sent + publications.sent),
        ("cluster_stats_messages_publish_received", publications.received),
        ("cluster_stats_messages_received", letters.received + publications.received),
        ("cluster_stats_bytes_sent", letters.sent_bytes + publications.sent_bytes),
        ("cluster_stats_bytes_received", letters.received_bytes + publications.received_bytes),
        ("cluster_stats_pubsub_bytes_sent", publications.sent_bytes),
        ("cluster_stats_pubsub_bytes_received", publications.received_bytes),
        ("cluster_stats_module_bytes_sent", 0),
        ("cluster_stats_module_bytes_received", 0),
        ("total_cluster_links_buffer_limit_exceeded", 0),
        ("cluster_enabled", 1),
    ] {
        let _ = write!(text, "{name}:{number}\r\n");
    }
    text
}

/// The nodes to advertise for each shard. The master is always listed first, whatever its state, because
/// clients would treat the slots of a missing shard as unassigned. It is followed by the usable replicas that
/// are not loading.
fn listed_shards<'a>(nodes: &'a [Node<'a>]) -> impl Iterator<Item = (&'a Node<'a>, Vec<&'a Node<'a>>)> {
    nodes.iter().filter(|node| node.is_master() && node.address.is_some()).map(|master| {
        let same = |node: &&Node<'_>| {
            node.config.shard == master.config.shard && !node.is_master() && node.usable() && !node.loading
        };
        (master, nodes.iter().filter(same).collect())
    })
}

pub(super) fn slots(server: &mut Server, key: ClientKey) {
    let mut out = Vec::new();
    let protocol = server.clients.get(key).map(|client| client.protocol).unwrap_or_default();
    let mut reply = Reply::new(&mut out, protocol);
    let (nodes, routing) = (nodes(server, key), &server.routing);
    let (mut shards, mut ranges) = (Vec::new(), Vec::new());
    for (master, replicas) in listed_shards(&nodes) {
        let mut entries = Vec::new();
        let mut writer = Reply::new(&mut entries, protocol);
        std::iter::once(&master).chain(&replicas).for_each(|node| node.entry(&mut writer, routing));
        let index = shards.len();
        ranges.extend(routing.shown(master.config.shard).ranges().into_iter().map(|range| (range, index)));
        shards.push((1 + replicas.len(), entries));
    }
    ranges.sort_unstable_by_key(|(range, _)| range.first);
    reply.array(ranges.len());
    for (range, (count, entries)) in
        ranges.iter().filter_map(|(range, index)| Some((range, shards.get(*index)?)))
    {
        reply.array(2 + count);
        reply.integer(i64::from(range.first));
        reply.integer(i64::from(range.last));
        reply.raw(entries);
    }
    server.reply(key).raw(&out);
}

/// The shard id shown to clients. In a managed cluster, it is 40 hex digits derived from the cluster UID and
/// the shard index. Unmanaged shards have no index, so they use the id of their first master.
pub(super) fn shard_id(server: &Server, config: &ShardConfig) -> String {
    let Some(identity) = server.routing.identity() else {
        return server.routing.shard_id_of(config.master).to_string();
    };
    let (uid, shard) = (&identity.uid.0, config.shard);
    let mut id = digest(format!("{uid}/{shard}").as_bytes());
    id.push_str(&digest(format!("{shard}/{uid}").as_bytes()));
    id.push_str("00000000");
    id
}

/// Groups shard configurations by shard id. In an unmanaged cluster, a replaced master has a separate
/// configuration until it rejoins. It is still listed in its shard, after its successor.
fn by_shard_id(server: &Server) -> Vec<(String, Vec<&ShardConfig>)> {
    let (mut shards, mut places) = (Vec::<(String, Vec<&ShardConfig>)>::new(), BTreeMap::new());
    for config in server.routing.shards() {
        let id = shard_id(server, config);
        let place = *places.entry(id.clone()).or_insert(shards.len());
        match shards.get_mut(place) {
            Some((_, configs)) => {
                configs.push(config);
                configs.sort_by_key(|config| Reverse(config.epoch));
            }
            None => shards.push((id, vec![config])),
        }
    }
    shards
}

pub(super) fn shards(server: &mut Server, key: ClientKey) {
    let mut out = Vec::new();
    let mut reply =
        Reply::new(&mut out, server.clients.get(key).map(|client| client.protocol).unwrap_or_default());
    let nodes = nodes(server, key);
    let shards = by_shard_id(server);
    reply.array(shards.len());
    for (id, configs) in shards {
        reply.map(3);
        reply.field("id").bulk(id.as_bytes());
        let ranges: Vec<_> =
            configs.iter().flat_map(|config| server.routing.shown(config.shard).ranges()).collect();
        reply.field("slots").array(ranges.len() * 2);
        for range in ranges {
            reply.integer(i64::from(range.first));
            reply.integer(i64::from(range.last));
        }
        let of = |shard: u16| nodes.iter().filter(move |node| node.config.shard == shard);
        let members: Vec<&Node<'_>> = configs.iter().flat_map(|config| of(config.shard)).collect();
        reply.field("nodes").array(members.len());
        for node in members {
            describe(&mut reply, node, server);
        }
    }
    server.reply(key).raw(&out);
}

fn describe(reply: &mut Reply<'_>, node: &Node<'_>, server: &Server) {
    let address = node.address.as_deref();
    let (ip, port) = address.map_or(("", 0), |address| (address.ip.as_str(), address.port));
    let endpoint = address.and_then(|address| server.routing.endpoint(address)).unwrap_or_default();
    let hostname = address.map_or("", |address| server.routing.told_hostname(address));
    let offset = if node.member.id == server.routing.id() {
        server.log.offset()
    } else {
        server.unmanaged.peer_monitor.liveness().status(node.member.id).map_or(0, |status| status.offset)
    };
    let is_loading = node.member.id == server.routing.id() && server.storage.loading().is_some();
    let health = match node.down || address.is_none() {
        true => "fail",
        false if is_loading || node.loading => "loading",
        false => "online",
    };
    let zone = node.zone(&server.routing);
    reply.map(7 + usize::from(!hostname.is_empty()) + usize::from(!zone.is_empty()));
    reply.field("id").bulk(node.member.id.to_string().as_bytes());
    reply.field("port").integer(i64::from(port));
    reply.field("ip").bulk(ip.as_bytes());
    reply.field("endpoint").bulk(endpoint.as_bytes());
    if !hostname.is_empty() {
        reply.field("hostname").bulk(hostname.as_bytes());
    }
    reply.field("role").bulk(if node.is_master() { b"master" } else { b"replica" });
    reply.field("replication-offset").unsigned(offset);
    reply.field("health").bulk(health.as_bytes());
    if !zone.is_empty() {
        reply.field("availability-zone").bulk(zone.as_bytes());
    }
}

/// `CLUSTER LINKS`: this node's outgoing connections to its peers in an unmanaged cluster. They have no
/// buffers.
pub(super) fn links(server: &mut Server, key: ClientKey) {
    let links = server.unmanaged.neighbours.links();
    let mut reply = server.reply(key);
    reply.array(links.len());
    for (id, since) in links {
        reply.map(6);
        reply.field("direction").bulk(b"to");
        reply.field("node").bulk(id.to_string().as_bytes());
        reply.field("create-time").unsigned(since);
        reply.field("events").bulk(b"r");
        reply.field("send-buffer-allocated").integer(0);
        reply.field("send-buffer-used").integer(0);
    }
}
