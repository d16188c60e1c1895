//! The backward-compatible API for fault injection tests (game days).

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;

use kv_api::compat::resource::KvCluster;
use kv_cli::gameday::released::{Options, Outcome};
use kv_cli::gameday::{self, Blind, ClusterAccess, GameDayError, Stream, inject_faults};

/// The cluster against which a game day runs.
pub trait Ground: Send + Sync + 'static {
    /// Returns the cluster with its current status.
    fn cluster(&self) -> impl Future<Output = Result<KvCluster, Blind>> + Send;

    /// Connects to a node's client port.
    fn dial(&self, node: &str) -> impl Future<Output = io::Result<Stream>> + Send;

    /// The password of the default user, if it has one.
    fn password(&self) -> Option<&str>;
}

struct Adapter<G>(Arc<G>);

impl<G: Ground> ClusterAccess for Adapter<G> {
    async fn cluster(&self) -> Result<kv_api::KvCluster, Blind> {
        self.0.cluster().await.map(Into::into)
    }

    async fn dial(&self, node: &str) -> io::Result<Stream> {
        self.0.dial(node).await
    }

    fn password(&self) -> Option<&str> {
        self.0.password()
    }
}

/// Injects each fault into each master and reports the outcomes. Stops early when `stop` completes.
///
/// # Errors
/// Fails if game days are not allowed, or if the game day cannot continue.
pub async fn hold<G: Ground>(
    ground: &Arc<G>,
    options: &Options,
    stop: Pin<&mut (dyn Future<Output = ()> + Send)>,
    mut report: impl FnMut(&Outcome),
) -> Result<Vec<Outcome>, GameDayError> {
    let report = |outcome: &gameday::Outcome| outcome.to_released().iter().for_each(&mut report);
    let outcomes =
        inject_faults(&Arc::new(Adapter(Arc::clone(ground))), &options.into(), stop, report).await?;
    Ok(outcomes.iter().filter_map(gameday::Outcome::to_released).collect())
}
