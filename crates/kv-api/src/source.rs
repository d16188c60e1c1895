//! `spec.source`: the server that a new cluster migrates its data from.

use kv_archive::{Address, Location};
use kv_types::slot::{SlotSet, even_share};
use kv_types::source;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::validate::Findings;
use super::{BackupResources, KvClusterSpec, SecretRef, quantity};

const DEFAULT_SCAN_RATE: u64 = 256 << 20;
const MIN_SCAN_RATE: f64 = 1_048_576.0;
const MAX_SERVERS: usize = 256;

/// The running servers that a new cluster copies its data from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Source {
    /// Host name or IP address of a standalone master, or of any node of a Redis Cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub host: Option<String>,

    /// Port of the server.
    #[serde(default = "default_source_port")]
    #[schemars(range(min = 1, max = 65535))]
    pub port: u16,

    /// The masters of a Redis Cluster and their slots, as shown by CLUSTER SHARDS. Use instead of `host` and
    /// `port`. Each shard replicates one master and serves its slots, so spec.shards must equal the number of
    /// masters. Prefer `host`, which discovers the masters and follows their failovers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 1024))]
    pub masters: Option<Vec<SourceMaster>>,

    /// A Secret in the same namespace with credentials for the source: `password`, and `username` unless it
    /// is the default user. The migration guide lists the permissions that the user needs. If unset, the cluster
    /// connects without authentication.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretRef>,

    /// Set this if the source uses TLS. `{}` trusts the CAs in the node image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<SourceTls>,

    /// How writes to the source are stopped at cutover. Pause: writes are paused with CLIENT PAUSE WRITE
    /// (Redis 6.2 or later) until you run `kubectl kv source release`. Stopped: you stop
    /// the writers yourself, and the cutover waits while the source is still being written to.
    #[serde(default)]
    pub writers: Writers,

    /// Independent masters that each have some of the keys, as behind Twemproxy or Codis. Use instead of `host` and
    /// `port`. A key that exists on several of them prevents the cutover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = MAX_SERVERS))]
    pub servers: Option<Vec<SourceServer>>,

    /// How the data is copied. Replicate: as a replica, with PSYNC. Scan: with SCAN and read commands. Auto (the
    /// default): Replicate if the source allows it, and otherwise Scan.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub method: Option<Method>,

    /// Data to leave out. Anything else that cannot be copied prevents the cutover. A change restarts the copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exclude: Option<Exclude>,

    /// Limits how fast a scan reads each server, such as 50Mi. Each key counts as 512 bytes in addition to its value.
    /// The limit does not apply during the cutover. Default: 256Mi.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 32),
        extend("x-kubernetes-validations" = [{
            "rule": "isQuantity(self) && quantity(self).compareTo(quantity('1Mi')) >= 0",
            "message": "spec.source.maxBytesPerSecond must be a quantity of at least 1Mi, such as 50Mi",
        }])
    )]
    pub max_bytes_per_second: Option<String>,

    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "resources_schema")]
    pub resources: Option<BackupResources>,
}

fn resources_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    let description = "Compute resources for the container that copies and fences the source. A memory limit of 256Mi is \
        enough. Default: spec.backup.resources, or the same defaults as for that field. Local clusters ignore this.";
    serde_json::json!(BackupResources::schema(description)).try_into().unwrap_or_default()
}

/// One of several independent servers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SourceServer {
    /// Host name or IP address of the server.
    #[schemars(length(min = 1, max = 253))]
    pub host: String,

    /// Port of the server.
    #[serde(default = "default_source_port")]
    #[schemars(range(min = 1, max = 65535))]
    pub port: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum Method {
    Auto,
    Replicate,
    Scan,
}

/// Data that may be left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Exclude {
    /// Glob-style patterns of keys that are not copied, such as `ts:*`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 256)))]
    pub keys: Vec<String>,

    /// Modules or types whose unsupported keys and indexes are not copied, such as `search`, `timeseries`,
    /// `vectorset` or `array`. Arrays cannot be left out of RDB files.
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

/// Whether `host` could be a host name or an IP address.
pub fn is_host(host: &str) -> bool {
    (1..=253).contains(&host.len()) && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._:".contains(c))
}

impl Source {
    fn addresses(&self) -> impl Iterator<Item = Address> {
        let masters = self.masters.iter().flatten().map(|master| (&master.host, master.port));
        let servers = self.servers.iter().flatten().map(|server| (&server.host, server.port));
        let all = self.host.iter().map(|host| (host, self.port)).chain(masters).chain(servers);
        all.map(|(host, port)| Address { host: host.clone(), port })
    }

    pub fn location(&self) -> Location {
        match self.host.clone() {
            Some(host) => Location::Host(Address { host, port: self.port }),
            None => Location::Servers(self.addresses().collect()),
        }
    }

    /// The method, unless it is chosen automatically.
    pub fn fixed_method(&self) -> Option<kv_archive::Method> {
        match self.method? {
            Method::Auto => None,
            Method::Replicate => Some(kv_archive::Method::Replicate),
            Method::Scan => Some(kv_archive::Method::Scan),
        }
    }

    /// `maxBytesPerSecond`, or its default.
    pub fn scan_rate(&self) -> u64 {
        self.max_bytes_per_second
            .as_deref()
            .and_then(quantity)
            .map_or(DEFAULT_SCAN_RATE, |bytes| bytes as u64)
    }

    /// Whether these settings rule out that each of `shards` masters replicates from one server directly.
    pub fn needs_routing(&self, shards: u16) -> bool {
        self.servers.is_some()
            || self.addresses().count() != usize::from(shards)
            || self.method == Some(Method::Scan)
            || self.exclude.as_ref().is_some_and(|exclude| *exclude != Exclude::default())
    }

    fn server(&self, Address { host, port }: Address) -> source::Source {
        let name = |secret: &Option<SecretRef>| secret.as_ref().map(|secret| secret.name.clone());
        let writers = match self.writers {
            Writers::Pause => source::Writers::Pause,
            Writers::Stopped => source::Writers::Stopped,
        };
        let tls = self.tls.as_ref().map(|tls| source::Tls { secret: name(&tls.secret_ref) });
        source::Source { host, port, secret: name(&self.secret_ref), tls, writers }
    }

    pub fn first_server(&self) -> Option<source::Source> {
        self.addresses().next().map(|address| self.server(address))
    }

    /// The server and the slots of each shard. For a routed migration, the engine replaces the servers.
    pub fn sources(&self, shards: u16) -> source::Sources {
        let Some(masters) = self.masters.as_ref().filter(|masters| masters.len() == usize::from(shards))
        else {
            let share = |shard| Some((self.first_server()?, even_share(shard, shards)));
            return source::Sources::cluster((0..shards).filter_map(share).collect());
        };
        let slots = masters.iter().map(|master| SlotSet::try_from(master.slots.clone()).unwrap_or_default());
        source::Sources::cluster(self.addresses().map(|address| self.server(address)).zip(slots).collect())
    }
}

impl Findings {
    pub(super) fn source(&mut self, spec: &KvClusterSpec) -> Option<source::Sources> {
        let wanted = spec.source.as_ref()?;
        match (&wanted.host, &wanted.masters, &wanted.servers) {
            (Some(host), None, None) => self.server("spec.source", host, wanted.port),
            (None, Some(masters), None) => self.masters(masters, spec.shards),
            (None, None, Some(servers)) => self.servers(servers),
            _ => self.add("spec.source", "must have exactly one of host, servers and masters"),
        }
        wanted.exclude.iter().for_each(|exclude| self.exclude("spec.source.exclude", exclude));
        if let Some(rate) = &wanted.max_bytes_per_second {
            self.require(quantity(rate) >= Some(MIN_SCAN_RATE), "spec.source.maxBytesPerSecond", || {
                format!("must be a quantity of at least 1Mi, such as 50Mi, not {rate:?}")
            });
        }
        self.backup_resources("spec.source", wanted.resources.as_ref());
        Some(wanted.sources(spec.shards.min(kv_types::slot::SLOT_COUNT)))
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

    fn servers(&mut self, servers: &[SourceServer]) {
        self.require((1..=MAX_SERVERS).contains(&servers.len()), "spec.source.servers", || {
            format!("must have 1 to {MAX_SERVERS} items, not {}", servers.len())
        });
        for (index, server) in servers.iter().enumerate() {
            self.server(&format!("spec.source.servers[{index}]"), &server.host, server.port);
        }
    }

    /// Validates the masters of a Redis Cluster, which must cover every slot exactly once.
    fn masters(&mut self, masters: &[SourceMaster], shards: u16) {
        self.require(usize::from(shards) == masters.len(), "spec.shards", || {
            format!(
                "must be the number of spec.source.masters, not {shards}; spec.source.host allows any number"
            )
        });
        let mut all = SlotSet::default();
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
            self.server(&field, &master.host, master.port);
        }
        let missing = SlotSet::all().without(&all);
        self.require(missing.is_empty(), "spec.source.masters", || {
            format!("must cover all slots; {missing} are missing")
        });
    }

    fn server(&mut self, field: &str, host: &str, port: u16) {
        self.require(is_host(host), &format!("{field}.host"), || {
            format!("must be a host name or an IP address, not {host:?}")
        });
        self.require(port > 0, &format!("{field}.port"), || "must be from 1 to 65535, not 0".to_owned());
    }
}
