//! Failure detection in an unmanaged cluster: decides which nodes are down, and whether the cluster as a
//! whole is. This module does no I/O, and the caller passes in the current time.
//!
//! Source: the Redis Cluster specification, "Failure detection".

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use kv_types::id::NodeId;

use super::exchange::Status;
use super::roster::majority;

/// How long a slot may be unassigned before the cluster counts as down. A node can learn of a slot's release
/// before it learns of the new claim.
const OWNER_GAP: Duration = Duration::from_secs(1);

/// Why a cluster counts as down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Outage {
    #[error("a slot has no master, or its master has failed")]
    Uncovered,
    #[error("this node cannot reach a majority of the masters")]
    Minority,
}

/// This node's view of its peers' liveness.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    /// When each node was last heard from, as an instant and in Unix milliseconds.
    heard: BTreeMap<NodeId, (Instant, u64)>,
    /// Each node's last reported status, cleared when a later request fails.
    reported: BTreeMap<NodeId, Status>,
    /// Nodes that have been unresponsive for longer than the timeout.
    silent: BTreeSet<NodeId>,
    /// Nodes not heard from since startup. They get a grace period before they count as unresponsive, but do
    /// not count towards a majority.
    unheard: BTreeSet<NodeId>,
    /// Unresponsive nodes that a majority of masters cannot reach either.
    failed: BTreeSet<NodeId>,
    /// The last time that every slot had an owner.
    assigned_at: Option<Instant>,
}

impl Liveness {
    /// Records that a node is alive.
    pub(super) fn hear(&mut self, id: NodeId, now: (Instant, u64)) {
        self.heard.insert(id, now);
        self.unheard.remove(&id);
    }

    /// Records a node's reported status, or `None` if it did not report one.
    pub(super) fn note(&mut self, id: NodeId, status: Option<Status>) {
        match status {
            Some(status) => _ = self.reported.insert(id, status),
            None => _ = self.reported.remove(&id),
        }
    }

    /// Determines which of `others` are unresponsive, and forgets any node not in `others`. A newly
    /// discovered node gets a full timeout to reply.
    pub(super) fn find_silent(&mut self, others: &BTreeSet<NodeId>, now: (Instant, u64), timeout: Duration) {
        self.unheard.retain(|id| others.contains(id));
        self.unheard.extend(others.iter().filter(|id| !self.heard.contains_key(id)));
        self.heard.retain(|id, _| others.contains(id));
        self.reported.retain(|id, _| others.contains(id));
        let is_silent =
            |id: &NodeId| now.0.saturating_duration_since(self.heard.entry(*id).or_insert(now).0) > timeout;
        self.silent = others.iter().copied().filter(is_silent).collect();
        self.failed.retain(|id| self.silent.contains(id));
    }

    /// Marks unresponsive nodes as failed if a majority of `voters` agree. A node stays failed until it is
    /// heard from again.
    pub(super) fn find_failed(&mut self, me: NodeId, voters: &[NodeId]) {
        let own = usize::from(voters.contains(&me));
        let is_agreed = |id: &&NodeId| own + self.reports(**id, voters) >= majority(voters.len());
        let agreed: Vec<NodeId> = self.silent.iter().filter(is_agreed).copied().collect();
        self.failed.extend(agreed);
    }

    /// Number of other `voters` that report a node as unresponsive. Reports from unresponsive voters are
    /// ignored.
    pub(super) fn reports(&self, id: NodeId, voters: &[NodeId]) -> usize {
        let heard = voters.iter().filter(|voter| !self.silent.contains(voter));
        heard
            .filter_map(|voter| self.reported.get(voter))
            .filter(|status| status.misses.contains(&id))
            .count()
    }

    /// Why the cluster is down, or `None` if it is up. `assigned` indicates whether every slot has an owner,
    /// and is `None` if full coverage is not required.
    pub(super) fn outage(
        &mut self,
        voters: &[NodeId],
        assigned: Option<bool>,
        now: Instant,
    ) -> Option<Outage> {
        if assigned == Some(true) {
            self.assigned_at = Some(now);
        }
        let has_gap = self.assigned_at.is_none_or(|at| now.saturating_duration_since(at) > OWNER_GAP);
        if assigned.is_some() && (has_gap || voters.iter().any(|id| self.failed.contains(id))) {
            return Some(Outage::Uncovered);
        }
        let heard =
            voters.iter().filter(|id| !self.silent.contains(id) && !self.unheard.contains(id)).count();
        (heard < majority(voters.len())).then_some(Outage::Minority)
    }

    pub(crate) fn silent(&self) -> &BTreeSet<NodeId> {
        &self.silent
    }

    pub(super) fn failed(&self) -> &BTreeSet<NodeId> {
        &self.failed
    }

    /// When a node was last heard from, in Unix milliseconds.
    pub(crate) fn heard_ms(&self, id: NodeId) -> Option<u64> {
        self.heard.get(&id).map(|(_, unix_ms)| *unix_ms)
    }

    /// A node's last reported status.
    pub(crate) fn status(&self, id: NodeId) -> Option<&Status> {
        self.reported.get(&id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    fn id(n: u8) -> NodeId {
        NodeId::from_bytes([n; 20])
    }

    #[test]
    fn a_master_has_failed_when_most_masters_miss_it_and_until_it_is_heard() {
        let (start, voters) = (Instant::now(), [id(1), id(2), id(3)]);
        let mut liveness = Liveness::default();
        let mut turn = |seconds: u64, heard: &[(u8, &[u8])], assigned: Option<bool>| {
            let now = (start + Duration::from_secs(seconds), 0);
            for (node, misses) in heard {
                liveness.hear(id(*node), now);
                let misses = misses.iter().copied().map(id).collect();
                liveness.note(id(*node), Some(Status { misses, ..Status::default() }));
            }
            liveness.find_silent(&(2..=4).map(id).collect(), now, TIMEOUT);
            liveness.find_failed(id(1), &voters);
            (liveness.failed().contains(&id(3)), liveness.outage(&voters, assigned, now.0))
        };
        assert_eq!(turn(0, &[], Some(true)), (false, Some(Outage::Minority)), "it may have been replaced");
        assert_eq!(turn(0, &[(2, &[3])], Some(true)), (false, None), "this node still waits for it");
        assert_eq!(turn(11, &[], Some(true)), (false, Some(Outage::Minority)), "the report is old");
        assert_eq!(turn(12, &[(2, &[]), (4, &[3])], Some(true)), (false, None), "a replica has no say");
        assert_eq!(turn(13, &[(2, &[3])], Some(true)), (true, Some(Outage::Uncovered)));
        assert_eq!(turn(14, &[(2, &[])], None), (true, None), "the other slots may be served");
        assert_eq!(turn(15, &[(3, &[])], Some(true)), (false, None));
        assert_eq!(turn(16, &[], Some(false)), (false, None), "the slot may be on its way");
        assert_eq!(turn(17, &[], Some(false)), (false, Some(Outage::Uncovered)));
    }
}
