//! What is known about an archive.

use kv_core::backup::catalog::Manifest;
use kv_core::backup::orders::Problem;
use serde::{Deserialize, Serialize};

/// What can be restored from an archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Contents {
    /// The backups, oldest first.
    pub backups: Vec<Manifest>,
    /// Start and end of the recovery window, as Unix time in milliseconds.
    pub span: Option<(u64, u64)>,
    /// The most recent gaps in the recovery window. Times within a gap cannot be restored.
    pub gaps: Vec<(u64, u64)>,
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
