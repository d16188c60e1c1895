//! The packet filters that select a host's traffic, as iptables matches.
//!
//! The low 16 bits of a connection's mark are the ID of the host that opened it, or 0 for the test's own clients.
//! Bit 16 is set once the connection has requested replication, and bit 17 once it has named the proxy's user.

use super::Host;

/// The commands that prepare a new network namespace.
pub(super) const SETUP: [&str; 4] = [
    // Packets have the same size as on Ethernet, so that a large request needs several.
    "ip link set lo up mtu 1500 gso_max_size 1500 gso_max_segs 1",
    "iptables -w -t mangle -A OUTPUT -p tcp -m conntrack --ctdir ORIGINAL \
     -m string --algo bm --hex-string |0a|PSYNC|0d| -j CONNMARK --or-mark 0x10000",
    "iptables -w -t mangle -A OUTPUT -p tcp -m conntrack --ctdir ORIGINAL \
     -m string --algo bm --to 300 --hex-string |0a|kv-proxy|0d| -j CONNMARK --or-mark 0x20000",
    "tc qdisc add dev lo root handle 1: htb",
];

/// Attempts of any host to open a connection.
pub(super) const NEW_FROM_HOSTS: &str = "--syn -m connmark ! --mark 0";

fn ports(host: &Host) -> String {
    host.other_ports.iter().fold(host.port.to_string(), |list, port| format!("{list},{port}"))
}

/// Packets to the host's listening ports.
pub(super) fn inbound(host: &Host) -> String {
    format!("-m multiport --dports {}", ports(host))
}

/// Packets in both directions of the connections that the host with this ID has opened.
pub(super) fn opened_by(id: u16) -> String {
    format!("-m connmark --mark {id}/0xffff")
}

/// All packets from and to the host that also match `filter`.
pub(super) fn all(host: &Host, filter: &str) -> Vec<String> {
    let accepted = format!("-m multiport --ports {}", ports(host));
    [accepted, opened_by(host.port)].map(|connections| format!("{connections} {filter}")).into()
}

/// The packets that the host sends to its replicas on their replication connections.
pub(super) fn streams(host: &Host) -> String {
    format!("--sport {} -m connmark --mark 0x10000/0x10000", host.port)
}

/// The packets that the proxy sends to the host.
pub(super) fn from_proxy(host: &Host) -> String {
    format!("--dport {} -m connmark --mark 0x20000/0x20000", host.port)
}

/// A random share of the packets.
pub(crate) fn random(percent: u8) -> String {
    format!("-m statistic --mode random --probability {}", f64::from(percent) / 100.0)
}
