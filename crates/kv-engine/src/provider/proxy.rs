//! Proxy configuration and observed proxy state, shared by both providers.

use std::path::Path;
use std::time::Duration;

use kv_api::{KvClusterSpec, PROXY_USER, Proxy, Reads, duration};
use kv_plan::Presence;
use serde_json::{Value, json};

/// How long a request waits for a master beyond `spec.failover.downAfter`, to allow for an election on loaded
/// hosts.
const ELECTION: Duration = Duration::from_secs(8);

/// The part of a proxy's configuration that is derived from the spec.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProxySettings {
    reads: Reads,
    /// How long a request waits for a master.
    pub max_wait: Duration,
    protected_mode: bool,
    splits_transactions: bool,
    split_clients: Option<Value>,
}

/// The part of a proxy's configuration that depends on where it runs.
#[derive(Clone, Debug)]
pub struct ProxyPlace<'a> {
    /// Listen addresses for clients.
    pub listen: Vec<String>,
    /// Listen addresses for health checks and metrics.
    pub health_listen: Vec<String>,
    /// The seed nodes for topology discovery.
    pub nodes: Vec<String>,
    /// The file with the proxy's own password.
    pub password_file: &'a Path,
    /// The file with the certificates, if the cluster has TLS.
    pub tls_file: Option<&'a Path>,
    /// How long a proxy keeps accepting clients after SIGTERM.
    pub linger: Duration,
    /// Timeout for draining clients after the linger period.
    pub drain: Duration,
}

impl ProxySettings {
    /// Derives the settings from a validated spec.
    #[must_use]
    #[doc(hidden)]
    pub fn from_spec(spec: &KvClusterSpec, proxy: &Proxy) -> Self {
        let protected = spec.config.iter().find(|(name, _)| name.eq_ignore_ascii_case("protected-mode"));
        Self {
            reads: proxy.reads.clone(),
            splits_transactions: spec.splits_transactions(),
            split_clients: proxy.split_transactions_for.as_ref().map(|clients| json!(clients)),
            max_wait: duration(&spec.failover.down_after).unwrap_or_default() + ELECTION,
            protected_mode: protected.is_none_or(|(_, value)| !value.to_string().eq_ignore_ascii_case("no")),
        }
    }

    /// Renders the file for `kv-proxy --config`.
    #[must_use]
    pub fn config(&self, place: &ProxyPlace<'_>) -> String {
        let written = |time: Duration| format!("{}ms", time.as_millis());
        let staleness = duration(&self.reads.max_staleness).unwrap_or_default();
        let mut config = json!({
            "listen": place.listen,
            "healthListen": place.health_listen,
            "nodes": place.nodes,
            "login": { "user": PROXY_USER, "passwordFile": place.password_file.to_string_lossy() },
            "reads": { "from": self.reads.from, "maxStaleness": written(staleness), "ownWrites": self.reads.own_writes },
            "maxWait": written(self.max_wait),
            "linger": written(place.linger),
            "drainTimeout": written(place.drain),
            "protectedMode": self.protected_mode,
        });
        if let (Value::Object(config), Some(file)) = (&mut config, place.tls_file) {
            config.insert("tls".to_owned(), json!({ "bundleFile": file.to_string_lossy() }));
        }
        // Omit the setting by default, so that the file is unchanged and older proxies can still read it.
        if let (Value::Object(config), true) = (&mut config, self.splits_transactions) {
            config.insert("transactionsAcrossShards".to_owned(), "Split".into());
        }
        // An older proxy rejects this setting at startup.
        if let (Value::Object(config), Some(clients)) = (&mut config, &self.split_clients) {
            config.insert("splitTransactionsFor".to_owned(), clients.clone());
        }
        // Key order must not depend on a dependency's feature flags, because any change to the text restarts
        // all proxies.
        config.sort_all_objects();
        config.to_string()
    }
}

/// The observed state of a cluster's proxies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SightedProxies {
    /// The desired number of proxies.
    pub wanted: u16,
    /// Host and port that clients connect to.
    pub address: String,
    /// The existing proxies, sorted by name.
    pub instances: Vec<SightedProxy>,
    /// Describes an unfinished proxy rollout. While set, the cluster is Progressing.
    pub rollout: Option<String>,
    /// Why no proxy is reachable. While set, the cluster is not Ready.
    pub outage: Option<String>,
}

/// The observed state of one proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SightedProxy {
    /// The proxy's name.
    pub name: String,
    /// Whether the proxy's process is running.
    pub presence: Presence,
    /// Changes on every restart.
    pub incarnation: String,
    /// The proxy's IP address and client port, if known.
    pub address: Option<(String, u16)>,
    /// The zone of the proxy's Kubernetes node, if known.
    pub zone: Option<String>,
    /// Why the proxy is not running.
    pub problem: Option<String>,
}

#[cfg(test)]
mod tests {
    use kv_api::read;

    use super::*;

    #[test]
    fn requests_wait_for_longer_than_a_failover_takes() {
        let text = "{apiVersion: kvcluster.io/v1alpha1, kind: KvCluster, metadata: {name: shop}, spec: {shards: 1, \
                    failover: {downAfter: 1m}, config: {protected-mode: 'no'}, proxy: {reads: {maxStaleness: 1m30s}}}}";
        let spec = read(text).unwrap().spec;
        let place = ProxyPlace {
            listen: Vec::new(),
            health_listen: Vec::new(),
            nodes: Vec::new(),
            password_file: Path::new("password"),
            tls_file: None,
            linger: Duration::ZERO,
            drain: Duration::ZERO,
        };
        let config = ProxySettings::from_spec(&spec, spec.proxy.as_ref().unwrap()).config(&place);
        let config: Value = serde_json::from_str(&config).unwrap();
        assert_eq!((&config["maxWait"], &config["protectedMode"]), (&json!("68000ms"), &json!(false)));
        assert_eq!(
            config["reads"],
            json!({ "from": "Master", "maxStaleness": "90000ms", "ownWrites": true })
        );
        assert_eq!((config.get("tls"), config.get("transactionsAcrossShards")), (None, None));
    }
}
