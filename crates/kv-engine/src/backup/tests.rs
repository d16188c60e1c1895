//! Tests of backup schedules, conditions and the restore state machine.

use kv_api::testing::cluster;
use kv_api::{Restore, Stream};
use kv_archive::{Contents, Drill, KeyCounts, Origin, Report, RestoreReport};
use kv_plan::spec::PlannerSpec;
use kv_plan::{Action, Diagnostics, GroupsPlan, Memory, Step, assess, plan_cluster};
use kv_protocol::backup::catalog::Manifest;
use kv_protocol::control::{DataState, Link, NodeReport};
use kv_types::id::Epoch;
use kv_types::key_groups::{KeyGroups, protocol};
use kv_types::source::Following;
use serde_json::json;

use super::attendant::{gist, in_context, orders};
use super::*;
use crate::conditions::Inputs;
use crate::next_pass::tests::shard;

const HOUR: u64 = 3_600_000;

fn with_backups(times: &[u64]) -> Report {
    let made =
        |time_ms: &u64| Manifest { name: format!("b{time_ms}"), time_ms: *time_ms, ..Manifest::default() };
    let archive = Some(Contents { backups: times.iter().map(made).collect(), ..Contents::default() });
    Report { archive, ..Report::default() }
}

fn failing(mut report: Report, part: &str) -> Report {
    report
        .problems
        .insert(part.to_owned(), kv_archive::Problem { reason: "StoreRefuses".into(), message: "no".into() });
    report
}

#[test]
fn schedules_go_on_from_the_last_backup_and_the_last_drill() {
    let spec = cluster("backup: {store: {url: 'file:///b'}, drill: {cron: '0 4 * * *'}}").spec;
    let desired = DesiredWork { backup: spec.backup, ..DesiredWork::default() };
    let due = |report: &Report| {
        let orders = orders(&desired, report, Vec::new());
        (orders.backup_due_ms.map(|due| due / HOUR), orders.drill_due_ms.map(|due| due / HOUR))
    };
    assert_eq!(due(&with_backups(&[])), (None, None));
    let mut report = with_backups(&[HOUR, 27 * HOUR]);
    assert_eq!(due(&report), (Some(50), Some(4)));
    report.drill = Some(Drill { time_ms: 28 * HOUR, ..Drill::default() });
    assert_eq!(due(&report), (Some(50), Some(52)));
    assert_eq!(due(&with_backups(&[HOUR, 9000 * HOUR, 27 * HOUR])).0, Some(50), "a clock was ahead");
}

#[test]
fn the_passing_of_time_is_no_news() {
    let at = |now: u64| {
        let mut report = Report { lag_ms: Some(now % 1000), ..with_backups(&[1]) };
        report.archive.as_mut().unwrap().span = Some((now - 5, now));
        gist(&report)
    };
    assert_eq!(at(1010), at(9020));
}

#[test]
fn restorable_tells_of_each_fault_once() {
    let heard = |report: Report| PollResult::Report(Box::new(gist(&report)));
    let why = Some(kv_archive::Problem { reason: "Damaged".into(), message: "no".into() });
    let drilled = |problem, passed_ms| Report {
        drill: Some(Drill { problem, passed_ms, ..Drill::default() }),
        ..with_backups(&[1])
    };
    let mut restorable = Restorable::default();
    for (heard, holds, reason, events) in [
        (PollResult::Nothing, false, "NoBackupYet", &[][..]),
        (heard(with_backups(&[])), false, "NoBackupYet", &[]),
        (heard(with_backups(&[1])), true, "BackedUp", &["BackupCompleted"]),
        // `kv-backup` restarts and reads the store.
        (PollResult::Nothing, true, "BackedUp", &[]),
        (heard(Report::default()), true, "BackedUp", &[]),
        (heard(failing(with_backups(&[1]), "store")), false, "StoreRefuses", &["StoreRefuses"]),
        (heard(failing(Report::default(), "store")), false, "StoreRefuses", &[]),
        (
            heard(failing(with_backups(&[1]), "retention")),
            true,
            "BackedUp",
            &["RetentionFailed", "Restorable"],
        ),
        (
            heard(Report { lag_ms: Some(HOUR), ..with_backups(&[1]) }),
            false,
            "ArchiveBehind",
            &["ArchiveBehind"],
        ),
        (heard(Report { has_gap: true, ..with_backups(&[1]) }), false, "ArchiveBehind", &[]),
        (heard(failing(with_backups(&[]), "verification")), false, "StoreRefuses", &["StoreRefuses"]),
        (heard(with_backups(&[1])), true, "BackedUp", &["BackupCompleted", "Restorable"]),
        (heard(drilled(why, None)), false, "DrillFailed", &["DrillFailed"]),
        (heard(drilled(None, Some(2))), true, "DrillPassed", &["DrillPassed", "Restorable"]),
        (PollResult::Fault("gone".into()), false, "BackupNotRunning", &["BackupNotRunning"]),
    ] {
        let (condition, reported) = restorable.observe(&heard, Stream::Continuous);
        let reported: Vec<_> = reported.iter().map(|turn| turn.reason.as_str()).collect();
        assert_eq!(
            (condition.status, condition.reason.as_str(), reported.as_slice()),
            (holds, reason, events),
            "{heard:?}"
        );
    }
}

fn requested(fields: &str) -> Restore {
    Restore::of(&cluster(&format!("restore: {{store: {{url: 'file:///b'}}, cluster: old, {fields}}}")))
        .unwrap()
}

/// A two-node shard being restored, and its persisted record.
struct Scene {
    spec: PlannerSpec,
    observed: Observed,
    requested: Restore,
    record: Option<Record>,
    report: RestoreReport,
    /// The rest of the spec and of the report, and the other annotations.
    archiving: Archiving,
    archiver: Report,
    annotations: Annotations,
    /// The key groups of the nodes.
    groups: KeyGroups,
}

impl Scene {
    /// Starts with empty, unconfigured nodes.
    fn new() -> Self {
        let (spec, observed) = shard(2, 0);
        let origin = Some(Origin { cluster: "old/1".into(), time_ms: 5, ..Origin::default() });
        let report = RestoreReport { origin, ..RestoreReport::default() };
        let mut scene = Self {
            spec,
            observed,
            requested: requested(""),
            record: None,
            report,
            archiving: Archiving::default(),
            archiver: Report::default(),
            annotations: Annotations::new(),
            groups: KeyGroups::default(),
        };
        for node in scene.nodes() {
            (node.config, node.link, node.keys, node.write_epoch, node.data) =
                (None, None, 0, Epoch(0), DataState::Empty);
        }
        scene
    }

    /// Like [`Scene::new`], with backups and the policy `IfArchiveExists`.
    fn optional(fields: &str) -> Self {
        let object = cluster(&format!(
            "backup: {{store: {{url: 'file:///b'}}}}, restore: {{policy: IfArchiveExists}}, {fields}"
        ));
        Self { requested: Restore::of(&object).unwrap(), archiving: Archiving::of(&object), ..Self::new() }
    }

    fn heard(&self) -> PollResult {
        PollResult::Report(Box::new(Report { restore: Some(self.report.clone()), ..self.archiver.clone() }))
    }

    /// Runs a pass, and returns the Restored condition.
    fn condition(&mut self) -> Condition {
        let (restoring, _, plan) = self.pass();
        Restored::of(&restoring, &self.heard(), false, &self.observed, &plan).unwrap().condition
    }

    fn nodes(&mut self) -> impl Iterator<Item = &mut NodeReport> {
        self.observed.shards[0].nodes.iter_mut().filter_map(|node| node.report.as_mut())
    }

    /// Runs a pass as a new engine would, and stores the resulting record.
    fn pass(&mut self) -> (Restoring, PlannerSpec, Plan) {
        let archiving = Archiving { restore: Some(self.requested.clone()), ..self.archiving.clone() };
        let mut restoring =
            Restoring::of(&archiving, &self.annotations, self.record.clone(), &self.spec, &self.observed)
                .unwrap();
        restoring.served_at(("host".into(), 1), false);
        let mut groups = GroupsPlan::default();
        groups.state = Some(protocol::State::default().then(self.groups.clone(), protocol::Stage::Open));
        restoring.keep_groups(&groups);
        let mut spec = self.spec.clone();
        restoring.shape(&mut spec);
        let mut plan = plan_cluster(&spec, &self.observed);
        restoring.steer(&mut plan);
        let next = restoring.next_record(&self.heard(), &self.observed, &plan, &groups);
        self.record = next.or(self.record.take());
        (restoring, spec, plan)
    }

    /// Bootstraps the shard as planned and marks both nodes as loaded.
    fn load(&mut self) {
        let Step::Do(Action::Accept { config, .. }, _) = self.pass().2.shards.remove(0).step else {
            panic!("not founded")
        };
        self.observed = shard(2, 0).1;
        let link: Link = self.nodes().find_map(|node| node.link.clone()).unwrap();
        for node in self.nodes() {
            node.config.as_mut().unwrap().source.clone_from(&config.source);
            node.write_epoch = Epoch(0);
            if node.link.is_none() {
                node.link = Some(link.clone());
                node.source = Some(Following { lag_bytes: Some(0), ..Following::default() });
            }
        }
        self.report.keys = Some(1);
    }

    fn stage(&self) -> Option<Stage> {
        self.record.as_ref().map(|record| record.stage)
    }
}

#[test]
fn a_restore_takes_each_step_only_after_it_is_recorded() {
    let mut scene = Scene::new();
    let (restoring, _, plan) = scene.pass();
    assert!(matches!(plan.shards[0].step, Step::Wait(_)), "no shard is founded before the moment is chosen");
    assert_eq!(restoring.order("c").unwrap().1.origin, None);
    assert_eq!(scene.stage(), Some(Stage::Loading));

    scene.load();
    scene.spec.shards = 3;
    scene.nodes().last().unwrap().data = DataState::Syncing;
    scene.pass();
    assert_eq!(scene.stage(), Some(Stage::Loading), "the replica is waited for");
    scene.nodes().last().unwrap().data = DataState::Live;
    let (restoring, spec, plan) = scene.pass();
    assert!(spec.source.is_some() && spec.shards == 1);
    assert_eq!(scene.stage(), Some(Stage::Loaded));

    let heard = scene.heard();
    let nodes = assess(&spec, &scene.observed, &plan, &Memory::default(), &Diagnostics::default());
    let restored = Restored::of(&restoring, &heard, false, &scene.observed, &plan);
    let conditions = Inputs { restore: restored.as_ref(), ..Inputs::of(&nodes) }.while_running();
    assert!(!conditions[0].status && !format!("{conditions:?}").contains("spec.source"), "{conditions:?}");

    scene.requested = requested("backup: late");
    let (restoring, spec, _) = scene.pass();
    assert_eq!((spec.source, restoring.order("c").unwrap().0), (None, requested("").id()));
    assert_eq!(scene.stage(), Some(Stage::Loaded));
    scene.observed = shard(2, 0).1;
    scene.pass();
    assert_eq!(scene.stage(), Some(Stage::Finished));

    // All nodes lose their data.
    scene.observed = Scene::new().observed;
    let (restoring, spec, _) = scene.pass();
    assert_eq!((restoring.order("c"), spec.source, spec.shards), (None, None, 3));
}

#[test]
fn a_correction_is_never_cut_over_with_the_data_before_it() {
    let mut scene = Scene::new();
    scene.pass();
    scene.load();
    let before = scene.record.clone();
    scene.requested = requested("keys: ['a*']");
    let (choosing, spec, _) = scene.pass();
    assert!(choosing.phase == Phase::Choosing && spec.source.is_some());
    assert_ne!(scene.record, before);
    let (loading, ..) = scene.pass();
    assert_eq!(scene.stage(), Some(Stage::Loading), "the master still follows the old source");
    assert_ne!(loading.password("c"), choosing.password("c"));
}

#[test]
fn nodes_with_data_are_never_restored_over() {
    let mut with_config = Scene::new();
    with_config.observed = shard(2, 0).1;
    let mut with_keys = Scene::new();
    with_keys.pass();
    with_keys.nodes().last().unwrap().keys = 1;
    for mut scene in [with_config, with_keys] {
        let (restoring, spec, plan) = scene.pass();
        assert_eq!((restoring.order("c"), spec.source, scene.stage()), (None, None, Some(Stage::Refused)));
        assert!(!matches!(plan.shards[0].step, Step::Do(Action::Accept { .. }, _)));
    }
}

#[test]
fn a_cluster_that_has_lost_its_record_keeps_its_key_groups() {
    let groups: KeyGroups = serde_json::from_value(json!([{ "prefix": "rq:" }])).unwrap();
    let mut scene = Scene::new();
    scene.observed = shard(2, 0).1;
    scene.groups = groups.clone();
    scene.pass();
    scene.groups = KeyGroups::default();
    assert_eq!((scene.pass().1.key_groups.clone(), scene.stage()), (groups, Some(Stage::Refused)));
}

#[test]
fn a_cluster_without_key_groups_of_its_own_keeps_those_of_the_origin() {
    let groups: KeyGroups = serde_json::from_value(json!([{ "prefix": "rq:" }])).unwrap();
    let mut scene = Scene::new();
    scene.report.origin.as_mut().unwrap().groups = groups.clone();
    scene.pass();
    let (restoring, spec, _) = scene.pass();
    assert_eq!(
        (restoring.order("c").unwrap().1.groups, spec.key_groups.clone()),
        (groups.clone(), groups.clone())
    );
    scene.record.as_mut().unwrap().stage = Stage::Finished;
    assert_eq!(scene.pass().1.key_groups.clone(), groups);
    scene.spec = cluster("keyGroups: [{prefix: own}]").validate().unwrap();
    assert_eq!(scene.pass().1.key_groups.clone(), scene.spec.key_groups.clone());

    let own = std::mem::take(&mut scene.spec.key_groups);
    assert_eq!(scene.pass().1.key_groups, groups, "the edit was reverted before it took effect");
    (scene.spec.key_groups, scene.groups) = (own.clone(), own);
    scene.pass();
    scene.spec.key_groups = KeyGroups::default();
    assert_eq!(scene.pass().1.key_groups, KeyGroups::default());
}

fn is_founding(plan: &Plan) -> bool {
    matches!(plan.shards[0].step, Step::Do(Action::Accept { .. }, _))
}

#[test]
fn an_optional_restore_starts_empty_only_once_the_store_has_answered() {
    let mut scene = Scene::optional("");
    scene.report.origin = None;
    assert!(!is_founding(&scene.pass().2) && scene.record.is_none());
    scene.report.has_no_archive = true;
    assert!(!is_founding(&scene.pass().2), "the answer is recorded first");
    let (restoring, spec, plan) = scene.pass();
    assert!(is_founding(&plan) && spec.source.is_none() && restoring.order("c").is_none());
    let condition = scene.condition();
    assert_eq!((condition.status, condition.reason.as_str()), (true, "NoArchive"));
}

#[test]
fn an_optional_restore_keeps_the_data_that_a_cluster_has() {
    let mut running = Scene::optional("");
    running.observed = shard(2, 0).1;

    let mut starting = Scene::optional("");
    starting.observed.shards[0].nodes.iter_mut().for_each(|node| node.report = None);
    starting.pass();
    assert_eq!(starting.record, None, "the volumes may have been retained");
    starting.observed = shard(2, 0).1;

    let mut without_volumes = Scene::optional("");
    let founded = kv_api::annotations::founded::write(
        [(0, None)].into(),
        false,
        [].into(),
        &without_volumes.observed.uid.0,
    );
    without_volumes.annotations.insert(kv_api::annotations::founded::ANNOTATION.to_owned(), founded);

    let peers = "peers: [{name: eu, address: 'eu:1', secretRef: {name: s}}]";
    let standby = Scene::optional(&format!("sites: {{self: us, primary: eu, {peers}}}"));
    for mut scene in [running, starting, without_volumes, standby] {
        let condition = scene.condition();
        assert_eq!((condition.status, condition.reason.as_str()), (true, "NotNeeded"));
        assert_eq!((scene.stage(), scene.pass().0.order("c")), (Some(Stage::Refused), None));
    }
}

#[test]
fn an_optional_restore_accepts_writes_only_after_the_first_backup_has_ended() {
    for archiver in [with_backups(&[1]), failing(Report::default(), "store")] {
        let mut scene = Scene::optional("");
        scene.pass();
        scene.load();
        scene.pass();
        scene.archiver = with_backups(&[]);
        assert_eq!(scene.condition().reason, "TakingFirstBackup");
        scene.archiver = archiver;
        assert!(scene.pass().1.source.is_some(), "the result is recorded first");
        assert!(scene.pass().1.source.is_none());
    }
}

fn importing() -> Scene {
    let requested = Restore::of(&cluster("restore: {store: {url: 'file:///b'}, rdbFiles: [a, b]}")).unwrap();
    let mut scene = Scene { requested, ..Scene::new() };
    scene.report.origin = Some(Origin::of_rdb_files("first".into(), 1));
    scene
}

#[test]
fn data_from_rdb_files_that_have_changed_is_loaded_again() {
    let mut scene = importing();
    scene.pass();
    scene.load();
    let reason = kv_archive::RDB_FILE_CHANGED.to_owned();
    scene.report.problem = Some(kv_archive::Problem { reason, message: String::new() });
    let (_, first, _) = scene.pass();
    (scene.report.problem, scene.report.origin) = (None, Some(Origin::of_rdb_files("second".into(), 1)));
    assert_eq!(scene.pass().0.order("c").unwrap().1.origin, None);
    let (restoring, second, _) = scene.pass();
    assert_eq!(restoring.order("c").unwrap().1.origin, scene.report.origin);
    assert!(second.source.is_some() && second.source != first.source);
    assert_eq!(scene.stage(), Some(Stage::Loading), "the nodes still have the first version");
}

#[test]
fn an_image_that_ignores_rdb_files_restores_no_archive_instead() {
    let desired = DesiredWork { restore: importing().pass().0.order("c"), ..DesiredWork::default() };
    let of_archive = Report { restore: Some(Scene::new().report), ..Report::default() };
    let mut scene = Scene { report: in_context(of_archive, &desired, None).restore.unwrap(), ..importing() };
    let condition = scene.condition();
    assert_eq!((condition.reason.as_str(), scene.stage()), ("BackupTooOld", None));
    assert!(condition.message.contains("rdbFiles; update spec.image"), "{condition:?}");
}

#[test]
fn counts_and_warnings_reach_the_condition_and_are_told_once() {
    let mut scene = Scene::new();
    scene.report.warnings = vec!["has a successor".to_owned()];
    scene.pass();
    let chosen = scene.record.clone().unwrap();
    scene.load();
    scene.report.counts = Some(KeyCounts { restored: 0, filtered: 5, expired: 7 });
    scene.pass();
    scene.observed = shard(2, 0).1;
    scene.pass();
    let message = scene.condition().message;
    for part in
        ["0 keys restored, 5 filtered out, 7 already expired", "has a successor", "no keys were restored"]
    {
        assert!(message.contains(part), "{message}");
    }
    let finished = scene.record.unwrap();
    let reported =
        |before, record| Vec::from_iter(restored::events(before, record).into_iter().map(|one| one.reason));
    assert_eq!(reported(None, &chosen), ["Restoring", "RestoreWarning"]);
    assert_eq!(reported(Some(&chosen), &finished), ["RestoreFinished", "RestoreWarning"]);
    assert!(reported(Some(&finished), &finished).is_empty());
}

#[test]
fn an_earlier_release_that_archives_adopted_nodes_is_reported() {
    let uid = |text: &str| ClusterUid(text.to_owned());
    for (nodes, reported, warns) in [("old", None, true), ("old", Some("new"), false), ("new", None, false)] {
        let archive = Some(ArchiveOrder { uid: uid("new"), nodes_uid: uid(nodes) });
        let desired = DesiredWork { archive, ..DesiredWork::default() };
        let report = Report { archive_uid: reported.map(uid), ..with_backups(&[HOUR]) };
        assert_eq!(orders(&desired, &report, Vec::new()).archive, desired.archive);
        assert_eq!(in_context(gist(&report), &desired, None).earlier_archive.is_some(), warns);
    }
}
