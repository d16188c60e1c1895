//! `spec.source`: the server that a new cluster migrates its data from.

use kv_core::slot::SlotSet;
use kv_core::source;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::validate::Findings;
use super::{KvClusterSpec, SecretRef};

/// A running Redis or Valkey, or the masters of a Redis Cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Source {
    /// Host name or IP address of a standalone master. Requires spec.shards to be 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub host: Option<String>,

    /// Port of the server.
    #[serde(default = "default_source_port")]
    #[schemars(range(min = 1, max = 65535))]
    pub port: u16,

    /// The masters of a Redis Cluster and their slots, as shown by CLUSTER SHARDS. Use instead of `host` and
    /// `port`. Each shard replicates one master and serves its slots, so spec.shards must equal the number of
    /// masters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 1024))]
    pub masters: Option<Vec<SourceMaster>>,

    /// A Secret in the same namespace with credentials for the source: `password`, and `username` unless it
    /// is the default user. The user must be allowed to run PSYNC, REPLCONF, PING, INFO and CLIENT, plus
    /// CLUSTER NODES for a Redis Cluster. If unset, nodes connect without authentication.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretRef>,

    /// Set this if the source uses TLS. `{}` trusts the CAs in the node image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<SourceTls>,

    /// How writes to the source are stopped at cutover. Pause: writes are paused with CLIENT PAUSE WRITE
    /// (Redis 6.2 or later) until the cluster has all the data, and for one more minute. Stopped: you stop
    /// the writers yourself, and the cutover waits while the source is still being written to.
    #[serde(default)]
    pub writers: Writers,
}

/// Data that may be left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Exclude {
    /// Glob-style patterns of keys that are not copied, such as `ts:*`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 256)))]
    pub keys: Vec<String>,

    /// Modules or types whose unsupported keys and indexes are not copied, such as `search`, `timeseries`,
    /// `vectorset` or `array`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 256)))]
    pub modules: Vec<String>,

    /// Names of function libraries that are not copied, or `*` for all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 256)))]
    pub functions: Vec<String>,
}

impl From<Exclude> for kv_archive::Exclude {
    fn from(Exclude { keys, modules, functions }: Exclude) -> Self {
        Self { keys, modules, functions }
    }
}

/// How to connect to a source that uses TLS.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SourceTls {
    /// A Secret in the same namespace, in cert-manager's format. `ca.crt` contains the CAs for verifying the
    /// source's certificate; if it is present, the host name is not verified. `tls.crt` and `tls.key` contain
    /// the client certificate, if the source requires one. If unset, public CAs are trusted and the
    /// certificate must match the host name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretRef>,
}

/// A master of a Redis Cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SourceMaster {
    /// Host name or IP address of the master.
    #[schemars(length(min = 1, max = 253))]
    pub host: String,

    /// Port of the master.
    #[serde(default = "default_source_port")]
    #[schemars(range(min = 1, max = 65535))]
    pub port: u16,

    /// All slots of the master, as ranges such as 0-5460 or single slots such as 7.
    #[schemars(length(min = 1, max = 16384))]
    pub slots: Vec<String>,
}

/// How writes to the source are stopped at cutover.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum Writers {
    /// The source pauses writes.
    #[default]
    Pause,
    /// The user has stopped the writers.
    Stopped,
}

fn default_source_port() -> u16 {
    6379
}

impl Findings {
    pub(super) fn source(&mut self, spec: &KvClusterSpec) -> Option<source::Sources> {
        let wanted = spec.source.as_ref()?;
        let shards = wanted.masters.as_ref().map_or(1, Vec::len);
        self.require(usize::from(spec.shards) == shards, "spec.shards", || {
            let why = "the number of spec.source.masters, or 1 if spec.source.host is set";
            format!("must be {shards}, not {}: {why}", spec.shards)
        });
        match (&wanted.host, &wanted.masters) {
            (Some(host), None) => {
                let server = self.server("spec.source", wanted, host, wanted.port);
                Some(source::Sources::one(0, server))
            }
            (None, Some(masters)) => Some(self.masters(wanted, masters)),
            _ => {
                self.add("spec.source", "must have exactly one of host and masters");
                None
            }
        }
    }

    pub(super) fn exclude(&mut self, field: &str, exclude: &Exclude) {
        let Exclude { keys, modules, functions } = exclude;
        for (name, list) in [("keys", keys), ("modules", modules), ("functions", functions)] {
            let fits = list.len() <= 64 && list.iter().all(|item| (1..=256).contains(&item.chars().count()));
            self.require(fits, &format!("{field}.{name}"), || {
                "must have at most 64 items of 1 to 256 characters".to_owned()
            });
        }
    }

    /// Validates the masters of a Redis Cluster, which must cover every slot exactly once.
    fn masters(&mut self, of: &Source, masters: &[SourceMaster]) -> source::Sources {
        let (mut all, mut found) = (SlotSet::default(), Vec::new());
        for (index, master) in masters.iter().enumerate() {
            let field = format!("spec.source.masters[{index}]");
            let slots = SlotSet::try_from(master.slots.clone()).unwrap_or_else(|error| {
                self.add(&format!("{field}.slots"), error.to_string());
                SlotSet::default()
            });
            self.require(all.is_disjoint(&slots), &format!("{field}.slots"), || {
                format!("{slots} overlaps the slots of an earlier master")
            });
            all = all.union(&slots);
            found.push((self.server(&field, of, &master.host, master.port), slots));
        }
        let missing = SlotSet::all().without(&all);
        self.require(missing.is_empty(), "spec.source.masters", || {
            format!("must cover all slots; {missing} are missing")
        });
        source::Sources::cluster(found)
    }

    fn server(&mut self, field: &str, of: &Source, host: &str, port: u16) -> source::Source {
        let readable = |c: char| c.is_ascii_alphanumeric() || "-._:".contains(c);
        let named = !host.is_empty() && host.len() <= 253 && host.chars().all(readable);
        self.require(named, &format!("{field}.host"), || {
            format!("must be a host name or an IP address, not {host:?}")
        });
        self.require(port > 0, &format!("{field}.port"), || "must be from 1 to 65535, not 0".to_owned());
        source::Source {
            host: host.to_owned(),
            port,
            secret: of.secret_ref.as_ref().map(|secret| secret.name.clone()),
            tls: of
                .tls
                .as_ref()
                .map(|tls| source::Tls { secret: tls.secret_ref.as_ref().map(|secret| secret.name.clone()) }),
            writers: match of.writers {
                Writers::Pause => source::Writers::Pause,
                Writers::Stopped => source::Writers::Stopped,
            },
        }
    }
}
