//! The leases that are granted and collected through heartbeats, and the results of probes. See
//! [`kv_protocol::heartbeat`] and [`kv_protocol::health`].

use std::collections::BTreeMap;
use std::time::Duration;

use kv_protocol::health::{Probe, Score, Strain, probe_timeout, proxy_verdict_lifetime};
use kv_protocol::heartbeat::{Addition, Busy, Heartbeat};
use kv_protocol::quorum::Electorate;
use kv_protocol::shard::ShardConfig;
use kv_protocol::standing::Standing;
use kv_types::id::{Epoch, NodeId};
use kv_types::policy::{Failover, OnIsolation};

use crate::voter::grantee;

/// What is known about a peer from its heartbeat replies. Timestamps are the send times of the requests.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Heard {
    /// When the peer was last seen alive.
    pub alive: u64,
    /// When the peer was last seen busy.
    pub busy: Option<u64>,
    /// Epoch and time of the last lease that the peer granted to this node.
    pub granted: Option<(Epoch, u64)>,
    /// The same for the leases that the peer granted in its own heartbeats.
    pub granted_inbound: Option<(Epoch, u64)>,
    /// Set if the peer's last reply said that it has revoked the lease of this epoch's master.
    revoked: Option<Epoch>,
    /// The epoch in which the peer last gave up its lease, a time before it did so, and its final offset.
    pub released: Option<(Epoch, u64, u64)>,
    /// The time of the peer's latest offset, its epoch at that time, and the offset.
    pub offset: Option<(u64, Epoch, u64)>,
    /// The epoch and master in the peer's shard configuration.
    config: Option<(Epoch, NodeId)>,
    /// When the peer last replied, and its strain at that time.
    strain: Option<(u64, Strain)>,
    /// The probes of the peer.
    pub score: Score,
}

/// The state that the data thread shares with the heartbeat threads.
///
/// The data thread must call [`HeartbeatState::stop_granting`] before it decides on a promise or a configuration,
/// and [`HeartbeatState::publish`] afterwards. It then sees every granted lease, and none is granted after the
/// promise.
#[derive(Clone, Debug, Default)]
pub struct HeartbeatState {
    id: NodeId,
    /// The epoch and master in this node's shard configuration.
    config: Option<(Epoch, NodeId)>,
    grantee: Option<(Epoch, NodeId)>,
    granted: u64,
    /// The epoch whose master gets no lease, and until when.
    revoked: Option<(Epoch, u64)>,
    /// When this node last sent a reply that did not say that the lease is revoked.
    unrevoked: u64,
    /// When this node last gave up its lease, and when the grants from before then have all expired.
    released: Option<(u64, u64)>,
    /// When this node's own strain was last high enough to make probes time out.
    strained: Option<u64>,
    /// See [`Standing::confirmed`].
    is_confirmed: bool,
    electorates: Vec<Electorate>,
    failover: Failover,
    heard: BTreeMap<NodeId, Heard>,
}

impl HeartbeatState {
    /// Adopts the node's current promises and configuration.
    pub fn publish(&mut self, standing: Standing<'_>) {
        self.id = standing.id;
        self.config = standing.config.map(|config| (config.epoch, config.master));
        self.grantee = grantee(standing);
        self.is_confirmed = standing.confirmed;
        self.electorates = standing.config.into_iter().flat_map(ShardConfig::electorates).collect();
        self.failover = standing.config.map(|config| config.failover).unwrap_or_default();
    }

    /// Stops granting leases until the next [`HeartbeatState::publish`].
    pub fn stop_granting(&mut self) {
        self.grantee = None;
    }

    /// Adopts [`Consensus::revoked`](crate::Consensus::revoked).
    pub fn set_revoked(&mut self, revoked: Option<(Epoch, u64)>) {
        self.revoked = revoked;
    }

    /// Forgets the nodes for which `is_peer` returns false.
    pub fn retain(&mut self, is_peer: impl Fn(&NodeId) -> bool) {
        self.heard.retain(|id, _| is_peer(id));
    }

    /// Answers a heartbeat. `from` is the sender's epoch and ID, if it provided them. `alive` and `busy` describe
    /// this node's data thread.
    pub fn reply(
        &mut self,
        from: Option<(Epoch, NodeId)>,
        alive: bool,
        busy: Option<Busy>,
        now: u64,
    ) -> Heartbeat {
        let mut reply = Heartbeat::default();
        (reply.id, reply.config, reply.alive, reply.busy) = (self.id, self.config, alive, busy);
        reply.granted = alive && from.is_some() && from == self.grantee;
        reply.revoked = self.is_revoked(now);
        reply.granted &= !reply.revoked;
        if !reply.revoked {
            self.unrevoked = now;
        }
        if reply.granted {
            self.granted = now;
        }
        let is_overdue = |(epoch, id): (Epoch, NodeId)| {
            let granted = self.heard(id).granted.map_or(0, |(_, sent)| sent);
            self.grantee == Some((epoch, self.id)) && now.saturating_sub(granted) > self.failover.lease_ms / 3
        };
        reply.requests_lease = alive && from.is_some_and(is_overdue);
        reply
    }

    fn is_revoked(&self, now: u64) -> bool {
        self.revoked
            .zip(self.config)
            .is_some_and(|((revoked, until), (epoch, _))| revoked == epoch && now < until)
    }

    /// Decides whether the heartbeat that this node is about to send in `epoch` grants a lease. `previous` is the
    /// last reply on the same connection. This node's data thread must be alive.
    #[must_use]
    pub fn grant_on_request(&mut self, previous: &Heartbeat, epoch: Epoch, now: u64) -> bool {
        let grants =
            previous.requests_lease && self.grantee == Some((epoch, previous.id)) && !self.is_revoked(now);
        if grants {
            self.granted = now;
        }
        grants
    }

    /// Gives up the lease if `previous`, the last reply on a heartbeat connection, says that it is revoked, and the
    /// other voters cannot renew it. Returns whether it did. This node then uses no grant that started until now.
    #[must_use]
    pub fn release_on_request(&mut self, previous: &Heartbeat, epoch: Epoch, now: u64) -> bool {
        let can_renew = |electorate: &Electorate| {
            let renewing = electorate.voters.iter().filter(|id| self.heard(**id).revoked != Some(epoch));
            renewing.count() >= electorate.majority(false)
        };
        // With `KeepWriting`, a master needs no grants, so it cannot tell whether the other voters still renew them.
        let is_lost = || {
            self.failover.on_isolation == OnIsolation::KeepWriting || !self.electorates.iter().all(can_renew)
        };
        // A restarted master may have lost writes that it had acknowledged, so its offset is not the final one.
        let releases = previous.revoked
            && self.is_confirmed
            && previous.config == self.config
            && self.config == Some((epoch, self.id))
            && is_lost();
        if releases {
            self.released = Some((now, now.saturating_add(self.failover.lease_ms)));
        }
        releases
    }

    /// When this node gave up its lease, unless all earlier grants have expired anyway.
    #[must_use]
    pub fn released(&self, now: u64) -> Option<u64> {
        self.released.filter(|(_, until)| now < *until).map(|(since, _)| since)
    }

    /// Records the last arguments of a heartbeat from this peer. `replied` is when this node created its previous
    /// reply on the same connection. The time of receipt would make a delayed heartbeat look recent.
    pub fn on_addition(&mut self, (epoch, peer): (Epoch, NodeId), addition: Addition, replied: u64) {
        let heard = self.heard.entry(peer).or_default();
        match addition {
            Addition::Grant => heard.granted_inbound = heard.granted_inbound.max(Some((epoch, replied))),
            Addition::Offset(offset) => heard.offset = heard.offset.max(Some((replied, epoch, offset))),
            Addition::Release(offset) => {
                heard.offset = heard.offset.max(Some((replied, epoch, offset)));
                heard.released = heard.released.max(Some((epoch, replied, offset)));
            }
        }
    }

    /// A time before the master of this node's configuration last gave up its lease, and its final offset.
    pub(crate) fn master_release(&self) -> Option<(u64, u64)> {
        let (epoch, master) = self.config?;
        let (released_in, after, offset) = self.heard.get(&master)?.released?;
        (released_in == epoch).then_some((after, offset))
    }

    /// The offset in the master's last release, if the master still cannot have a lease. It has none for a lease period
    /// after a release, unless it learns that this node has ended its revocation.
    pub(crate) fn final_offset(&self, now: u64) -> Option<u64> {
        let (after, offset) = self.master_release()?;
        (self.unrevoked < after && now.saturating_sub(after) < self.failover.lease_ms).then_some(offset)
    }

    /// Whether the last reply of any peer said that it has revoked a lease.
    pub(crate) fn is_revoked_by_a_peer(&self) -> bool {
        self.heard.values().any(|heard| heard.revoked.is_some())
    }

    /// Records the reply to a heartbeat that was sent in `epoch` at the time `sent`.
    pub fn on_reply(&mut self, reply: &Heartbeat, epoch: Epoch, sent: u64) {
        let heard = self.heard.entry(reply.id).or_default();
        heard.config = reply.config;
        heard.revoked = reply.config.filter(|_| reply.revoked).map(|(epoch, _)| epoch);
        heard.offset = heard
            .offset
            .max(reply.config.zip(reply.offset).map(|((epoch, _), offset)| (sent, epoch, offset)));
        heard.strain = Some((sent, reply.strain.unwrap_or(Strain::UNKNOWN)));
        if reply.alive {
            heard.alive = sent;
            heard.busy = reply.busy.as_ref().map(|_| sent).or(heard.busy);
        }
        if reply.granted {
            heard.granted = Some((epoch, sent));
        }
    }

    /// Records this node's own strain.
    pub fn on_strain(&mut self, strain: Strain, now: u64) {
        // Waits vary, so some probes already time out at this level.
        if Duration::from_millis(strain.longest_ms) >= self.probe_timeout() / 2 {
            self.strained = Some(now);
        }
    }

    /// See [`HealthReport::was_strained`](kv_protocol::health::HealthReport::was_strained).
    pub(crate) fn was_strained(&self, now: u64) -> bool {
        let lifetime = proxy_verdict_lifetime(self.failover.down_after_ms);
        self.strained.is_some_and(|at| Duration::from_millis(now.saturating_sub(at)) < lifetime)
    }

    /// The timeout for each step of a probe.
    #[must_use]
    pub fn probe_timeout(&self) -> Duration {
        probe_timeout(self.failover.down_after_ms)
    }

    /// The time from the start of the last probe of the peer `id` to the start of the next. A heartbeat reply can
    /// shorten it.
    #[must_use]
    pub fn probe_interval(&self, id: NodeId) -> Duration {
        self.heard(id).score.interval_under(self.master_strain(id))
    }

    /// Whether starvation may explain this probe of the peer `id`, in which case [`Probe::own_cpu_percent`] must be
    /// measured.
    #[must_use]
    pub fn needs_cpu_sample(&self, id: NodeId, probe: &Probe) -> bool {
        self.master_strain(id).may_be_starved()
            && self.heard(id).score.is_bad(probe, self.failover.down_after_ms)
    }

    /// The strain of the peer `id` if it is this node's master, and otherwise no strain.
    fn master_strain(&self, id: NodeId) -> Strain {
        let is_master = self.config.is_some_and(|(_, master)| master == id);
        self.heard(id).strain.filter(|_| is_master).map(|(_, strain)| strain).unwrap_or_default()
    }

    /// Records a probe of the peer `id`.
    pub fn on_probe(&mut self, id: NodeId, probe: &Probe) {
        let heard = self.heard.entry(id).or_default();
        heard.score.record(probe, heard.strain, self.failover.down_after_ms);
    }

    /// What the peer `id` has replied so far.
    pub(crate) fn heard(&self, id: NodeId) -> Heard {
        self.heard.get(&id).copied().unwrap_or_default()
    }

    /// Whether this node is the master in its own configuration while a peer has a newer configuration with a
    /// different master.
    #[must_use]
    pub fn is_replaced(&self) -> bool {
        let Some((epoch, master)) = self.config else { return false };
        let mut others = self.heard.values().filter_map(|heard| heard.config);
        master == self.id && others.any(|(newer, master)| newer > epoch && master != self.id)
    }

    /// When this node last granted a lease in a heartbeat reply.
    pub(crate) fn granted(&self) -> u64 {
        self.granted
    }
}

#[cfg(test)]
mod tests {
    use kv_protocol::shard::Member;
    use kv_types::id::ClusterUid;
    use kv_types::slot::SlotSet;

    use super::*;

    #[test]
    fn a_voter_grants_in_its_own_heartbeat_only_on_request_and_under_the_same_rules() {
        let [voter, master] = [1, 2].map(|n| NodeId::from_bytes([n; 20]));
        let config =
            ShardConfig::new(ClusterUid("u".into()), 0, Epoch(7), master, Vec::new(), SlotSet::all());
        let state = |id, promised| {
            let mut state = HeartbeatState::default();
            state.publish(Standing { id, promised, renewing: false, config: Some(&config), confirmed: true });
            state
        };
        let (mut of_master, from) = (state(master, Epoch(7)), Some((Epoch(7), voter)));
        let grant = state(voter, Epoch(7)).reply(Some((Epoch(7), master)), true, None, 1000);
        of_master.on_reply(&grant, Epoch(7), 1000);
        let unasked = of_master.reply(from, true, None, 1400);
        let request = of_master.reply(from, true, None, 1600);
        assert!(
            !of_master.reply(from, false, None, 1600).requests_lease,
            "a hung master must lose its lease"
        );

        let mut of_voter = state(voter, Epoch(7));
        assert!(!of_voter.grant_on_request(&unasked, Epoch(7), 1650));
        assert!(!state(voter, Epoch(8)).grant_on_request(&request, Epoch(7), 1850));
        assert!(of_voter.grant_on_request(&request, Epoch(7), 1850));
        of_voter.set_revoked(Some((Epoch(7), 5000)));
        assert!(!of_voter.grant_on_request(&request, Epoch(7), 2100));
        assert_eq!(of_voter.granted(), 1850);
    }

    #[test]
    fn a_master_gives_up_its_lease_only_if_revocations_in_its_own_epoch_deny_it_a_majority() {
        let ids @ [master, first, second] = [1, 2, 3].map(|n| NodeId::from_bytes([n; 20]));
        let state = |id, epoch| {
            let members =
                ids.map(|id| Member { id, name: id.to_string(), parent: (id != master).then_some(master) });
            let config =
                ShardConfig::new(ClusterUid("u".into()), 0, epoch, master, members.into(), SlotSet::all());
            let mut state = HeartbeatState::default();
            state.publish(Standing {
                id,
                promised: epoch,
                renewing: false,
                config: Some(&config),
                confirmed: true,
            });
            state
        };
        let mut of_master = state(master, Epoch(7));
        let mut releases_on = |voter, epoch, is_revoked: bool| {
            let mut of_voter = state(voter, epoch);
            of_voter.set_revoked(is_revoked.then_some((epoch, 5000)));
            let reply = of_voter.reply(Some((Epoch(7), master)), true, None, 20);
            of_master.on_reply(&reply, Epoch(7), 10);
            of_master.release_on_request(&reply, Epoch(7), 30)
        };
        assert!(!releases_on(first, Epoch(7), true));
        assert!(!releases_on(second, Epoch(7), false));
        assert!(!releases_on(second, Epoch(6), true));
        assert!(releases_on(second, Epoch(7), true));
        let end = 30 + Failover::default().lease_ms;
        assert_eq!([end - 1, end].map(|now| of_master.released(now)), [Some(30), None]);

        let mut of_voter = state(second, Epoch(7));
        of_voter.set_revoked(Some((Epoch(7), 5000)));
        let reply = of_voter.reply(None, true, None, 40);
        assert!(of_master.release_on_request(&reply, Epoch(7), 50));
        let mut restarted = HeartbeatState { is_confirmed: false, ..of_master };
        assert!(!restarted.release_on_request(&reply, Epoch(7), 50));
    }

    #[test]
    fn only_a_living_voter_without_a_newer_promise_grants_and_only_to_its_master() {
        let [id, master, other] = [1, 2, 3].map(|n| NodeId::from_bytes([n; 20]));
        let config =
            ShardConfig::new(ClusterUid("u".into()), 0, Epoch(7), master, Vec::new(), SlotSet::all());
        let standing =
            Standing { id, promised: Epoch(7), renewing: false, config: Some(&config), confirmed: true };
        let (mut state, from) = (HeartbeatState::default(), Some((Epoch(7), master)));
        state.publish(standing);
        for from in [None, Some((Epoch(6), master)), Some((Epoch(8), master)), Some((Epoch(7), other))] {
            assert!(!state.reply(from, true, None, 10).granted, "{from:?}");
        }
        assert!(!state.reply(from, false, None, 10).granted);
        assert_eq!(state.granted(), 0);

        assert!(state.reply(from, true, Some(Busy::default()), 20).granted);
        assert_eq!(state.granted(), 20);
        state.stop_granting();
        assert!(!state.reply(from, true, None, 30).granted);
        state.publish(Standing { promised: Epoch(8), ..standing });
        assert!(!state.reply(from, true, None, 40).granted);
    }
}
