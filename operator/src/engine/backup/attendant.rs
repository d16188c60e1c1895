//! The task that talks to `kv-backup`: it sends the orders each second, and hands the report to the provider and the engine.

use std::sync::Arc;
use std::time::Duration;

use kv_core::backup::orders::{Contents, Orders, Problem, Progress, Report, RestoreOrder};
use kv_core::id::ClusterUid;
use kv_core::shard::NodeAddress;
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

use super::percent;
use super::restorable::{BACKUP_NOT_RUNNING, MOST_LAG_MS};
use crate::crd::{Backup, Stream};
use crate::engine::client::NodeClient;
use crate::engine::dialer::Dialer;
use crate::provider::Provider;

/// The time between two exchanges.
const PERIOD: Duration = Duration::from_secs(1);

/// The least and the most of it during a restore, for which clients wait. Most answers to a new order come at once.
const SOON: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(200));

/// For how long the program may be silent before that is a fault: its pod needs a machine and an image.
const PATIENCE: Duration = Duration::from_secs(60);

/// The address and the password that a client is for.
type Place = ((String, u16), String);

/// What the engine wants of `kv-backup`.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Wish {
    pub backup: Option<Backup>,
    /// The id of the restore that is under way, and its order.
    pub restore: Option<(String, RestoreOrder)>,
    pub control_password: String,
}

/// What was heard of `kv-backup` since the wish last changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Heard {
    /// Nothing yet, or it is restarting.
    #[default]
    Nothing,
    /// Its report, without what changes all the time.
    Report(Box<Report>),
    /// Why it does not work.
    Fault(String),
}

/// The task. It ends when this is dropped.
pub(super) struct Attendant {
    wish: watch::Sender<Wish>,
    /// The last news, and the wish that it is about.
    heard: watch::Receiver<Option<(Wish, Heard)>>,
    /// Until when the store has all writes, by the last report.
    archived: watch::Receiver<Option<Instant>>,
    task: AbortHandle,
}

impl Attendant {
    /// Starts the task. It notifies `wake` when there is news.
    pub fn start<P: Provider + 'static>(
        provider: Arc<P>,
        wish: Wish,
        dialer: Dialer,
        wake: Arc<Notify>,
    ) -> Self {
        let (wish, wishes) = watch::channel(wish);
        let (tell, heard) = watch::channel(None);
        let (tell_archived, archived) = watch::channel(None);
        let task = tokio::spawn(attend(provider, dialer, wishes, tell, tell_archived, wake)).abort_handle();
        Self { wish, heard, archived, task }
    }

    /// Until when the store has all writes; `None` unless the stream is archived.
    pub fn archived(&self) -> Option<Instant> {
        *self.archived.borrow()
    }

    /// Has the task pursue this wish, and returns what was heard about it.
    pub fn pursue(&self, wish: &Wish) -> Heard {
        self.wish.send_if_modified(|known| std::mem::replace(known, wish.clone()) != *wish);
        let heard = self.heard.borrow();
        heard.as_ref().filter(|(about, _)| about == wish).map(|(_, heard)| heard.clone()).unwrap_or_default()
    }
}

impl Drop for Attendant {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A client of the `kv-backup` at this IP address and port.
pub(crate) fn client((ip, port): (String, u16), control_password: String, dialer: Dialer) -> NodeClient {
    let address = NodeAddress { ip, port, ..NodeAddress::default() };
    NodeClient::new(ClusterUid::default(), super::PROGRAM.to_owned(), address, vec![control_password])
        .dialing(dialer)
}

async fn attend<P: Provider + 'static>(
    provider: Arc<P>,
    dialer: Dialer,
    mut wishes: watch::Receiver<Wish>,
    heard: watch::Sender<Option<(Wish, Heard)>>,
    archived: watch::Sender<Option<Instant>>,
    wake: Arc<Notify>,
) {
    let mut line: Option<(Place, NodeClient)> = None;
    let (mut last, mut answered, mut ordered) = (Report::default(), Instant::now(), Instant::now());
    loop {
        let (wish, seen) = (wishes.borrow_and_update().clone(), provider.sight_backup());
        let asked = Instant::now();
        let is_current = seen.restore_id.as_ref() == wish.restore.as_ref().map(|(id, _)| id);
        let answer = match seen.address.filter(|_| is_current) {
            Some(address) => {
                let place = (address, wish.control_password.clone());
                line.take_if(|(known, _)| *known != place);
                let (_, client) =
                    line.get_or_insert_with(|| (place.clone(), client(place.0, place.1, dialer.clone())));
                let orders = orders(&wish, &last, provider.requested_backups());
                client.order_backups(Some(&orders)).await.map_err(|error| error.to_string())
            }
            None => Err(format!("{} does not run", super::PROGRAM)),
        };
        let now = match answer {
            Ok(report) => {
                provider.note_backups(Ok(&report));
                (last, answered) = (report, Instant::now());
                Heard::Report(Box::new(in_context(gist(&last), &wish, seen.problem)))
            }
            Err(why) => {
                provider.note_backups(Err(seen.problem.as_ref().unwrap_or(&why).as_str()));
                // The next process may have another store.
                last = Report::default();
                seen.problem
                    .or((answered.elapsed() >= PATIENCE).then_some(why))
                    .map_or(Heard::Nothing, Heard::Fault)
            }
        };
        let has_stream = wish.backup.as_ref().is_some_and(|backup| backup.stream == Stream::Continuous);
        let lag = last.lag_ms.filter(|_| has_stream).map(Duration::from_millis);
        archived.send_replace(lag.and_then(|lag| asked.checked_sub(lag)));
        let pause =
            if wish.restore.is_some() { (ordered.elapsed() / 4).clamp(SOON.0, SOON.1) } else { PERIOD };
        let now = Some((wish, now));
        if *heard.borrow() != now {
            heard.send_replace(now);
            wake.notify_one();
        }
        match timeout(pause, wishes.changed()).await {
            Ok(Ok(())) => ordered = Instant::now(),
            Ok(Err(_)) => return,
            Err(_) => {}
        }
    }
}

/// The orders for a wish. The schedules go on from the `last` report, so a time that was missed is made up for once. Backups count in
/// the order in which they were made: one may have the time of a wrong clock.
pub(super) fn orders(wish: &Wish, last: &Report, requested: Vec<String>) -> Orders {
    let mut orders = Orders { restore: wish.restore.clone().map(|(_, order)| order), ..Orders::default() };
    if let Some(backup) = &wish.backup {
        let times = || last.archive.iter().flat_map(|contents| &contents.backups).map(|made| made.time_ms);
        let drilled = last.drill.as_ref().map(|drill| drill.time_ms).or(times().next());
        orders.backups = requested;
        orders.backup_due_ms = times().next_back().and_then(|newest| backup.schedule.after(newest));
        orders.drill_due_ms = backup.drill.as_ref().zip(drilled).and_then(|(drill, last)| drill.after(last));
    }
    orders
}

/// Leaves out a drill that the spec no longer has, since none would replace it. Adds the provider's `problem` to a restore that has
/// not got its data yet: it tells why an earlier process has ended.
fn in_context(mut report: Report, wish: &Wish, problem: Option<String>) -> Report {
    report.drill.take_if(|_| wish.backup.as_ref().is_none_or(|backup| backup.drill.is_none()));
    if let Some((restore, message)) =
        report.restore.as_mut().filter(|restore| restore.keys.is_none()).zip(problem)
    {
        restore.problem.get_or_insert(Problem { reason: BACKUP_NOT_RUNNING.to_owned(), message });
    }
    report
}

/// The part of a report that the conditions show. It stays the same while the cluster is quiet.
pub(super) fn gist(report: &Report) -> Report {
    let coarse =
        |progress: &mut Progress| *progress = Progress { done_bytes: percent(*progress), total_bytes: 100 };
    let newest = |all: &Contents| Contents {
        backups: Vec::from_iter(all.backups.last().cloned()),
        ..Contents::default()
    };
    let mut gist = Report {
        archive: report.archive.as_ref().map(newest),
        lag_ms: report.lag_ms.map(|lag| if lag < MOST_LAG_MS { 0 } else { MOST_LAG_MS }),
        running: report.running.clone(),
        problems: report.problems.clone(),
        drill: report.drill.clone(),
        restore: report.restore.clone(),
        sites: report.sites.as_ref().map(super::sites::gist),
    };
    gist.running.iter_mut().for_each(|(_, progress)| coarse(progress));
    gist.restore.iter_mut().for_each(|restore| coarse(&mut restore.progress));
    gist
}
