//! The cross-site replicator (the "link") for `spec.sites`. It only reads from peer sites and only writes to
//! the local site. It needs no persistent state, because masters reject anything that does not follow on from
//! their data.
//!
//! This crate must not know backups, the planner or Kubernetes.
//!
//! | module | contents |
//! |---|---|
//! | `standby` | the replicator of a primary or standby site |
//! | `active` | the replicator of an active-active site |
//! | `peer`, `local` | requests to a peer master and to a local master |
//! | `masters` | requests to all masters of a site |
//! | `units` | splitting a stream into commands and transactions |
//! | `problems`, `samples` | failure tracking and lag measurement |
//!
//! This crate is internal to `kv-backup`, which runs it, and has no stable API.

#![doc(hidden)]

mod active;
mod error;
mod local;
mod masters;
mod peer;
mod problems;
mod samples;
mod standby;
mod units;

use std::path::PathBuf;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kv_client::Nodes;
use kv_protocol::sites::{LinkSettings, Mode, PeerObservations, PeerSettings, SiteReport};
use tokio::sync::{RwLock, Semaphore, watch};

use self::peer::Peer;
use self::problems::Problems;

/// Maximum number of shards copied concurrently. Each copy needs scratch space for the shard's data, or
/// memory for a batch of slots.
const COPIES: usize = 3;

/// State shared by all tasks that read from one peer site.
struct Link {
    scratch: PathBuf,
    nodes: Arc<Nodes>,
    peer: Peer,
    copies: Semaphore,
    /// A chunked merge keeps its permit until it ends, because the peer buffers writes for it meanwhile.
    chunked_merges: Arc<Semaphore>,
    copied_slots: AtomicU64,
    /// The last measured [clock skew](kv_protocol::sites::clock_skew_ms).
    clock_skew_ms: AtomicI64,
    /// Locked for reading by each copy that is replacing keys at a standby.
    writing_copies: RwLock<()>,
    problems: Problems,
}

impl Link {
    /// The peer's name and clock skew.
    fn clock_skew(&self) -> (String, i64) {
        (self.peer.settings.name.clone(), self.clock_skew_ms.load(Ordering::Relaxed))
    }
}

/// Holds the replicator's latest report, or `None` before the first one.
pub type Reports = watch::Sender<Option<(SiteReport, PeerObservations)>>;

fn unix_ms() -> u64 {
    std::time::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Replicates into the cluster of `nodes` forever. Snapshots are spooled to the directory `scratch`.
pub async fn run(nodes: Arc<Nodes>, settings: LinkSettings, scratch: PathBuf, reports: Reports) {
    let link = |peer: PeerSettings| {
        Arc::new(Link {
            scratch: scratch.clone(),
            nodes: Arc::clone(&nodes),
            peer: Peer::new(peer),
            copies: Semaphore::new(COPIES),
            chunked_merges: Arc::new(Semaphore::new(COPIES)),
            copied_slots: 0.into(),
            clock_skew_ms: 0.into(),
            writing_copies: RwLock::default(),
            problems: Problems::default(),
        })
    };
    let mut links: Vec<_> = settings.peers.into_iter().map(link).collect();
    match settings.mode {
        Mode::ActiveActive => active::run(nodes, links, reports).await,
        Mode::Standby => {
            if let Some(link) = links.pop() {
                standby::run(link, reports).await;
            }
        }
    }
}
