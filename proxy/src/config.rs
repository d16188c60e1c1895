//! Proxy configuration. See docs/reference/proxy.md for the user documentation.

mod settings;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, fs, io};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
pub use settings::{Settings, TransactionsAcrossShards};

/// Addresses, credentials and limits: the main part of [`Settings`].
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Config {
    /// Listen addresses for clients.
    pub listen: Vec<Listen>,
    /// Listen addresses for probes and metrics.
    pub health_listen: Vec<Listen>,
    /// Seed nodes, as `HOST:PORT`. The proxy discovers the rest.
    pub nodes: Vec<String>,
    /// Credentials for the proxy's own queries to nodes. Client requests use the client's credentials.
    pub login: Login,
    /// Which nodes answer reads.
    pub reads: Reads,
    /// The zone of this proxy.
    pub zone: Option<String>,
    /// Node zones by `IP:PORT`, for nodes that do not report an `availability-zone`.
    pub zones: BTreeMap<SocketAddr, String>,
    /// Number of worker threads.
    pub threads: usize,
    /// How long a request waits for a master, and how long a node with in-flight requests may be
    /// unresponsive.
    #[serde(deserialize_with = "duration")]
    pub max_wait: Duration,
    /// How long the proxy keeps serving after SIGTERM, while reporting that it is not ready.
    #[serde(deserialize_with = "duration")]
    pub linger: Duration,
    /// How long to wait for in-flight requests after `linger`.
    #[serde(deserialize_with = "duration")]
    pub drain_timeout: Duration,
    /// Requests that take this long go to the slow log.
    #[serde(deserialize_with = "duration")]
    pub slow_log_over: Duration,
    /// Maximum number of concurrent clients.
    pub max_clients: usize,
    /// Maximum total bytes of buffered requests and replies, across all clients.
    #[serde(deserialize_with = "size")]
    pub max_memory: usize,
    /// Whether to accept only loopback clients when the nodes require no password.
    pub protected_mode: bool,
    /// TLS for client connections.
    pub tls: Option<ClientTls>,
    /// TLS for connections to nodes.
    pub node_tls: Option<NodeTls>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            listen: vec![Listen { address: (Ipv4Addr::LOCALHOST, 6380).into(), is_optional: false }],
            health_listen: Vec::new(),
            nodes: Vec::new(),
            login: Login::default(),
            reads: Reads::default(),
            zone: None,
            zones: BTreeMap::new(),
            threads: 1,
            max_wait: Duration::from_secs(10),
            linger: Duration::ZERO,
            drain_timeout: Duration::from_secs(20),
            slow_log_over: Duration::from_millis(10),
            max_clients: 50_000,
            max_memory: 2 << 30,
            protected_mode: true,
            tls: None,
            node_tls: None,
        }
    }
}

/// An address to listen on, written `IP:PORT`.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "String")]
pub struct Listen {
    /// The address.
    pub address: SocketAddr,
    /// Set by a `-` prefix. As in Redis, the address is then skipped if the host does not have it.
    pub is_optional: bool,
}

impl std::str::FromStr for Listen {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let optional = text.strip_prefix('-');
        let address = optional
            .unwrap_or(text)
            .parse()
            .map_err(|_| format!("{text:?} is not an address such as 0.0.0.0:6379 or [::]:6379"))?;
        Ok(Self { address, is_optional: optional.is_some() })
    }
}

impl TryFrom<String> for Listen {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

/// A user and its password.
#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Login {
    /// The user name. Defaults to `default`.
    pub user: Option<String>,
    /// The password.
    pub password: Option<String>,
    /// A file that contains the password. It is reread for each new connection.
    pub password_file: Option<PathBuf>,
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login").field("user", &self.user).finish_non_exhaustive()
    }
}

impl Login {
    /// The current password, without the file's trailing newline.
    pub(crate) fn password(&self) -> Result<Option<String>, ConfigError> {
        let Some(path) = &self.password_file else { return Ok(self.password.clone()) };
        read(path, kv_tls::password).map(Some)
    }
}

/// Which nodes answer reads.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Reads {
    /// The preferred nodes. Reads fall back to the master if none of them is available.
    pub from: ReadFrom,
    /// Maximum staleness of a replica that serves reads.
    #[serde(deserialize_with = "duration")]
    pub max_staleness: Duration,
    /// Whether reads always see the writes that this proxy has already acknowledged (read-your-writes).
    pub own_writes: bool,
}

impl Default for Reads {
    fn default() -> Self {
        Self { from: ReadFrom::Master, max_staleness: Duration::from_secs(1), own_writes: true }
    }
}

/// The nodes that answer reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, clap::ValueEnum)]
#[value(rename_all = "PascalCase")]
pub enum ReadFrom {
    /// The master.
    Master,
    /// The replicas.
    Replicas,
    /// The nodes in the proxy's zone, including the master. Falls back to the replicas if there are none.
    Nearest,
}

/// TLS for client connections: either a KvCluster's certificate bundle, or a certificate and key.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct ClientTls {
    /// The bundle that the operator writes for nodes. It also configures TLS for connections to nodes.
    pub bundle_file: Option<PathBuf>,
    /// The certificate, in PEM.
    pub cert_file: Option<PathBuf>,
    /// The certificate's private key, in PEM.
    pub key_file: Option<PathBuf>,
    /// If set, clients must present a certificate issued by one of these CAs.
    pub client_ca_file: Option<PathBuf>,
}

/// TLS for connections to nodes.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct NodeTls {
    /// The CAs used to verify nodes. Defaults to the system trust store.
    pub ca_file: Option<PathBuf>,
    /// A client certificate to present to nodes.
    pub cert_file: Option<PathBuf>,
    /// The client certificate's private key.
    pub key_file: Option<PathBuf>,
    /// The server name expected in every node certificate. Defaults to each node's host name or address.
    pub server_name: Option<String>,
}

/// A configuration error.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A file is missing or unreadable.
    #[error("cannot read {}: {source}", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The file is not a valid proxy configuration.
    #[error("{}: {problem}", path.display())]
    Syntax {
        /// The file.
        path: PathBuf,
        /// What is wrong, and where.
        problem: String,
    },
    /// A setting has an invalid value.
    #[error("{setting}: {problem}")]
    Invalid {
        /// The name of the setting.
        setting: &'static str,
        /// What the value must be.
        problem: String,
    },
}

/// Reads a file and decodes it with `decode`.
pub(crate) fn read<T>(path: &Path, decode: fn(&[u8]) -> io::Result<T>) -> Result<T, ConfigError> {
    let content = fs::read(path).and_then(|file| decode(&file));
    content.map_err(|source| ConfigError::Unreadable { path: path.into(), source })
}

/// Splits `HOST:PORT` or `[IPv6]:PORT` into host and port.
pub(crate) fn host_and_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host.trim_start_matches('[').trim_end_matches(']'), port.parse().ok()?))
}

/// Reads the settings in a file.
fn read_file<T: DeserializeOwned + Default>(path: &Path) -> Result<T, ConfigError> {
    // Omit the source snippet from errors, because it could contain the password.
    let syntax = |error: serde_saphyr::Error| ConfigError::Syntax {
        path: path.into(),
        problem: error.without_snippet().to_string(),
    };
    let text = read(path, kv_tls::text)?;
    let settings: Option<T> = serde_saphyr::from_str(&text).map_err(syntax)?;
    let written: serde_json::Value = serde_saphyr::from_str(&text).unwrap_or_default();
    for key in ["tls", "tls/clientCaFile", "nodeTls", "nodeTls/caFile"] {
        if written.pointer(&format!("/{key}")).is_some_and(serde_json::Value::is_null) {
            let (path, key) = (path.display(), key.replace('/', "."));
            tracing::warn!("{path}: {key} has no value and is ignored; set a value or remove it");
        }
    }
    Ok(settings.unwrap_or_default())
}

impl Config {
    /// Reads a file in YAML or JSON.
    ///
    /// # Errors
    /// If the file cannot be read, or has an unknown setting.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        read_file(path)
    }

    /// Validates the settings.
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        let must = |holds: bool, setting, problem: &str| {
            holds.then_some(()).ok_or_else(|| ConfigError::Invalid { setting, problem: problem.into() })
        };
        must(!self.nodes.is_empty(), "nodes", "specify at least one node, as in `kv-proxy 127.0.0.1:7000`")?;
        for node in &self.nodes {
            let is_address = host_and_port(node).is_some_and(|(host, _)| kv_types::host::is_host(host));
            must(
                is_address,
                "nodes",
                "each node must be HOST:PORT, without redis:// and without a password",
            )?;
        }
        must(!self.listen.is_empty(), "listen", "specify at least one address")?;
        must((1..=256).contains(&self.threads), "threads", "must be between 1 and 256")?;
        must(self.max_clients > 0, "maxClients", "must be 1 or more")?;
        must(self.max_memory >= 16 << 20, "maxMemory", "must be 16Mi or more")?;
        const USEFUL: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(3600);
        must(
            USEFUL.contains(&self.reads.max_staleness),
            "reads.maxStaleness",
            "must be between 100ms and 1h",
        )?;
        must(USEFUL.contains(&self.max_wait), "maxWait", "must be between 100ms and 1h")?;
        let Login { user, password, password_file } = &self.login;
        must(
            password.is_none() || password_file.is_none(),
            "login",
            "set either password or passwordFile, not both",
        )?;
        must(
            self.login.password()?.is_some() || user.is_none(),
            "login",
            "a password is required when a user is set",
        )?;
        if let Some(ClientTls { bundle_file, cert_file, key_file, client_ca_file }) = &self.tls {
            let others = [cert_file, key_file, client_ca_file];
            let is_whole = match bundle_file {
                Some(_) => others.iter().all(|file| file.is_none()) && self.node_tls.is_none(),
                None => cert_file.is_some() && key_file.is_some(),
            };
            must(is_whole, "tls", "set either certFile and keyFile, or only bundleFile without nodeTls")?;
        }
        let is_pair = |tls: &NodeTls| tls.cert_file.is_some() == tls.key_file.is_some();
        must(
            self.node_tls.as_ref().is_none_or(is_pair),
            "nodeTls",
            "certFile and keyFile must be set together",
        )
    }
}

/// A YAML number or string.
#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a number with a unit")]
enum Scalar {
    Number(u64),
    Text(String),
}

fn text<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    Ok(match Scalar::deserialize(from)? {
        Scalar::Number(number) => number.to_string(),
        Scalar::Text(text) => text,
    })
}

fn duration<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    let text = text(from)?;
    let parsed = text.parse::<jiff::SignedDuration>().ok().and_then(|signed| Duration::try_from(signed).ok());
    let found = parsed.or((text == "0").then_some(Duration::ZERO)).filter(|found| found.as_secs() <= 86_400);
    found.ok_or_else(|| {
        serde::de::Error::custom(format!("{text:?} is not a duration such as 500ms or 10s (maximum: 24h)"))
    })
}

fn size<'de, D: Deserializer<'de>>(from: D) -> Result<usize, D::Error> {
    let text = text(from)?;
    let (digits, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let factor = match unit.trim().to_ascii_lowercase().as_str() {
        "" => Some(1),
        "ki" | "kb" => Some(1 << 10),
        "mi" | "mb" => Some(1 << 20),
        "gi" | "gb" => Some(1 << 30),
        _ => None,
    };
    let bytes = factor.and_then(|factor| digits.parse::<usize>().ok()?.checked_mul(factor));
    bytes.ok_or_else(|| serde::de::Error::custom(format!("{text:?} is not a size such as 512Mi or 2Gi")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(text: &str) -> Result<Config, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), text).unwrap();
        let config = Settings::read(file.path()).map_err(|error| error.to_string())?.config;
        config.validate().map_err(|error| error.to_string())?;
        Ok(config)
    }

    #[test]
    fn files_are_read_as_people_save_them() {
        for text in [
            "nodes: [a:1]\nreads: {from: Nearest, maxStaleness: 1m30s}\nmaxMemory: 64Mi\nlinger: 0\n",
            "\u{feff}# ours\r\nnodes:\r\n- '[::1]:1'\r\nreads:\r\n  from: Nearest\r\n  maxStaleness: 90s\r\nmaxMemory: 64mb\r\n",
            r#"{"nodes": ["a:1"], "reads": {"from": "Nearest", "maxStaleness": "1.5m"}, "maxMemory": 67108864}"#,
        ] {
            let Config { reads, max_memory, .. } = load(text).unwrap();
            assert_eq!(
                (reads.from, reads.max_staleness.as_secs(), max_memory),
                (ReadFrom::Nearest, 90, 64 << 20)
            );
        }
    }

    #[test]
    fn a_mistake_names_its_setting_and_shows_no_password() {
        for (text, named) in [
            ("", "nodes: specify at least one"),
            ("nodes: ['redis://:secret@a:1']", "HOST:PORT"),
            ("nodes: [a:1]\nlogin: {password: secret}\nthread: 2", "thread"),
            ("nodes: [a:1]\ntransactionsAcrossShards: Allow", "Split"),
            (
                "nodes: [a:1]\ntransactionsAcrossShards: Split\nsplitTransactionsFor: {users: [a]}",
                "all clients",
            ),
            ("nodes: [a:1]\nmaxWait: 10", "not a duration"),
            ("nodes: [a:1]\nmaxWait: -1s", "not a duration"),
            ("nodes: [a:1]\nreads: {maxStaleness: 1ms}", "reads.maxStaleness"),
            ("nodes: [a:1]\nmaxMemory: 99999999999999999Gi", "not a size"),
            ("nodes: [a:1]\ntls: {certFile: a}", "tls: set either certFile and keyFile"),
            ("nodes: [a:1]\nlogin: {passwordFile: /no/such/file}", "/no/such/file"),
        ] {
            let error = load(text).unwrap_err();
            assert!(error.contains(named) && !error.contains("secret"), "{text}: {error}");
        }
    }
}
