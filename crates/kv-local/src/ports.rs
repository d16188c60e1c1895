//! Port assignment for local nodes: the cluster's base port plus the node's index.

use std::io;
use std::net::{Ipv4Addr, TcpListener};

/// The default base port.
pub const DEFAULT_BASE: u16 = 7000;

/// Offset of the announced cluster bus port from the data port, as in Redis Cluster.
pub const BUS_OFFSET: u16 = 10_000;

/// Offset of the health and metrics port from the data port. This also limits the number of nodes in a
/// cluster.
pub const HEALTH_OFFSET: u16 = 1500;

/// Offset of the Sentinel port from the data port.
pub const SENTINEL_OFFSET: u16 = 3000;

/// Offset of the proxy port from the base port. It is above all ports that nodes listen on.
pub const PROXY_OFFSET: u16 = SENTINEL_OFFSET + HEALTH_OFFSET;

/// Offset of the `kv-backup` port from the base port. It follows the proxy's ports.
pub(super) const BACKUP_OFFSET: u16 = PROXY_OFFSET + 2;

/// The ports of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ports {
    /// Port for clients, replication and control commands.
    pub data: u16,
    /// The announced cluster bus port.
    pub bus: u16,
    /// HTTP port for health checks and metrics.
    pub health: u16,
    /// Port for the Sentinel protocol.
    pub sentinel: u16,
}

/// Why a node's ports are unavailable.
#[derive(Debug, thiserror::Error)]
pub enum PortError {
    /// The ports would exceed 65535.
    #[error(
        "base port {base} does not leave a port for node number {index}: each node also needs the ports \
         {HEALTH_OFFSET}, {SENTINEL_OFFSET} and {BUS_OFFSET} above its own, and there can be at most \
         {HEALTH_OFFSET} nodes; choose a lower --base-port"
    )]
    OutOfRange {
        /// The base port.
        base: u16,
        /// The node's number.
        index: u16,
    },
    /// Another process uses the port.
    #[error(
        "port {port} is in use by another process, or was used by a connection within the last minute; \
         stop that process, wait, or choose other ports with --base-port"
    )]
    InUse {
        /// The port.
        port: u16,
    },
    /// The port cannot be used for another reason.
    #[error("port {port} cannot be used: {source}")]
    Unusable {
        /// The port.
        port: u16,
        /// The underlying I/O error.
        source: io::Error,
    },
}

impl Ports {
    /// The ports of the node with this number.
    ///
    /// # Errors
    /// Fails if a port would exceed 65535.
    pub fn of(base: u16, index: u16) -> Result<Self, PortError> {
        let at = |offset: u16| base.checked_add(index)?.checked_add(offset);
        match (at(0), at(BUS_OFFSET), at(HEALTH_OFFSET), at(SENTINEL_OFFSET)) {
            (Some(data), Some(bus), Some(health), Some(sentinel)) if base > 0 && index < HEALTH_OFFSET => {
                Ok(Self { data, bus, health, sentinel })
            }
            _ => Err(PortError::OutOfRange { base, index }),
        }
    }

    /// Checks that no other process is using these ports.
    ///
    /// # Errors
    /// Reports the first port that cannot be used.
    pub fn check_free(self) -> Result<(), PortError> {
        check_free(&[self.data, self.health, self.sentinel])
    }
}

/// The ports of the proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProxyPorts {
    /// Port for clients.
    pub client: u16,
    /// HTTP port for health checks and metrics.
    pub health: u16,
}

impl ProxyPorts {
    /// Returns the proxy ports for a base port. They are in range whenever the first node's ports are.
    #[must_use]
    pub const fn of(base: u16) -> Self {
        let client = base.saturating_add(PROXY_OFFSET);
        Self { client, health: client.saturating_add(1) }
    }

    /// Checks that no other process is using these ports.
    ///
    /// # Errors
    /// Reports the first port that cannot be used.
    pub fn check_free(self) -> Result<(), PortError> {
        check_free(&[self.client, self.health])
    }
}

pub(super) fn check_free(ports: &[u16]) -> Result<(), PortError> {
    for &port in ports {
        match TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(PortError::InUse { port }),
            Err(source) => return Err(PortError::Unusable { port, source }),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_end_somewhere() {
        assert_eq!(
            Ports::of(7000, 5).unwrap(),
            Ports { data: 7005, bus: 17005, health: 8505, sentinel: 10005 }
        );
        assert!(Ports::of(55_535, 0).is_ok());
        let text = Ports::of(55_535, 1).unwrap_err().to_string();
        assert!(text.contains("--base-port"), "{text}");
        assert!(Ports::of(0, 1).is_err());
    }

    #[test]
    fn a_port_in_use_is_named() {
        let (taken, ports) = (1024..=u16::MAX - BUS_OFFSET)
            .rev()
            .find_map(|port| {
                Some((TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()?, Ports::of(port, 0).ok()?))
            })
            .unwrap();
        let text = ports.check_free().unwrap_err().to_string();
        assert!(text.contains(&taken.local_addr().unwrap().port().to_string()), "{text}");
    }
}
