//! Collects the [`Election`] record. Times are Unix milliseconds.

use kv_plan::{Action, MASTER_UNHEALTHY, Reason};
use kv_protocol::control::NodeReport;
use kv_protocol::election::{Candidate, Cause, Election};
use kv_protocol::shard::ShardConfig;

#[derive(Clone, Debug)]
pub(super) struct Record {
    by: String,
    detected_ms: u64,
    /// When the old master was last known to be serving.
    served_ms: u64,
    cause: Option<Cause>,
    election: Option<Box<Election>>,
}

impl Record {
    pub fn new(by: String, unserved_ms: u64, now: u64) -> Self {
        Self { by, detected_ms: now, served_ms: now.saturating_sub(unserved_ms), cause: None, election: None }
    }

    pub fn on_master_serving(&mut self, now: u64) {
        if self.election.is_none() {
            self.served_ms = now;
        }
    }

    /// Records a step that is about to be executed.
    pub fn on_step<'a>(
        &mut self,
        config: &ShardConfig,
        (action, reason): (&Action, &Reason),
        reports: impl Iterator<Item = &'a NodeReport>,
        now: u64,
    ) {
        let cause = reason.cause(self.cause.is_some());
        // A master that is half alive may first have seemed unresponsive.
        let diagnosis = cause.clone().filter(|cause| cause.code == MASTER_UNHEALTHY);
        self.cause = diagnosis.or(self.cause.take()).or(cause);
        let Action::Accept { config: new, .. } = action else { return };
        let Some(cause) = self.cause.clone().filter(|_| new.master != config.master) else { return };
        self.election = Some(Box::new(Election {
            epoch: new.epoch,
            epoch_before: config.epoch,
            from: config.member(config.master).map(|old| old.name.clone()).unwrap_or_default(),
            by: self.by.clone(),
            cause,
            served_ms: self.served_ms,
            detected_ms: self.detected_ms,
            promised_ms: now,
            accepted_ms: None,
            anew: matches!(reason, Reason::FoundingAnew { .. }),
            candidates: reports.map(|report| Candidate::of(report, new.epoch)).collect(),
        }));
    }

    pub fn on_step_end(&mut self, now: u64) {
        if let Some(election) = &mut self.election {
            election.accepted_ms.get_or_insert(now);
        }
    }

    pub fn take_election(&mut self) -> Option<Box<Election>> {
        self.election.take()
    }
}
