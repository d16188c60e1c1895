//! Prevents a read that may have crashed a node from being retried on the node with the last copy of the shard's data.

use std::sync::atomic::Ordering::Relaxed;

use super::job::{Job, Route};
use crate::stats::Failure;
use crate::view::{Node, View};
use crate::{cost, wire};

/// The nodes on which a read may be retried.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Resend {
    #[default]
    Anywhere,
    /// Retry only on the node with this ID, which may merely have dropped the connection. The shard's other node may
    /// hold the last copy of the data.
    OnlyTo(u64),
    Nowhere,
}

impl Resend {
    /// The retry policy for a read that `failed` received but did not answer.
    ///
    /// The copies are counted now, because a newly promoted master does not list its replicas until they
    /// reconnect.
    pub fn after_loss(job: &Job, failed: &Node, view: &View) -> Self {
        if job.is_probe_or_wait() || cost::is_cheap(&view.table, &job.request) {
            return Self::Anywhere;
        }
        let shard = match job.route {
            Route::Slot(slot) => view.shard(slot).map(|(_, shard)| shard),
            _ => view.shards.iter().find(|shard| shard.nodes().any(|node| node.id == failed.id)),
        };
        let nodes = shard.into_iter().flat_map(|shard| shard.nodes());
        match nodes.filter(|node| node.id != failed.id && node.answers.load(Relaxed)).count() {
            0 => Self::Nowhere,
            1 => Self::OnlyTo(failed.id),
            _ => Self::Anywhere,
        }
    }

    pub fn allows(self, node: &Node) -> bool {
        match self {
            Self::Anywhere => true,
            Self::OnlyTo(id) => id == node.id,
            Self::Nowhere => false,
        }
    }
}

/// Fails a read that must not be retried, and returns its error reply.
#[cold]
pub(super) fn refuse(job: &mut Job) -> Vec<u8> {
    job.failure = Failure::Unavailable;
    wire::error(format!(
        "CLUSTERDOWN this read was not resent to the shard's last remaining node, because it may have \
         caused a node to fail. Check how much data it reads before you retry: {}",
        job.more().cause
    ))
}
