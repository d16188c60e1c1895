//! The backward-compatible API for publishing a status.

use jiff::Timestamp;
use kv_api::compat::resource::KvCluster;
use kv_api::{KvClusterStatus, MoveStatus, ProxyStatus, Receipt};
use kv_engine::{Event, StatusReport, StatusSink, build_status};
use kv_plan::{ClusterStatus, Overview};
use tokio::time::Instant;

/// The planner's status, plus the additional data shown in a KvCluster's status.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StatusUpdate {
    /// Generation of the spec that is rolled out.
    pub generation: i64,
    /// The status.
    pub status: ClusterStatus,
    /// The target number of shards.
    pub shards: u16,
    /// Records of recent failovers and switchovers, most recent first.
    pub failovers: Vec<Receipt>,
    /// Slot migration progress, such as `1024/6553`, or `None` if there is nothing to migrate.
    pub moved: Option<String>,
    /// Recently finished slot migrations, most recent first.
    pub moves: Vec<MoveStatus>,
    /// The proxies, if the cluster has any.
    pub proxy: Option<ProxyStatus>,
}

impl From<StatusReport> for StatusUpdate {
    fn from(report: StatusReport) -> Self {
        let StatusReport { generation, conditions, overview, shards, failovers, moved, moves, proxy, .. } =
            report;
        let status = ClusterStatus {
            conditions: conditions.into_iter().map(Into::into).collect(),
            ready_nodes: overview.ready_nodes,
            total_nodes: overview.total_nodes,
            masters: overview.masters,
            shards: overview.shards,
            moves: overview.moves,
        };
        Self { generation, status, shards, failovers, moved, moves, proxy }
    }
}

impl From<&StatusUpdate> for StatusReport {
    fn from(update: &StatusUpdate) -> Self {
        let StatusUpdate { generation, status, shards, failovers, moved, moves, proxy } = update.clone();
        let conditions = status.conditions.into_iter().map(Into::into).collect();
        let overview = Overview {
            ready_nodes: status.ready_nodes,
            total_nodes: status.total_nodes,
            masters: status.masters,
            shards: status.shards,
            moves: status.moves,
        };
        Self { generation, conditions, overview, shards, failovers, moved, moves, proxy, ..Self::default() }
    }
}

/// A sink for status updates and events. The engine calls it in every pass, so publishing an unchanged status
/// must be cheap.
pub trait Publisher: Send + Sync + 'static {
    /// Why a status could not be published.
    type Error: std::error::Error + Send + Sync + 'static;

    /// Publishes the status.
    ///
    /// # Errors
    /// If publishing fails. The caller then retries with the latest status.
    fn status(&self, update: &StatusUpdate) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// When to call [`Publisher::status`] again, if the last call deferred the write.
    fn due(&self) -> Option<Instant> {
        None
    }

    /// Publishes an event. An event that cannot be published is lost.
    fn event(&self, event: Event) -> impl Future<Output = ()> + Send;
}

/// Lets the engine write to a [`Publisher`].
pub(super) struct PublisherSink<P>(pub P);

impl<P: Publisher> StatusSink for PublisherSink<P> {
    type Error = P::Error;

    async fn status(&self, report: &StatusReport) -> Result<(), P::Error> {
        self.0.status(&report.clone().into()).await
    }

    fn due(&self) -> Option<Instant> {
        self.0.due()
    }

    async fn event(&self, event: Event) {
        self.0.event(event).await;
    }
}

#[cfg(feature = "kubernetes")]
impl Publisher for kv_kubernetes::controller::publish::KubernetesPublisher {
    type Error = kube::Error;

    async fn status(&self, update: &StatusUpdate) -> Result<(), kube::Error> {
        StatusSink::status(self, &update.into()).await
    }

    fn due(&self) -> Option<Instant> {
        StatusSink::due(self)
    }

    async fn event(&self, event: Event) {
        StatusSink::event(self, event).await;
    }
}

/// Builds the status of a KvCluster. Unchanged conditions keep their last transition time from `before`, the
/// previous status.
#[must_use]
pub fn resource_status(
    cluster: &KvCluster,
    before: Option<&KvClusterStatus>,
    update: &StatusUpdate,
    now: Timestamp,
) -> KvClusterStatus {
    build_status(&cluster.clone().into(), before, &update.into(), now)
}
