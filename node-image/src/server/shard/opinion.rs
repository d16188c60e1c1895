//! This node's view of the health of its shard peers, and the views that they report. See
//! [`kv_core::opinion`].

use kv_core::id::NodeId;
use kv_core::opinion::{Opinion, Trouble};

use super::lease::Lease;
use crate::peers::clock_ms;
use crate::sentinel::Sentinel;
use crate::server::Routing;

/// This node's view of a shard peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hearing {
    /// Whether this node considers the peer down.
    pub down: bool,
    /// Whether a quorum considers the peer down.
    pub failed: bool,
    /// Milliseconds since the peer's last reply, or since this node first learned of it.
    pub silent_ms: u64,
    /// Why the last poll failed.
    pub trouble: Option<Trouble>,
}

impl Sentinel {
    /// The state of another node in the shard. `None` for this node, and for nodes of other shards.
    pub(crate) fn hearing(&self, routing: &Routing, lease: &Lease, id: NodeId) -> Option<Hearing> {
        let known = self.known(id).filter(|_| id != routing.id())?;
        Some(Hearing {
            down: known.down_since.is_some(),
            failed: known.failed,
            silent_ms: clock_ms().saturating_sub(known.answered),
            trouble: lease.trouble(id),
        })
    }

    /// The health status that this node reports for each shard peer.
    pub(super) fn opinions(&self, routing: &Routing, lease: &Lease) -> Vec<Opinion> {
        let members = routing.config().into_iter().flat_map(|config| &config.members);
        let opinion = |id: NodeId| {
            let Hearing { down, trouble, .. } = self.hearing(routing, lease, id)?;
            Some(Opinion { id, down, trouble })
        };
        members.filter_map(|member| opinion(member.id)).collect()
    }
}
