//! The migrator for `spec.source`. It reads any number of source servers, routes their keys by slot, and acts as the
//! replication source of each new shard. It keeps no persistent state: a new process starts the copy again.
//!
//! | module | contents |
//! |---|---|
//! | `routed`, `direct`, `fence` | the control loops for a routed copy, for direct replication, and after a cutover |
//! | `session`, `worker` | one attempt at a copy, and its thread for each source server |
//! | `replicate`, `scan` | the two methods of reading a server |
//! | `read` | turning single keys into commands |
//! | `inexact`, `throttle` | which commands require reading their keys again, and how often that may happen |
//! | `output`, `feed`, `monitor`, `target` | writing to the shards, flow control, and reading from the shards |
//! | `findings`, `libraries` | keys and functions that prevent a cutover |
//! | `origins` | keeping the copy if the source has lost its data |
//! | `cutover`, `writers` | stopping the source's writers and verifying the copy |
//!
//! The snapshot reader is synchronous, so threads read the source. Tasks serve and monitor the nodes.
//!
//! This crate is internal to `kv-backup`, which runs it, and has no stable API.

#![doc(hidden)]

mod cutover;
mod direct;
mod error;
mod feed;
mod fence;
mod findings;
#[cfg(any(test, fuzzing))]
#[allow(clippy::unwrap_used, clippy::indexing_slicing)] // a fuzzer reports by panicking
pub mod fuzz;
mod inexact;
mod libraries;
mod monitor;
mod origins;
mod output;
mod progress;
mod read;
mod replicate;
mod routed;
mod scan;
mod session;
mod target;
mod throttle;
mod worker;
mod writers;

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kv_archive::{CopySettings, Goal, MigrationOrder, MigrationReport, Settings, restore_user};
use kv_client::Nodes;
use kv_source::Access;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};

pub use self::feed::Feed;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn unix_ms() -> u64 {
    std::time::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64)
}

/// The interface between the migration and the listener of `kv-backup`.
#[derive(Default)]
pub struct Migrator {
    /// The latest order, and when the operator last repeated it.
    order: Mutex<Option<(Arc<MigrationOrder>, Instant)>>,
    ordered: Notify,
    changed: Condvar,
    /// The report, and the settings that it is about.
    report: Mutex<Option<(CopySettings, MigrationReport)>>,
    feeds: Mutex<Vec<Arc<Feed>>>,
}

impl Migrator {
    pub fn order(&self, order: MigrationOrder) {
        let order = Arc::new(order);
        let before = lock(&self.order).replace((Arc::clone(&order), Instant::now()));
        if before.is_none_or(|(before, _)| before != order) {
            self.changed.notify_all();
            self.ordered.notify_one();
        }
    }

    fn latest(&self) -> Option<Arc<MigrationOrder>> {
        lock(&self.order).as_ref().map(|(order, _)| Arc::clone(order))
    }

    /// Returns `None` until there is an order.
    pub fn report(&self) -> Option<MigrationReport> {
        let order = self.latest()?;
        let current = lock(&self.report).clone().filter(|(about, _)| *about == order.copy);
        Some(current.map(|(_, report)| report).unwrap_or_default())
    }

    /// The stream of the shard that authenticates as `user`, and that user's password.
    pub fn feed(&self, user: &[u8]) -> Option<(Arc<Feed>, String)> {
        let feed =
            lock(&self.feeds).iter().find(|feed| restore_user(feed.shard).as_bytes() == user).cloned()?;
        Some((feed, self.latest()?.password.clone()))
    }

    /// Executes the orders. Returns only if the control thread has panicked.
    pub async fn run(self: Arc<Self>, nodes: Arc<Nodes>, settings: Settings) {
        self.ordered.notified().await;
        let Some(first) = self.latest() else { return };
        let (runtime, discarded_bytes) = (Handle::current(), AtomicU64::new(0));
        let context = Arc::new(Context { migrator: self, first, nodes, settings, runtime, discarded_bytes });
        let (alive, ended) = oneshot::channel::<()>();
        std::thread::spawn(move || {
            let _alive = alive;
            context.control();
        });
        let _ = ended.await;
    }
}

/// What all threads of a migration share.
struct Context {
    migrator: Arc<Migrator>,
    first: Arc<MigrationOrder>,
    nodes: Arc<Nodes>,
    settings: Settings,
    runtime: Handle,
    /// The bytes of a routed copy that the source has lost in failovers.
    discarded_bytes: AtomicU64,
}

impl Context {
    fn control(self: &Arc<Self>) {
        let mut origins = None;
        loop {
            let order = self.order();
            let settings = order.copy.clone();
            let counters = self.migrator.report().unwrap_or_default().counters;
            *lock(&self.migrator.report) = Some((settings.clone(), MigrationReport::default()));
            if self.is_cut_over() {
                fence::run(
                    self,
                    &settings,
                    if counters.is_empty() { order.counters.clone() } else { counters },
                );
            } else if settings.is_routed {
                routed::run(self, &settings, &mut origins);
            } else {
                direct::run(self, &settings, &mut origins);
            }
        }
    }

    fn order(&self) -> Arc<MigrationOrder> {
        self.migrator.latest().unwrap_or_else(|| Arc::clone(&self.first))
    }

    /// With direct replication, the masters pause the source only briefly, so the fence must not wait for an operator.
    fn is_cut_over(&self) -> bool {
        let order = self.order();
        let is_independent = self.nodes.map().is_some_and(|map| {
            !map.shards.is_empty() && map.shards.iter().all(|config| config.source.is_none())
        });
        order.goal >= Goal::Fence || (order.goal >= Goal::Verify && !order.copy.is_routed && is_independent)
    }

    /// Whether a copy with these settings should continue.
    fn wants(&self, settings: &CopySettings) -> bool {
        self.order().copy == *settings && !self.is_cut_over()
    }

    /// Whether an operator is running that could complete a cutover.
    fn has_operator(&self) -> bool {
        lock(&self.migrator.order).as_ref().is_some_and(|(_, at)| at.elapsed() < Duration::from_secs(5))
    }

    /// Sleeps for `limit`, or until the order differs from `seen`.
    fn wait(&self, seen: &MigrationOrder, limit: Duration) {
        let Migrator { order, changed, .. } = &*self.migrator;
        drop(changed.wait_timeout_while(lock(order), limit, |now| {
            now.as_ref().is_some_and(|(now, _)| **now == *seen)
        }));
    }

    fn access(&self) -> kv_source::Result<Access> {
        Access::new(&self.order().credentials)
    }

    fn report(&self, change: impl FnOnce(&mut MigrationReport)) {
        if let Some((_, report)) = &mut *lock(&self.migrator.report) {
            let before = (report.phase, report.problem.clone());
            change(report);
            if report.phase != before.0 {
                tracing::info!("migration: {:?}", report.phase);
            }
            if let Some(problem) = report.problem.as_ref().filter(|_| report.problem != before.1) {
                tracing::warn!("migration: {problem}");
            }
        }
    }
}
