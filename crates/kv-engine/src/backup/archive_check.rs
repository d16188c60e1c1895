//! Keeps a recreated cluster from starting empty while its backup store has the data. Performs no I/O.
//!
//! A new cluster is bootstrapped only after `kv-backup` has looked for an earlier archive. If that lookup fails or takes
//! too long, the cluster starts, so that an unreachable store cannot block it.

use std::time::Duration;

use kv_api::KvClusterStatus;
use kv_api::annotations::consent::ARCHIVE_HAS_DATA;
use kv_archive::ArchiveLookup;
use kv_plan::{Observed, Plan, Problem, Reason, Step};
use tokio::time::Instant;

use super::attendant::PollResult;
use super::primary_start::starts_empty;
use super::restore::reports;

const CHECKING_ARCHIVE: &str = "CheckingArchive";

/// How long the bootstrap waits for the lookup. Allows for pod scheduling and the image pull.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct ArchiveCheck {
    /// Whether the cluster has ever had a master or data.
    has_started: bool,
    /// Whether the bootstrap depends on the lookup.
    pub is_needed: bool,
    /// The archive that was found. It keeps blocking the bootstrap while the store is unreachable.
    archive: Option<String>,
    waiting_since: Option<Instant>,
}

impl ArchiveCheck {
    /// Resumes from the previous engine's status.
    pub fn of(before: Option<&KvClusterStatus>) -> Self {
        let has_started = before.iter().flat_map(|status| &status.shards).any(|shard| shard.epoch > 0);
        let was_found =
            before.iter().flat_map(|status| &status.conditions).any(|it| it.reason == ARCHIVE_HAS_DATA);
        Self { has_started, archive: was_found.then(|| "of its name".to_owned()), ..Self::default() }
    }

    /// Decides whether the lookup is needed. `applies` is false if the cluster has no backups, gets its data from
    /// elsewhere, or may start empty.
    pub fn observe(&mut self, applies: bool, observed: &Observed) {
        self.has_started |=
            reports(observed, u64::MAX).any(|report| report.config.is_some() || report.keys > 0);
        self.is_needed = applies && !self.has_started;
        if !self.is_needed {
            (self.archive, self.waiting_since) = (None, None);
        }
    }

    /// Removes the steps that would bootstrap the cluster too early. Returns why the cluster waits, if it does.
    /// `command` confirms an empty start.
    pub fn steer(
        &mut self,
        heard: &PollResult,
        plan: &mut Plan,
        command: &str,
        now: Instant,
    ) -> Option<Problem> {
        // Nodes that have not reported yet may have data, so only a bootstrap step proves that the cluster is empty.
        if !self.is_needed || (self.archive.is_none() && !plan.shards.iter().any(starts_empty)) {
            return None;
        }
        let obstacle = self.obstacle(heard, command, now)?;
        for shard in plan.shards.iter_mut().filter(|shard| starts_empty(shard)) {
            shard.step = Step::Wait(Reason::WaitingForNodes { nodes: vec!["the backup store".to_owned()] });
            shard.needs_vote = false;
        }
        Some(obstacle)
    }

    fn obstacle(&mut self, heard: &PollResult, command: &str, now: Instant) -> Option<Problem> {
        let lookup = match heard {
            // Earlier releases do not look for an archive.
            PollResult::Report(report) => report.lookup.clone().unwrap_or(ArchiveLookup::Failed),
            _ => ArchiveLookup::Pending,
        };
        let is_pending = lookup == ArchiveLookup::Pending;
        match lookup {
            ArchiveLookup::Found(archive) => self.archive = Some(archive),
            ArchiveLookup::NotFound => self.archive = None,
            ArchiveLookup::Pending | ArchiveLookup::Failed => {}
        }
        let waited = now.saturating_duration_since(*self.waiting_since.get_or_insert(now));
        let (reason, message) = match &self.archive {
            Some(archive) => {
                let message = format!(
                    "this cluster has no data and does not start, because the backup store has the archive {archive}. \
                     To restore that archive, set spec.restore.policy to IfArchiveExists. To start empty, run \
                     `{command}`"
                );
                (ARCHIVE_HAS_DATA, message)
            }
            None if is_pending && waited < TIMEOUT => (
                CHECKING_ARCHIVE,
                "checking whether the backup store has an archive of this cluster".to_owned(),
            ),
            None => return None,
        };
        Some(Problem { reason: reason.to_owned(), message })
    }
}

#[cfg(test)]
mod tests {
    use ArchiveLookup::{Failed, Found, NotFound, Pending};
    use kv_archive::Report;

    use super::*;

    #[test]
    fn only_an_archive_that_was_found_blocks_a_cluster_indefinitely() {
        let (mut check, began) = (ArchiveCheck::default(), Instant::now());
        let heard = |lookup| PollResult::Report(Box::new(Report { lookup, ..Report::default() }));
        for (seconds, heard, reason) in [
            (0, PollResult::Nothing, Some(CHECKING_ARCHIVE)),
            (1, heard(Some(Failed)), None),
            (2, heard(None), None),
            (59, PollResult::Fault("a Secret is missing".into()), Some(CHECKING_ARCHIVE)),
            (60, heard(Some(Pending)), None),
            (61, heard(Some(Found("shop/1".into()))), Some(ARCHIVE_HAS_DATA)),
            (500, heard(Some(Failed)), Some(ARCHIVE_HAS_DATA)),
            (501, PollResult::Nothing, Some(ARCHIVE_HAS_DATA)),
            (502, heard(Some(NotFound)), None),
        ] {
            let obstacle = check.obstacle(&heard, "confirm", began + Duration::from_secs(seconds));
            assert_eq!(obstacle.map(|problem| problem.reason).as_deref(), reason, "after {seconds} s");
        }
    }
}
