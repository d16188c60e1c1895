//! Functions of `provider::local` that are kept for backward compatibility.

use kv_local::layout::{Layout, Settings};
use kv_local::observe_processes;

use crate::compat::sighting::Sighting;

/// Observes a cluster's nodes without supervising them.
#[must_use]
pub fn sight_processes(layout: &Layout, uid: &str, cluster: &str, settings: &Settings) -> Sighting {
    observe_processes(layout, uid, cluster, settings).into()
}
