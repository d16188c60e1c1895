//! Checks twice a minute that the archive can be restored. Damage narrows the reported recovery window, and starts a
//! new backup if it affects the latest recovery point.

use std::time::Duration;

use kv_archive::{Problem, RESOURCES, VERIFICATION};
use kv_protocol::backup::catalog::{Manifest, Moment, first_needed};
use tokio::time::{Instant, sleep, timeout};

use super::Recording;
use crate::archive::inspect::{Findings, Inspector};
use crate::error::{Error, Result};
use crate::restore::scratch;

const PERIOD: Duration = Duration::from_secs(30);

/// The least time for which damage is reported. The operator polls once a second, and would miss a faster repair.
const REPORTED_FOR: Duration = Duration::from_secs(5);

/// How many objects of older backups are listed per period on average, which bounds the cost for large archives.
const OBJECTS_PER_PERIOD: usize = 5000;

struct Verifier<'a> {
    recording: &'a Recording,
    inspector: Inspector,
    /// When the backups before the newest one are inspected again.
    all_due: Instant,
    is_broken: bool,
}

/// Verifies the archive periodically, and after each backup. Never returns.
pub(super) async fn keep(recording: &Recording) {
    let mut verifier =
        Verifier { recording, inspector: Inspector::default(), all_due: Instant::now(), is_broken: false };
    loop {
        let was_broken = verifier.is_broken;
        if let Err(error) = verifier.verify().await {
            recording.state.note::<()>(VERIFICATION, Err(error));
        }
        if verifier.is_broken && !was_broken {
            sleep(REPORTED_FOR).await;
        }
        let _ = timeout(PERIOD, recording.verify_now.notified()).await;
    }
}

impl Verifier<'_> {
    async fn verify(&mut self) -> Result<()> {
        let Recording { archive, state, settings, .. } = self.recording;
        let (backups, latest) = {
            let mut shared = self.recording.shared();
            for (segment, problem) in shared.damaged_segments.drain(..) {
                self.inspector.note_damage(segment, problem);
            }
            (shared.catalog.backups.clone(), shared.catalog.latest.filter(|_| settings.has_stream))
        };
        let Some(newest) = backups.last() else {
            if self.is_broken {
                self.recording.request_repair();
            }
            return Ok(());
        };
        if !self.is_broken && Instant::now() < self.all_due {
            let findings = self.inspector.inspect(archive, std::slice::from_ref(newest), latest).await?;
            if findings.problem.is_none() {
                state.note(VERIFICATION, Ok(()));
                return Ok(());
            }
        }
        self.inspector.forget_before(first_needed(&backups));
        let findings = self.inspector.inspect(archive, &backups, latest).await?;
        self.apply(findings, newest);
        Ok(())
    }

    fn apply(&mut self, Findings { damage, deleted, problem, objects }: Findings, newest: &Manifest) {
        self.all_due = Instant::now() + PERIOD * u32::try_from(objects / OBJECTS_PER_PERIOD).unwrap_or(0);
        let mut is_current = true;
        self.recording.publish(|catalog| {
            is_current = catalog.backups.last() == Some(newest);
            catalog.backups.retain(|backup| !deleted.contains(&backup.name));
            catalog.damage = damage;
        });
        self.is_broken = problem.is_some();
        // A backup that completed in the meantime may be the repair, and is verified next.
        if self.is_broken && is_current {
            self.recording.request_repair();
        }
        let described = |Problem { reason, message }| {
            let message = format!("the archive is damaged, and a new backup will repair it: {message}");
            Err::<(), _>(Error::Described(Problem { reason, message }))
        };
        self.recording.state.note(VERIFICATION, problem.map_or(Ok(()), described));
    }
}

/// Reports if a restore of `moment` with this container's scratch space is certain to fail.
pub(super) fn check_resources(recording: &Recording, moment: &Moment) {
    let needed = moment.cuts.iter().map(|cut| cut.snapshot.bytes).max().unwrap_or(0);
    let capacity = scratch::capacity(&recording.state.settings.scratch);
    let outcome = if needed > capacity { Err(Error::ScratchTooSmall { needed, capacity }) } else { Ok(()) };
    recording.state.note(RESOURCES, outcome);
}
