//! Lists a cluster's node and proxy processes.

use kv_local::layout::Layout;
use kv_local::ports::{Ports, ProxyPorts};
use kv_local::{proxy, running};

use crate::overview::NodeColumns;

/// A node's process, for `status -o json` and the table.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct ProcessRow {
    /// The node's name.
    pub node: String,
    /// The PID, or `None` if the node is not running.
    pub pid: Option<i32>,
    /// The port for clients.
    pub port: u16,
    /// The Sentinel port.
    #[serde(rename = "sentinelPort")]
    pub sentinel_port: u16,
    /// The node's directory.
    pub dir: String,
}

/// The proxy's process, for `status -o json` and the connection instructions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub struct ProxyRow {
    /// The process id.
    pub pid: i32,
    /// The port for clients.
    pub port: u16,
}

/// Returns the proxy's process, if it is running.
pub fn proxy_process(layout: &Layout, base_port: u16) -> Option<ProxyRow> {
    proxy::recorded(layout).map(|record| ProxyRow { pid: record.pid, port: ProxyPorts::of(base_port).client })
}

/// Returns the processes of the named nodes, in the given order.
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
