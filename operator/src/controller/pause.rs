//! Which spec a paused cluster goes on with.

use std::sync::Arc;

use kube::ResourceExt;

use super::{Operator, ReconcileError};
use crate::crd::{KvCluster, WantedState};
use crate::provider::kubernetes::lock;
use crate::provider::kubernetes::stores::Key;

impl Operator {
    /// The cluster as it is kept. A paused one has the spec that was in force before: that of its engine, or else the one that its
    /// objects were made from.
    pub(super) async fn in_force(
        &self,
        key: &Key,
        object: Arc<KvCluster>,
    ) -> Result<Arc<KvCluster>, ReconcileError> {
        if object.spec.state() != WantedState::Paused {
            return Ok(object);
        }
        let running = lock(&self.engines).get(key).map(|running| running.provider.cluster());
        let before = match running.filter(|cluster| Some(&cluster.uid) == object.uid().as_ref()) {
            Some(cluster) => Some(cluster.spec.clone()),
            None => self.last_valid(&object).await?.map(|(valid, _)| valid.spec),
        };
        Ok(before.map(|spec| Arc::new(object.paused_at(spec))).unwrap_or(object))
    }
}
