//! The running Redis or Valkey that a shard follows until the cut-over (`spec.source`).

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::slot::SlotSet;

/// The server that a shard's master follows as a replica. Until the cut-over the shard takes no writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Source {
    /// Its host name or IP address.
    pub host: String,
    /// Its port.
    pub port: u16,
    /// Name of the Secret with user and password; `None` if the server asks for no password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    /// How the server's certificate is checked; `None` if the server does not speak TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<Tls>,
    /// What happens to the server's writers at the cut-over.
    #[serde(default)]
    pub writers: Writers,
}

/// How the certificate of a source is checked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tls {
    /// Name of the Secret with the authorities for the server's certificate, and with a client certificate; `None` if the
    /// system's authorities are enough, and the server asks for no client certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port, .. } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

/// The servers that the shards of a new cluster follow: one server with all data, or all masters of a Redis Cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sources(BTreeMap<u16, (Source, SlotSet)>);

impl Sources {
    /// One server with all slots, for the shard with this index.
    #[must_use]
    pub fn one(shard: u16, source: Source) -> Self {
        Self(BTreeMap::from([(shard, (source, SlotSet::all()))]))
    }

    /// The masters of a Redis Cluster with their slots, for the shards in their order.
    #[must_use]
    pub fn cluster(masters: Vec<(Source, SlotSet)>) -> Self {
        Self((0..).zip(masters).collect())
    }

    /// The server that a shard follows.
    #[must_use]
    pub fn of(&self, shard: u16) -> Option<&Source> {
        self.0.get(&shard).map(|(source, _)| source)
    }

    /// The slots of the server that a shard follows. The shard serves the same ones.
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
    /// The source holds their writes (`CLIENT PAUSE WRITE`).
    #[default]
    Pause,
    /// Nothing, because the user has stopped them. If the source still takes writes, there is no cut-over.
    Stopped,
}

/// A master's link to the source that it follows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Following {
    /// Bytes of the source's stream that have not arrived yet, as of half a second ago; `None` if that is not known.
    pub lag_bytes: Option<u64>,
    /// Whether a cut-over is under way.
    pub cutting_over: bool,
    /// Whether all of the source's data has arrived, and the source takes no writes at the moment.
    pub complete: bool,
    /// What is wrong with the link, or prevents a cut-over.
    pub problem: Option<String>,
}
