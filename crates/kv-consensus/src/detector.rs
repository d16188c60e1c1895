//! Decides which members of the shard are down: for this node (SDOWN in Sentinel), and for a quorum (ODOWN). See
//! [`kv_protocol::opinion`]. The result is reported to clients and the operator, and does not start elections.

use kv_protocol::control::NodeState;
use kv_protocol::opinion::{self, Opinion};
use kv_protocol::shard::ShardConfig;
use kv_protocol::standing::Standing;
use kv_types::id::NodeId;

use crate::{Context, PeerHealth};

/// This node's view of a shard member.
#[derive(Clone, Copy, Debug)]
pub struct Liveness {
    /// When the member last replied, or when this node first learned of it.
    pub answered: u64,
    /// When the member last replied in its configured role. A master that is not serving counts as unresponsive.
    pub heard: u64,
    /// When this node marked the member down.
    pub down_since: Option<u64>,
    /// Whether a quorum considers the member down.
    pub failed: bool,
}

impl Liveness {
    /// A member that this node has just learned of.
    #[must_use]
    pub fn new(now: u64) -> Self {
        Self { answered: now, heard: now, down_since: None, failed: false }
    }
}

impl PeerHealth {
    /// This node's view of a member, which may be the node itself.
    #[must_use]
    pub fn liveness(&self, id: NodeId) -> Option<Liveness> {
        self.members.get(&id).copied()
    }

    /// The views that this node reports for the other members.
    #[must_use]
    pub fn opinions(&self, standing: Standing<'_>) -> Vec<Opinion> {
        let members = standing.config.into_iter().flat_map(|config| &config.members).map(|member| member.id);
        let opinion = |id| {
            Some(Opinion { id, down: self.liveness(id)?.down_since.is_some(), trouble: self.trouble(id) })
        };
        members.filter(|id| *id != standing.id).filter_map(opinion).collect()
    }

    /// Called periodically to record the latest replies of the members of `config`. If the previous call was more than
    /// `max_gap_ms` ago, this node was stalled, and the gap does not count towards the members' downtime.
    pub fn observe(
        &mut self,
        cx: Context<'_>,
        config: Option<&ShardConfig>,
        is_isolated: bool,
        max_gap_ms: u64,
    ) {
        let gap = cx.since(std::mem::replace(&mut self.observed, cx.now));
        for member in self.members.values_mut().filter(|_| gap > max_gap_ms) {
            (member.heard, member.answered) = (member.heard + gap, member.answered + gap);
        }
        let Some(config) = config else { return };
        self.members.retain(|id, _| config.member(*id).is_some());
        for id in config.members.iter().map(|member| member.id) {
            let reply = match self.report_of(id) {
                _ if id == cx.standing.id => Some((cx.now, cx.standing.state(), is_isolated)),
                Some((report, sent)) => {
                    Some((cx.heartbeats.heard(id).alive.max(*sent), report.state, report.isolated))
                }
                None => None,
            };
            let member = self.members.entry(id).or_insert(Liveness::new(cx.now));
            let Some((answered, state, is_isolated)) = reply else { continue };
            member.answered = member.answered.max(answered);
            if id != config.master || (state == NodeState::Master && !is_isolated) {
                member.heard = member.heard.max(answered);
            }
        }
    }

    /// Marks each of `members` as up or down. Returns how many of them consider the master down, or 0 unless this node
    /// does.
    pub fn judge(&mut self, config: &ShardConfig, members: &[NodeId], now: u64) -> usize {
        let is_recent = |time: u64| now.saturating_sub(time) <= config.failover.down_after_ms;
        let mut against_master = 0;
        for &id in members {
            let agrees = |other: &&NodeId| {
                let report = self.report_of(**other).map(|(report, _)| report);
                let report = report
                    .filter(|report| report.config.as_ref().is_some_and(|own| own.epoch == config.epoch));
                **other != id
                    && self.liveness(**other).is_some_and(|other| is_recent(other.answered))
                    && report.and_then(|report| opinion::of(report, id)).is_some_and(|opinion| opinion.down)
            };
            let others = members.iter().filter(agrees).count();
            let Some(member) = self.members.get_mut(&id) else { continue };
            member.down_since = (!is_recent(member.heard)).then(|| member.down_since.unwrap_or(now));
            let against = member.down_since.map_or(0, |_| others + 1);
            member.failed = against >= config.electorate().majority(false);
            if id == config.master {
                against_master = against;
            }
        }
        against_master
    }

    /// Clears all down marks, and gives the new `master` time to start serving.
    pub fn on_new_master(&mut self, master: NodeId, now: u64) {
        self.members.values_mut().for_each(|member| member.down_since = None);
        self.members.entry(master).and_modify(|master| master.heard = now);
    }

    /// `SENTINEL RESET`: forgets when the members last replied.
    pub fn reset(&mut self) {
        self.members.clear();
    }
}
