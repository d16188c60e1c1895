//! Tests that build receipts from simulated reconciliation passes.

use kv_api::{Candidate, ReceiptKind};
use kv_plan::{NodeObserved, Presence, Site, Template, Vote, plan_cluster};
use kv_protocol::control::{DataState, Discarded, NodeState};
use kv_protocol::shard::Member;
use kv_protocol::terms::{Position, Predecessor, Term};
use kv_types::id::{ClusterUid, Epoch, NodeId};
use kv_types::policy::Acknowledge;
use kv_types::slot::SlotSet;
use serde_json::json;

use super::*;
use crate::testing::spec;

fn id(ordinal: u8) -> NodeId {
    NodeId::from_bytes([ordinal; 20])
}

fn config(epoch: u64, master: u8) -> ShardConfig {
    let member = |n: u8| {
        let parent = (n != master).then(|| id(master));
        Member { id: id(n), name: format!("a-0-{n}"), parent }
    };
    ShardConfig::new(
        ClusterUid("u".into()),
        0,
        Epoch(epoch),
        id(master),
        (0..3).map(member).collect(),
        SlotSet::all(),
    )
}

/// A healthy node in the role that the config assigns to it.
fn node(ordinal: u8, config: &ShardConfig, offset: u64) -> NodeObserved {
    let master = config.master == id(ordinal);
    let link = json!({"parent": config.master, "state": "Streaming", "silentMs": 0});
    let report = json!({
        "id": id(ordinal), "name": format!("a-0-{ordinal}"), "runId": "r", "version": "1", "uid": "u", "shard": 0,
        "promised": config.epoch, "config": config, "state": if master { "Master" } else { "Replica" },
        "link": if master { None } else { Some(link) }, "replid": "history", "offset": offset, "data": "Live",
        "writeEpoch": 1, "keys": 1, "replicas": [], "paused": false, "leaving": false, "mapDigest": "",
        "configDigest": "", "fullSyncs": 0, "partialSyncs": 0, "uptimeMs": 1, "bound": master,
    });
    NodeObserved {
        name: format!("a-0-{ordinal}"),
        ordinal: ordinal.into(),
        presence: Presence::Running,
        report: serde_json::from_value(report).unwrap(),
        silent_ms: 0,
        address: None,
        template: Template::Current,
        site: Site::default(),
    }
}

fn shard(config: &ShardConfig) -> Vec<NodeObserved> {
    (0..3).map(|ordinal| node(ordinal, config, 100)).collect()
}

fn at(ms: i64) -> Timestamp {
    Timestamp::from_millisecond(1_700_000_000_000 + ms).unwrap()
}

fn observe(receipts: &mut Receipts, nodes: &[NodeObserved], ms: i64) -> Vec<ReceiptUpdate> {
    observe_with(receipts, nodes, ms, 10, None)
}

/// A term that starts with live data at the offset 100. `before` is the config that its master had until then.
fn term(epoch: u64, master: u8, before: &ShardConfig) -> Term {
    Term {
        epoch: Epoch(epoch),
        master: format!("a-0-{master}"),
        started_ms: epoch,
        predecessor: Some(Predecessor::of(before, false)),
        is_restart: false,
        start: Position { epoch: before.epoch, offset: 100, keys: 1 },
        end: None,
    }
}

fn observe_terms(receipts: &mut Receipts, nodes: &[NodeObserved], terms: &[Term]) -> Vec<ReceiptUpdate> {
    let mut history = TermHistory::default();
    terms.iter().for_each(|term| history.begin(term.clone()));
    let observed = observed(nodes, None);
    receipts.observe(&observed, &plan_cluster(&spec(), &observed), |_| None, |_| history.clone(), at(0))
}

fn observed(nodes: &[NodeObserved], witness: Option<Vote>) -> Observed {
    let one = ShardObserved {
        workload_nodes: Some(3),
        nodes: nodes.to_vec(),
        witness,
        bound_ms: Some(0),
        ..ShardObserved::default()
    };
    Observed { uid: ClusterUid("u".into()), name: "a".into(), shards: vec![one] }
}

/// `served` is when node a-0-0 was last seen accepting writes.
fn observe_with(
    receipts: &mut Receipts,
    nodes: &[NodeObserved],
    ms: i64,
    served: i64,
    witness: Option<Vote>,
) -> Vec<ReceiptUpdate> {
    let observed = observed(nodes, witness);
    let plan = plan_cluster(&spec(), &observed);
    receipts.observe(
        &observed,
        &plan,
        |name| (name == "a-0-0").then(|| at(served)),
        |_| TermHistory::default(),
        at(ms),
    )
}

fn report(node: &mut NodeObserved) -> &mut NodeReport {
    node.report.as_mut().unwrap()
}

#[test]
fn a_lost_master_leaves_a_receipt_of_each_step_and_of_what_it_discards() {
    let mut receipts = Receipts::default();
    let mut nodes = shard(&config(1, 0));
    report(&mut nodes[0]).offset = 137;
    assert_eq!(observe(&mut receipts, &nodes, 0), []);
    nodes[0].presence = Presence::Exited;
    observe(&mut receipts, &nodes, 210);
    let promise = |node: &mut NodeObserved| {
        report(node).promised = Epoch(2);
        report(node).state = NodeState::Fenced;
    };
    nodes[1..].iter_mut().for_each(promise);
    observe(&mut receipts, &nodes, 230);
    assert_eq!(receipts.list(), []);
    nodes[1] = node(1, &config(2, 1), 120);
    report(&mut nodes[1]).bound = false;
    assert_eq!(observe(&mut receipts, &nodes, 250), [], "its lease is not there yet");
    report(&mut nodes[1]).bound = true;
    let reported = observe(&mut receipts, &nodes, 412);
    let [ReceiptUpdate::Changed(receipt)] = &reported[..] else { panic!("{reported:?}") };
    assert_eq!(receipts.list(), std::slice::from_ref(receipt));
    let candidate = |name: &str| Candidate {
        name: name.into(),
        offset: 100,
        write_epoch: 1,
        data: DataState::Live,
        promised: true,
    };
    let old = Candidate { offset: 137, promised: false, ..candidate("a-0-0") };
    let expected = Receipt {
        shard: 0,
        from: "a-0-0".into(),
        to: "a-0-1".into(),
        kind: ReceiptKind::Unplanned,
        reason: "MasterExited".into(),
        message: "the master a-0-0 has exited".into(),
        by: Proposer::Operator,
        node: None,
        epoch_before: 1,
        epoch: 2,
        last_served: Some(MicroTime(at(10))),
        detected: MicroTime(at(210)),
        promised: Some(MicroTime(at(230))),
        accepted: Some(MicroTime(at(250))),
        served: Some(MicroTime(at(412))),
        interruption: Some("402ms".into()),
        candidates: vec![old, candidate("a-0-1"), candidate("a-0-2")],
        lost: Lost::AtLeast,
        discarded_bytes: Some(37),
    };
    assert_eq!(*receipt, expected);

    nodes[0] = node(0, &config(2, 1), 120);
    assert_eq!(observe(&mut receipts, &nodes, 900), [], "it has not told yet");
    let discarded = Discarded { master: id(1), epoch: Epoch(2), bytes: Some(41) };
    report(&mut nodes[0]).discarded = Some(discarded);
    let reported = observe(&mut receipts, &nodes, 1000);
    let returned = Receipt { lost: Lost::Discarded, discarded_bytes: Some(41), ..expected };
    assert_eq!(reported, [ReceiptUpdate::Returned(returned.clone())]);
    assert_eq!(receipts.list(), [returned]);
    assert_eq!(observe(&mut receipts, &nodes, 1100), [], "it is told once");
}

#[test]
fn an_old_master_that_returns_before_the_new_one_takes_writes_is_told_once_and_afterwards() {
    let mut receipts = Receipts::default();
    observe(&mut receipts, &shard(&config(1, 0)), 0);
    let mut nodes = shard(&config(2, 1));
    report(&mut nodes[1]).bound = false;
    let discarded = Discarded { master: id(1), epoch: Epoch(2), bytes: Some(0) };
    report(&mut nodes[0]).discarded = Some(discarded);
    assert_eq!(observe(&mut receipts, &nodes, 100), []);
    report(&mut nodes[1]).bound = true;
    let reported = observe(&mut receipts, &nodes, 200);
    assert!(matches!(&reported[..], [ReceiptUpdate::Changed(_), ReceiptUpdate::Returned(_)]), "{reported:?}");
    assert_eq!(observe(&mut receipts, &nodes, 300), []);
    assert_eq!(receipts.list()[0].discarded_bytes, Some(0));
}

#[test]
fn what_a_quorum_had_is_not_said_to_be_kept_where_all_of_it_was_restored_from_files() {
    let of = |data: [DataState; 3]| {
        let mut receipts = Receipts::default();
        let quorum = |epoch: u64, master: u8| ShardConfig {
            acknowledge: Acknowledge::Quorum { copies: 2, timeout_ms: 1000 },
            ..config(epoch, master)
        };
        let mut nodes = shard(&quorum(1, 0));
        observe(&mut receipts, &nodes, 0);
        for (node, data) in nodes.iter_mut().zip(data) {
            (report(node).state, report(node).data) = (NodeState::Joining, data);
        }
        report(&mut nodes[1]).offset = 200;
        observe(&mut receipts, &nodes, 100);
        nodes.iter_mut().for_each(|node| report(node).promised = Epoch(2));
        observe(&mut receipts, &nodes, 200);
        observe(&mut receipts, &shard(&quorum(2, 1)), 300);
        let [receipt] = receipts.list() else { panic!("{:?}", receipts.list()) };
        (receipt.by, receipt.lost)
    };
    assert_eq!(of([DataState::Live; 3]), (Proposer::Operator, Lost::NoneByQuorum));
    assert_eq!(of([DataState::Restored; 3]), (Proposer::Operator, Lost::Unknown));
    // The two nodes that restarted may have had the only copies of a write.
    assert_eq!(
        of([DataState::Empty, DataState::Live, DataState::Empty]),
        (Proposer::Operator, Lost::Unknown)
    );
}

#[test]
fn a_planned_change_loses_nothing_and_one_that_lapses_leaves_no_receipt() {
    let mut receipts = Receipts::default();
    let mut nodes = shard(&config(1, 0));
    nodes[0].presence = Presence::Leaving;
    observe(&mut receipts, &nodes, 0);
    nodes[0].presence = Presence::Running;
    observe(&mut receipts, &nodes, 50);
    nodes[0].presence = Presence::Leaving;
    observe(&mut receipts, &nodes, 100);
    report(&mut nodes[0]).paused = true;
    observe(&mut receipts, &nodes, 110);
    for node in &mut nodes {
        report(node).promised = Epoch(2);
        report(node).state = NodeState::Fenced;
    }
    observe(&mut receipts, &nodes, 120);
    // The operator observes one node's vote before the other's.
    let mut between = nodes.clone();
    between[0] = node(0, &config(1, 0), 100);
    report(&mut between[0]).paused = true;
    observe(&mut receipts, &between, 121);
    let vote = Vote { epoch: Epoch(2), master: id(1) };
    observe_with(&mut receipts, &nodes, 125, 10, Some(vote));
    let reported = observe(&mut receipts, &shard(&config(2, 1)), 130);
    let [ReceiptUpdate::Changed(receipt)] = &reported[..] else { panic!("{reported:?}") };
    assert_eq!((receipt.kind, receipt.lost), (ReceiptKind::Planned, Lost::None));
    assert_eq!((receipt.reason.as_str(), &receipt.detected), ("MasterStopping", &MicroTime(at(100))));
}

#[test]
fn what_others_decided_is_told_also_by_the_next_operator_and_few_are_kept() {
    let status = json!({"shards": [{"index": 0, "epoch": 1, "master": "a-0-0", "nodes": []}]});
    let mut receipts = Receipts::of(Some(&serde_json::from_value(status).unwrap()), Record::default());
    let reported = observe(&mut receipts, &shard(&config(2, 1)), 500);
    let [ReceiptUpdate::Changed(receipt)] = &reported[..] else { panic!("{reported:?}") };
    assert_eq!((receipt.by, receipt.kind), (Proposer::Others, ReceiptKind::Unknown));
    assert_eq!((receipt.lost, receipt.promised.is_none()), (Lost::Unknown, true));
    // A stale config from a lagging node is ignored.
    assert_eq!(observe(&mut receipts, &shard(&config(1, 0)), 600), []);
    for round in 1..=6 {
        let master = u8::try_from(round % 3).unwrap();
        observe(&mut receipts, &shard(&config(16 * round + u64::from(master) + 1, master)), 700);
    }
    let status = KvClusterStatus { failovers: receipts.list().to_vec(), ..KvClusterStatus::default() };
    let epochs: Vec<_> =
        Receipts::of(Some(&status), Record::default()).list().iter().map(|receipt| receipt.epoch).collect();
    assert_eq!(epochs.len(), KEPT);
    assert!(epochs.is_sorted_by(|later, earlier| later > earlier), "{epochs:?}");
}

#[test]
fn an_election_among_the_nodes_is_told_as_the_one_that_proposed_it_saw_it() {
    let mut receipts = Receipts::default();
    observe(&mut receipts, &shard(&config(1, 0)), 0);
    let mut nodes = shard(&config(18, 1));
    let ms = |after: i64| at(after).as_millisecond();
    let candidate = json!({"name": "a-0-1", "offset": 90, "writeEpoch": 1, "data": "Live", "promised": true});
    let election = json!({
        "epoch": 18, "epochBefore": 1, "from": "a-0-0", "by": "a-0-2", "anew": false, "cause": {"planned": false, "code": "MasterSilent", "message": "it is silent"},
        "servedMs": ms(1000), "detectedMs": ms(3000), "promisedMs": ms(3020), "acceptedMs": ms(3030),
        "candidates": [candidate],
    });
    report(&mut nodes[2]).election = Some(serde_json::from_value(election).unwrap());
    report(&mut nodes[1]).serving_since_ms = Some(at(3050).as_millisecond().try_into().unwrap());
    let reported = observe(&mut receipts, &nodes, 60_000);
    let [ReceiptUpdate::Changed(receipt)] = &reported[..] else { panic!("{reported:?}") };
    let expected = Receipt {
        shard: 0,
        from: "a-0-0".into(),
        to: "a-0-1".into(),
        kind: ReceiptKind::Unplanned,
        reason: "MasterSilent".into(),
        message: "it is silent".into(),
        by: Proposer::Nodes,
        node: Some("a-0-2".into()),
        epoch_before: 1,
        epoch: 18,
        last_served: Some(MicroTime(at(1000))),
        detected: MicroTime(at(3000)),
        promised: Some(MicroTime(at(3020))),
        accepted: Some(MicroTime(at(3030))),
        served: Some(MicroTime(at(3050))),
        interruption: Some("2050ms".into()),
        candidates: vec![serde_json::from_value(candidate).unwrap()],
        lost: Lost::Unknown,
        discarded_bytes: None,
    };
    assert_eq!(*receipt, expected);
}

#[test]
fn a_shard_without_a_key_that_is_founded_again_has_lost_nothing() {
    let mut receipts = Receipts::default();
    let empty = |epoch: u64| {
        let mut nodes = shard(&config(epoch, 0));
        nodes.iter_mut().for_each(|node| report(node).keys = 0);
        nodes
    };
    observe(&mut receipts, &empty(1), 0);
    let mut stopped = empty(1);
    for node in &mut stopped {
        (report(node).state, report(node).data) = (NodeState::Joining, DataState::Empty);
    }
    observe(&mut receipts, &stopped, 100);
    assert_eq!(observe(&mut receipts, &empty(Epoch(1).next_for(0).0), 200), []);
    assert_eq!(receipts.list(), []);
}

#[test]
fn a_shard_whose_only_data_are_gone_tells_it_though_its_master_has_the_same_name() {
    let alone = |epoch: u64| {
        let mut config = config(epoch, 0);
        config.members.truncate(1);
        node(0, &config, 100)
    };
    let mut receipts = Receipts::default();
    observe(&mut receipts, &[alone(1)], 0);
    let mut blank = shard(&config(1, 0));
    for node in &mut blank {
        let report = report(node);
        (report.config, report.state, report.data) = (None, NodeState::Blank, DataState::Empty);
        (report.promised, report.write_epoch, report.link) = (Epoch(0), Epoch(0), None);
    }
    // The operator had voted for the master that is gone.
    observe_with(&mut receipts, &blank, 100, 10, Some(Vote { epoch: Epoch(1), master: id(9) }));
    let epoch = Epoch(1).next_for(0).0;
    let reported = observe_with(&mut receipts, &shard(&config(epoch, 0)), 200, 200, None);
    let [ReceiptUpdate::Restarted { .. }, ReceiptUpdate::Changed(receipt)] = &reported[..] else {
        panic!("{reported:?}")
    };
    assert_eq!(receipt.interruption.as_deref(), Some("190ms"), "the new process has the same name");
    assert_eq!((&*receipt.from, &*receipt.to, receipt.lost), ("a-0-0", "a-0-0", Lost::All));
    assert_eq!((receipt.kind, receipt.by), (ReceiptKind::Unplanned, Proposer::Operator));
    assert!(receipt.to_string().starts_with("a-0-0 is the master without its data in epoch "), "{receipt}");
    assert_eq!(observe(&mut receipts, &shard(&config(epoch + 1, 0)), 300), [], "it is told once");
}

#[test]
fn a_restarted_old_master_cannot_prove_that_nothing_was_lost() {
    for (bytes, expected) in [(0, Lost::Unknown), (41, Lost::AtLeast)] {
        let mut receipts = Receipts::default();
        observe(&mut receipts, &shard(&config(1, 0)), 0);
        let mut nodes = shard(&config(2, 1));
        report(&mut nodes[0]).run_id = "restarted".into();
        report(&mut nodes[0]).discarded =
            Some(Discarded { master: id(1), epoch: Epoch(2), bytes: Some(bytes) });
        observe(&mut receipts, &nodes, 100);
        assert_eq!(receipts.list()[0].lost, expected);
        assert_eq!(observe(&mut receipts, &nodes, 200), []);
    }
}

#[test]
fn an_election_without_a_record_proves_nothing_under_quorum() {
    let acknowledge = Acknowledge::Quorum { copies: 2, timeout_ms: 1000 };
    let mut receipts = Receipts::default();
    observe(&mut receipts, &shard(&ShardConfig { acknowledge, ..config(1, 0) }), 0);
    observe(&mut receipts, &shard(&ShardConfig { acknowledge, ..config(2, 1) }), 100);
    assert_eq!(receipts.list()[0].lost, Lost::Unknown);
}

#[test]
fn a_successor_that_the_master_never_knew_gets_records_when_it_returns() {
    let (first, renewed) = (config(1, 0), config(17, 0));
    let (successor, again) = (term(2, 1, &first), term(17, 0, &first));
    let mut receipts = Receipts::default();
    observe_terms(&mut receipts, &shard(&first), &[]);
    let mut nodes = shard(&renewed);
    nodes[1].report = None;
    assert_eq!(observe_terms(&mut receipts, &nodes, std::slice::from_ref(&again)), []);

    let terms = [successor, again];
    assert_eq!(observe_terms(&mut receipts, &nodes, &terms).len(), 2);
    assert_eq!(observe_terms(&mut receipts, &shard(&renewed), &terms), [], "they are reported once");
    let records: Vec<_> = receipts.list().iter().map(|one| (&*one.from, &*one.to, one.lost)).collect();
    assert_eq!(records, [("a-0-1", "a-0-0", Lost::Unknown), ("a-0-0", "a-0-1", Lost::Unknown)]);
}

#[test]
fn a_failover_loses_nothing_if_the_successor_has_drained_the_last_master() {
    let (first, second) = (config(17, 0), config(34, 1));
    let drained = |before| Term { predecessor: Some(Predecessor::of(before, true)), ..term(34, 1, before) };
    let outdated = config(1, 0);
    for (terms, expected) in [
        (vec![drained(&first)], Lost::None),
        (vec![term(34, 1, &first)], Lost::Unknown),
        (vec![drained(&outdated)], Lost::Unknown),
        (vec![term(19, 2, &first), drained(&first)], Lost::Unknown),
    ] {
        let mut receipts = Receipts::default();
        observe_terms(&mut receipts, &shard(&first), &[]);
        let reported = observe_terms(&mut receipts, &shard(&second), &terms);
        let [ReceiptUpdate::Changed(receipt)] = &reported[..] else { panic!("{reported:?}") };
        assert_eq!((receipt.lost, receipts.list()[0].lost), (expected, expected), "{terms:?}");
    }
}

#[test]
fn a_returned_master_reports_its_loss_unless_another_master_or_a_restart_came_between() {
    let (first, second, renewed) = (config(1, 0), config(2, 1), config(34, 1));
    let again = term(34, 1, &second);
    for (later, expected) in [
        (vec![again.clone()], Some(41)),
        (vec![Term { is_restart: true, ..again.clone() }], None),
        (vec![term(19, 2, &second), again], None),
    ] {
        let (mut receipts, mut terms) = (Receipts::default(), vec![term(2, 1, &first)]);
        observe_terms(&mut receipts, &shard(&first), &[]);
        observe_terms(&mut receipts, &shard(&second), &terms);
        terms.extend(later);
        let mut nodes = shard(&renewed);
        report(&mut nodes[0]).discarded =
            Some(Discarded { master: id(1), epoch: Epoch(34), bytes: Some(41) });
        observe_terms(&mut receipts, &nodes, &terms);
        let failover = receipts.list().iter().find(|receipt| receipt.epoch == 2).unwrap();
        assert_eq!(failover.discarded_bytes, expected, "{terms:?}");
    }
}

#[test]
fn failed_health_checks_explain_a_failover_better_than_an_earlier_lack_of_response() {
    let reason = |silent_ms| Reason::Electing {
        loss: kv_plan::Loss::Silent { master: "a-0-0".into(), silent_ms },
        candidate: "a-0-1".into(),
    };
    let (unresponsive, unhealthy) = (reason(2000), reason(0));
    let mut draft = Draft::new(unresponsive.cause(false).unwrap(), MicroTime(at(0)));
    for reason in [&unhealthy, &unresponsive] {
        draft.note(reason, reason.cause(true).unwrap(), None);
    }
    let receipt = draft.receipt(("a-0-0".into(), 1), "a-0-1".into(), &config(2, 1), None, &MicroTime(at(1)));
    assert_eq!(receipt.reason, "MasterUnhealthy");
}
