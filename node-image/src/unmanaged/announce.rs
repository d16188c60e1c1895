//! The details that an unmanaged node advertises about itself: the `cluster-announce-*` and
//! `availability-zone` directives.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::str::FromStr;

use super::roster::ForClients;
use crate::config::Config;
use crate::server::Server;
use crate::warning;

/// The directive's value, if it is set and parses as an address of type `T`.
fn address_in<T: FromStr>(config: &Config, directive: &str) -> Option<String> {
    let text = config.settings.text(directive);
    let address = text.parse::<T>().ok().map(|_| text.to_owned());
    if address.is_none() && !text.is_empty() {
        warning!("{directive} is ignored: {text:?} is not a valid address for this directive");
    }
    address
}

impl Server {
    /// Copies the announce directives into this node's record, and applies the directives that affect the
    /// cluster state.
    pub(super) fn update_record(&mut self) {
        let settings = &self.config.settings;
        let tls = settings.bool("tls-cluster");
        let port = |name: &str| u16::try_from(settings.number(name)).ok().filter(|port| *port > 0);
        let announced = port(if tls { "cluster-announce-tls-port" } else { "cluster-announce-port" });
        let announced = announced.unwrap_or(self.connections.port_for(&self.config, "tls-cluster"));
        let bus_port = port("cluster-announce-bus-port").unwrap_or(announced.saturating_add(10_000));
        let [ip, hostname] =
            ["cluster-announce-ip", "cluster-announce-hostname"].map(|name| settings.text(name).to_owned());
        let clients = ForClients {
            ipv4: address_in::<Ipv4Addr>(&self.config, "cluster-announce-client-ipv4"),
            ipv6: address_in::<Ipv6Addr>(&self.config, "cluster-announce-client-ipv6"),
            port: port(if tls { "cluster-announce-client-tls-port" } else { "cluster-announce-client-port" }),
            zone: settings.text("availability-zone").to_owned(),
            no_failover: settings.bool("cluster-replica-no-failover"),
        };
        let revised = self.revise(|roster| {
            roster.amend(|own| {
                (own.port, own.bus_port, own.hostname, own.clients) =
                    (announced, bus_port, hostname, clients);
                if !ip.is_empty() {
                    own.ip = ip;
                } else if !is_own(&own.ip) {
                    own.ip.clear(); // it is learned from the next connection
                }
            });
        });
        if let Err(error) = revised {
            warning!("{error}");
        }
        self.judge_cluster();
    }
}

/// Whether an IP address belongs to this host.
fn is_own(ip: &str) -> bool {
    ip.parse::<IpAddr>().is_ok_and(|ip| UdpSocket::bind((ip, 0)).is_ok())
}
