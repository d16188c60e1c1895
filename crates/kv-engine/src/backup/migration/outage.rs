//! Detects that a migration has a copy but cannot follow its source, so that the user may have to decide how it
//! continues. Performs no I/O.

use kv_api::annotations::migration::{Outage, Record};
use kv_archive::{MigrationPhase, MigrationReport};
use kv_plan::Observed;
use kv_protocol::continuity::{COPY_KEPT, copy_id, has_complete_copy, lacks_data};
use kv_protocol::control::{LinkState, NodeReport};
use kv_types::digest::digest;

use crate::backup::restore::reports;
use crate::sight::SILENT_MS;

/// The outage that follows the recorded one. It keeps its ID for as long as nothing else about it changes.
pub(super) fn next(record: &Record, report: Option<&MigrationReport>, observed: &Observed) -> Option<Outage> {
    let report = report.filter(|report| report.is_disconnected || report.phase > MigrationPhase::Connecting);
    if record.is_routed && report.is_none() {
        return record.outage.clone();
    }
    let has_source = |node: &&NodeReport| node.config.as_ref().is_some_and(|config| config.source.is_some());
    let nodes: Vec<_> = reports(observed, SILENT_MS).filter(has_source).collect();
    let mut outage = Outage::default();
    for master in &nodes {
        let Some(source) = &master.source else { continue };
        let is_connecting = master.link.as_ref().is_some_and(|link| link.state == LinkState::Connecting);
        let problem = match record.is_routed {
            true => report.filter(|report| report.is_disconnected).and_then(|report| report.problem.as_ref()),
            false => source.problem.as_ref().filter(|_| is_connecting),
        };
        let Some(problem) = problem else { continue };
        let copies = nodes.iter().filter(|node| node.shard == master.shard).map(|node| copy_id(&node.replid));
        if problem.contains(COPY_KEPT) {
            outage.replaced.extend(copies.clone());
        }
        outage.copies.extend(copies);
        outage.incomplete.extend(lacks_data(master).then_some(master.shard));
    }
    if outage.copies.is_empty() || !nodes.iter().any(|node| has_complete_copy(node)) {
        return None;
    }
    let same =
        record.outage.as_ref().filter(|known| Outage { id: String::new(), ..(*known).clone() } == outage);
    let clocks: Vec<_> = nodes.iter().map(|node| (&node.run_id, node.clock_ms)).collect();
    outage.id = same.map_or_else(|| digest(format!("{clocks:?}").as_bytes()), |known| known.id.clone());
    Some(outage)
}
