//! Propagates directives that clients have set through a proxy. Whenever the engine sends a node the spec's
//! directives, it also collects that node's client-set directives and passes them on to the other nodes. A
//! new engine recovers them from the nodes.

use std::collections::{BTreeMap, BTreeSet};

use kv_types::directive::SharedDirectives;
use kv_types::id::NodeId;

use super::client::{ClientError, Request};
use super::prober::NodeHandle;

/// The engine's view of the client-set directives.
#[derive(Debug, Default)]
pub(super) struct Known {
    /// The merged directives that all nodes should have.
    all: SharedDirectives,
    /// Each node's last reported directives, or `None` if its release does not support them.
    of_nodes: BTreeMap<NodeId, Option<SharedDirectives>>,
}

impl Known {
    /// Whether a node's client-set directives may differ from the engine's merged set.
    pub fn differs(&self, node: NodeId) -> bool {
        self.of_nodes.get(&node).is_none_or(|has| has.as_ref().is_some_and(|has| *has != self.all))
    }

    /// Drops the cached directives of all nodes except the given ones.
    pub fn keep(&mut self, nodes: &BTreeSet<NodeId>) {
        self.of_nodes.retain(|id, _| nodes.contains(id));
    }

    /// Marks a node's directives as unknown until the next successful exchange.
    pub fn doubt(&mut self, node: NodeId) {
        self.of_nodes.remove(&node);
    }

    /// Records and merges a node's directives.
    pub fn take(&mut self, node: NodeId, has: Option<SharedDirectives>) {
        self.all.merge(has.clone().unwrap_or_default());
        self.of_nodes.insert(node, has);
    }

    /// Sends a node the spec's directives, then the client-set ones, and returns the node's merged set.
    ///
    /// This order ensures that no change is missed, because any later change makes the node stop reporting
    /// the digest of `config`.
    pub fn exchange(
        &self,
        node: NodeHandle,
        config: String,
    ) -> impl Future<Output = Result<Option<SharedDirectives>, ClientError>> + use<> {
        let all = self.all.clone();
        async move {
            // Send the client-set directives even if the node rejects the spec's.
            let configured = match node.call(&Request::Config(config)).await {
                Err(error) if !matches!(error, ClientError::Protocol { .. }) => return Err(error),
                outcome => outcome,
            };
            let has = node.share_directives(&all).await?;
            configured.map(|()| has)
        }
    }
}
