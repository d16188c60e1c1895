//! Functions of `provider::local` that are kept for backward compatibility.

use crate::compat::sighting::Sighting;
use crate::provider::local::layout::{Layout, Settings};
use crate::provider::local::observe_processes;

/// Observes a cluster's nodes without supervising them.
#[must_use]
pub fn sight_processes(layout: &Layout, uid: &str, cluster: &str, settings: &Settings) -> Sighting {
    observe_processes(layout, uid, cluster, settings).into()
}
