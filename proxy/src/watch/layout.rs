//! The mapping from slots to node addresses, as reported by the operator or a node.

use std::net::{IpAddr, SocketAddr};

use kv_protocol::owners::Owners;
use kv_protocol::shard::{ClusterMap, NodeAddress};
use kv_types::slot::{SLOT_COUNT, Slot};

use crate::wire::Value;

/// A node's address.
#[derive(Clone, Debug)]
pub struct Address {
    pub socket: SocketAddr,
    /// The node's host name or IP address.
    pub host: String,
}

impl PartialEq for Address {
    fn eq(&self, other: &Self) -> bool {
        self.socket == other.socket
    }
}

impl Address {
    pub fn of(address: &NodeAddress) -> Option<Self> {
        let host = if address.hostname.is_empty() { &address.ip } else { &address.hostname };
        Some(Self { socket: SocketAddr::new(address.ip.parse().ok()?, address.port), host: host.clone() })
    }
}

/// The nodes and slots of a shard.
#[derive(Clone, Debug, PartialEq)]
pub struct ShardLayout {
    pub master: Address,
    pub replicas: Vec<Address>,
    pub slots: Vec<(Slot, Slot)>,
}

/// All shards that have slots.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Layout(pub Vec<ShardLayout>);

impl Layout {
    /// Sorts into a canonical order, so that layouts from different sources compare equal.
    fn sorted(mut shards: Vec<ShardLayout>) -> Self {
        for shard in &mut shards {
            shard.slots.sort_unstable();
            shard.replicas.sort_by_key(|address| address.socket);
        }
        shards.sort_by_key(|shard| shard.slots.first().copied());
        Self(shards)
    }

    /// One master with all slots.
    pub fn single(master: Address, replicas: Vec<Address>) -> Self {
        Self::sorted(vec![ShardLayout { master, replicas, slots: vec![(0, SLOT_COUNT - 1)] }])
    }

    /// Builds the layout from the operator's cluster map.
    pub fn of_map(map: &ClusterMap) -> Self {
        let owners = Owners::of(None, Some(map));
        let address = |id| Address::of(map.addresses.get(id)?);
        let shards = map.shards.iter().filter_map(|shard| {
            let others = shard
                .members
                .iter()
                .map(|member| &member.id)
                .filter(|id| **id != shard.master && !map.down.contains(id));
            Some(ShardLayout {
                master: address(&shard.master)?,
                replicas: others.filter_map(address).collect(),
                slots: owners
                    .shown()
                    .get(&shard.shard)?
                    .ranges()
                    .iter()
                    .map(|range| (range.first, range.last))
                    .collect(),
            })
        });
        Self::sorted(shards.collect())
    }

    /// The host names in a reply to `CLUSTER SLOTS` that come without an IP address.
    pub fn names<'a>(reply: &Value<'a>) -> Vec<&'a str> {
        let nodes = reply.items().iter().flat_map(|range| range.items().iter().skip(2));
        let mut names: Vec<_> =
            nodes.filter(|node| announced_ip(node).is_none()).map(|node| node.at(0).text()).collect();
        names.retain(|name| !name.is_empty() && *name != "?");
        names.sort_unstable();
        names.dedup();
        names
    }

    /// Builds the layout from the `CLUSTER SLOTS` reply of the node at `from`.
    pub fn of_slots(reply: &Value<'_>, from: &Address, resolved: impl Fn(&str) -> Option<IpAddr>) -> Self {
        let address = |node: &Value<'_>| {
            let (endpoint, port) = (node.at(0).text(), u16::try_from(node.at(1).integer()?).ok()?);
            // A node that does not know its own address leaves it empty.
            let ip = announced_ip(node)
                .or_else(|| if endpoint.is_empty() { Some(from.socket.ip()) } else { resolved(endpoint) })?;
            let names = [endpoint, node.at(3).get("hostname").text(), &from.host];
            Some(Address {
                socket: SocketAddr::new(ip, port),
                host: names.into_iter().find(|name| !name.is_empty())?.into(),
            })
        };
        let mut shards = foldhash::HashMap::<SocketAddr, ShardLayout>::default();
        for range in reply.items() {
            let slot =
                |index| Slot::try_from(range.at(index).integer()?).ok().filter(|slot| *slot < SLOT_COUNT);
            let (Some(first), Some(last), Some(master)) = (slot(0), slot(1), address(range.at(2))) else {
                continue;
            };
            let shard = shards.entry(master.socket).or_insert_with(|| ShardLayout {
                master,
                replicas: range.items().iter().skip(3).filter_map(address).collect(),
                slots: Vec::new(),
            });
            shard.slots.push((first, last));
        }
        Self::sorted(shards.into_values().collect())
    }

    pub fn addresses(&self) -> impl Iterator<Item = &Address> {
        self.0.iter().flat_map(|shard| std::iter::once(&shard.master).chain(&shard.replicas))
    }
}

fn announced_ip(node: &Value<'_>) -> Option<IpAddr> {
    node.at(0).text().parse().or_else(|_| node.at(3).get("ip").text().parse()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_found_however_they_are_announced() {
        let node = |endpoint: &'static str, port, more: &[&'static str]| {
            let more = Value::List(more.iter().map(|word| Value::Text(word.as_bytes())).collect());
            Value::List(vec![
                Value::Text(endpoint.as_bytes()),
                Value::Integer(port),
                Value::Text(b"id"),
                more,
            ])
        };
        let range = |first, last, nodes: Vec<Value<'static>>| {
            Value::List([vec![Value::Integer(first), Value::Integer(last)], nodes].concat())
        };
        let reply = Value::List(vec![
            range(20, 29, vec![node("", 1, &[])]),
            range(
                10,
                19,
                vec![
                    node("b.example", 2, &["ip", "192.0.2.2"]),
                    node("c.example", 3, &[]),
                    node("?", 4, &[]),
                ],
            ),
            range(0, 9, vec![node("", 1, &[])]),
            range(30, 99_999, vec![node("192.0.2.5", 5, &[])]),
        ]);
        assert_eq!(Layout::names(&reply), ["c.example"]);
        let from = Address { socket: "192.0.2.1:1".parse().unwrap(), host: "a.example".into() };
        let layout =
            Layout::of_slots(&reply, &from, |name| (name == "c.example").then(|| [192, 0, 2, 3].into()));
        let found: Vec<_> =
            layout.addresses().map(|address| format!("{} {}", address.host, address.socket)).collect();
        assert_eq!(found, ["a.example 192.0.2.1:1", "b.example 192.0.2.2:2", "c.example 192.0.2.3:3"]);
        assert_eq!(layout.0[0].slots, [(0, 9), (20, 29)]);
    }
}
