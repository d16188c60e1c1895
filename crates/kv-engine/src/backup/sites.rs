//! Computes the SitesInSync condition and the cross-site replication events, without I/O.

use std::time::Duration;

use kv_api::{KvClusterStatus, SITES_IN_SYNC, Sites};
use kv_archive::Problem;
use kv_plan::condition::{Condition, ConditionType};
use kv_protocol::sites::{
    Discarded, FORCE_AFTER_MS, Forced, MOST_LAG_MS, Mode, PeerObservations, PeerReport, SiteReport, SiteRole,
    Stage, Wish,
};

use super::attendant::PollResult;
use super::moment;
use crate::transitions::Transition;

const CONNECTING: &str = "Connecting";
const COPYING: &str = "Copying";
const SWITCHING_OVER: &str = "SwitchingOver";
const LINK_NOT_RUNNING: &str = "LinkNotRunning";

/// Reports normally arrive every second. The age of an older report is added to its lag.
const FRESH: Duration = Duration::from_secs(2);

/// Condition reasons that a forced promotion may resolve.
const LOSSES: [&str; 5] =
    ["PeerUnreachable", "PeerRefusesLogin", "PeerHasNoSites", "Unrelated", "PrimaryLostData"];

/// Lag buckets for the status, in seconds. Reporting the exact lag would cause constant status writes.
const STEPS: [u64; 10] = [2, MOST_LAG_MS / 1000, 10, 30, 60, 300, 900, 3600, 6 * 3600, 24 * 3600];

/// Rounds milliseconds down to one of the [`STEPS`], or to 0.
fn step(milliseconds: u64) -> u64 {
    STEPS.into_iter().rfind(|step| step * 1000 <= milliseconds).unwrap_or(0) * 1000
}

/// Like [`gist`]. Omits clock skew below the first step, and rounds the time of a resync down to the hour.
pub(super) fn gist_of_peers(peers: &PeerObservations) -> PeerObservations {
    const HOUR_MS: u64 = 3600 * 1000;
    let mut gist = peers.clone();
    gist.uncertain_merge_ms = peers.uncertain_merge_ms.map(|time_ms| time_ms - time_ms % HOUR_MS);
    gist.clock_skew_ms.retain(|_, skew| {
        *skew = skew.signum() * step(skew.unsigned_abs()).cast_signed();
        *skew != 0
    });
    gist
}

/// Reduces a report to what the condition shows. The result is stable while the sites are in sync.
pub(super) fn gist(report: &SiteReport) -> SiteReport {
    let peer = |peer: &PeerReport| PeerReport {
        lag_ms: peer.lag_ms.map(step),
        slots_to_copy: peer.slots_to_copy.next_multiple_of(1024),
        problem: peer.problem.clone(),
    };
    SiteReport {
        peers: report.peers.iter().map(|(name, one)| (name.clone(), peer(one))).collect(),
        conflicts: None,
        lag_ms: report.lag_ms.map(step),
        slots_to_copy: report.slots_to_copy.next_multiple_of(1024),
        copied_slots: 0,
        ..report.clone()
    }
}

/// The replicator's last report, which may be old.
#[derive(Default)]
pub(super) struct LastReport {
    pub report: Option<SiteReport>,
    /// How long there has been no report.
    pub age: Duration,
}

impl LastReport {
    /// The report as of now, assuming that nothing has been replicated since. `failure` says why there is no newer one.
    fn current(self, failure: Option<&str>) -> Option<SiteReport> {
        let age_ms = if self.age > FRESH { self.age.as_millis() as u64 } else { 0 };
        let mut report = self.report?;
        let lags = report.peers.values_mut().map(|peer| &mut peer.lag_ms).chain([&mut report.lag_ms]);
        lags.flatten().for_each(|lag_ms| *lag_ms = lag_ms.saturating_add(age_ms));
        if let Some(message) = failure {
            report.problem =
                Some(Problem { reason: LINK_NOT_RUNNING.to_owned(), message: message.to_owned() });
        }
        Some(gist(&report))
    }
}

/// The most recently reported state.
#[derive(Debug, Default)]
pub(super) struct InSync {
    condition: Option<Condition>,
    /// The stage in the last site report, or `None` if no report has arrived yet.
    stage: Option<Option<Stage>>,
}

impl InSync {
    /// Resumes from the previous engine's status, so that an operator restart does not change the condition.
    pub fn of(before: Option<&KvClusterStatus>) -> Self {
        let found =
            before.into_iter().flat_map(|status| &status.conditions).find(|one| one.type_ == SITES_IN_SYNC);
        Self {
            condition: found.map(|one| {
                Condition::new(
                    ConditionType::SitesInSync,
                    one.status == "True",
                    &one.reason,
                    one.message.clone(),
                )
            }),
            stage: None,
        }
    }

    /// Processes the latest result from `kv-backup`. Returns the condition and any events.
    pub fn observe(
        &mut self,
        heard: &PollResult,
        last: LastReport,
        sites: &Sites,
    ) -> (Condition, Vec<Transition>) {
        let has_reported = last.report.is_some() || self.condition.as_ref().is_some_and(|one| one.status);
        let failure = match heard {
            PollResult::Fault(why) => Some(why.as_str()),
            _ if has_reported && last.age >= Duration::from_millis(MOST_LAG_MS) => {
                Some("the cross-site replicator is not responding")
            }
            _ => None,
        };
        let report = last.current(failure);
        let report = report.as_ref();
        let not_in_sync =
            |reason, message| Condition::new(ConditionType::SitesInSync, false, reason, message);
        let mut now = match (report, failure) {
            (Some(report), _) if sites.mode == Mode::ActiveActive => judge_active(report, sites),
            (Some(report), _) => judge(report, sites),
            (None, Some(why)) => not_in_sync(LINK_NOT_RUNNING, why),
            (None, None) => (self.condition.clone())
                .unwrap_or_else(|| not_in_sync(CONNECTING, "the cross-site replicator is starting")),
        };
        let peers = if let PollResult::Report(report) = heard { report.peers.as_ref() } else { None };
        let warnings: Vec<_> = peers.into_iter().flat_map(warnings).collect();
        warnings.iter().for_each(|(_, text)| now.message = format!("{}; warning: {text}", now.message));
        let before = self.condition.replace(now.clone());
        let mut events = Vec::new();
        let mut emit = |warning, reason: &str, message| {
            events.push(Transition { warning, reason: reason.to_owned(), message })
        };
        if let Some(report) = report {
            let was = self.stage.replace(report.stage.clone());
            if let Some(stage) = report.stage.as_ref().filter(|_| was.is_some_and(|was| was != report.stage))
            {
                emit(false, "SiteRoleChanged", role(stage, sites));
            }
            // Records of lost writes are also kept in the status, so a new operator does not emit their events
            // again.
            for (reason, text) in receipts(report).chain(warnings) {
                if before.as_ref().is_none_or(|before| !before.message.contains(&text)) {
                    emit(true, reason, text);
                }
            }
        }
        let is_fault = !now.status && ![CONNECTING, COPYING, SWITCHING_OVER].contains(&now.reason.as_str());
        if before.is_none_or(|before| before.reason != now.reason) && (is_fault || now.status) {
            emit(is_fault, if is_fault { &now.reason } else { SITES_IN_SYNC }, now.message.clone());
        }
        (now, events)
    }
}

/// The problems that do not stop replication, as pairs of event reason and message.
fn warnings(peers: &PeerObservations) -> impl Iterator<Item = (&'static str, String)> {
    let evicting = peers.evicting.iter().map(|peer| {
        let text = format!(
            "{peer} evicts keys and this site does not, so a resync can leave data here that clients removed at \
             {peer} (set maxmemory-policy at all sites or at none)"
        );
        ("EvictionDiffers", text)
    });
    let purged = peers.uncertain_merge_ms.map(|hour_ms| {
        let text = format!(
            "a resync in the hour from {} may have needed tombstones that a peer had purged, so deleted keys may have \
             returned, and keys that the peer expired or evicted may be missing or incomplete (repeat important \
             deletions from the outage)",
            moment(hour_ms)
        );
        ("TombstonesPurged", text)
    });
    peers.clock_skew_ms.iter().map(|skew| ("ClockSkew", clock_skew(skew))).chain(evicting).chain(purged)
}

fn clock_skew((peer, skew_ms): (&String, &i64)) -> String {
    let (seconds, side) = (skew_ms.unsigned_abs() / 1000, if *skew_ms > 0 { "ahead of" } else { "behind" });
    format!(
        "the clock of {peer} is more than {seconds} s {side} this site's, so keys expire at different times \
         (synchronize the clocks of all hosts)"
    )
}

fn role(stage: &Stage, sites: &Sites) -> String {
    let role = match stage.role {
        SiteRole::Primary => "is the primary",
        SiteRole::Standby => "is the standby",
        SiteRole::Demoted => "has stopped accepting writes",
    };
    format!("this site ({}) {role} in site epoch {}", sites.own, stage.epoch)
}

/// Describes any writes lost in the current site epoch, as pairs of event reason and message.
fn receipts(report: &SiteReport) -> impl Iterator<Item = (&'static str, String)> {
    let stage = report.stage.as_ref();
    let discarded = report.discarded.filter(|one| stage.is_some_and(|stage| stage.epoch == one.epoch));
    let forced = stage.and_then(Stage::force).map(|forced| ("SiteForced", receipt(forced)));
    forced.into_iter().chain(discarded.map(|discarded| ("SiteDiscards", given_up(discarded))))
}

fn receipt(Forced { site, time_ms, synced_ms, partial, .. }: &Forced) -> String {
    let mut text = format!("{site} was promoted by force at {:.3}, and ", moment(*time_ms));
    text += &synced_ms
        .map_or("lacks whatever the other site wrote after the switchover".to_owned(), |time_ms| {
            format!("may lack writes after {:.3}", moment(time_ms))
        });
    if !partial.is_empty() {
        text += &format!(", and older keys of the slots {partial}");
    }
    text
}

fn given_up(Discarded { time_ms, since_ms, bytes, .. }: Discarded) -> String {
    let since = since_ms.map(|since_ms| format!(" after {:.3}", moment(since_ms))).unwrap_or_default();
    let bytes = bytes.map(|bytes| format!(" (at most {bytes} bytes of its streams)")).unwrap_or_default();
    format!(
        "this site took writes until {:.3}, and discards those{since} that the other lacks{bytes}",
        moment(time_ms)
    )
}

fn lag(lag_ms: u64) -> String {
    match STEPS.into_iter().find(|step| lag_ms < step * 1000) {
        Some(step) if lag_ms < MOST_LAG_MS => format!("by less than {step} s"),
        _ => format!("by more than {} s", lag_ms / 1000),
    }
}

fn judge(report: &SiteReport, sites: &Sites) -> Condition {
    let peer = sites.peers.first().map_or("", |peer| &peer.name);
    let stage = report.stage.as_ref();
    let is = |role| stage.is_some_and(|stage| stage.role == role);
    let is_close = report.lag_ms.is_some_and(|lag_ms| lag_ms < MOST_LAG_MS);
    let leader = if is(SiteRole::Standby) { peer } else { &sites.own };
    let theirs = report.primary_at_peer.as_deref();
    let is_forced =
        |stage: &Stage| sites.primary == sites.own && sites.force_epoch == Some(stage.next_own_epoch());
    let force_waits = stage.is_some_and(is_forced) && !is(SiteRole::Primary);
    let desired = Wish {
        site: sites.own.clone(),
        primary: sites.primary.clone(),
        force_epoch: sites.force_epoch.unwrap_or(0),
    };
    let replacement = stage
        .filter(|stage| is(SiteRole::Primary) && desired.replaces(stage))
        .map(|_| format!(
            "spec.sites.forceEpoch promotes {peer}, so this site rejects writes, unless its nodes run release 0.2.0. \
             Remove forceEpoch only if {peer} has not been promoted"
        ));
    let (holds, reason, cause) = match &report.problem {
        Some(problem) => (false, problem.reason.as_str(), Some(problem.message.clone())),
        None if stage.is_none() => {
            (false, CONNECTING, Some(format!("the cross-site replicator is waiting for site {peer}")))
        }
        None if is(SiteRole::Demoted)
            || (is_close && sites.primary != leader && theirs == Some(&sites.primary)) =>
        {
            (false, SWITCHING_OVER, Some("a site switchover is in progress".to_owned()))
        }
        None if replacement.is_some() => (false, "PrimaryReplaced", None),
        None if report.lag_ms.is_none() || (!is_close && report.slots_to_copy > 0) => {
            let left = Some(report.slots_to_copy).filter(|slots| *slots > 0);
            (
                false,
                COPYING,
                Some(left.map_or("the standby is finishing its full resync".to_owned(), |slots| {
                    format!("the standby has up to {slots} slots left to copy")
                })),
            )
        }
        None if !is_close => (false, "StandbyBehind", None),
        None if force_waits => (true, "ForceWaits", None),
        None if sites.primary != leader || theirs.is_some_and(|theirs| theirs != leader) => {
            let (here, there) = (&sites.primary, theirs.unwrap_or(leader));
            let text = format!(
                "spec.sites.primary is {here} here, and {there} at the other site: the sites will switch \
                 over once both set it to the standby"
            );
            (true, "PrimaryDiffers", Some(text))
        }
        None => (true, "InSync", None),
    };
    let force = stage.filter(|stage| {
        stage.role != SiteRole::Primary
            && (force_waits || LOSSES.contains(&reason))
            && (is(SiteRole::Demoted) || report.lag_ms.is_some())
    });
    let force = force.map(|stage| {
        if force_waits {
            let seconds = FORCE_AFTER_MS / 1000;
            return format!(
                "spec.sites.forceEpoch takes effect once {peer} has been unreachable for {seconds} s"
            );
        }
        format!(
            "if {peer} is lost, set primary: {} and forceEpoch: {} in spec.sites",
            sites.own,
            stage.next_own_epoch()
        )
    });
    let lag = report.lag_ms.map(|lag_ms| format!("the standby is lagging {}", lag(lag_ms)));
    let parts = [cause, replacement, stage.map(|stage| role(stage, sites)), lag, force];
    let parts: Vec<_> = parts.into_iter().flatten().chain(receipts(report).map(|(_, text)| text)).collect();
    Condition::new(ConditionType::SitesInSync, holds, reason, parts.join("; "))
}

/// The condition for an active-active site. It covers incoming replication only; the peers report the other
/// direction.
fn judge_active(report: &SiteReport, sites: &Sites) -> Condition {
    let unknown = PeerReport::default();
    let peers =
        || sites.peers.iter().map(|peer| (&peer.name, report.peers.get(&peer.name).unwrap_or(&unknown)));
    let problems: Vec<_> = report.problem.iter().chain(peers().flat_map(|(_, peer)| &peer.problem)).collect();
    let far =
        peers().map(|(_, peer)| peer).find(|peer| peer.lag_ms.is_none_or(|lag_ms| lag_ms >= MOST_LAG_MS));
    let reason = match (problems.first(), far) {
        (Some(problem), _) => problem.reason.as_str(),
        (None, Some(peer)) if peer.slots_to_copy > 0 => COPYING,
        (None, Some(peer)) if peer.lag_ms.is_none() => CONNECTING,
        (None, Some(_)) => "SiteBehind",
        (None, None) => "InSync",
    };
    let mut parts: Vec<_> = problems.iter().map(|problem| problem.message.clone()).collect();
    parts.dedup();
    parts.push(format!("this site ({}) is active, and {} is the primary", sites.own, sites.primary));
    parts.extend(peers().map(|(name, peer)| match (peer.lag_ms, peer.slots_to_copy) {
        (None, 0) => format!("it is waiting for {name}"),
        (None, slots) => format!("it has up to {slots} slots of {name} left to merge"),
        (Some(lag_ms), slots) if slots == 0 || lag_ms < MOST_LAG_MS => {
            format!("it is lagging behind {name} {}", lag(lag_ms))
        }
        (Some(lag_ms), slots) => {
            format!("it is lagging behind {name} {}, with up to {slots} slots left to merge", lag(lag_ms))
        }
    }));
    parts.extend(sites.peers.is_empty().then(|| "it has no peers".to_owned()));
    Condition::new(ConditionType::SitesInSync, problems.is_empty() && far.is_none(), reason, parts.join("; "))
}

#[cfg(test)]
mod tests {
    use kv_archive::Report;

    use super::*;
    use kv_api::testing;

    fn sites(primary: &str) -> Sites {
        let spec = format!(
            "sites: {{self: us, primary: {primary}, peers: [{{name: eu, address: 'eu:1', secretRef: {{name: s}}}}]}}"
        );
        testing::cluster(&spec).spec.sites.unwrap()
    }

    fn standby(lag_ms: u64) -> SiteReport {
        let stage = Some(Stage { epoch: 1, ..Stage::default() });
        gist(&SiteReport {
            stage,
            lag_ms: Some(lag_ms),
            primary_at_peer: Some("eu".into()),
            ..SiteReport::default()
        })
    }

    #[test]
    fn the_condition_has_role_lag_and_remedy() {
        assert_eq!(standby(100), standby(1900));
        let condition = judge(&standby(300), &sites("eu"));
        assert_eq!(
            condition.message,
            "this site (us) is the standby in site epoch 1; the standby is lagging by less than 2 s"
        );
        let reasons =
            [(standby(4999), "eu"), (standby(5000), "eu"), (standby(0), "us")].map(|(report, primary)| {
                let condition = judge(&report, &sites(primary));
                (condition.status, condition.reason)
            });
        assert_eq!(
            reasons,
            [(true, "InSync".into()), (false, "StandbyBehind".into()), (true, "PrimaryDiffers".into())]
        );

        let problem = Some(Problem { reason: "PeerUnreachable".into(), message: "gone".into() });
        let lost = judge(&SiteReport { problem, ..standby(45_000) }, &sites("eu"));
        assert!(
            lost.message
                .ends_with("more than 30 s; if eu is lost, set primary: us and forceEpoch: 2 in spec.sites")
        );
    }

    #[test]
    fn an_active_active_site_is_in_sync_when_it_is_close_to_all_peers() {
        let mut sites = sites("eu");
        sites.peers.push(sites.peers[0].clone());
        sites.peers[1].name = "ap".into();
        let close = PeerReport { lag_ms: Some(300), ..PeerReport::default() };
        let judged = |ap| {
            let peers = [("eu".to_owned(), close.clone()), ("ap".to_owned(), ap)].into();
            judge_active(&gist(&SiteReport { peers, ..SiteReport::default() }), &sites)
        };
        let problem = Some(Problem { reason: "PeerUnreachable".into(), message: "gone".into() });
        for (lag_ms, slots_to_copy, problem, reason, end) in [
            (
                Some(4999),
                5,
                None,
                "InSync",
                "behind eu by less than 2 s; it is lagging behind ap by less than 5 s",
            ),
            (Some(5000), 0, None, "SiteBehind", "behind ap by more than 5 s"),
            (None, 0, None, "Connecting", "it is waiting for ap"),
            (None, 5, None, "Copying", "up to 1024 slots of ap left to merge"),
            (Some(45_000), 0, problem, "PeerUnreachable", "behind ap by more than 30 s"),
        ] {
            let condition = judged(PeerReport { lag_ms, slots_to_copy, problem });
            assert_eq!((condition.status, condition.reason.as_str()), (reason == "InSync", reason));
            assert!(condition.message.ends_with(end), "{}", condition.message);
        }
    }

    #[test]
    fn a_force_that_waits_is_named() {
        let mut sites = sites("us");
        sites.force_epoch = Some(2);
        let problem = Some(Problem { reason: "PeerUnreachable".into(), message: "gone".into() });
        for (problem, reason) in [(None, "ForceWaits"), (problem, "PeerUnreachable")] {
            let condition = judge(&SiteReport { problem, ..standby(0) }, &sites);
            assert_eq!(condition.reason, reason);
            assert!(
                condition.message.ends_with("forceEpoch takes effect once eu has been unreachable for 20 s")
            );
        }
    }

    #[test]
    fn a_forced_promotion_is_told_once() {
        let forced = Some(Forced {
            site: "us".into(),
            epoch: 2,
            time_ms: 9000,
            synced_ms: Some(1500),
            ..Forced::default()
        });
        let stage = Some(Stage { epoch: 2, role: SiteRole::Primary, forced, ..Stage::default() });
        let report = SiteReport { stage, ..SiteReport::default() };
        let mut reported = InSync::default();
        let mut observe = || reported.observe(&PollResult::Nothing, aged(&report, 0), &sites("us")).1;
        let events: Vec<_> = observe().into_iter().map(|event| event.message).collect();
        assert_eq!(
            events,
            [
                "us was promoted by force at 1970-01-01T00:00:09.000Z, and may lack writes after 1970-01-01T00:00:01.500Z"
            ]
        );
        assert!(observe().is_empty());
    }

    fn aged(report: &SiteReport, seconds: u64) -> LastReport {
        LastReport { report: Some(report.clone()), age: Duration::from_secs(seconds) }
    }

    #[test]
    fn the_lag_grows_without_reports() {
        let mut active = sites("eu");
        active.mode = Mode::ActiveActive;
        let peers = [("eu".to_owned(), PeerReport { lag_ms: Some(0), ..PeerReport::default() })].into();
        for (sites, report) in
            [(sites("eu"), standby(0)), (active, SiteReport { peers, ..SiteReport::default() })]
        {
            for (seconds, reason, lag) in [
                (1, "InSync", "less than 2 s"),
                (3, "InSync", "less than 5 s"),
                (40, LINK_NOT_RUNNING, "more than 30 s"),
            ] {
                let condition =
                    InSync::default().observe(&PollResult::Nothing, aged(&report, seconds), &sites).0;
                assert_eq!((condition.status, condition.reason.as_str()), (reason == "InSync", reason));
                assert!(condition.message.ends_with(lag), "{}", condition.message);
            }
        }
    }

    #[test]
    fn a_new_operator_does_not_keep_reporting_sites_as_in_sync() {
        let mut in_sync = InSync { condition: Some(judge(&standby(0), &sites("eu"))), stage: None };
        let reasons = [1, 6, 7].map(|seconds| {
            let last = LastReport { report: None, age: Duration::from_secs(seconds) };
            in_sync.observe(&PollResult::Nothing, last, &sites("eu")).0.reason
        });
        assert_eq!(reasons, ["InSync", LINK_NOT_RUNNING, LINK_NOT_RUNNING]);
    }

    #[test]
    fn clock_skew_is_a_warning_that_is_emitted_once() {
        let mut in_sync = InSync::default();
        let mut observe = |skew_ms| {
            let peers =
                PeerObservations { clock_skew_ms: [("eu".into(), skew_ms)].into(), ..Default::default() };
            let heard = PollResult::Report(Box::new(Report {
                peers: Some(gist_of_peers(&peers)),
                ..Report::default()
            }));
            let (condition, events) = in_sync.observe(&heard, aged(&standby(0), 0), &sites("eu"));
            assert!(condition.status);
            let is_shown = condition.message.contains("the clock of eu is more than 60 s behind");
            (is_shown, events.iter().filter(|event| event.warning && event.reason == "ClockSkew").count())
        };
        assert_eq!(
            [1500, -70_000, -80_000, 0].map(&mut observe),
            [(false, 0), (true, 1), (true, 0), (false, 0)]
        );
    }

    #[test]
    fn purged_tombstones_emit_at_most_one_event_per_hour() {
        let mut in_sync = InSync::default();
        let observe = |uncertain_merge_ms| {
            let peers = Some(gist_of_peers(&PeerObservations { uncertain_merge_ms, ..Default::default() }));
            let heard = PollResult::Report(Box::new(Report { peers, ..Report::default() }));
            let (_, events) = in_sync.observe(&heard, aged(&standby(0), 0), &sites("eu"));
            events.iter().filter(|event| event.warning && event.reason == "TombstonesPurged").count()
        };
        assert_eq!([None, Some(1000), Some(9000), Some(3_601_000), None].map(observe), [0, 1, 0, 1, 0]);
    }

    #[test]
    fn a_primary_that_its_own_spec_replaces_is_not_in_sync() {
        let mut sites = sites("eu");
        sites.force_epoch = Some(2);
        let stage = Some(Stage { epoch: 1, role: SiteRole::Primary, ..Stage::default() });
        let condition =
            judge(&SiteReport { stage, primary_at_peer: Some("us".into()), ..standby(0) }, &sites);
        assert_eq!((condition.status, condition.reason.as_str()), (false, "PrimaryReplaced"));
        assert!(condition.message.contains("this site rejects writes"), "{}", condition.message);
    }
}
