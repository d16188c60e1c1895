//! The interface through which `cli`, `logs` and `report` access a Kubernetes or local cluster. It does not
//! require a running operator.

use std::io;
use std::time::Duration;

use futures::stream::BoxStream;
use jiff::Timestamp;
use kv_api::KvCluster;
use kv_engine::provider::SecretValues;
use serde_json::Value;

use super::Failure;
use crate::gameday::Stream;

/// Access to a cluster's nodes, logs and objects.
pub(super) trait Reach {
    /// Interval for discovering new logs in follow mode.
    const RECHECK_INTERVAL: Duration;

    /// Name of the cluster.
    fn name(&self) -> &str;

    /// The Secret that holds the `default` user's password if the spec does not name one. `None` if the user
    /// has no password in that case.
    fn generated_secret(&self) -> Option<String>;

    /// Returns the KvCluster with its latest status.
    async fn cluster(&self) -> Result<KvCluster, Failure>;

    /// Returns the reasons why the status may be stale.
    async fn caveats(&self) -> Vec<String>;

    /// Returns the KvCluster as stored, even if this release cannot deserialize it.
    async fn manifest(&self) -> Result<Value, Failure>;

    /// Returns the cluster's related objects, or a read error, for each kind. Never includes Secrets.
    async fn objects(&self) -> Vec<(&'static str, Result<Value, Failure>)>;

    /// Reads a Secret, or returns `None` if it does not exist.
    async fn secret(&self, name: &str) -> Result<Option<SecretValues>, Failure>;

    /// Returns the operator and proxy passwords, skipping any that cannot be read.
    async fn own_passwords(&self) -> Vec<Vec<u8>>;

    /// Returns the proxy password, if it can be read.
    async fn proxy_password(&self) -> Option<Vec<u8>>;

    /// Returns the running nodes, with the last known masters first.
    async fn nodes(&self) -> Result<Vec<Node>, Failure>;

    /// Returns a proxy that accepts clients, if there is one.
    async fn proxy(&self) -> Result<Option<Node>, Failure>;

    /// Connects to a node's client port. `PermissionDenied` means that retrying is pointless.
    async fn open(&self, node: &Node) -> io::Result<Stream>;

    /// Lists the node and proxy logs.
    async fn logs(&self) -> Result<Vec<Log>, Failure>;

    /// Lists the operator logs.
    async fn operator_logs(&self) -> Result<Vec<Log>, Failure>;

    /// Streams the lines of a log.
    async fn read(&self, log: &Log, window: Window) -> Result<Lines, Failure>;

    /// Returns the subject of an operator log line, and the line in human-readable form.
    fn operator_line(&self, line: &str) -> (Subject, String);
}

/// A running node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Node {
    pub name: String,
    /// The node's IP addresses. Empty if the port alone identifies the node.
    pub ips: Vec<String>,
    pub port: u16,
}

impl Node {
    /// Whether `host` and `port`, as reported by other nodes, refer to this node.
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
    /// Whether there is a log from a previous container instance.
    pub has_previous: bool,
}

/// The part of a log to read. Lines outside it may also be returned.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Window {
    pub since: Option<Timestamp>,
    /// Number of lines to read from the end.
    #[cfg_attr(not(feature = "kubernetes"), expect(dead_code, reason = "local logs are read in full"))]
    pub tail: Option<usize>,
    /// Whether to read the log of the previous container instance.
    pub previous: bool,
    /// Whether to wait for new lines. The stream may still end, in which case the caller reopens it.
    pub follow: bool,
    /// The last line already read. Only later lines are returned.
    pub after: Option<Mark>,
}

/// The position of a line in its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Mark {
    pub time: Timestamp,
    /// Byte offset of the end of the line, if the log is a file.
    pub offset: u64,
}

/// A log line, without its line terminator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Line {
    pub mark: Mark,
    pub text: String,
}

/// A stream of log lines, oldest first.
pub(super) type Lines = BoxStream<'static, io::Result<Line>>;

/// What an operator log line is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Subject {
    ThisCluster,
    OtherCluster,
    /// The operator itself.
    #[cfg_attr(not(feature = "kubernetes"), expect(dead_code, reason = "a local operator has one cluster"))]
    Operator,
}
