//! What `cli`, `logs` and `report` need of a cluster, on Kubernetes as in a folder. None of it needs an operator that runs.

use std::io;
use std::time::Duration;

use futures::stream::BoxStream;
use jiff::Timestamp;
use serde_json::Value;

use super::Failure;
use crate::crd::KvCluster;
use crate::gameday::Stream;
use crate::provider::SecretValues;

/// The way to the nodes, logs and objects of one cluster.
pub(super) trait Reach {
    /// How often a reader that follows the logs looks for new ones.
    const LOOK_AGAIN: Duration;

    /// Name of the cluster.
    fn name(&self) -> &str;

    /// The Secret with the password of the user `default` if the spec names none; `None` if that user then needs no password.
    fn generated_secret(&self) -> Option<String>;

    /// The KvCluster with its last status.
    async fn cluster(&self) -> Result<KvCluster, Failure>;

    /// Why that status may not be the present one.
    async fn caveats(&self) -> Vec<String>;

    /// The KvCluster as it is stored, even if this release cannot read it.
    async fn manifest(&self) -> Result<Value, Failure>;

    /// Further objects that describe the cluster, by their kind, or why they cannot be read. No Secret is among them.
    async fn objects(&self) -> Vec<(&'static str, Result<Value, Failure>)>;

    /// A Secret; `None` if there is none of this name.
    async fn secret(&self, name: &str) -> Result<Option<SecretValues>, Failure>;

    /// The passwords of the operator and the proxies, as far as they can be read.
    async fn own_passwords(&self) -> Vec<Vec<u8>>;

    /// The nodes that run. Those that were last known as masters come first.
    async fn nodes(&self) -> Result<Vec<Node>, Failure>;

    /// Connects to a node's port for clients. `PermissionDenied` means that another attempt is of no use.
    async fn open(&self, node: &Node) -> io::Result<Stream>;

    /// The logs of the nodes and the proxies.
    async fn logs(&self) -> Result<Vec<Log>, Failure>;

    /// The logs of the operators.
    async fn operator_logs(&self) -> Result<Vec<Log>, Failure>;

    /// The lines of a log.
    async fn read(&self, log: &Log, window: Window) -> Result<Lines, Failure>;

    /// What a line of an operator's log is about, and its text for people.
    fn operator_line(&self, line: &str) -> (Subject, String);
}

/// A node that runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Node {
    pub name: String,
    /// Its IP addresses; none if the port alone tells nodes apart.
    pub ips: Vec<String>,
    pub port: u16,
}

impl Node {
    /// Whether other nodes mean this one by a host and a port.
    pub fn is_at(&self, host: &str, port: u16) -> bool {
        let is_named = host.split('.').next() == Some(&self.name);
        port == self.port && (self.ips.is_empty() || is_named || self.ips.iter().any(|ip| ip == host))
    }
}

/// The log of a node, a proxy or an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Log {
    /// Name of the pod or process.
    pub name: String,
    /// Namespace and container of the pod.
    pub container: Option<(String, String)>,
    pub is_operator: bool,
    /// Whether an earlier container has left a log.
    pub has_previous: bool,
}

/// Which part of a log is read. Lines outside of it may come, too.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Window {
    pub since: Option<Timestamp>,
    /// So many lines from the end.
    #[cfg_attr(not(feature = "kubernetes"), expect(dead_code, reason = "a local log is read whole"))]
    pub tail: Option<usize>,
    /// The log of the container before the present one.
    pub previous: bool,
    /// Whether to wait for new lines. The lines may end all the same, and are then asked for again.
    pub follow: bool,
    /// The last line that the reader has. Neither it nor an earlier one comes again.
    pub after: Option<Mark>,
}

/// The place of a line in its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Mark {
    pub time: Timestamp,
    /// Where the line ends, if the log is a file.
    pub offset: u64,
}

/// A line of a log, without its line break.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Line {
    pub mark: Mark,
    pub text: String,
}

/// The lines of a log, the oldest first.
pub(super) type Lines = BoxStream<'static, io::Result<Line>>;

/// What a line of an operator is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Subject {
    ThisCluster,
    OtherCluster,
    /// The operator itself.
    #[cfg_attr(not(feature = "kubernetes"), expect(dead_code, reason = "a local operator has one cluster"))]
    Operator,
}
