//! The processes of a cluster's nodes, and of its proxy.

use super::super::overview::NodeColumns;
use crate::provider::local::layout::Layout;
use crate::provider::local::ports::{Ports, ProxyPorts};
use crate::provider::local::{proxy, running};

/// A node's process, for `status -o json` and the table.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct ProcessRow {
    /// The node's name.
    pub node: String,
    /// The process id; absent if the node does not run.
    pub pid: Option<i32>,
    /// The port for clients.
    pub port: u16,
    /// The port of the Sentinel protocol.
    #[serde(rename = "sentinelPort")]
    pub sentinel_port: u16,
    /// The node's folder.
    pub dir: String,
}

/// The proxy's process, for `status -o json` and the advice on how to connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub struct ProxyRow {
    /// The process id.
    pub pid: i32,
    /// The port for clients.
    pub port: u16,
}

/// The proxy's process, if it runs.
pub fn proxy_process(layout: &Layout, base_port: u16) -> Option<ProxyRow> {
    proxy::recorded(layout).map(|record| ProxyRow { pid: record.pid, port: ProxyPorts::of(base_port).client })
}

/// The processes of the nodes in these workloads, in order of their names.
pub fn processes(
    layout: &Layout,
    uid: &str,
    base_port: u16,
    names: impl IntoIterator<Item = String>,
) -> Vec<ProcessRow> {
    names
        .into_iter()
        .map(|node| {
            let port = layout.index(&node).and_then(|index| Ports::of(base_port, index).ok());
            ProcessRow {
                pid: running(layout, uid, &node).map(|record| record.pid),
                port: port.map_or(0, |ports| ports.data),
                sentinel_port: port.map_or(0, |ports| ports.sentinel),
                dir: layout.node(&node).display().to_string(),
                node,
            }
        })
        .collect()
}

/// Columns with the port and the process id of each node.
pub(crate) fn node_columns(rows: &[ProcessRow]) -> NodeColumns {
    let place = |row: &ProcessRow| {
        let pid = row.pid.map_or_else(|| "-".to_owned(), |pid| pid.to_string());
        (row.node.clone(), vec![row.port.to_string(), pid])
    };
    NodeColumns { columns: vec!["PORT", "PID"], nodes: rows.iter().map(place).collect() }
}
