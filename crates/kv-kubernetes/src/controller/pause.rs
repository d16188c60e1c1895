//! Determines which spec stays in effect while a cluster is paused.

use std::sync::Arc;

use kube::ResourceExt;
use kv_api::{KvCluster, WantedState};
use kv_engine::lock;

use super::{Operator, ReconcileError};
use crate::stores::Key;

impl Operator {
    /// Returns the cluster with its effective spec. A paused cluster keeps its previous spec, taken from its
    /// running engine or else from the spec that its objects were built from.
    pub(super) async fn in_force(
        &self,
        key: &Key,
        object: Arc<KvCluster>,
    ) -> Result<Arc<KvCluster>, ReconcileError> {
        if object.spec.state != WantedState::Paused {
            return Ok(object);
        }
        let running = lock(&self.engines).get(key).map(|running| running.provider.desired());
        let before = match running.filter(|cluster| Some(&cluster.uid) == object.uid().as_ref()) {
            Some(cluster) => Some(cluster.spec.clone()),
            None => self.last_valid(&object).await?.map(|(valid, _)| valid.spec),
        };
        Ok(before.map(|spec| Arc::new(object.paused_at(spec))).unwrap_or(object))
    }
}
