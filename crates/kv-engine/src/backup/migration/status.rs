//! Describes a migration in the cluster's status and events. Performs no I/O.

use kv_api::Writers;
use kv_api::annotations::migration::{Record, Stage};
use kv_archive::{Address, Goal, MigrationPhase, MigrationReport};
use kv_plan::condition::{Condition, ConditionType};
use kv_plan::{Change, Plan, Reason, SourceStatus, Step};
use kv_protocol::continuity::COPY_KEPT;

use super::state::{Migrating, migration_report};
use crate::backup::attendant::PollResult;
use crate::backup::restorable::BACKUP_NOT_RUNNING;
use crate::transitions::Transition;

const SOURCE_WRITTEN: &str = "SourceWritten";

const TOO_OLD: &str = "this release of kv-backup cannot migrate; update spec.image";

const UNSUPPORTED_ADVICE: &str =
    "run `source check` to list all obstacles, or set spec.source.method to Scan";

const KEPT_ADVICE: &str = "to cut over with the copied data, remove spec.source and run `source abandon`; to discard \
    it and copy the source's current data, run `source recopy`";

const LOST_ADVICE: &str =
    "if the source will not return, run `source abandon` to cut over with the copied data";

#[derive(Debug, Default)]
pub(crate) struct MigrationStatus {
    /// The SourceFenced condition.
    pub fenced: Option<Condition>,
    /// Replaces what each shard reports about its link to `kv-backup`.
    pub source: Option<SourceStatus>,
    /// Appended to the message of the Adopting condition.
    pub warnings: Vec<String>,
}

impl MigrationStatus {
    /// Also rewrites the plan's reasons, which otherwise describe only the masters' own links.
    pub(super) fn of(migrating: &Migrating, heard: &PollResult, plan: &mut Plan) -> Self {
        let (record, goal) = (&migrating.record, migrating.goal());
        let mut report = migration_report(heard).cloned().unwrap_or_default();
        let fault = match heard {
            PollResult::Fault(why) => Some(why.clone()),
            PollResult::Report(report) if report.migration.is_none() => Some(TOO_OLD.to_owned()),
            _ => None,
        };
        if record.stage >= Stage::Fenced {
            return Self { fenced: Some(fenced(record, &report, fault)), ..Self::default() };
        }
        report.problem = report.problem.or(fault);
        let name = record.source.location().to_string();
        for shard in &mut plan.shards {
            match (&mut shard.step, record.is_routed) {
                (Step::Do(_, reason) | Step::Wait(reason), true) => {
                    describe_routed(reason, &report, goal, &name)
                }
                (Step::Do(_, reason) | Step::Wait(reason), false) => describe_direct(reason, &report, goal),
                (Step::Nothing, _) => {}
            }
            if let (Step::Do(_, reason) | Step::Wait(reason), Some(_)) = (&mut shard.step, &record.outage) {
                describe_outage(reason, goal, record.is_routed);
            }
        }
        let following = report.phase >= MigrationPhase::Following;
        let source = SourceStatus {
            address: name,
            following,
            lag_bytes: report.lag_bytes,
            problem: hindrance(&report),
        };
        let unchecked =
            report.problem.filter(|_| !record.is_routed && plan.shards.iter().all(|shard| shard.follows));
        report.warnings.extend(unchecked.map(|why| format!("the source cannot be checked or fenced: {why}")));
        Self { fenced: None, source: record.is_routed.then_some(source), warnings: report.warnings }
    }
}

fn hindrance(report: &MigrationReport) -> Option<String> {
    let problem = report.problem.iter().filter(|problem| !report.obstacles.contains(problem));
    report.obstacles.iter().chain(problem).cloned().reduce(|all, next| format!("{all}; {next}"))
}

fn with_detail(name: &str, report: &MigrationReport) -> String {
    report.detail.as_ref().map_or_else(|| name.to_owned(), |detail| format!("{name} ({detail})"))
}

fn describe_routed(reason: &mut Reason, report: &MigrationReport, goal: Goal, name: &str) {
    let (of, detailed) = (name.to_owned(), with_detail(name, report));
    let is_linked = match reason {
        Reason::Agreeing(changes) | Reason::Reconfiguring(changes) => {
            for change in changes {
                if let Change::Follows { source } | Change::CutsOver { source } = change {
                    source.clone_from(&of);
                }
            }
            return;
        }
        // The masters cannot authenticate while the migrator has no stream for them.
        Reason::SourceFails { problem, .. }
            if problem.contains("cannot connect") && report.detail.is_some() =>
        {
            return;
        }
        Reason::ConnectsSource { .. } | Reason::CopiesSource { .. } | Reason::SourceFails { .. } => false,
        Reason::FollowsSourceBut { problem, .. } | Reason::CutOverFails { problem, .. }
            if problem.contains("outside the slots") =>
        {
            return;
        }
        Reason::FollowsSource { .. } | Reason::FollowsSourceBut { .. } | Reason::SourceAhead { .. } => true,
        Reason::AwaitsOtherSources { .. } | Reason::CuttingOver { .. } | Reason::CutOverFails { .. } => true,
        _ => return,
    };
    *reason = match (report.phase, hindrance(report)) {
        (phase, Some(problem)) if phase < MigrationPhase::Following => Reason::SourceFails { of, problem },
        (MigrationPhase::Copying | MigrationPhase::Comparing, _) => Reason::CopiesSource { of: detailed },
        (MigrationPhase::Connecting, _) => Reason::ConnectsSource { of },
        (_, Some(problem)) if goal == Goal::Copy => Reason::FollowsSourceBut { of, problem },
        (_, Some(problem)) => Reason::CutOverFails { of, problem },
        _ if !is_linked => Reason::ConnectsSource { of },
        _ if goal == Goal::Copy => Reason::FollowsSource { of: detailed },
        (MigrationPhase::Following, _) if report.lag_bytes > Some(1 << 20) => Reason::SourceAhead { of },
        _ => Reason::CuttingOver { of },
    };
}

fn describe_direct(reason: &mut Reason, report: &MigrationReport, goal: Goal) {
    let obstacles = (!report.obstacles.is_empty()).then(|| report.obstacles.join("; "));
    *reason = match (reason.clone(), obstacles) {
        (Reason::CopiesSource { of }, _) => Reason::CopiesSource { of: with_detail(&of, report) },
        (Reason::SourceFails { of, problem }, _)
            if (problem.contains("not supported") || problem.contains("cannot be applied"))
                && !problem.contains("spec.source.exclude")
                && !problem.contains("the databases directive") =>
        {
            Reason::SourceFails { of, problem: format!("{problem}; {UNSUPPORTED_ADVICE}") }
        }
        (Reason::FollowsSource { of }, Some(problem)) | (Reason::FollowsSourceBut { of, problem }, _) => {
            match goal {
                Goal::Copy => Reason::FollowsSourceBut { of, problem },
                _ => Reason::CutOverFails { of, problem },
            }
        }
        (Reason::FollowsSource { of }, None) if goal > Goal::Copy => Reason::AwaitsOtherSources { of },
        (reason, _) => reason,
    };
}

/// Adds the user's choices to the reason of a shard that cannot follow its source.
fn describe_outage(reason: &mut Reason, goal: Goal, is_routed: bool) {
    let (of, problem) = match &*reason {
        Reason::SourceFails { of, problem } => (of, problem),
        Reason::FollowsSourceBut { of, problem } | Reason::CutOverFails { of, problem } if is_routed => {
            (of, problem)
        }
        _ => return,
    };
    let advice = match goal {
        _ if problem.contains(COPY_KEPT) => KEPT_ADVICE,
        Goal::Copy => return,
        _ => LOST_ADVICE,
    };
    *reason = Reason::SourceFails { of: of.clone(), problem: format!("{problem}; {advice}") };
}

fn written(server: &Address) -> String {
    format!(
        "{server} has accepted writes since the cutover, and this cluster does not have them: switch or stop its clients"
    )
}

fn fenced(record: &Record, report: &MigrationReport, fault: Option<String>) -> Condition {
    const NEXT: &str = "once no client uses the source, run `source release`";
    let name = record.source.location();
    let (reason, message) = match (&record.written, fault, &report.problem) {
        (Some(server), ..) => (SOURCE_WRITTEN, written(server)),
        (_, Some(why), _) => (BACKUP_NOT_RUNNING, format!("{name} is not being watched: {why}")),
        (.., Some(why)) => ("SourceUnreachable", format!("{name} cannot be fenced or watched: {why}")),
        _ if record.source.writers == Writers::Stopped => {
            ("WatchingSource", format!("{name} still accepts writes, but has received none"))
        }
        _ if let Some(server) = &report.unpaused => {
            ("SourceUnpaused", format!("{server} is not paused, and any writes to it will not be copied"))
        }
        _ if !record.counters.iter().any(|server| server.is_final) => {
            ("FencingSource", format!("pausing writes to {name}"))
        }
        _ => ("WritesPaused", format!("writes to {name} are paused")),
    };
    Condition::new(
        ConditionType::SourceFenced,
        reason == "WritesPaused",
        reason,
        format!("{message}; {NEXT}"),
    )
}

/// The events for the transition from `before` to `record`.
pub(super) fn events(before: &Record, record: &Record) -> Vec<Transition> {
    let server = record.written.as_ref().filter(|_| before.written.is_none());
    let written = server.map(|server| Transition {
        warning: true,
        reason: SOURCE_WRITTEN.to_owned(),
        message: written(server),
    });
    let released = (record.stage == Stage::Released && before.stage != Stage::Released).then(|| {
        let warning = record.warning.as_ref().map(|warning| format!(": {warning}")).unwrap_or_default();
        let message = format!("{} is no longer fenced or watched{warning}", record.source.location());
        Transition { warning: record.warning.is_some(), reason: "SourceReleased".to_owned(), message }
    });
    written.into_iter().chain(released).collect()
}
