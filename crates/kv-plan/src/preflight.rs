//! Preflight checks for slot migration. It can be blocked by a user's pause, clients that need a single
//! server, insufficient memory, mixed releases, or a master that external clients cannot reach.

use std::collections::BTreeMap;

use kv_types::capacity::MemoryReports;
use kv_types::rebalance::{Move, SingleServerClients};

use crate::capacity::shortfall;
use crate::exposure::strands_clients;
use crate::reason::Reason;
use crate::side::Side;
use crate::view::View;

/// Slots migrate to a second shard only if there has been no cross-slot request for this long.
const ABSENT_MS: u64 = 10 * 60 * 1000;

/// Why no new migrations may start, or `None` if they may.
pub(super) fn hindrance(views: &[View<'_>], moves: &[Move], memory: &MemoryReports) -> Option<Reason> {
    let spec = views.first().map(|view| view.spec).filter(|_| !moves.is_empty())?;
    let lacks = shortfall(views, moves, memory)
        .map(|shortfall| Reason::NoRoom { shard: shortfall.shard, megabytes: shortfall.megabytes() });
    let paused = || spec.rebalance.paused.then_some(Reason::RebalancingPaused);
    lacks
        .or_else(|| single_server(views, moves))
        .or_else(paused)
        .or_else(|| of_two_releases(views))
        .or_else(|| not_exposed(views, moves))
}

/// Finds the first target master that the source's external clients could not reach.
fn not_exposed(views: &[View<'_>], moves: &[Move]) -> Option<Reason> {
    let masters: BTreeMap<_, _> =
        views.iter().filter_map(|view| Some((view.index, view.node(view.config?.master)?))).collect();
    moves.iter().find_map(|one| {
        let (from, to) = (masters.get(&one.from)?, masters.get(&one.to)?);
        strands_clients(from, to).then(|| Reason::NotExposed { node: to.node.name.clone() })
    })
}

/// Detects current client usage that would stop working once the shard gives away slots.
fn single_server(views: &[View<'_>], moves: &[Move]) -> Option<Reason> {
    let choice = views.first()?.spec.rebalance.single_server_clients;
    let sides = moves.iter().filter_map(|one| Side::find(views, one.from));
    let uses = sides.filter_map(|side| side.single_server()).next()?;
    let recent = uses.across_slots_ms.filter(|ago_ms| *ago_ms < ABSENT_MS);
    let clients = recent.filter(|_| choice == SingleServerClients::Protect);
    let database = uses.database.map(|database| Reason::OtherDatabase { database });
    database.or(clients.map(|ago_ms| Reason::SingleServerClients { ago_ms }))
}

/// Detects mixed releases, between which slots cannot migrate. Applies only to single-node, in-memory shards,
/// which may stay on an older release for a long time. Other clusters upgrade their nodes first.
fn of_two_releases(views: &[View<'_>]) -> Option<Reason> {
    let spec = views.first().map(|view| view.spec)?;
    let mut versions = views.iter().flat_map(View::answering).map(|(_, report)| &report.version);
    let first = versions.next()?;
    let differ = !spec.durable && spec.nodes_per_shard() == 1 && versions.any(|version| version != first);
    differ.then_some(Reason::ReleasesDiffer)
}
