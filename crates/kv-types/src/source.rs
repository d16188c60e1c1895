//! The external Redis or Valkey server that a shard replicates from until the cutover (`spec.source`).

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::slot::SlotSet;

/// The server that a shard's master replicates from. The shard rejects writes until the cutover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Source {
    /// The server's host name or IP address.
    pub host: String,
    /// The server's port.
    pub port: u16,
    /// Name of the Secret with the user name and password. `None` if the server requires no password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    /// How the server's certificate is checked; `None` if the server does not use TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<Tls>,
    /// What happens to the server's writers at the cut-over.
    #[serde(default)]
    pub writers: Writers,
}

/// How the certificate of a source is checked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tls {
    /// Name of the Secret with the CA certificates and the client certificate. `None` to use the system's CAs
    /// and no client certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port, .. } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

/// The servers that the shards of a new cluster replicate from: one server with all data, or all masters of a
/// Redis Cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sources(BTreeMap<u16, (Source, SlotSet)>);

impl Sources {
    /// One server with all slots, for the shard with this index.
    #[must_use]
    pub fn one(shard: u16, source: Source) -> Self {
        Self(BTreeMap::from([(shard, (source, SlotSet::all()))]))
    }

    /// The masters of a Redis Cluster and their slots, in shard order.
    #[must_use]
    pub fn cluster(masters: Vec<(Source, SlotSet)>) -> Self {
        Self((0..).zip(masters).collect())
    }

    /// The server that a shard replicates from.
    #[must_use]
    pub fn of(&self, shard: u16) -> Option<&Source> {
        self.0.get(&shard).map(|(source, _)| source)
    }

    /// The slots of the server that a shard replicates from. The shard serves the same slots.
    #[must_use]
    pub fn slots(&self, shard: u16) -> Option<&SlotSet> {
        self.0.get(&shard).map(|(_, slots)| slots)
    }

    /// All servers, in the order of their shards.
    pub fn iter(&self) -> impl Iterator<Item = &Source> {
        self.0.values().map(|(source, _)| source)
    }
}

impl fmt::Display for Sources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.iter().map(ToString::to_string).collect();
        f.write_str(&names.join(", "))
    }
}

/// What happens to a source's writers at the cut-over.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Writers {
    /// Writes are paused on the source (`CLIENT PAUSE WRITE`).
    #[default]
    Pause,
    /// The user has already stopped the writers. The cutover does not proceed while the source still receives
    /// writes.
    Stopped,
}

/// A master's replication link to its external source.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Following {
    /// Bytes of the source's stream that have not arrived yet, as of half a second ago; `None` if that is not known.
    pub lag_bytes: Option<u64>,
    /// Whether a cut-over is under way.
    pub cutting_over: bool,
    /// Whether all of the source's data has arrived and the source is not currently being written to.
    pub complete: bool,
    /// Describes a problem with the link, or whatever is preventing a cutover.
    pub problem: Option<String>,
}
