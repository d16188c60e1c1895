//! Records when each write was sent and acknowledged, to check that a restore is a consistent point in time.
//!
//! Each writer waits for a reply before its next write, which usually goes to another shard. If shards were
//! restored to different instants, the data would contain some write but lack another that was acknowledged
//! before it was sent.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use kv_e2e::cluster::Result;
use kv_e2e::cluster::local::Local;
use kv_e2e::ledger::route::{Access, Routes};
use kv_e2e::scenario::SETTLE_WITHIN;
use kv_types::slot::key_slot;
use redis::aio::MultiplexedConnection;
use tokio::task::JoinSet;

use super::model::{Data, Write, writes_in};

const WRITERS: usize = 3;

/// Reply timeout, after which a writer abandons the master.
const ANSWER: Duration = Duration::from_millis(500);

fn now_us() -> u64 {
    Timestamp::now().as_microsecond().unsigned_abs()
}

/// A write's timestamps in Unix microseconds. An unacknowledged write may have been applied at any time after
/// it was sent.
#[derive(Clone, Copy, Debug)]
struct Times {
    sent: u64,
    acked: Option<u64>,
}

/// All writes, indexed by sequence number.
#[derive(Clone, Default)]
pub struct Ledger(Vec<Times>);

impl Ledger {
    /// The numbers of the acknowledged writes, with the times of their acknowledgements in microseconds.
    pub fn acked(&self) -> impl Iterator<Item = (usize, u64)> {
        self.0.iter().enumerate().filter_map(|(number, times)| Some((number, times.acked?)))
    }

    /// Marks writes that are not in `kept` as unacknowledged, because a failover discarded them. Returns
    /// their count.
    pub fn discard_all_but(&mut self, kept: &BTreeSet<usize>) -> usize {
        let lost = self.0.iter_mut().enumerate().filter(|(number, _)| !kept.contains(number));
        lost.filter_map(|(_, times)| times.acked.take()).count()
    }

    /// Returns the writes in the restored data. Fails unless the cluster could have had exactly this data at
    /// some instant during `time_ms`.
    pub fn allows(&self, data: &Data, time_ms: u64) -> std::result::Result<BTreeSet<usize>, String> {
        let present = writes_in(data)?;
        let last = present.iter().map(|number| (self.0[*number].sent, *number)).max();
        let absent = self.acked().filter(|(number, _)| !present.contains(number));
        let first = absent.map(|(number, acked)| (acked, number)).min();
        let (from, until) = (last.map_or(0, |(sent, _)| sent), first.map_or(u64::MAX, |(acked, _)| acked));
        if from.max(time_ms * 1000) <= until.min(time_ms * 1000 + 999) {
            return Ok(present);
        }
        Err(format!(
            "at {time_ms} ms it has a write that was sent at {last:?}, and lacks one that was acknowledged at {first:?}"
        ))
    }
}

/// Running writers, stopped on drop.
pub struct Writers {
    ledger: Arc<Mutex<Ledger>>,
    tasks: JoinSet<()>,
}

impl Writers {
    /// Starts the writers, with `pause` between writes.
    pub async fn start(local: &Local, pause: Duration) -> Result<Self> {
        let (access, ledger) = (local.access().await?, Arc::<Mutex<Ledger>>::default());
        let routes = access.routes(&[], SETTLE_WITHIN).await?;
        let writer =
            || Writer { access: access.clone(), routes: routes.clone(), connections: HashMap::new() };
        let tasks = (0..WRITERS).map(|_| writer().run(Arc::clone(&ledger), pause)).collect();
        Ok(Self { ledger, tasks })
    }

    /// Waits for `count` further acknowledged writes.
    pub async fn write(&self, count: usize) {
        let from = self.ledger.lock().unwrap().0.len();
        let acked =
            || self.ledger.lock().unwrap().0[from..].iter().filter(|times| times.acked.is_some()).count();
        super::until_some("acknowledged writes", || (acked() >= count).then_some(())).await;
    }

    pub async fn stop(mut self) -> Ledger {
        self.tasks.shutdown().await;
        self.ledger.lock().unwrap().clone()
    }
}

struct Writer {
    access: Access,
    routes: Routes,
    /// Open connections, keyed by address and database.
    connections: HashMap<(String, usize), MultiplexedConnection>,
}

impl Writer {
    async fn run(mut self, ledger: Arc<Mutex<Ledger>>, pause: Duration) {
        loop {
            let number = {
                let all = &mut ledger.lock().unwrap().0;
                all.push(Times { sent: now_us(), acked: None });
                all.len() - 1
            };
            if self.send(Write::new(number)).await.is_some() {
                ledger.lock().unwrap().0[number].acked = Some(now_us());
            } else {
                let node = fastrand::choice(&self.access.seeds).unwrap();
                let routes = self.access.routes_from(node).await.ok().filter(Routes::complete);
                self.routes = routes.unwrap_or(self.routes);
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Sends a write once, without retrying.
    async fn send(&mut self, write: Write) -> Option<()> {
        let place = (self.routes.shard_of(key_slot(write.log().as_bytes()))?.master.clone(), write.db());
        let mut connection = match self.connections.remove(&place) {
            Some(connection) => connection,
            None => {
                let mut connection = self.access.connect(&place.0, ANSWER).await.ok()?;
                redis::cmd("SELECT").arg(place.1).exec_async(&mut connection).await.ok()?;
                connection
            }
        };
        write.request().exec_async(&mut connection).await.ok()?;
        self.connections.insert(place, connection);
        Some(())
    }
}

#[test]
fn only_the_writes_up_to_the_moment_are_allowed() {
    use super::model::after;
    let times = |sent: u64, acked: Option<u64>| Times { sent: sent * 1000, acked: acked.map(|ms| ms * 1000) };
    let mut ledger =
        Ledger(vec![times(10, Some(20)), times(30, None), times(50, Some(60)), times(70, Some(80))]);
    for (writes, time_ms, is_allowed) in [
        (&[][..], 15, true),
        (&[0], 15, true),
        (&[0], 55, true),
        (&[0, 1, 2], 55, true),
        (&[], 25, false),
        (&[0, 2], 45, false),
        (&[0, 3], 75, false),
    ] {
        assert_eq!(
            ledger.allows(&after(writes.iter().copied()), time_ms).is_ok(),
            is_allowed,
            "{writes:?} {time_ms}"
        );
    }
    assert_eq!(ledger.discard_all_but(&[0, 3].into()), 1);
    assert!(ledger.allows(&after([0, 3]), 75).is_ok());
}
