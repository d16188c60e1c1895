use kv_protocol::terms::{Predecessor, RECENT_TERMS};
use kv_types::id::{ClusterUid, NodeId};
use kv_types::slot::SlotSet;

use super::*;
use crate::{NodeObserved, Presence, Site, Template};

fn at(epoch: u64, offset: u64, keys: u64) -> Position {
    Position { epoch: Epoch(epoch), offset, keys }
}

fn restart(epoch: u64, epoch_before: u64, start: Position) -> Term {
    Term {
        epoch: Epoch(epoch),
        master: "a".into(),
        started_ms: 1000 + epoch,
        predecessor: (epoch_before > 0).then(|| Predecessor {
            master: "a".into(),
            epoch: Epoch(epoch_before),
            drained: false,
        }),
        is_restart: true,
        start,
        end: None,
    }
}

fn bootstrap(end: Option<Position>) -> Term {
    Term { end, ..restart(1, 0, Position::default()) }
}

fn history_of(terms: &[Term]) -> TermHistory {
    let mut history = TermHistory::default();
    terms.iter().for_each(|term| history.begin(term.clone()));
    history
}

/// The losses that the monitor finds when the master is at this position and has this history.
fn observe(monitor: &mut RestartMonitor, position: Position, terms: &[Term]) -> Vec<DataLoss> {
    let (uid, id) = (ClusterUid("u".into()), NodeId::default());
    let config = ShardConfig::new(uid.clone(), 0, position.epoch, id, Vec::new(), SlotSet::all());
    let report = NodeReport {
        config: Some(config.clone()),
        state: NodeState::Master,
        promised: position.epoch,
        write_epoch: position.epoch,
        offset: position.offset,
        keys: position.keys,
        ..NodeReport::blank(id, "a".into(), uid, 0)
    };
    let node = NodeObserved {
        name: "a".into(),
        ordinal: 0,
        presence: Presence::Running,
        report: Some(report),
        silent_ms: 0,
        address: None,
        template: Template::Current,
        site: Site::default(),
    };
    let restarts = monitor.observe(&config, &[node], &history_of(terms));
    restarts.into_iter().map(|restart| restart.loss).collect()
}

#[test]
fn nothing_lost_requires_the_end_of_the_previous_term() {
    for (end, epoch_before, start, expected) in [
        (Some(at(1, 500, 9)), 1, at(1, 500, 9), DataLoss::None),
        (Some(at(1, 500, 9)), 1, at(1, 514, 9), DataLoss::None),
        (Some(at(1, 500, 0)), 1, at(0, 0, 0), DataLoss::None),
        (Some(at(1, 500, 9)), 1, at(1, 400, 9), DataLoss::Bytes(100)),
        (Some(at(1, 500, 9)), 1, at(0, 0, 0), DataLoss::All),
        (None, 1, at(0, 0, 0), DataLoss::All),
        (None, 1, at(1, 500, 9), DataLoss::Unknown),
        (None, 1, at(1, 60, 0), DataLoss::Unknown),
        // The term of epoch 2 is missing from the history.
        (Some(at(1, 500, 9)), 2, at(1, 500, 9), DataLoss::Unknown),
        // The snapshot is from another server.
        (Some(at(1, 500, 9)), 1, at(0, 900, 9), DataLoss::Unknown),
    ] {
        let term = restart(17, epoch_before, start);
        assert_eq!(history_of(&[bootstrap(end)]).loss_at(&term), expected, "{end:?} {term:?}");
    }
}

#[test]
fn an_empty_start_outlasts_any_number_of_failovers_and_is_found_once() {
    let mut monitor = RestartMonitor::default();
    let mut history = history_of(&[bootstrap(None)]);
    assert_eq!(observe(&mut monitor, at(1, 500, 9), history.terms()), []);
    history.begin(restart(2, 1, Position::default()));
    let outdated = history.clone();
    for epoch in 3..=100 {
        history.begin(Term { is_restart: false, ..restart(epoch, epoch - 1, at(epoch - 1, 0, 1)) });
    }
    assert_eq!(history.terms().len(), RECENT_TERMS + 1);
    assert!(!history.merge(&outdated), "pruned terms do not come back");
    for expected in [&[DataLoss::All][..], &[]] {
        monitor = RestartMonitor::resume(monitor.checkpoint(), None);
        assert_eq!(observe(&mut monitor, at(100, 0, 1), history.terms()), expected);
    }
}

#[test]
fn a_second_bootstrap_is_a_loss_even_with_the_same_epoch_and_a_slow_clock() {
    let mut monitor = RestartMonitor::default();
    observe(&mut monitor, at(1, 500, 9), &[bootstrap(None)]);
    let again = [Term { started_ms: 5, ..bootstrap(None) }];
    assert_eq!(observe(&mut monitor, at(1, 60, 0), &again), [DataLoss::All]);
    assert_eq!(observe(&mut monitor, at(1, 60, 0), &again), []);
}

#[test]
fn an_older_copy_of_the_volume_does_not_pass_as_a_clean_restart() {
    let copied = at(1, 500, 9);
    let clean = [bootstrap(Some(copied)), restart(17, 1, copied)];
    let mut monitor = RestartMonitor::resume(None, Some(Epoch(1)));
    assert_eq!(observe(&mut monitor, at(17, 900, 20), &clean), [DataLoss::None]);
    let mut successor = RestartMonitor::resume(monitor.checkpoint(), None);
    let rolled_back = [bootstrap(Some(copied)), Term { started_ms: 9000, ..restart(17, 1, copied) }];
    assert_eq!(observe(&mut monitor, at(17, 560, 9), &rolled_back), [DataLoss::AtLeast(400)]);
    assert_eq!(observe(&mut successor, at(17, 560, 9), &rolled_back), [DataLoss::Unknown]);
}

#[test]
fn a_successor_knows_of_a_failover_that_no_remaining_node_has_seen() {
    let stopped = at(1, 500, 9);
    let failover = Term { is_restart: false, ..restart(2, 1, stopped) };
    let mut monitor = RestartMonitor::resume(None, Some(Epoch(1)));
    assert_eq!(observe(&mut monitor, at(2, 900, 20), &[bootstrap(None), failover]), []);
    let stored = serde_json::to_string(&monitor.checkpoint()).unwrap();
    // The status shows the epoch of the only node that still has its volume.
    let mut successor = RestartMonitor::resume(serde_json::from_str(&stored).unwrap(), Some(Epoch(1)));
    let clean = [bootstrap(Some(stopped)), restart(17, 1, stopped)];
    assert_eq!(observe(&mut successor, at(17, 560, 9), &clean), [DataLoss::Unknown]);
}

#[test]
fn a_checkpoint_of_an_earlier_release_is_readable() {
    let stored = r#"{"restart":{"epoch":1,"startedMs":1001}}"#;
    assert_eq!(serde_json::from_str::<Checkpoint>(stored).unwrap(), Checkpoint::of(&bootstrap(None)));
}

#[test]
fn files_share_their_stream_with_later_masters_only_up_to_the_first_failover() {
    let common = |between: &[Term]| {
        let terms = [&[bootstrap(None)], between, &[restart(9, 1, at(1, 200, 5))]].concat();
        history_of(&terms).common_offset()
    };
    assert_eq!(common(&[restart(2, 1, at(1, 100, 5)), restart(3, 2, at(2, 150, 5))]), Some(100));
    assert_eq!(common(&[restart(2, 1, at(1, 300, 5))]), Some(200));
    assert_eq!(common(&[restart(3, 2, at(2, 250, 5))]), None, "the term of epoch 2 is unknown");
    assert_eq!(common(&[]), None);
}
