//! What is known about an archive.

use std::collections::{BTreeMap, BTreeSet};

use kv_protocol::backup::catalog::Manifest;
use kv_protocol::backup::orders::Problem;
use serde::{Deserialize, Serialize};

/// The keys in [`Report::problems`](crate::Report::problems) of the problems that do not keep backups from
/// completing: old objects cannot be deleted, the log cannot be compacted, the latest recovery point is damaged, or
/// a restore would lack scratch space.
pub const RETENTION: &str = "retention";
pub const COMPACTION: &str = "compaction";
pub const VERIFICATION: &str = "verification";
pub const RESOURCES: &str = "resources";

/// Whether the problem with this key keeps writes from being archived.
#[must_use]
pub fn blocks_archiving(key: &str) -> bool {
    ![RETENTION, COMPACTION, VERIFICATION, RESOURCES].contains(&key) && !key.starts_with("backup ")
}

/// What can be restored from an archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Contents {
    /// The backups, oldest first.
    pub backups: Vec<Manifest>,
    /// Start and end of the recovery window, as Unix time in milliseconds.
    pub span: Option<(u64, u64)>,
    /// Gaps in the recovery window. Times within a gap cannot be restored.
    pub gaps: Vec<(u64, u64)>,
    /// The names of the backups that retention does not delete.
    pub kept: BTreeSet<String>,
}

/// The parts of an archive that cannot be restored, because objects are missing, damaged or encrypted with a key
/// that is gone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Damage {
    /// The affected backups, with the cause.
    pub backups: BTreeMap<String, Problem>,
    pub gaps: Vec<(u64, u64)>,
    /// The last intact recovery point, if later ones are affected.
    pub until_ms: Option<u64>,
}

impl Contents {
    /// Lists what remains of `backups` and of the log, which has `gaps` and ends at `until_ms`.
    #[must_use]
    pub fn new(backups: &[Manifest], until_ms: Option<u64>, gaps: &[(u64, u64)], damage: &Damage) -> Self {
        let intact = backups.iter().filter(|backup| !damage.backups.contains_key(&backup.name));
        let backups: Vec<_> = intact.cloned().collect();
        let from = backups.iter().map(|backup| backup.time_ms).min();
        let span = from.zip(damage.until_ms.or(until_ms).or(backups.last().map(|backup| backup.time_ms)));
        let is_inside =
            |(start, end): &(u64, u64)| span.is_some_and(|(from, until)| *end > from && *start < until);
        let mut gaps: Vec<_> = gaps.iter().chain(&damage.gaps).copied().filter(is_inside).collect();
        gaps.sort_unstable();
        gaps.dedup_by(|next, gap| {
            let overlaps = next.0 < gap.1;
            gap.1 = if overlaps { gap.1.max(next.1) } else { gap.1 };
            overlaps
        });
        Self { backups, span, gaps, kept: BTreeSet::new() }
    }
}

/// The outcome of a restore test (drill).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Drill {
    /// Start time, as Unix time in milliseconds.
    pub time_ms: u64,
    /// Why the restore test failed; `None` if it passed.
    pub problem: Option<Problem>,
    /// Start time of the last successful restore test.
    pub passed_ms: Option<u64>,
    /// Number of keys that the restore test restored.
    pub keys: u64,
}

/// A user's request, which the command line sends to `kv-backup` as `KV REQUEST json`. Requests are idempotent, and
/// are not persisted until they have been carried out, so the sender repeats them until a report shows the result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Request {
    /// Run a drill, unless one has started at or after this Unix time in milliseconds.
    Drill(u64),
    /// Exempt the backup with this name from retention. The backup need not exist yet.
    Keep(String),
    /// Undo [`Request::Keep`].
    Release(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_narrows_the_window() {
        let backup = |time_ms: u64| Manifest { name: time_ms.to_string(), time_ms, ..Manifest::default() };
        let (backups, gaps) = ([10, 20, 30].map(backup), [(12, 14), (22, 26), (45, 48)]);
        let whole = Contents::new(&backups, Some(50), &gaps, &Damage::default());
        assert_eq!((whole.span, whole.gaps), (Some((10, 50)), gaps.to_vec()));
        let lost = [("10".to_owned(), Problem::default())].into();
        let damage = Damage { backups: lost, gaps: vec![(24, 30)], until_ms: Some(40) };
        let rest = Contents::new(&backups, Some(50), &gaps, &damage);
        assert_eq!((rest.backups.len(), rest.span, rest.gaps), (2, Some((20, 40)), vec![(22, 30)]));
    }
}
