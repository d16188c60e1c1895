//! Server-sent events for one open page. A cluster is only polled while a page displays it.
//!
//! Each event is a JSON object with a `topic`. See `crates/kv-cli/dashboard/types.d.ts` for their types.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use hyper::body::Bytes;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::questions::Topic;
use super::{App, Backend, Seen, nodes};
use crate::backup::{Archive, listed};

/// Maximum number of events queued for a slow page. When the queue is full, producers wait and skip stale
/// updates.
const WAITING: usize = 16;

/// Interval between heartbeat events, which tell the page that the dashboard is still running.
const HEARTBEAT: Duration = Duration::from_secs(2);

/// Minimum interval between updates of the displayed cluster state.
const CALM: Duration = Duration::from_millis(100);

/// Interval between checks of the user's permissions.
const RIGHTS_PERIOD: Duration = Duration::from_mins(1);

/// Interval at which `kv-backup` is polled.
const BACKUPS_PERIOD: Duration = Duration::from_secs(2);

/// The data that a page subscribes to.
pub(super) struct Subscription {
    cluster: Option<String>,
    topics: Vec<Topic>,
    has_backups: bool,
    /// If set, only this shard's nodes are polled.
    shard: Option<u16>,
}

impl Subscription {
    /// Builds a subscription from query parameters. `topics` is a comma-separated list.
    pub fn of(cluster: Option<&str>, topics: Option<&str>, shard: Option<&str>) -> Self {
        let has = |name: &str| topics.unwrap_or_default().split(',').any(|topic| topic == name);
        Self {
            cluster: cluster.map(str::to_owned),
            topics: Topic::ALL.into_iter().filter(|topic| has(topic.name())).collect(),
            has_backups: has("backups"),
            shard: shard.and_then(|shard| shard.parse().ok()),
        }
    }
}

/// Sends events to a page.
#[derive(Clone)]
pub(super) struct Events(mpsc::Sender<Bytes>);

impl Events {
    pub async fn send(&self, topic: &str, fields: Value) {
        let event = joined(json!({ "topic": topic }), fields);
        // Sending only fails if the page was closed, in which case its tasks are about to stop.
        _ = self.0.send(format!("data: {event}\n\n").into()).await;
    }
}

/// Merges the fields of two JSON objects.
pub(super) fn joined(mut object: Value, more: Value) -> Value {
    if let (Some(fields), Value::Object(more)) = (object.as_object_mut(), more) {
        fields.extend(more);
    }
    object
}

/// Starts the event stream for a page. Dropping the receiver stops all work for that page.
pub(super) fn start<B: Backend>(app: Rc<App<B>>, wanted: Subscription) -> mpsc::Receiver<Bytes> {
    let (sender, receiver) = mpsc::channel(WAITING);
    spawn_local(async move {
        let events = Events(sender);
        tokio::select! {
            () = events.0.closed() => {}
            () = heartbeats(&app, &events) => {}
            () = boards(&app, wanted.cluster.as_deref(), &events) => {}
            () = of_cluster(&app, &wanted, &events) => {}
        }
    });
    receiver
}

async fn heartbeats<B: Backend>(app: &App<B>, events: &Events) {
    loop {
        events.send("heartbeat", json!({ "title": app.backend.title() })).await;
        sleep(HEARTBEAT).await;
    }
}

/// Sends the displayed cluster and the cluster list whenever they change.
async fn boards<B>(app: &App<B>, id: Option<&str>, events: &Events) {
    let (mut board, mut list, mut shown) = (app.board.clone(), Value::Null, None::<Arc<Seen>>);
    loop {
        let now = board.borrow_and_update().clone();
        let seen = id.and_then(|id| now.get(id));
        if let Some((id, seen)) = id.zip(seen.as_ref()).filter(|_| seen != shown) {
            events.send("cluster", json!({ "cluster": seen.detail(id) })).await;
        }
        shown = seen;
        let new = now.listed();
        if new != list {
            list = new;
            events.send("clusters", list.clone()).await;
        }
        sleep(CALM).await;
        if board.changed().await.is_err() {
            return;
        }
    }
}

async fn of_cluster<B: Backend>(app: &Rc<App<B>>, wanted: &Subscription, events: &Events) {
    let Some(id) = wanted.cluster.as_deref() else { return std::future::pending().await };
    let poller = nodes::Poller::new(Rc::clone(app), id, events.clone());
    let topics = join_all(wanted.topics.iter().map(|topic| poller.follow(*topic, wanted.shard)));
    let rights = async {
        while let Some(seen) = present(app, id).await {
            events.send("denials", json!({ "denials": app.backend.denials(&seen).await })).await;
            sleep(RIGHTS_PERIOD).await;
        }
    };
    let archive = async {
        if wanted.has_backups {
            backups(app, id, events).await;
        }
    };
    tokio::join!(topics, rights, archive);
}

/// Waits until the cluster appears in the dashboard's cluster list.
pub(super) async fn present<B>(app: &App<B>, id: &str) -> Option<Arc<Seen>> {
    let mut board = app.board.clone();
    board.wait_for(|board| board.get(id).is_some()).await.ok()?.get(id)
}

async fn backups<B: Backend>(app: &App<B>, id: &str, events: &Events) {
    while let Some(seen) = present(app, id).await {
        let why = match app.backend.archive(&seen).await {
            Err(why) => why,
            Ok(archive) => loop {
                let report = match archive.report().await {
                    Ok(report) => report,
                    Err(why) => break why,
                };
                let problems: Vec<_> = report.problems.values().map(|problem| &problem.message).collect();
                let answer = json!({
                    "contents": report.archive.as_ref().map(listed), "lagMs": report.lag_ms, "running": report.running,
                    "drill": report.drill, "problems": problems, "restore": seen.restore_source(),
                });
                events.send("backups", json!({ "answer": answer })).await;
                sleep(BACKUPS_PERIOD).await;
            },
        };
        events.send("backups", json!({ "error": why.to_string() })).await;
        sleep(BACKUPS_PERIOD).await;
    }
}
