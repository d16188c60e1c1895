//! The link of `spec.sites`. It only reads at other sites, and changes only its own. It keeps nothing that matters: the masters refuse
//! what does not continue their data.
//!
//! | module | contents |
//! |---|---|
//! | `standby` | the link of a primary or a standby |
//! | `active` | that of an active-active site |
//! | `peer`, `own` | requests to a master of another site, and of this one |
//! | `masters` | requests to all masters of a site |
//! | `units` | a stream is cut into commands and transactions |
//! | `problems`, `samples` | what fails, and how far a site is behind |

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

/// How many shards are copied at a time. Each needs room for its data in the scratch folder, or for some slots in memory.
const COPIES: usize = 3;

/// What all tasks share that read one other site.
struct Link {
    state: Arc<State>,
    nodes: Arc<Nodes>,
    peer: Peer,
    copies: Semaphore,
    copied_slots: AtomicU64,
    problems: Problems,
}

/// Runs the link for ever.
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
