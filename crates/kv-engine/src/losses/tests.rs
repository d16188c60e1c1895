//! Tests of reconciliation passes for shards that lose their volumes.

use kv_plan::{Diagnostics, Memory, NodeObserved, Site, Template, assess, plan_cluster};
use kv_protocol::control::NodeState;
use kv_protocol::shard::Member;
use kv_types::id::ClusterUid;

use super::*;
use crate::StatusReport;
use crate::conditions::Inputs;

/// A cluster of shards with one node each, and the annotations of its KvCluster.
struct Scene {
    spec: PlannerSpec,
    observed: Observed,
    annotations: Annotations,
    losses: Losses,
    volumes: u8,
    started: Vec<String>,
    /// The reasons of the steps in the last pass.
    reasons: Vec<String>,
}

impl Scene {
    fn new(shards: &[std::ops::Range<u16>]) -> Self {
        let mut spec = PlannerSpec { shards: 0, replicas_per_shard: 0, ..crate::testing::spec() };
        spec.rebalance.paused = true;
        let observed = Observed { uid: ClusterUid("u".into()), name: "a".into(), shards: Vec::new() };
        let (annotations, losses) = Default::default();
        let mut scene = Self {
            spec,
            observed,
            annotations,
            losses,
            volumes: 0,
            started: Vec::new(),
            reasons: Vec::new(),
        };
        for slots in shards {
            let index = scene.add();
            let NodeReport { id, name, uid, .. } = scene.report(index).clone();
            let members = vec![Member { id, name, parent: None }];
            scene.lead(ShardConfig::new(uid, index, Epoch(33), id, members, slots.clone().collect()));
        }
        scene
    }

    fn add(&mut self) -> u16 {
        let index = self.spec.shards;
        self.spec.shards += 1;
        self.observed.shards.push(ShardObserved {
            index,
            workload_nodes: Some(1),
            ..ShardObserved::default()
        });
        self.wipe(index);
        index
    }

    fn wipe(&mut self, index: u16) {
        self.volumes += 1;
        let (id, name) = (NodeId::from_bytes([self.volumes; 20]), format!("a-{index}-0"));
        self.observed.shards[usize::from(index)].nodes = vec![NodeObserved {
            report: Some(NodeReport::blank(id, name.clone(), self.observed.uid.clone(), index)),
            name,
            ordinal: 0,
            presence: Presence::Running,
            silent_ms: 0,
            address: None,
            template: Template::Current,
            site: Site::default(),
        }];
    }

    fn report(&mut self, index: u16) -> &mut NodeReport {
        self.observed.shards[usize::from(index)].nodes[0].report.as_mut().unwrap()
    }

    fn lead(&mut self, config: ShardConfig) {
        let report = self.report(config.shard);
        (report.promised, report.write_epoch, report.keys) = (config.epoch, config.epoch, 7);
        (report.state, report.data, report.config) = (NodeState::Master, DataState::Live, Some(config));
    }

    /// Runs a pass. Returns the bootstrap configurations that it would send, and the status.
    fn pass(&mut self) -> (Vec<ShardConfig>, StatusReport) {
        let mut observed = self.observed.clone();
        self.losses.observe(&self.spec, &self.annotations, &mut observed);
        let mut plan = plan_cluster(&self.spec, &observed);
        let started = self.losses.guard(&self.spec, &self.annotations, &observed, &mut plan);
        self.started.extend(started.into_iter().map(|started| started.message));
        let record = self.losses.due_record(&self.annotations, &plan, &observed.uid.0);
        self.annotations.extend(record.map(|text| (founded::ANNOTATION.to_owned(), text)));
        let problems = self.losses.problems(|_| None, |shard, _| format!("consent {shard}"));
        let diagnostics =
            Diagnostics { problems, lost_shards: self.losses.reported_shards(), ..Diagnostics::default() };
        let nodes = assess(&self.spec, &observed, &plan, &Memory::default(), &diagnostics);
        let conditions = Inputs { problems: &diagnostics.problems, ..Inputs::of(&nodes) }.while_running();
        let mut status = StatusReport { conditions, overview: nodes.overview, ..StatusReport::default() };
        self.losses.mark_nodes(&mut status.overview);
        let reason = |shard: &ShardPlan| match &shard.step {
            Step::Do(_, reason) => Some(reason.code().to_owned()),
            _ => None,
        };
        self.reasons = plan.shards.iter().filter_map(reason).collect();
        let founds = plan.shards.into_iter().filter_map(|shard| match shard.step {
            Step::Do(
                Action::Accept { config, .. },
                Reason::Founding { .. } | Reason::FoundingAnew { .. },
            ) => Some(*config),
            _ => None,
        });
        (founds.collect(), status)
    }

    fn founds(&mut self) -> Vec<String> {
        self.pass().0.iter().map(|config| format!("{}: {}", config.shard, config.slots)).collect()
    }

    fn consent(&mut self, index: u16) {
        let nodes = EmptyNodes::of(&self.pass().1.overview.shards[usize::from(index)]).unwrap();
        self.annotations.insert(consent::annotation(index), nodes.consent());
    }

    /// Simulates a new operator that starts from the annotations and this status.
    fn restart(&mut self, status: Option<StatusReport>) {
        let status = status
            .map(|status| KvClusterStatus { shards: status.overview.shards, ..KvClusterStatus::default() });
        self.losses = Losses::of(status.as_ref(), &self.annotations);
    }
}

const NONE: [&str; 0] = [];

fn two() -> Scene {
    let mut scene = Scene::new(&[0..100, 100..16384]);
    scene.pass();
    scene
}

#[test]
fn a_lost_shard_waits_and_says_what_is_gone_until_its_volume_is_back() {
    let mut scene = two();
    let volume = scene.report(1).clone();
    scene.wipe(1);
    let (founds, status) = scene.pass();
    assert_eq!(founds, []);
    let message = "shard 1 has lost its data (slots 100-16383, 7 keys when last seen): none of it is on the volumes of a-1-0. \
                The shard is unavailable until its volumes are restored, or you let it start empty: \
                `consent 1`";
    for (condition, holds) in status.conditions.iter().zip([false, true, true]) {
        assert_eq!(
            (condition.status, &*condition.reason, &*condition.message),
            (holds, "VolumesLost", message)
        );
    }
    *scene.report(1) = volume;
    assert!(!scene.pass().1.conditions[2].status && scene.started.is_empty());
}

#[test]
fn a_consent_works_once_and_only_for_its_shard() {
    let mut scene = two();
    (0..2).for_each(|index| scene.wipe(index));
    scene.restart(None);
    scene.annotations.insert(consent::annotation(0), "yes".into());
    assert_eq!(scene.founds(), NONE);
    scene.consent(1);
    assert_eq!(scene.founds(), ["1: 100-16383"], "with its own slots, and not an even share");
    let config = scene.pass().0.remove(0);
    assert!(config.epoch > Epoch(0).skip_ahead());
    scene.lead(config);
    assert_eq!(scene.founds(), NONE);
    assert_eq!(scene.started, ["has started empty, as confirmed by a user: all data lost (slots 100-16383)"]);
    scene.wipe(1);
    assert_eq!(scene.founds(), NONE, "the annotation is still there");
}

#[test]
fn an_operator_reports_the_empty_start_that_its_predecessor_made() {
    let mut scene = two();
    scene.wipe(1);
    let (_, status) = scene.pass();
    scene.consent(1);
    let config = scene.pass().0.remove(0);
    scene.lead(config);
    scene.restart(Some(status));
    scene.pass();
    assert_eq!(scene.started.len(), 1);
}

#[test]
fn the_status_of_an_earlier_release_is_a_record_too() {
    let mut scene = two();
    let (_, status) = scene.pass();
    scene.annotations.clear();
    scene.restart(Some(status));
    (0..2).for_each(|index| scene.wipe(index));
    assert_eq!(scene.founds(), NONE);
    scene.restart(None);
    assert_eq!(scene.founds(), NONE, "the record was written meanwhile");
}

#[test]
fn the_record_outlasts_a_time_without_nodes() {
    let mut scene = two();
    scene.observed.shards.iter_mut().for_each(|shard| shard.nodes.clear());
    scene.restart(None);
    scene.pass();
    scene.restart(None);
    (0..2).for_each(|index| scene.wipe(index));
    assert_eq!(scene.founds(), NONE);
}

#[test]
fn shards_whose_slots_are_not_known_start_only_together() {
    let mut scene = two();
    scene.annotations.insert(
        founded::ANNOTATION.into(),
        founded::write([(0, None), (1, None)].into(), false, [].into(), "u"),
    );
    (0..2).for_each(|index| scene.wipe(index));
    scene.restart(None);
    scene.consent(0);
    assert_eq!(scene.founds(), NONE);
    scene.consent(1);
    assert_eq!(scene.founds(), ["0: 0-8191"]);
}

#[test]
fn a_new_shard_takes_no_slots_of_a_lost_one() {
    let mut scene = two();
    (0..2).for_each(|index| scene.wipe(index));
    scene.add();
    scene.consent(0);
    let config = scene.pass().0.remove(0);
    scene.lead(config);
    assert_eq!(scene.founds(), ["2: "]);
}

#[test]
fn a_shard_that_comes_back_after_scaling_in_and_a_new_cluster_have_lost_nothing() {
    let mut scene = two();
    let config = scene.report(0).config.clone().unwrap();
    scene.lead(ShardConfig { slots: SlotSet::all(), ..config });
    scene.wipe(1);
    assert_eq!(scene.founds(), ["1: "]);

    let mut scene = two();
    scene.observed.uid = ClusterUid("another".into());
    (0..2).for_each(|index| scene.wipe(index));
    scene.restart(None);
    assert_eq!(scene.founds(), ["0: 0-8191"]);
}

#[test]
fn a_node_that_has_lost_only_its_data_files_waits_and_one_that_had_no_keys_does_not() {
    for write_epoch in [0, 33] {
        let mut scene = two();
        let report = scene.report(1);
        (report.state, report.data, report.keys) = (NodeState::Fenced, DataState::Empty, 0);
        (report.promised, report.write_epoch) = (Epoch(33).next_for(0), Epoch(write_epoch));
        assert_eq!(scene.founds(), NONE);
        let is_promoted = scene.reasons.iter().any(|reason| reason == "MasterPromoted");
        assert_eq!(is_promoted, write_epoch > 0, "{:?}", scene.reasons);
        if !is_promoted {
            scene.consent(1);
            assert_eq!(scene.founds(), ["1: 100-16383"]);
        }
    }
}

#[test]
fn a_cluster_that_is_made_again_waits_for_the_volumes_that_its_data_lack() {
    let mut scene = Scene::new(&[0..100, 100..16384]);
    let config = scene.report(0).config.clone().unwrap();
    let report = scene.report(0);
    (report.state, report.data) = (NodeState::Fenced, DataState::Restored);
    scene.observed.shards[1].nodes.clear();
    scene.pass();
    scene.lead(config);
    scene.restart(None);
    scene.wipe(1);
    assert_eq!(scene.founds(), NONE);
    scene.consent(1);
    assert_eq!(scene.founds(), ["1: 100-16383"]);
}

#[test]
fn a_new_cluster_goes_on_founding_though_its_first_shard_has_keys() {
    let mut scene = Scene::new(&[0..100, 100..16384]);
    scene.wipe(1);
    assert_eq!(scene.founds(), ["1: 100-16383"]);
}

#[test]
fn data_in_memory_is_not_waited_for() {
    let changes: [fn(&mut PlannerSpec); 2] =
        [|spec| spec.durable = false, |spec| _ = spec.config.insert("AppendOnly".into(), "no".into())];
    for change in changes {
        let mut scene = two();
        change(&mut scene.spec);
        scene.wipe(1);
        assert_eq!(scene.founds(), ["1: 100-16383"]);
    }
}

#[test]
fn a_restarted_shard_waits_for_a_missing_volume_unless_its_last_master_is_back_in_full() {
    use DataState::{Empty, Restored};
    for (data, offset, is_new_operator, waits) in [
        (Restored, 500, false, false),
        (Restored, 499, false, true),
        (Restored, 500, true, true),
        (Empty, 100, false, true),
    ] {
        let mut scene = Scene::new(std::slice::from_ref(&(0..16384)));
        scene.spec.replicas_per_shard = 1;
        let (name, report) = ("a-0-1".to_owned(), scene.report(0));
        let replica = Member { id: NodeId::from_bytes([8; 20]), name: name.clone(), parent: Some(report.id) };
        report.config.as_mut().unwrap().members.push(replica);
        report.offset = 500;
        scene.pass();

        let report = scene.report(0);
        (report.state, report.data, report.offset) = (NodeState::Fenced, data, offset);
        report.promised = Epoch(33).next_for(0);
        let blank = NodeReport::blank(NodeId::from_bytes([9; 20]), name.clone(), report.uid.clone(), 0);
        let nodes = &mut scene.observed.shards[0].nodes;
        nodes.push(NodeObserved { report: Some(blank), name, ordinal: 1, ..nodes[0].clone() });
        if is_new_operator {
            scene.restart(None);
        }
        let is_reported = scene.pass().1.conditions[2].message.contains("waiting for the volumes of a-0-1");
        assert_eq!((is_reported, scene.reasons.is_empty()), (waits, waits), "{data:?} at {offset}");
    }
}
