//! The directives that clients have set through a proxy. The engine takes them from a node whenever it sends that node the directives
//! of the spec, and hands them to the others. A new engine learns everything from the nodes.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::directive::SharedDirectives;
use kv_core::id::NodeId;

use super::client::{ClientError, Request};
use super::prober::NodeHandle;

/// What the engine knows of these directives.
#[derive(Debug, Default)]
pub(super) struct Known {
    /// What all nodes should have.
    all: SharedDirectives,
    /// What each node had when it was last asked; `None` if its release keeps none.
    of_nodes: BTreeMap<NodeId, Option<SharedDirectives>>,
}

impl Known {
    /// Whether a node may lack directives, or have some that the engine lacks.
    pub fn differs(&self, node: NodeId) -> bool {
        self.of_nodes.get(&node).is_none_or(|has| has.as_ref().is_some_and(|has| *has != self.all))
    }

    /// Forgets all nodes but these.
    pub fn keep(&mut self, nodes: &BTreeSet<NodeId>) {
        self.of_nodes.retain(|id, _| nodes.contains(id));
    }

    /// Forgets what a node has, until an exchange with it succeeds.
    pub fn doubt(&mut self, node: NodeId) {
        self.of_nodes.remove(&node);
    }

    /// Takes in what a node has.
    pub fn take(&mut self, node: NodeId, has: Option<SharedDirectives>) {
        self.all.merge(has.clone().unwrap_or_default());
        self.of_nodes.insert(node, has);
    }

    /// Sends a node the directives of the spec, and then those of clients. Gives what the node has then.
    ///
    /// In this order no change is missed: after a later one, the node no longer reports the digest of `config`.
    pub fn exchange(
        &self,
        node: NodeHandle,
        config: String,
    ) -> impl Future<Output = Result<Option<SharedDirectives>, ClientError>> + use<> {
        let all = self.all.clone();
        async move {
            // A node that refuses the directives of the spec still gets those of clients.
            let configured = match node.call(&Request::Config(config)).await {
                Err(error) if !matches!(error, ClientError::Protocol { .. }) => return Err(error),
                outcome => outcome,
            };
            let has = node.share_directives(&all).await?;
            configured.map(|()| has)
        }
    }
}
