//! Publishes the status and events in the background, so that a slow API server does not delay a failover.
//!
//! Status and events use separate tasks, because clients depend on the status and it must not queue behind
//! events. If several status updates are pending, only the latest is published.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use kv_api::{MoveStatus, ProxyStatus, Receipt};
use kv_plan::Overview;
use kv_plan::condition::Condition;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::Instrument;

use crate::traffic::Traffic;

/// How long to wait before another attempt to publish the status.
const RETRY: Duration = Duration::from_secs(1);

/// Capacity of the event queue. It fills up only if the publisher hangs, and further events are then dropped.
const WAITING_EVENTS: usize = 256;

/// Consecutive identical events are suppressed within this interval.
const AGAIN: Duration = Duration::from_secs(10);

/// An event for users.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The shard that the event is about; `None` for the whole cluster.
    pub shard: Option<u16>,
    /// Whether the event is a warning.
    pub warning: bool,
    /// Machine-readable reason, in CamelCase.
    pub reason: String,
    /// Human-readable message.
    pub message: String,
    /// The failover record, if the event reports a failover or switchover.
    pub receipt: Option<Box<Receipt>>,
}

/// The result of a reconciliation pass, as shown in a KvCluster's status.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StatusReport {
    /// Generation of the spec that is rolled out.
    pub generation: i64,
    /// The conditions.
    pub conditions: Vec<Condition>,
    /// Node counts, shards and active slot migrations.
    pub overview: Overview,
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
    /// What the proxies' clients recently experienced.
    pub traffic: Traffic,
}

/// A sink for status updates and events. The engine calls it in every pass, so publishing an unchanged status
/// must be cheap.
pub trait StatusSink: Send + Sync + 'static {
    /// Why a status could not be published.
    type Error: std::error::Error + Send + Sync + 'static;

    /// Publishes the status.
    ///
    /// # Errors
    /// If publishing fails. The caller then retries with the latest status.
    fn status(&self, update: &StatusReport) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// When to call [`StatusSink::status`] again, if the last call deferred the write.
    fn due(&self) -> Option<Instant>;

    /// Publishes an event. An event that cannot be published is lost.
    fn event(&self, event: Event) -> impl Future<Output = ()> + Send;
}

/// Passes status updates and events to the publishing tasks. Dropping it aborts the tasks.
pub(super) struct Outbox {
    statuses: watch::Sender<Option<StatusReport>>,
    events: mpsc::Sender<Event>,
    /// The failover records in the last status that was written.
    published: watch::Receiver<Vec<Receipt>>,
    _tasks: JoinSet<()>,
}

impl Outbox {
    /// Starts the publishing tasks.
    pub fn start(publisher: impl StatusSink) -> Self {
        let (statuses, status_rx) = watch::channel(None);
        let (events, event_rx) = mpsc::channel(WAITING_EVENTS);
        let (published_tx, published) = watch::channel(Vec::new());
        let publisher = Arc::new(publisher);
        let mut tasks = JoinSet::new();
        tasks.spawn(publish_events(Arc::clone(&publisher), event_rx).in_current_span());
        tasks.spawn(publish_statuses(publisher, status_rx, published_tx).in_current_span());
        Self { statuses, events, published, _tasks: tasks }
    }

    /// Publishes the status, if it has changed.
    pub fn status(&self, update: StatusReport) {
        self.statuses.send_if_modified(|last| {
            let news = last.as_ref() != Some(&update);
            if news {
                *last = Some(update);
            }
            news
        });
    }

    /// Whether a status with exactly these failover records has been written.
    pub fn has_published(&self, receipts: &[Receipt]) -> bool {
        *self.published.borrow() == receipts
    }

    /// Publishes an event.
    pub fn event(&self, event: Event) {
        if self.events.try_send(event).is_err() {
            tracing::warn!("an event was dropped: the queue is full");
        }
    }
}

async fn publish_events(publisher: Arc<impl StatusSink>, mut events: mpsc::Receiver<Event>) {
    let mut last: Option<(Event, Instant)> = None;
    while let Some(event) = events.recv().await {
        if last.as_ref().is_none_or(|(reported, at)| *reported != event || at.elapsed() >= AGAIN) {
            last = Some((event.clone(), Instant::now()));
            // Boxed, so that the task does not permanently reserve space for its largest future.
            Box::pin(publisher.event(event)).await;
        }
    }
}

async fn publish_statuses(
    publisher: Arc<impl StatusSink>,
    mut statuses: watch::Receiver<Option<StatusReport>>,
    published: watch::Sender<Vec<Receipt>>,
) {
    loop {
        let held_back = async {
            match publisher.due() {
                Some(due) => sleep_until(due).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            changed = statuses.changed() => if changed.is_err() { return },
            () = held_back => {}
        }
        let update = statuses.borrow_and_update().clone();
        let Some(update) = update else { continue };
        if let Err(error) = Box::pin(publisher.status(&update)).await {
            tracing::warn!(%error, "the status could not be published; retrying");
            statuses.mark_changed();
            sleep(RETRY).await;
        } else if publisher.due().is_none() {
            published.send_replace(update.failovers);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Mutex;

    use super::*;

    /// Published events, published status generations, and when a deferred status is due.
    type Notes = (Vec<String>, Vec<i64>, Option<Instant>);

    /// Records what is published, and defers every other status by a second.
    #[derive(Clone, Default)]
    struct Recorder(Arc<Mutex<Notes>>);

    impl StatusSink for Recorder {
        type Error = Infallible;

        async fn status(&self, update: &StatusReport) -> Result<(), Infallible> {
            let mut reported = self.0.lock().unwrap();
            reported.2 = if reported.2.take().is_some() {
                reported.1.push(update.generation);
                None
            } else {
                Some(Instant::now() + Duration::from_secs(1))
            };
            Ok(())
        }

        fn due(&self) -> Option<Instant> {
            self.0.lock().unwrap().2
        }

        async fn event(&self, event: Event) {
            self.0.lock().unwrap().0.push(event.message);
        }
    }

    fn event(message: &str) -> Event {
        Event { shard: None, warning: false, reason: "R".into(), message: message.into(), receipt: None }
    }

    #[tokio::test(start_paused = true)]
    async fn an_event_is_not_told_again_right_after_itself() {
        let reported = Recorder::default();
        let outbox = Outbox::start(reported.clone());
        for message in ["a", "a", "b", "a", "a"] {
            outbox.event(event(message));
        }
        sleep(AGAIN).await;
        outbox.event(event("a"));
        sleep(AGAIN).await;
        assert_eq!(reported.0.lock().unwrap().0, ["a", "b", "a", "a"]);
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_held_back_is_told_later_by_the_newest_status() {
        let reported = Recorder::default();
        let outbox = Outbox::start(reported.clone());
        let update = StatusReport { generation: 1, shards: 1, ..StatusReport::default() };
        outbox.status(update);
        sleep(Duration::from_millis(100)).await;
        assert!(reported.0.lock().unwrap().1.is_empty());
        sleep(Duration::from_secs(1)).await;
        assert_eq!(reported.0.lock().unwrap().1, [1]);
    }
}
