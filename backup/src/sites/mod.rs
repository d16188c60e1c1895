//! The cross-site replicator (the "link") for `spec.sites`. It only reads from peer sites and only writes to
//! the local site. It needs no persistent state, because masters reject anything that does not follow on from
//! their data.
//!
//! | module | contents |
//! |---|---|
//! | `standby` | the replicator of a primary or standby site |
//! | `active` | the replicator of an active-active site |
//! | `peer`, `own` | requests to a peer master and to a local master |
//! | `masters` | requests to all masters of a site |
//! | `units` | splitting a stream into commands and transactions |
//! | `problems`, `samples` | failure tracking and lag measurement |

mod active;
mod masters;
mod own;
mod peer;
mod problems;
mod samples;
mod standby;
mod units;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use kv_core::sites::{LinkSettings, Mode, PeerSettings};
use tokio::sync::Semaphore;

use self::peer::Peer;
use self::problems::Problems;
use crate::nodes::Nodes;
use crate::state::State;

/// Maximum number of shards copied concurrently. Each copy needs scratch space for the shard's data, or
/// memory for a batch of slots.
const COPIES: usize = 3;

/// State shared by all tasks that read from one peer site.
struct Link {
    state: Arc<State>,
    nodes: Arc<Nodes>,
    peer: Peer,
    copies: Semaphore,
    copied_slots: AtomicU64,
    problems: Problems,
}

/// Runs the replicator forever.
pub(crate) async fn keep(state: Arc<State>, nodes: Arc<Nodes>, settings: LinkSettings) {
    let link = |peer: PeerSettings| {
        Arc::new(Link {
            state: Arc::clone(&state),
            nodes: Arc::clone(&nodes),
            peer: Peer::new(peer),
            copies: Semaphore::new(COPIES),
            copied_slots: 0.into(),
            problems: Problems::default(),
        })
    };
    let mut links: Vec<_> = settings.peers.into_iter().map(link).collect();
    match settings.mode {
        Mode::ActiveActive => active::keep(state, nodes, links).await,
        Mode::Standby => {
            if let Some(link) = links.pop() {
                standby::keep(link).await;
            }
        }
    }
}
