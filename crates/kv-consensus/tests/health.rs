//! A replica's revocations, and how it monitors its stream. Node 0 is the master, and node 2 is under test.

// Helper functions may panic too, since any unexpected result should fail the test.
#![allow(clippy::unwrap_used)]

use kv_consensus::{Consensus, Context, HeartbeatState, LinkAction, Poll, Progress, RevokeError, Stream};
use kv_protocol::control::{FedReplica, LinkState, NodeReport, NodeState};
use kv_protocol::health::{HealthReport, ReplicationProblem, Revocation, Strain};
use kv_protocol::heartbeat::Addition;
use kv_protocol::shard::{Member, ShardConfig};
use kv_protocol::standing::Standing;
use kv_types::id::{ClusterUid, Epoch, NodeId};
use kv_types::slot::SlotSet;

fn id(n: u8) -> NodeId {
    NodeId::from_bytes([n; 20])
}

struct Replica {
    consensus: Consensus,
    heartbeats: HeartbeatState,
    config: ShardConfig,
    now: u64,
    /// When the stream last delivered bytes.
    heard: u64,
    offset: u64,
    lag_ms: u64,
}

impl Replica {
    fn with_upstream(upstream: u8) -> Self {
        let member =
            |n, parent: Option<u8>| Member { id: id(n), name: format!("a-0-{n}"), parent: parent.map(id) };
        let members = vec![member(0, None), member(1, Some(0)), member(2, Some(upstream))];
        let config = ShardConfig::new(ClusterUid("u".into()), 0, Epoch(1), id(0), members, SlotSet::all());
        let (consensus, heartbeats) = Default::default();
        Self { consensus, heartbeats, config, now: 100_000, heard: 100_000, offset: 100, lag_ms: 0 }
    }

    fn step<T>(&mut self, event: impl FnOnce(&mut Consensus, Context<'_>) -> T) -> T {
        let config = Some(&self.config);
        let standing = Standing { id: id(2), promised: Epoch(1), renewing: false, config, confirmed: true };
        let stream = Some(Stream { parent: self.consensus.upstream(standing), heard: self.heard });
        event(&mut self.consensus, Context { now: self.now, standing, stream, heartbeats: &self.heartbeats })
    }

    /// A healthy node's report, in which this replica has just acknowledged.
    fn report(&self, n: u8, offset: u64) -> NodeReport {
        NodeReport {
            config: Some(self.config.clone()),
            state: if n == 0 { NodeState::Master } else { NodeState::Replica },
            offset,
            bound: true,
            replicas: vec![FedReplica { id: Some(id(2)), offset: self.offset, ack_age_ms: 0, online: true }],
            ..NodeReport::blank(id(n), format!("a-0-{n}"), self.config.uid.clone(), 0)
        }
    }

    /// Delivers a report a quarter of a second later.
    fn poll(&mut self, report: NodeReport, replication: Option<ReplicationProblem>) -> Option<LinkAction> {
        self.poll_with(report, HealthReport { replication, ..HealthReport::default() })
    }

    fn poll_with(&mut self, report: NodeReport, health: HealthReport) -> Option<LinkAction> {
        self.now += 250;
        let (id, offset, lag_ms) = (report.id, self.offset, self.lag_ms);
        let health = Some(health);
        let poll =
            Poll { id, sent: self.now, epoch: Epoch(1), report: Ok(Box::new(report)), stop: None, health };
        self.step(|consensus, cx| {
            consensus.on_poll(cx, poll);
            let upstream = consensus.upstream(cx.standing).unwrap();
            consensus.on_progress(cx, id, Progress { upstream, link: LinkState::Streaming, offset, lag_ms })
        })
    }

    fn health(&mut self) -> HealthReport {
        self.step(|consensus, cx| consensus.health(cx))
    }

    fn revoke(&mut self) -> Result<u64, RevokeError> {
        self.step(|consensus, cx| consensus.revoke(cx, Epoch(1)).map(|()| consensus.revoked(cx).unwrap().1))
    }

    /// Delivers a heartbeat of the master a quarter of a second later.
    fn hear_offset(&mut self, announced: u64) {
        self.now += 250;
        self.hear(Addition::Offset(announced), self.now);
    }

    /// Delivers the master's response to the reply that this replica sent at the time `replied`.
    fn hear(&mut self, addition: Addition, replied: u64) {
        let config = Some(&self.config);
        self.heartbeats.publish(Standing {
            id: id(2),
            promised: Epoch(1),
            renewing: false,
            config,
            confirmed: true,
        });
        self.heartbeats.on_addition((Epoch(1), id(0)), addition, replied);
        let offset = self.offset;
        self.step(|consensus, cx| consensus.tick_health(cx, "", offset));
    }

    fn grants_lease(&mut self) -> bool {
        self.step(|consensus, cx| consensus.on_ping(cx, id(0), Epoch(1)))
    }

    fn is_bound(&mut self) -> bool {
        self.step(|consensus, cx| consensus.bound(cx).is_some())
    }
}

#[test]
fn a_replica_votes_after_a_revocation_once_the_lease_has_expired_and_it_has_all_writes() {
    let mut replica = Replica::with_upstream(0);
    assert!(replica.grants_lease());
    replica.revoke().unwrap();
    assert!(!replica.grants_lease());
    replica.now += 1500;
    replica.heard = replica.now;
    assert!(replica.is_bound(), "the master may have acknowledged writes that are still in transit");
    replica.poll(NodeReport { bound: false, ..replica.report(0, 150) }, None);
    assert!(replica.is_bound());
    replica.offset = 150;
    replica.poll(NodeReport { bound: false, ..replica.report(0, 150) }, None);
    assert!(!replica.is_bound());
}

#[test]
fn a_revocation_never_shortens_a_lease_that_was_granted() {
    let mut replica = Replica::with_upstream(0);
    assert!(replica.grants_lease());
    let granted = replica.now;
    replica.revoke().unwrap();
    replica.poll(NodeReport { bound: false, ..replica.report(0, 100) }, None);
    replica.now = granted + 1499;
    assert!(replica.is_bound());
    replica.now += 1;
    assert!(!replica.is_bound());
}

#[test]
fn a_release_frees_a_replica_that_has_all_writes_but_not_from_later_grants() {
    let mut replica = Replica::with_upstream(0);
    replica.poll(replica.report(0, 100), None);
    assert!(replica.grants_lease());
    replica.revoke().unwrap();
    replica.now += 10;
    let replied = replica.now;
    replica.hear(Addition::Release(120), replied);
    assert!(replica.is_bound());
    replica.offset = 120;
    replica.hear(Addition::Release(120), replied);
    assert!(!replica.is_bound());

    replica.now += 60_000;
    assert!(replica.grants_lease());
    replica.revoke().unwrap();
    replica.hear(Addition::Release(120), replied);
    replica.poll(NodeReport { bound: false, ..replica.report(0, 120) }, None);
    assert!(replica.is_bound());
}

#[test]
fn a_revocation_without_an_election_expires_and_each_further_one_waits_twice_as_long() {
    let mut replica = Replica::with_upstream(0);
    for backoff_ms in [10_000, 20_000, 40_000] {
        let (start, expiry) = (replica.now, replica.revoke().unwrap());
        replica.now = expiry - 1;
        assert_eq!(replica.revoke(), Ok(expiry), "a repeated request does not extend it");
        assert!(!replica.is_bound(), "the wait for the stream is bounded");
        replica.now = expiry;
        assert!(replica.grants_lease());
        replica.now = start + backoff_ms - 1;
        assert_eq!(replica.revoke(), Err(RevokeError::BackingOff));
        replica.now += 1;
        assert_eq!(replica.health().revocation, Revocation::Allowed);
    }
}

#[test]
fn a_failover_that_brought_no_relief_is_not_repeated_for_ten_minutes() {
    let mut replica = Replica::with_upstream(0);
    replica.revoke().unwrap();
    replica.config.master = id(1);
    replica.step(|consensus, cx| consensus.on_config(cx, false, None));
    replica.now += 600_000;
    assert_eq!(replica.revoke(), Err(RevokeError::BackingOff));
    replica.now += 40_000;
    assert!(replica.revoke().is_ok());
}

#[test]
fn a_replica_waits_for_a_slow_stream_as_long_as_it_keeps_arriving() {
    let mut replica = Replica::with_upstream(0);
    replica.poll(replica.report(0, 100), None);
    replica.hear_offset(130);
    replica.revoke().unwrap();
    while replica.offset < 140 {
        assert!(replica.is_bound() && !replica.grants_lease(), "at offset {}", replica.offset);
        (replica.heard, replica.offset) = (replica.now, replica.offset + 1);
        replica.hear_offset(140);
    }
    assert!(!replica.is_bound());
}

#[test]
fn a_replica_waits_again_if_an_idle_master_writes_just_before_its_lease_expires() {
    let mut replica = Replica::with_upstream(0);
    replica.poll(replica.report(0, 100), None);
    replica.hear_offset(100);
    replica.revoke().unwrap();
    (0..4).for_each(|_| replica.hear_offset(100));
    assert!(replica.health().is_drained);
    (0..3).for_each(|_| replica.hear_offset(500));
    assert!(replica.is_bound());
}

#[test]
fn a_revocation_lasts_while_another_replica_drains_and_that_replica_can_end_the_wait() {
    let revoked =
        |is_drained| HealthReport { revocation: Revocation::Active, is_drained, ..HealthReport::default() };
    let mut replica = Replica::with_upstream(0);
    replica.revoke().unwrap();
    (0..60).for_each(|_| _ = replica.poll_with(replica.report(1, 100), revoked(false)));
    assert!(!replica.grants_lease());

    let mut replica = Replica::with_upstream(0);
    replica.revoke().unwrap();
    replica.now += 1500;
    assert!(replica.is_bound());
    replica.poll_with(NodeReport { bound: false, ..replica.report(1, 900) }, revoked(true));
    assert!(!replica.is_bound());
}

#[test]
fn a_replica_that_cannot_reach_its_master_knows_from_heartbeats_whether_it_is_up_to_date() {
    let mut replica = Replica::with_upstream(0);
    replica.poll(replica.report(0, 100), None);
    replica.hear_offset(101);
    assert!(!replica.health().is_up_to_date, "it may have been behind for long");
    replica.offset = 101;
    (0..400).for_each(|_| replica.hear_offset(101));
    (0..39).for_each(|_| replica.hear_offset(102));
    assert!(replica.health().is_up_to_date);
    replica.hear_offset(102);
    assert!(!replica.health().is_up_to_date);
}

#[test]
fn a_stream_is_reconnected_if_it_delivers_nothing_while_its_upstream_is_ahead() {
    let mut replica = Replica::with_upstream(0);
    for _ in 0..40 {
        // One large value keeps the offset in place while its bytes arrive.
        replica.heard = replica.now;
        assert_eq!(replica.poll(replica.report(0, 900), None), None);
    }
    let reconnect = (1..20).find(|_| replica.poll(replica.report(0, 900), None).is_some());
    assert_eq!((reconnect, replica.health().replication), (Some(9), Some(ReplicationProblem::Stalled)));

    replica.heard = replica.now;
    replica.poll(replica.report(0, 950), None);
    assert!(replica.health().replication.is_some(), "a new connection is not progress");
    (replica.heard, replica.offset) = (replica.now, 900);
    replica.poll(replica.report(0, 990), None);
    assert_eq!(replica.health().replication, None);
}

#[test]
fn an_idle_stream_has_stalled_only_if_its_acknowledgments_keep_getting_lost() {
    let mut replica = Replica::with_upstream(0);
    let mut unheard = replica.report(0, 100);
    unheard.replicas.iter_mut().for_each(|feed| feed.ack_age_ms = 5000);
    // The replica was busy between the first two reports.
    assert_eq!(replica.poll(unheard.clone(), None), None);
    replica.now += 5000;
    assert_eq!(replica.poll(unheard.clone(), None), None);
    assert!((0..40).all(|_| replica.poll(replica.report(0, 100), None).is_none()));

    assert_eq!((0..9).find_map(|_| replica.poll(unheard.clone(), None)), Some(LinkAction::Reconnect));
}

#[test]
fn a_replica_bypasses_a_failing_relay_until_that_has_recovered_for_a_while() {
    let mut replica = Replica::with_upstream(1);
    let upstream = |replica: &mut Replica| replica.step(|consensus, cx| consensus.upstream(cx.standing));
    let stalled = Some(ReplicationProblem::Stalled);
    replica.poll(replica.report(0, 100), None);
    assert_eq!(replica.poll(replica.report(1, 100), stalled), None, "no write is missing yet");

    replica.lag_ms = 3000;
    assert_eq!(replica.poll(replica.report(1, 100), stalled), Some(LinkAction::Reattach));
    assert_eq!(upstream(&mut replica), Some(id(0)));

    replica.lag_ms = 0;
    assert!((0..200).all(|_| replica.poll(replica.report(1, 100), stalled).is_none()));
    let returned = (1..200).find(|_| replica.poll(replica.report(1, 100), None).is_some());
    assert_eq!((returned, upstream(&mut replica)), (Some(120), Some(id(1))));
}

#[test]
fn strain_is_reported_until_the_verdicts_of_proxies_have_cleared() {
    let mut node = Replica::with_upstream(0);
    let reports = [(0, 400), (1000, 700), (4900, 0), (100, 0)].map(|(later_ms, longest_ms)| {
        node.now += later_ms;
        node.heartbeats.on_strain(Strain { longest_ms, ..Strain::default() }, node.now);
        node.health().was_strained
    });
    assert_eq!(reports, [false, true, true, false]);
}
