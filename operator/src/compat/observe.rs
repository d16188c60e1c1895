//! Backward-compatible functions that observe nodes without an engine.

use kv_engine::dialer::Dialer;
use kv_engine::{Identity, Prober, combine_reports, observe_once};
use kv_plan::Observed;

use crate::compat::sighting::Sighting;

/// Observes a cluster once, without an engine: every node is asked for a report, and has half a second to answer.
pub async fn look(identity: &Identity, sighting: &Sighting) -> Observed {
    look_by(Dialer::default(), identity, sighting).await
}

/// Like `look`, for a cluster that may have TLS.
pub async fn look_by(dialer: Dialer, identity: &Identity, sighting: &Sighting) -> Observed {
    observe_once(dialer, identity, &sighting.clone().into()).await
}

/// Combines the provider's view and the probe results into the planner's input.
#[must_use]
pub fn observe(identity: &Identity, sighting: &Sighting, prober: &Prober) -> Observed {
    combine_reports(identity, &sighting.clone().into(), prober)
}
