//! The server-sent events of one open page. Nothing is asked of a cluster that no page shows.
//!
//! Each event is JSON with a `topic`. `operator/dashboard/types.d.ts` describes them.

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
use crate::cli::backup::{Archive, listed};

/// How many events may wait for a slow page. Then their sources wait, and skip what is old.
const WAITING: usize = 16;

/// By these events a page knows that the dashboard still runs.
const HEARTBEAT: Duration = Duration::from_secs(2);

/// The shortest time between two states of the board.
const CALM: Duration = Duration::from_millis(100);

/// How often the user's rights are looked up.
const RIGHTS_PERIOD: Duration = Duration::from_mins(1);

/// How often `kv-backup` is asked.
const BACKUPS_PERIOD: Duration = Duration::from_secs(2);

/// What a page shows.
pub(super) struct Subscription {
    cluster: Option<String>,
    topics: Vec<Topic>,
    has_backups: bool,
    /// The only shard whose nodes are asked.
    shard: Option<u16>,
}

impl Subscription {
    /// From the parameters of a request. `topics` are separated by commas.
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
        // If the page is closed, its tasks are about to end.
        _ = self.0.send(format!("data: {event}\n\n").into()).await;
    }
}

/// An object with the fields of both.
pub(super) fn joined(mut object: Value, more: Value) -> Value {
    if let (Some(fields), Value::Object(more)) = (object.as_object_mut(), more) {
        fields.extend(more);
    }
    object
}

/// The events for a page. All work for it ends when they are dropped.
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

/// Sends the shown cluster and the list of all, whenever they change.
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
    let asker = nodes::Asker::new(Rc::clone(app), id, events.clone());
    let topics = join_all(wanted.topics.iter().map(|topic| asker.follow(*topic, wanted.shard)));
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

/// Waits until the board has this cluster.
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
                    "drill": report.drill, "problems": problems,
                });
                events.send("backups", json!({ "answer": answer })).await;
                sleep(BACKUPS_PERIOD).await;
            },
        };
        events.send("backups", json!({ "error": why.to_string() })).await;
        sleep(BACKUPS_PERIOD).await;
    }
}
