//! This node's view of the health of its shard peers, and the views that they report. See
//! [`kv_core::opinion`].

use kv_core::id::NodeId;
use kv_core::opinion::{Opinion, Trouble};

use crate::peers::clock_ms;
use crate::server::Server;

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

impl Server {
    /// The state of another node in the shard. `None` for this node, and for nodes of other shards.
    pub(crate) fn hearing(&self, id: NodeId) -> Option<Hearing> {
        let known = self.sentinel.known(id).filter(|_| id != self.routing.id())?;
        Some(Hearing {
            down: known.down_since.is_some(),
            failed: known.failed,
            silent_ms: clock_ms().saturating_sub(known.answered),
            trouble: self.trouble(id),
        })
    }

    /// What this node reports about each of the others.
    pub(super) fn opinions(&self) -> Vec<Opinion> {
        let members = self.routing.config().into_iter().flat_map(|config| &config.members);
        let opinion = |id: NodeId| {
            let Hearing { down, trouble, .. } = self.hearing(id)?;
            Some(Opinion { id, down, trouble })
        };
        members.filter_map(|member| opinion(member.id)).collect()
    }
}
