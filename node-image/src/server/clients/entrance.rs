//! The kinds of listening port ("entrances"). The port determines which protocol a client speaks, and which
//! node addresses are advertised to it.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::tls::Socket;

/// The network that a client connects from. Nodes advertise their addresses on that network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    /// The nodes' own network.
    #[default]
    Internal,
    /// An external network, which reaches the nodes through load balancers or node ports.
    External,
}

impl Side {
    /// The internal and external networks.
    pub const ALL: [Self; 2] = [Self::Internal, Self::External];
}

/// The kind of port that a client connected to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entrance {
    /// Whether the port speaks the Sentinel protocol.
    pub sentinel: bool,
    /// The network that the port is for.
    pub side: Side,
}

impl Entrance {
    /// The data port, which nodes and the operator use, too.
    pub const MAIN: Self = Self { sentinel: false, side: Side::Internal };

    /// The other ports, each with the directive that configures it.
    pub const OTHERS: [(&str, Self); 3] = [
        ("sentinel-port", Self { sentinel: true, side: Side::Internal }),
        ("kv-external-port", Self { sentinel: false, side: Side::External }),
        ("kv-external-sentinel-port", Self { sentinel: true, side: Side::External }),
    ];
}

/// A connection that is ready to become a client.
#[derive(Debug)]
pub struct Newcomer {
    /// The connection.
    pub stream: Socket,
    /// The address of the client.
    pub peer: SocketAddr,
    /// The port that the client connected to.
    pub entrance: Entrance,
    /// The name of the Unix socket, if the connection came over it.
    pub socket: Option<Arc<str>>,
    /// The user names in the client's certificate.
    pub users: Vec<String>,
}
