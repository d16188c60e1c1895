//! Keeps a recreated primary from starting empty while its standby has the data. Performs no I/O.
//!
//! A primary without data is bootstrapped only after the cross-site replicator has checked the other site. If that site
//! is unreachable, the primary starts, because the standby may not exist yet.

use kv_api::{KvClusterStatus, Sites};
use kv_plan::{Action, Observed, Plan, Problem, Reason, ShardPlan, Step};
use kv_protocol::sites::{Mode, PeerData};

use super::attendant::PollResult;
use super::restore::reports;

const CHECKING_STANDBY: &str = "CheckingStandby";
pub(super) const STANDBY_HAS_DATA: &str = "StandbyHasData";

#[derive(Debug, Default)]
pub(super) struct PrimaryStart {
    /// The last conclusive answer. It stays in effect while the standby is unreachable.
    standby_has_data: bool,
}

impl PrimaryStart {
    /// Resumes from the previous engine's status.
    pub fn of(before: Option<&KvClusterStatus>) -> Self {
        let mut conditions = before.into_iter().flat_map(|status| &status.conditions);
        Self { standby_has_data: conditions.any(|condition| condition.reason == STANDBY_HAS_DATA) }
    }

    /// Removes the steps that would bootstrap the cluster too early. Returns why the cluster waits, if it does.
    pub fn steer(
        &mut self,
        sites: &Sites,
        heard: &PollResult,
        observed: &Observed,
        plan: &mut Plan,
    ) -> Option<Problem> {
        let is_new = reports(observed, u64::MAX).all(|report| report.config.is_none() && report.keys == 0);
        if sites.mode != Mode::Standby || sites.primary != sites.own || !is_new {
            self.standby_has_data = false;
            return None;
        }
        // Nodes that have not reported yet may have data, so only a bootstrap step proves that the cluster is empty.
        if !self.standby_has_data && !plan.shards.iter().any(starts_empty) {
            return None;
        }
        let peer = &sites.peers.first()?.name;
        let obstacle = self.obstacle(peer, heard)?;
        for shard in plan.shards.iter_mut().filter(|shard| starts_empty(shard)) {
            shard.step = Step::Wait(Reason::WaitingForNodes { nodes: vec![format!("the site {peer}")] });
            shard.needs_vote = false;
        }
        Some(obstacle)
    }

    fn obstacle(&mut self, peer: &str, heard: &PollResult) -> Option<Problem> {
        let data = match heard {
            PollResult::Report(report) if report.sites.is_some() => {
                // Earlier releases do not check the peer.
                report.peers.as_ref().map_or(PeerData::Unreadable, |peers| peers.data)
            }
            _ => PeerData::Unknown,
        };
        self.standby_has_data =
            data == PeerData::Present || (self.standby_has_data && data != PeerData::Absent);
        let (reason, message) = if self.standby_has_data {
            let message = format!(
                "this site has no data, but {peer} has, so this site does not start. To keep the data, promote \
                 {peer} as its SitesInSync condition describes, and set spec.sites.primary to {peer} here. To start \
                 empty, remove spec.sites here"
            );
            (STANDBY_HAS_DATA, message)
        } else if data == PeerData::Unknown {
            let message = format!(
                "waiting to check whether {peer} has data; see the SitesInSync condition. To start without this \
                 check, remove spec.sites here and add it again later"
            );
            (CHECKING_STANDBY, message)
        } else {
            return None;
        };
        Some(Problem { reason: reason.to_owned(), message })
    }
}

/// A shard with a source is being restored or migrated, and does not start empty.
pub(super) fn starts_empty(shard: &ShardPlan) -> bool {
    matches!(&shard.step, Step::Do(Action::Accept { config, .. }, Reason::Founding { .. }) if config.source.is_none())
}

#[cfg(test)]
mod tests {
    use kv_archive::Report;
    use kv_protocol::sites::{PeerObservations, SiteReport};

    use super::*;
    use crate::next_pass::tests::shard;
    use kv_api::testing;

    fn heard(data: Option<PeerData>) -> PollResult {
        let peers = data.map(|data| PeerObservations { data, ..PeerObservations::default() });
        PollResult::Report(Box::new(Report {
            sites: Some(SiteReport::default()),
            peers,
            ..Report::default()
        }))
    }

    #[test]
    fn a_primary_whose_nodes_are_down_is_not_reported_as_empty() {
        let spec =
            "sites: {self: eu, primary: eu, peers: [{name: us, address: 'us:1', secretRef: {name: s}}]}";
        let sites = testing::cluster(spec).spec.sites.unwrap();
        let (spec, mut observed) = shard(1, 0);
        observed.shards[0].nodes[0].report = None;
        let mut plan = kv_plan::plan_cluster(&spec, &observed);
        let heard = heard(Some(PeerData::Present));
        assert_eq!(PrimaryStart::default().steer(&sites, &heard, &observed, &mut plan), None);
    }

    #[test]
    fn an_outage_of_the_standby_does_not_let_the_primary_start_empty() {
        use PeerData::{Absent, Present, Unknown, Unreadable};
        let mut start = PrimaryStart::default();
        for (data, reason) in [
            (Some(Unknown), Some(CHECKING_STANDBY)),
            (Some(Unreadable), None),
            (None, None),
            (Some(Present), Some(STANDBY_HAS_DATA)),
            (Some(Unreadable), Some(STANDBY_HAS_DATA)),
            (Some(Unknown), Some(STANDBY_HAS_DATA)),
            (Some(Absent), None),
        ] {
            let obstacle = start.obstacle("us", &heard(data));
            assert_eq!(obstacle.map(|problem| problem.reason).as_deref(), reason, "{data:?}");
        }
    }
}
