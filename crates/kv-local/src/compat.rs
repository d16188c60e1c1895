//! The backward-compatible settings type for starting local nodes.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use kv_api::compat::entries;
use kv_api::released_struct;
use kv_engine::provider::proxy::ProxySettings;
use tokio::sync::Notify;
use tokio::sync::mpsc::UnboundedSender;

use crate::launch::LaunchConfig;
use crate::layout::{Layout, LayoutError, Settings};
use crate::ports::Ports;
use crate::{Incident, LocalError, LocalProvider};

released_struct! {
    /// The settings that all nodes of a cluster are started with.
    #[derive(Clone, Debug)]
    pub struct Launch for LaunchConfig {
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
    }
    newer { lifecycle: Default::default(), archiving: Default::default() }
}

impl Launch {
    /// Builds a node's command-line arguments.
    #[must_use]
    pub fn arguments(&self, layout: &Layout, name: &str, shard: u16, ports: Ports) -> Vec<String> {
        LaunchConfig::from(self.clone()).arguments(layout, name, shard, ports)
    }

    /// Returns a digest of all startup-only settings and the last restart request. A process with a different
    /// digest is outdated.
    #[must_use]
    pub fn template(&self) -> String {
        LaunchConfig::from(self.clone()).template()
    }

    /// The directives of the spec that take effect only when a node starts, in order.
    #[must_use]
    pub fn fixed(&self) -> Vec<(String, String)> {
        LaunchConfig::from(self.clone()).fixed()
    }

    fn unpack(mut self) -> Result<LaunchConfig, kv_api::InvalidField> {
        let lifecycle = entries::take(&mut self.config, entries::LIFECYCLE)?;
        let archiving = entries::take(&mut self.config, entries::ARCHIVING)?;
        Ok(LaunchConfig { lifecycle, archiving, ..self.into() })
    }
}

impl LocalProvider {
    /// Adopts the running nodes and starts the missing ones.
    ///
    /// # Errors
    /// Fails if the directory cannot be used, or another process is using a node's port.
    pub fn open(
        name: String,
        layout: Layout,
        settings: Settings,
        launch: Launch,
        retain: bool,
        wake: Arc<Notify>,
        incidents: UnboundedSender<Incident>,
    ) -> Result<Self, LocalError> {
        let launch = launch.unpack().map_err(|error| LayoutError::Read {
            path: layout.cluster(),
            source: std::io::Error::other(error),
        })?;
        Self::new(name, layout, settings, launch, retain, wake, incidents)
    }

    /// Updates the node startup settings, and whether the directories of removed nodes are retained.
    pub fn change(&self, launch: Launch, retain: bool) {
        match launch.unpack() {
            Ok(launch) => self.reconfigure(launch, retain),
            Err(error) => tracing::error!(%error, "the launch settings were not applied"),
        }
    }

    /// The settings that nodes are started with.
    #[must_use]
    pub fn launch(&self) -> Launch {
        let mut launch = self.launch_config();
        entries::insert(&mut launch.config, &launch.lifecycle, &launch.archiving);
        launch.into()
    }
}
