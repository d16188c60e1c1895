//! The TLS state that nodes report, and the certificates that they present in handshakes.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use kv_plan::{NodeObserved, Observed, Presence};
use kv_protocol::control::TlsReport;
use kv_tls::Certificate;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::rustls::ClientConfig;

use crate::certificates::{State, Uptake};
use crate::dialer::handshake;

/// A renewal does not wait for a node that has been unresponsive for this many milliseconds.
const ABSENT_MS: u64 = 10_000;

/// Handshake timeout.
const WITHIN: Duration = Duration::from_secs(2);

/// Number of nodes processed concurrently.
pub(super) const AT_A_TIME: usize = 16;

/// The part of an observed node that matters for TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Node {
    pub name: String,
    address: Option<(String, u16)>,
    runs: bool,
    /// The node's run ID, if it is responsive.
    run_id: Option<String>,
    /// The node's last TLS report, if it uses TLS.
    pub tls: Option<TlsReport>,
}

impl Node {
    pub fn answers(&self) -> bool {
        self.run_id.is_some()
    }

    pub fn has(&self, digest: &str) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.digest == digest)
    }

    /// Whether the node is running and may still use a state older than `digest`.
    pub fn lags(&self, digest: &str) -> bool {
        self.runs && !self.has(digest) && (self.tls.is_some() || !self.answers())
    }

    /// A value that changes whenever the node's certificate may have changed. `None` if no handshake is
    /// possible.
    fn version(&self) -> Option<(String, String)> {
        Some((self.run_id.clone()?, self.tls.as_ref()?.digest.clone()))
    }
}

/// All nodes of a cluster.
pub(super) fn of(observed: &Observed) -> Vec<Node> {
    let node = |node: &NodeObserved| {
        let runs = matches!(node.presence, Presence::Running | Presence::Leaving);
        let report = node.report.as_ref().filter(|report| runs && report.uid == observed.uid);
        Node {
            name: node.name.clone(),
            address: node.address.as_ref().map(|address| (address.ip.clone(), address.port)),
            runs,
            run_id: report.filter(|_| node.silent_ms < ABSENT_MS).map(|report| report.run_id.clone()),
            tls: report.and_then(|report| report.tls.clone()),
        }
    };
    observed.shards.iter().flat_map(|shard| &shard.nodes).map(node).collect()
}

/// How far the state with this digest has rolled out to these nodes.
pub(super) fn uptake(nodes: &[Node], digest: &str) -> Uptake {
    let lagging = || nodes.iter().filter(|node| node.lags(digest));
    if !nodes.is_empty() && nodes.iter().all(|node| node.has(digest)) {
        Uptake::All
    } else if lagging().next().is_none() {
        Uptake::Running
    } else if nodes.iter().any(Node::answers) && !lagging().any(Node::answers) {
        Uptake::Answering
    } else {
        Uptake::Partial
    }
}

/// Serial number and expiry of the certificate that a node presented, or the handshake error.
pub(super) type Shown = Result<(String, i64), String>;

/// The last handshake result for each responsive node, with the node's version at that time.
#[derive(Clone, Debug, Default)]
pub(super) struct Handshakes(BTreeMap<String, ((String, String), Shown)>);

impl Handshakes {
    /// The certificate that a node last presented.
    pub fn of(&self, node: &Node) -> Option<&Shown> {
        self.0.get(&node.name).map(|(_, shown)| shown)
    }

    /// Repeats the handshake with nodes that have changed or whose last handshake failed.
    pub async fn renewed(mut self, nodes: &[Node], state: &State) -> Self {
        let Ok(config) = state.bundle().client() else { return self };
        let mut checks = Vec::new();
        for node in nodes {
            let (Some(version), Some(address)) = (node.version(), node.address.clone()) else { continue };
            let (name, known, config) = (node.name.clone(), self.0.remove(&node.name), Arc::clone(&config));
            checks.push(async move {
                let entry = match known {
                    Some(known) if known.0 == version && known.1.is_ok() => known,
                    known => match (served_certificate(config, address).await, known) {
                        (Ok(shown), _) => (version, Ok(shown)),
                        (Err(error), _) if error.kind() == io::ErrorKind::InvalidData => {
                            (version, Err(error.to_string()))
                        }
                        // Keep the previous result for an unreachable node. The next round retries.
                        (Err(_), known) => known?,
                    },
                };
                Some((name, entry))
            });
        }
        let entries: Vec<_> = stream::iter(checks).buffer_unordered(AT_A_TIME).collect().await;
        Self(entries.into_iter().flatten().collect())
    }
}

async fn served_certificate(config: Arc<ClientConfig>, address: (String, u16)) -> io::Result<(String, i64)> {
    let stream =
        timeout(WITHIN, async { handshake(config, TcpStream::connect(address).await?).await }).await??;
    let first = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let shown = first.and_then(|first| Certificate::of_der(first).ok()).ok_or(io::ErrorKind::InvalidData)?;
    Ok((shown.serial, shown.ends))
}
