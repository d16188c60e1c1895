//! The binary and arguments used to start local nodes.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use kv_api::archiving::Archiving;
use kv_api::lifecycle::Lifecycle;
use kv_engine::provider::proxy::ProxySettings;
use kv_types::digest::digest;
use kv_types::directive::{SENTINEL_MASTER_NAMES, is_fixed};

use super::layout::Layout;
use super::ports::Ports;
pub use kv_api::lifecycle::RESTARTED;

/// The settings that all nodes of a cluster are started with.
#[derive(Clone, Debug)]
pub struct LaunchConfig {
    /// Path to the node binary.
    pub program: PathBuf,
    /// The cluster's UID.
    pub uid: String,
    /// Whether nodes keep their data on disk.
    pub durable: bool,
    /// The directives from the spec.
    pub config: BTreeMap<String, String>,
    /// File with the password of the default user, if it has one.
    pub password_file: Option<PathBuf>,
    /// Whether the `default` user is disabled until a node receives its ACL rules.
    pub awaits_users: bool,
    /// The certificate bundle, if nodes use TLS.
    pub tls_file: Option<PathBuf>,
    /// Address that nodes listen on in addition to loopback. The unspecified address means all interfaces.
    pub bind: Option<IpAddr>,
    /// When a user last asked for a restart of all nodes.
    pub restarted: Option<String>,
    /// The proxy settings, or `None` if the cluster has no proxy.
    pub proxy: Option<ProxySettings>,
    /// Whether and when the cluster may be changed.
    pub lifecycle: Lifecycle,
    /// Backup, restore and site settings.
    pub archiving: Archiving,
}

/// The `kv-node` binary could not be found.
#[derive(Debug, thiserror::Error)]
#[error("cannot find kv-node at {} or on PATH; install it, or specify it with --node-binary or $KV_NODE", .0.display())]
pub struct NoNodeBinary(pub PathBuf);

/// Finds the node binary: `given` if set, otherwise `kv-node` next to the current executable or on PATH.
///
/// # Errors
/// Fails if the file does not exist.
pub fn find_program(given: Option<&Path>) -> Result<PathBuf, NoNodeBinary> {
    let beside = || std::env::current_exe().unwrap_or_default().with_file_name("kv-node");
    let path = given.map_or_else(beside, Path::to_owned);
    let folders = std::env::var_os("PATH").filter(|_| given.is_none()).unwrap_or_default();
    let on_path = std::env::split_paths(&folders).map(|folder| folder.join("kv-node"));
    let found = std::iter::once(path.clone()).chain(on_path).find(|path| path.is_file());
    found.map(|path| std::path::absolute(&path).unwrap_or(path)).ok_or(NoNodeBinary(path))
}

impl LaunchConfig {
    /// Builds a node's command-line arguments.
    #[must_use]
    pub fn arguments(&self, layout: &Layout, name: &str, shard: u16, ports: Ports) -> Vec<String> {
        let mut args: Vec<String> = Vec::new();
        let mut set =
            |directive: &str, value: &str| args.extend([format!("--{directive}"), value.to_owned()]);
        set("port", &ports.data.to_string());
        set("dir", &layout.data(name).to_string_lossy());
        set("cluster-enabled", "yes");
        set("cluster-announce-ip", "127.0.0.1");
        set("kv-same-machine", "yes");
        set("cluster-announce-bus-port", &ports.bus.to_string());
        set("kv-health-port", &ports.health.to_string());
        set("sentinel-port", &ports.sentinel.to_string());
        set("kv-cluster-uid", &self.uid);
        set("kv-shard", &shard.to_string());
        set("kv-node-name", name);
        set("kv-control-password-file", &layout.control_password().to_string_lossy());
        // The first `appendonly` tells the node whether it has a volume, even if the spec overrides it below.
        set("appendonly", if self.durable { "yes" } else { "no" });
        set("save", "");
        if let Some(path) = &self.password_file {
            set("kv-password-file", &path.to_string_lossy());
        }
        if self.awaits_users {
            set("kv-await-users", "yes");
        }
        if let Some(path) = &self.tls_file {
            set("kv-tls-file", &path.to_string_lossy());
        }
        args.push("--bind".to_owned());
        args.extend(self.listened());
        let mut set =
            |directive: &str, value: &str| args.extend([format!("--{directive}"), value.to_owned()]);
        // Other directives are sent to the running node, so that removing one from the spec restores its default.
        for (directive, value) in self.fixed() {
            set(&directive, &value);
        }
        args
    }

    /// The addresses that a node listens on.
    fn listened(&self) -> Vec<String> {
        match self.bind {
            Some(IpAddr::V4(all)) if all.is_unspecified() => vec!["*".to_owned()],
            Some(all) if all.is_unspecified() => vec!["*".to_owned(), "::*".to_owned()],
            other => std::iter::once("127.0.0.1".to_owned()).chain(other.map(|ip| ip.to_string())).collect(),
        }
    }

    /// Returns a digest of all startup-only settings and the last restart request. A process with a different
    /// digest is outdated.
    #[must_use]
    pub fn template(&self) -> String {
        let mut fixed = self.fixed();
        // Exclude the path, because the directory may be moved while nodes are running.
        fixed.extend(self.tls_file.as_ref().map(|_| ("kv-tls-file".to_owned(), String::new())));
        let parts = (fixed, self.bind, self.durable, &self.restarted);
        digest(&serde_json::to_vec(&parts).unwrap_or_default())
    }

    /// The directives of the spec that take effect only when a node starts, in order.
    #[must_use]
    pub fn fixed(&self) -> Vec<(String, String)> {
        self.config
            .iter()
            .filter(|(name, _)| is_fixed(name) || *name == SENTINEL_MASTER_NAMES)
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect()
    }
}
