//! Decides between a partial and a full resync, as PSYNC2 does in Redis.

use kv_protocol::control::{DataState, NodeState};

/// Whether a replica can do a partial resync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResyncVerdict {
    /// The replica can continue from this position.
    Continue(u64),
    /// The replica has the same history, but is ahead of this node. It can continue when this node has caught up.
    Ahead(u64),
    /// The replica has a different history or is too far behind, and needs a full resync.
    Full,
}

/// Where a node's own replication stream comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The node has no upstream.
    Own,
    /// The node is receiving the stream from its upstream.
    Upstream,
    /// The node has an upstream, but is not connected to it.
    Disconnected,
}

/// How a node answers `PSYNC`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PsyncReply {
    /// The replica continues from its offset.
    Continue,
    /// The reply is deferred. A replica that has switched upstreams may be ahead of this node, which will catch up
    /// shortly.
    Defer,
    /// The replica must retry, because this node's own data may be about to be replaced or extended.
    Retry,
    /// The replica gets a snapshot.
    Full,
}

/// Whether a managed node may serve replicas, which requires knowing that its own data is valid.
#[must_use]
pub fn may_feed(state: NodeState, data: DataState) -> bool {
    matches!(state, NodeState::Master | NodeState::Replica) && data == DataState::Live
}

/// A node's replication history.
#[derive(Clone, Copy, Debug)]
pub struct Lineage<'a> {
    /// The replication ID.
    pub replid: &'a str,
    /// The previous replication ID, and the offset up to which both histories are identical.
    pub previous: Option<&'a (String, u64)>,
    /// The oldest offset in the backlog.
    pub start: u64,
    /// The replication offset.
    pub end: u64,
}

impl Lineage<'_> {
    /// The offset up to which this history is identical to the history `replid`, if they are related.
    fn shared_with(&self, replid: &[u8]) -> Option<u64> {
        match self.previous {
            _ if self.replid.as_bytes() == replid => Some(u64::MAX),
            Some((previous, switch)) if previous.as_bytes() == replid => Some(*switch),
            _ => None,
        }
    }

    /// Whether this history contains the history `replid` up to `offset`.
    #[must_use]
    pub fn contains(&self, replid: &[u8], offset: u64) -> bool {
        self.shared_with(replid).is_some_and(|shared| offset <= shared.min(self.end))
    }

    /// Whether a replica that holds the history `replid` up to `offset` can continue from there.
    #[must_use]
    pub fn resync(&self, replid: &str, offset: u64) -> ResyncVerdict {
        let Some(shared) = self.shared_with(replid.as_bytes()) else { return ResyncVerdict::Full };
        if offset > shared || offset < self.start {
            ResyncVerdict::Full
        } else if offset > self.end {
            ResyncVerdict::Ahead(offset)
        } else {
            ResyncVerdict::Continue(offset)
        }
    }

    /// The reply to a replica that holds the history `replid` up to `offset`.
    #[must_use]
    pub fn answer(&self, replid: &str, offset: u64, source: Source) -> PsyncReply {
        match (self.resync(replid, offset), source) {
            (ResyncVerdict::Continue(_), _) => PsyncReply::Continue,
            (ResyncVerdict::Ahead(_), Source::Upstream | Source::Disconnected) => PsyncReply::Defer,
            (_, Source::Disconnected) => PsyncReply::Retry,
            _ => PsyncReply::Full,
        }
    }

    /// The offset at which another history left this one, given that history's `previous` field. Returns `None` if
    /// it branched off a different history.
    #[must_use]
    pub fn branch_offset(&self, previous: Option<&(String, u64)>) -> Option<u64> {
        previous.filter(|(replid, _)| replid == self.replid).map(|(_, switch)| *switch)
    }
}
