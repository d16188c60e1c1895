//! Restores keys or one shard into the running cluster, in steps requested by the operator.
//!
//! | module | contents |
//! |---|---|
//! | `recovery_point` | choosing the recovery point |
//! | `prepare` | reading the selected data from the archive into the scratch directory |
//! | `spool` | the keys to write, in an order that is the same after a restart |
//! | `preview` | comparing those keys with the cluster's keys and free space |
//! | `write` | writing the keys |
//! | `masters` | requests to the masters, retried through failovers and slot migrations |

mod masters;
mod prepare;
mod preview;
mod recovery_point;
mod spool;
mod write;

use std::sync::Arc;
use std::time::Duration;

use kv_archive::{
    BackupSettings, PartialActivity, PartialMethod, PartialOrder, PartialPreview, PartialReport, PartialStep,
};
use kv_client::Nodes;
use tokio::sync::Mutex;
use tokio::time::sleep;

use self::masters::Masters;
use self::prepare::{Data, Prepared};
use crate::error::Error;
use crate::state::State;

/// Initial and maximum delay before a confirmed restore is retried.
const PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

/// How long the files of a preview are kept. A restore that is confirmed later reads the archive again.
const UNCONFIRMED: Duration = Duration::from_secs(900);

/// How long a preview, and the deletion of the progress markers, wait for a master.
const PREVIEW_TIMEOUT: Duration = Duration::from_secs(30);
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
enum Failure {
    /// A retry cannot succeed.
    #[error("{0}")]
    Refused(String),
    #[error(transparent)]
    Other(#[from] Error),
}

type Result<T> = std::result::Result<T, Failure>;

/// The context of one step.
struct Task<'a> {
    state: &'a State,
    nodes: &'a Nodes,
    settings: &'a BackupSettings,
    order: &'a PartialOrder,
    /// Locked during each request to a master. A step is interrupted only between requests, so that no write is
    /// in flight when the next step starts.
    requesting: &'a Mutex<()>,
}

/// Executes the operator's orders forever. Reports have a `partial` field from this call on, which tells the
/// operator that this release supports partial restores.
pub(crate) fn keep(
    state: Arc<State>,
    nodes: Arc<Nodes>,
    settings: BackupSettings,
) -> impl Future<Output = ()> + Send {
    state.facts().report.partial = Some(PartialReport::default());
    async move {
        let (mut orders, requesting) = (state.orders.subscribe(), Mutex::new(()));
        let mut prepared: Option<Prepared> = None;
        loop {
            let order = orders.borrow_and_update().partial.clone();
            let (id, step) = order.as_ref().map(|order| (order.id.clone(), order.step)).unwrap_or_default();
            state.source.send_replace(None);
            prepared.take_if(|prepared| prepared.id != id || step == PartialStep::Stop);
            state.facts().report.partial = Some(PartialReport { id, step, ..PartialReport::default() });
            let work = async {
                if let Some(order) = &order {
                    let (state, nodes) = (&*state, &*nodes);
                    let task = Task { state, nodes, settings: &settings, order, requesting: &requesting };
                    task.run(&mut prepared).await;
                }
                std::future::pending::<()>().await
            };
            let superseded = async {
                _ = orders.wait_for(|orders| orders.partial != order).await.is_ok();
                drop(requesting.lock().await);
            };
            tokio::select! {
                biased;
                () = superseded => {}
                () = work => {}
            }
        }
    }
}

impl Task<'_> {
    fn notify(&self, change: impl FnOnce(&mut PartialReport)) {
        change(self.state.facts().report.partial.get_or_insert_default());
    }

    fn show(&self, activity: PartialActivity) {
        self.notify(|report| (report.activity, report.problem) = (activity, None));
    }

    /// Runs the step, and reports its outcome. A confirmed restore is retried until it succeeds or is refused.
    async fn run(&self, prepared: &mut Option<Prepared>) {
        let mut pause = PAUSES.0;
        let outcome = loop {
            let outcome = match self.order.step {
                PartialStep::Preview => self.preview(prepared).await.map(PartialActivity::Previewed),
                PartialStep::Restore => match self.restore(prepared).await {
                    Err(Failure::Other(error)) => {
                        tracing::warn!("the restore failed and will be retried: {error}");
                        self.notify(|report| report.problem = Some(error.to_string()));
                        sleep(pause).await;
                        pause = (2 * pause).min(PAUSES.1);
                        continue;
                    }
                    outcome => outcome,
                },
                PartialStep::Stop => Ok(self.stop().await),
            };
            break outcome;
        };
        self.show(outcome.unwrap_or_else(|failure| PartialActivity::Failed(failure.to_string())));
        if self.order.step == PartialStep::Preview {
            sleep(UNCONFIRMED).await;
            *prepared = None;
        }
    }

    /// Returns the data of this restore, after reading it from the archive if necessary.
    async fn prepare<'a>(&self, prepared: &'a mut Option<Prepared>) -> Result<&'a Prepared> {
        // A preview that was repeated after a restart may have chosen a later recovery point than the confirmed one.
        let origin = self.order.origin.as_ref();
        let ready = match prepared.take().filter(|ready| origin.is_none_or(|it| *it == ready.preview.origin))
        {
            Some(ready) => ready,
            None => Prepared::read(self).await?,
        };
        Ok(prepared.insert(ready))
    }

    async fn preview(&self, prepared: &mut Option<Prepared>) -> Result<PartialPreview> {
        let prepared = self.prepare(prepared).await?;
        let mut preview = prepared.preview.clone();
        if let PartialMethod::Load { shard, capacity } = self.order.scope.method {
            preview::check_shard(shard, preview.bytes, capacity)?;
        } else if let Data::Keys(spool, parts) = &prepared.data {
            let masters = &mut Masters::new(self, Some(PREVIEW_TIMEOUT));
            preview::compare(masters, spool, parts, &mut preview).await?;
        }
        Ok(preview)
    }

    async fn restore(&self, prepared: &mut Option<Prepared>) -> Result<PartialActivity> {
        let prepared = self.prepare(prepared).await?;
        match &prepared.data {
            Data::Shard(shard, path) => {
                self.state.source.send_replace(Some(Arc::new(prepared.source(self.order, *shard, path))));
                Ok(PartialActivity::Offered)
            }
            Data::Keys(spool, _) => {
                write::write(&mut Masters::new(self, None), spool).await.map(PartialActivity::Written)
            }
        }
    }

    /// Deletes the progress markers. Those of an unreachable master are left to expire.
    async fn stop(&self) -> PartialActivity {
        if self.order.scope.method.loading_shard().is_some() || self.order.origin.is_none() {
            return PartialActivity::Stopped(None);
        }
        let mut masters = Masters::new(self, Some(STOP_TIMEOUT));
        let counts = masters.query_all("COUNT").await.ok();
        if let Err(error) = masters.query_all("CLEAR").await {
            tracing::warn!("cannot delete the progress markers of the restore: {error}");
        }
        PartialActivity::Stopped(counts)
    }
}

/// `done` as a percentage of `total`, in steps of 5 so that the status rarely changes.
fn percent(done: u64, total: u64) -> u64 {
    done.saturating_mul(20).checked_div(total).unwrap_or(0).min(20) * 5
}
