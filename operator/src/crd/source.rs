//! `spec.source`: the server whose data a new cluster takes over.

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
    /// Host name or IP address of a single master that has all data. Then spec.shards must be 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub host: Option<String>,

    /// Port of the server.
    #[serde(default = "default_source_port")]
    #[schemars(range(min = 1, max = 65535))]
    pub port: u16,

    /// Instead of `host` and `port`: the masters of a Redis Cluster, with the slots of each, as CLUSTER SHARDS shows
    /// them. Each shard follows one master and serves its slots, so spec.shards must be the number of masters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 1024))]
    pub masters: Option<Vec<SourceMaster>>,

    /// A Secret in the same namespace with the password in its key `password`, and the user in `username`, unless it is
    /// the default user. The user must be allowed to run PSYNC, REPLCONF, PING, INFO and CLIENT, and for a Redis
    /// Cluster also CLUSTER NODES. Absent: no login.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretRef>,

    /// Set this if the source uses TLS. `{}` trusts the authorities that the node image trusts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<SourceTls>,

    /// How the source's writers are stopped at the cut-over. Pause: the source holds their writes (CLIENT PAUSE WRITE,
    /// since Redis 6.2) until the cluster has all data, and for another minute. Stopped: you stop them yourself; the
    /// cut-over waits while the source accepts writes.
    #[serde(default)]
    pub writers: Writers,
}

/// How to connect to a source that uses TLS.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SourceTls {
    /// A Secret in the same namespace, as cert-manager creates them. `ca.crt` has the authorities that sign the
    /// source's certificate; the name in that certificate is not checked then. `tls.crt` and `tls.key` have the client
    /// certificate, if the source asks for one. Absent: public authorities, and the certificate must have the name of
    /// the host.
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

    /// All slots of the master, as ranges: 0-5460 or 7.
    #[schemars(length(min = 1, max = 16384))]
    pub slots: Vec<String>,
}

/// How the source's writers are stopped at the cut-over.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum Writers {
    /// The source holds their writes.
    #[default]
    Pause,
    /// The user has stopped them.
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
            let why = "as many as spec.source.masters, and 1 for a spec.source with a host";
            format!("must be {shards}, not {}: {why}", spec.shards)
        });
        match (&wanted.host, &wanted.masters) {
            (Some(host), None) => {
                let server = self.server("spec.source", wanted, host, wanted.port);
                Some(source::Sources::one(0, server))
            }
            (None, Some(masters)) => Some(self.masters(wanted, masters)),
            _ => {
                self.add("spec.source", "must have one of host and masters");
                None
            }
        }
    }

    /// Checks the masters of a cluster, which together must have each slot once.
    fn masters(&mut self, of: &Source, masters: &[SourceMaster]) -> source::Sources {
        let (mut all, mut found) = (SlotSet::default(), Vec::new());
        for (index, master) in masters.iter().enumerate() {
            let field = format!("spec.source.masters[{index}]");
            let slots = SlotSet::try_from(master.slots.clone()).unwrap_or_else(|error| {
                self.add(&format!("{field}.slots"), error.to_string());
                SlotSet::default()
            });
            self.require(all.is_disjoint(&slots), &format!("{field}.slots"), || {
                format!("{slots} has slots of a master before it")
            });
            all = all.union(&slots);
            found.push((self.server(&field, of, &master.host, master.port), slots));
        }
        let missing = SlotSet::all().without(&all);
        self.require(missing.is_empty(), "spec.source.masters", || {
            format!("must have all slots together; {missing} are missing")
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
