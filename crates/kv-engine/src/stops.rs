//! Keeps the [stop records](kv_protocol::stop) of masters that could not hand over their data. The records are
//! stored in an annotation for the next operator, and sent to the replicas, which can hold elections too.

use std::collections::BTreeMap;

use kv_api::annotations::{Annotations, STOPPED_MASTERS};
use kv_plan::{NodeObserved, Observed, ShardObserved};
use kv_protocol::control::NodeState;
use kv_protocol::stop::StopRecord;

use super::ClusterEngine;
use super::jobs::{Done, Job};
use super::sight::SILENT_MS;
use crate::provider::Platform;

/// Stop records by shard.
pub(super) type Stops = BTreeMap<u16, StopRecord>;

fn stored(annotations: &Annotations) -> Stops {
    annotations.get(STOPPED_MASTERS).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}

fn responsive(shard: &ShardObserved) -> impl Iterator<Item = &NodeObserved> {
    shard.nodes.iter().filter(|node| node.silent_ms < SILENT_MS)
}

/// Whether a master that is not shutting down holds the lease, so that earlier stops no longer matter.
fn has_recovered(shard: &ShardObserved) -> bool {
    let mut reports = responsive(shard).filter_map(|node| node.report.as_ref());
    reports.any(|report| report.state == NodeState::Master && report.bound && !report.leaving)
}

impl<P: Platform + 'static> ClusterEngine<P> {
    /// Collects, stores and distributes the stop records. `self.stops` then has the records for the planner.
    pub(super) fn track_stops(&mut self, observed: &Observed) {
        let annotations = self.provider.annotations();
        let stored = annotations.as_ref().map(stored).unwrap_or_default();
        let remembered = std::mem::take(&mut self.stops);
        for shard in observed.shards.iter().filter(|shard| !has_recovered(shard)) {
            let reports = shard.nodes.iter().filter_map(|node| node.report.as_ref());
            let own = reports.filter(|report| report.uid == observed.uid && report.shard == shard.index);
            let reported = own.filter_map(|report| self.sight.prober.node(report.id)?.stop_record());
            let known = [&remembered, &stored].map(|stops| stops.get(&shard.index).copied());
            if let Some(stop) = reported.chain(known.into_iter().flatten()).max() {
                self.stops.insert(shard.index, stop);
                self.send_stop(shard, stop);
            }
        }
        if let Some(annotations) = annotations.filter(|_| stored != self.stops) {
            let text = serde_json::to_string(&self.stops).ok().filter(|_| !self.stops.is_empty());
            self.start_swap(Job::StoreStops, &annotations, STOPPED_MASTERS.to_owned(), text);
        } else {
            self.reporter.failures.remove(&Job::StoreStops);
        }
    }

    /// Sends a stop record to the nodes that lack both the record and the data.
    fn send_stop(&mut self, shard: &ShardObserved, stop: StopRecord) {
        let reports = responsive(shard).filter_map(|node| node.report.as_ref());
        for report in reports.filter(|report| report.config.is_some() && !stop.is_reached_by(report)) {
            let node = self.sight.prober.node(report.id);
            let Some(node) = node.filter(|node| node.stop_record() < Some(stop)) else { continue };
            let shard = shard.index;
            self.jobs.start(Job::SendStop(report.id), async move {
                node.send_stop_record(shard, &stop).await;
                Ok(Done::Notified)
            });
        }
    }
}
