//! Which nodes of a cluster without an operator count as down, and whether the cluster as a whole does. This module does
//! no I/O and reads no clock; the time is an argument.
//!
//! Source: the Redis Cluster specification, "Failure detection".

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use kv_core::id::NodeId;

use super::exchange::Status;
use super::roster::majority;

/// How long a slot may be without an owner before the cluster counts as down. A node can hear of a slot's release before
/// it hears of the new claim.
const OWNER_GAP: Duration = Duration::from_secs(1);

/// Why a cluster counts as down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Outage {
    #[error("a slot has no master, or one that has failed")]
    Uncovered,
    #[error("this node hears no majority of the masters")]
    Minority,
}

/// What this node has heard of the others.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    /// When each node was last heard, also in Unix milliseconds.
    heard: BTreeMap<NodeId, (Instant, u64)>,
    /// The last answer of each node, unless a later question has failed.
    reported: BTreeMap<NodeId, Status>,
    /// The nodes that this node has not heard for too long.
    silent: BTreeSet<NodeId>,
    /// The nodes that this process has never heard. They get time before they count as silent, but make no majority.
    unheard: BTreeSet<NodeId>,
    /// Those of the silent nodes that most masters have missed, too.
    failed: BTreeSet<NodeId>,
    /// When all slots had an owner for the last time.
    assigned_at: Option<Instant>,
}

impl Liveness {
    /// Notes a sign of life.
    pub(super) fn hear(&mut self, id: NodeId, now: (Instant, u64)) {
        self.heard.insert(id, now);
        self.unheard.remove(&id);
    }

    /// Notes how a node has answered a question, or that it has not.
    pub(super) fn note(&mut self, id: NodeId, status: Option<Status>) {
        match status {
            Some(status) => _ = self.reported.insert(id, status),
            None => _ = self.reported.remove(&id),
        }
    }

    /// Finds the silent ones among the other nodes, and forgets all nodes besides these. A node that has just become
    /// known gets time to answer.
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

    /// Finds the silent nodes that most `voters` miss. Such a node stays failed until it is heard again.
    pub(super) fn find_failed(&mut self, me: NodeId, voters: &[NodeId]) {
        let own = usize::from(voters.contains(&me));
        let is_agreed = |id: &&NodeId| own + self.reports(**id, voters) >= majority(voters.len());
        let agreed: Vec<NodeId> = self.silent.iter().filter(is_agreed).copied().collect();
        self.failed.extend(agreed);
    }

    /// How many other `voters` say that they miss a node. The word of a silent one does not count.
    pub(super) fn reports(&self, id: NodeId, voters: &[NodeId]) -> usize {
        let heard = voters.iter().filter(|voter| !self.silent.contains(voter));
        heard
            .filter_map(|voter| self.reported.get(voter))
            .filter(|status| status.misses.contains(&id))
            .count()
    }

    /// Why the cluster counts as down, if it does. `assigned` says whether all slots have an owner, and is `None` if
    /// they need none.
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

    /// When a node was last heard, in Unix milliseconds.
    pub(crate) fn heard_ms(&self, id: NodeId) -> Option<u64> {
        self.heard.get(&id).map(|(_, unix_ms)| *unix_ms)
    }

    /// What a node has last said of itself.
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
