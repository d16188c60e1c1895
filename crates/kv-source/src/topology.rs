//! Finds the masters that have the data of a source.

use std::io::ErrorKind;

use kv_archive::{Address, Location};
use kv_types::slot::SlotSet;

use crate::{Access, Connection, Error, Info, Result};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Master {
    pub address: Address,
    /// The master's slots, if it is a node of a Redis Cluster.
    pub slots: Option<SlotSet>,
    /// Identifies the process that the address led to. Empty if unknown.
    pub run_id: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topology {
    /// The masters of a cluster are ordered by slot, so a failover does not change their order.
    pub masters: Vec<Master>,
    /// All nodes of a cluster. Any of them can tell the topology later.
    pub nodes: Vec<Address>,
    /// A slot that the answering node is migrating.
    migrating: Option<String>,
    /// The slots of the answering node.
    own_slots: SlotSet,
}

/// Returns a server's `INFO`, and its view of the cluster if it is in one.
fn describe(address: &Address, access: &Access) -> Result<(Info, Option<Topology>)> {
    describe_on(&mut Connection::open(address, access)?, access)
}

fn describe_on(connection: &mut Connection, access: &Access) -> Result<(Info, Option<Topology>)> {
    let info = connection.info("").map_err(|error| match error {
        Error::Io { server, cause }
            if matches!(cause.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) =>
        {
            Error::Closed(server)
        }
        error => error,
    })?;
    if info.text("redis_mode").or(info.text("server_mode")) == Some("sentinel") {
        return Err(Error::Sentinel(connection.address.clone()));
    }
    if info.text("cluster_enabled") != Some("1") {
        return Ok((info, None));
    }
    let nodes = connection.call(&[b"CLUSTER", b"NODES"])?;
    let cluster = Topology::parse(nodes.value().text(), &connection.address, access.tls.is_some());
    Ok((info, Some(cluster.ok_or_else(|| connection.unexpected())?)))
}

impl Topology {
    /// Returns a server's view of its cluster, or `None` if the server is standalone.
    pub fn seen_by(connection: &mut Connection, access: &Access) -> Result<Option<Self>> {
        Ok(describe_on(connection, access)?.1)
    }

    /// Lists the masters without contacting each. The `known` nodes are asked if the specified one fails.
    pub fn locate(location: &Location, known: &[Address], access: &Access) -> Result<Self> {
        Self::locate_with(location, known, |address| Ok(describe(address, access)?.1))
    }

    /// Like [`Self::locate`], for a caller that has its own connections. `query` returns [`Self::seen_by`] for an address.
    pub fn locate_with(
        location: &Location,
        known: &[Address],
        mut query: impl FnMut(&Address) -> Result<Option<Self>>,
    ) -> Result<Self> {
        let listed = |all: &[Address]| {
            let masters = all.iter().map(|address| Master {
                address: address.clone(),
                slots: None,
                run_id: String::new(),
            });
            Self { masters: masters.collect(), ..Self::default() }
        };
        match location {
            Location::Servers(all) => Ok(listed(all)),
            Location::Host(seed) => match query(seed) {
                Ok(cluster) => Ok(cluster.unwrap_or_else(|| listed(std::slice::from_ref(seed)))),
                Err(error) => known.iter().find_map(|node| query(node).ok()?).ok_or(error),
            },
        }
    }

    /// Like [`Self::locate`], but also has each master confirm its role and slots.
    pub fn discover(location: &Location, known: &[Address], access: &Access) -> Result<Self> {
        let (mut topology, mut processes) = (Self::locate(location, known, access)?, Vec::new());
        for Master { address, slots, run_id } in &mut topology.masters {
            let (info, cluster) = describe(address, access)?;
            if let Some(master) = info.master() {
                return Err(Error::Replica { server: address.clone(), master });
            }
            if let Some(cluster) = cluster {
                cluster.migrating.map_or(Ok(()), |slot| Err(Error::Resharding(slot)))?;
                *slots = Some(cluster.own_slots);
            } else if let Some((_, other)) = processes.iter().find(|(id, _)| id == info.run_id()) {
                return Err(Error::SameServer(Address::clone(other), address.clone()));
            }
            info.run_id().clone_into(run_id);
            processes.extend(info.text("run_id").map(|id| (id.to_owned(), address.clone())));
        }
        let slots = || topology.masters.iter().filter_map(|master| master.slots.as_ref());
        let missing = slots().fold(SlotSet::all(), SlotSet::without);
        if !missing.is_empty() && (slots().next().is_some() || topology.masters.is_empty()) {
            return Err(Error::UnservedSlots(missing.to_string()));
        }
        Ok(topology)
    }

    /// Whether several masters could have the same key.
    pub fn may_overlap(&self) -> bool {
        let slots = self
            .masters
            .iter()
            .map(|master| master.slots.as_ref().map_or(SlotSet::all().len(), SlotSet::len));
        slots.sum::<usize>() > SlotSet::all().len()
    }

    /// Whether the masters have the same keys as those of `other`, apart from failovers.
    pub fn has_slots_of(&self, other: &Self) -> bool {
        self.masters.iter().map(|master| &master.slots).eq(other.masters.iter().map(|master| &master.slots))
    }

    /// Parses `CLUSTER NODES`. Certificates are issued for host names, so those are preferred with TLS.
    fn parse(text: &str, queried: &Address, has_tls: bool) -> Option<Self> {
        let mut topology = Self::default();
        for line in text.lines().filter(|line| !line.is_empty()) {
            let words: Vec<_> = line.split_ascii_whitespace().collect();
            let [_, endpoint, flags, _, _, _, _, _, slots @ ..] = words.as_slice() else { return None };
            let has_flag = |flag| flags.split(',').any(|one| one == flag);
            let (ip, port) = endpoint.split(['@', ',']).next()?.rsplit_once(':')?;
            let name = endpoint.split(',').nth(1).filter(|name| has_tls && !name.is_empty());
            let mut address = Address { host: name.unwrap_or(ip).to_owned(), port: port.parse().ok()? };
            if has_flag("myself") && (address.host.is_empty() || text.lines().count() == 1) {
                address = queried.clone();
            }
            let (moving, owned): (Vec<_>, Vec<_>) =
                slots.iter().map(ToString::to_string).partition(|word| word.starts_with('['));
            topology.migrating = topology.migrating.or(moving.into_iter().next());
            if has_flag("master") && !owned.is_empty() {
                let slots = SlotSet::try_from(owned).ok()?;
                if has_flag("myself") {
                    topology.own_slots = slots.clone();
                }
                topology.masters.push(Master {
                    address: address.clone(),
                    slots: Some(slots),
                    run_id: String::new(),
                });
            }
            topology.nodes.extend((!address.host.is_empty()).then_some(address));
        }
        topology.masters.sort_by_key(|master| master.slots.as_ref().and_then(|slots| slots.iter().next()));
        Some(topology)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masters_are_ordered_by_slot_and_named_for_tls() {
        let text = "a 192.0.2.1:7000@17000,one.example master - 0 1 2 connected 100-16383\n\
                    b 2001:db8::2:7001@17001,,shard-id=x myself,master - 0 0 1 connected 0-98 99 [7->-a]\n\
                    c 192.0.2.3:7002@17002 slave a 0 1 2 connected\n\
                    d :0@0 master,fail,noaddr - 0 1 2 disconnected\n";
        for (has_tls, second) in [(false, "192.0.2.1:7000"), (true, "one.example:7000")] {
            let topology = Topology::parse(text, &Address::default(), has_tls).unwrap();
            let masters: Vec<_> = topology.masters.iter().map(|master| master.address.to_string()).collect();
            assert_eq!(masters, ["[2001:db8::2]:7001", second]);
            assert!(!topology.may_overlap());
            assert_eq!(topology.own_slots, (0..100).collect());
            assert_eq!((topology.nodes.len(), topology.migrating.as_deref()), (3, Some("[7->-a]")));
        }
        assert_eq!(Topology::parse("OK", &Address::default(), false), None);
    }
}
