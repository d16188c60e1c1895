//! Converts the engine's status into the status of a KvCluster.

use jiff::Timestamp;
use kv_api::object::{Condition, Time};
use kv_api::{HIBERNATED, KvCluster, KvClusterStatus, State, TopologyType};
use kv_plan::{ShardStatus, ShardUsage};

use super::StatusReport;
use crate::traffic::CLIENT_ERRORS;

/// Maximum number of active slot migrations shown in the status.
const SHOWN_MOVES: usize = 10;

/// Reason of the Degraded condition if the latest spec is invalid.
pub const INVALID_SPEC: &str = "InvalidSpec";

/// Reason of the Degraded condition if the spec has fields unknown to this release.
pub const UNKNOWN_FIELDS: &str = "UnknownFields";

/// Reason of the Degraded condition if an older CRD has pruned spec fields.
pub const FIELDS_LOST: &str = "FieldsLost";

/// Condition type for a latest spec that is invalid and must be corrected.
pub const STALLED: &str = "Stalled";

/// Builds the status of a KvCluster. Unchanged conditions keep their last transition time from `before`, the
/// previous status.
#[must_use]
pub fn build_status(
    cluster: &KvCluster,
    before: Option<&KvClusterStatus>,
    update: &StatusReport,
    now: Timestamp,
) -> KvClusterStatus {
    let status = &update.overview;
    let planned = update.conditions.iter();
    let planned =
        planned.map(|new| (new.kind.as_str(), (new.status, new.reason.as_str(), new.message.clone())));
    let all = planned.chain(update.traffic.condition().map(|new| (CLIENT_ERRORS, new)));
    let mut conditions: Vec<_> =
        all.map(|(kind, new)| condition(kind, new, before, update.generation, now)).collect();
    let stalled = stalled(cluster, &conditions, before, now);
    let observed = stalled.as_ref().and_then(|stalled| stalled.observed_generation);
    conditions.extend(stalled);
    let mut shards = status.shards.clone();
    let known = before.map(|before| before.shards.as_slice()).unwrap_or_default();
    shards.iter_mut().for_each(|shard| recall(shard, known));
    let mastered = shards.iter().filter(|shard| shard.master.is_some());
    let is_hibernated = conditions.iter().any(|one| one.type_ == HIBERNATED && one.status == "True");
    KvClusterStatus {
        observed_generation: observed.or(Some(update.generation)),
        state: Some(State::of(&conditions)).filter(|state| !is_hibernated || *state != State::Progressing),
        conditions,
        ready_nodes: status.ready_nodes,
        ready: format!("{}/{}", status.ready_nodes, status.total_nodes),
        masters: status.masters.clone(),
        current_shards: u32::try_from(mastered.count()).unwrap_or(u32::MAX),
        target_shards: Some(update.shards),
        selector: None,
        topology: topology(cluster),
        image: cluster.spec.image.clone().unwrap_or_default(),
        volume_size: None,
        external: None,
        proxy: update.proxy.clone(),
        shards,
        moved: update.moved.clone(),
        moves: status.moves.iter().take(SHOWN_MOVES).map(Into::into).chain(update.moves.clone()).collect(),
        failovers: update.failovers.clone(),
    }
}

/// Fills in the last known master, slots and roles of a shard if none of its nodes has responded.
fn recall(shard: &mut ShardStatus, known: &[ShardStatus]) {
    if shard.master.is_some() || shard.nodes.iter().any(|node| node.id.is_some()) {
        return;
    }
    let Some(known) = known.iter().find(|known| known.index == shard.index) else { return };
    (shard.epoch, shard.master, shard.slots) = (known.epoch, known.master.clone(), known.slots.clone());
    shard.usage = known.usage.clone().map(|usage| ShardUsage { commands_per_second: 0, ..usage });
    for node in &mut shard.nodes {
        if let Some(known) = known.nodes.iter().find(|known| known.name == node.name) {
            (node.role, node.parent) = (known.role, known.parent.clone());
        }
    }
}

fn condition(
    kind: &str,
    (holds, reason, message): (bool, &str, String),
    before: Option<&KvClusterStatus>,
    generation: i64,
    now: Timestamp,
) -> Condition {
    let type_ = kind.to_owned();
    let status = if holds { "True" } else { "False" }.to_owned();
    let old = before.and_then(|before| before.conditions.iter().find(|old| old.type_ == type_));
    let since =
        old.filter(|old| old.status == status).map_or(Time(now), |old| old.last_transition_time.clone());
    Condition {
        type_,
        status,
        reason: reason.to_owned(),
        message,
        last_transition_time: since,
        observed_generation: Some(generation),
    }
}

/// The Stalled condition, if the latest spec needs correcting. It makes Flux, Helm and other kstatus users
/// stop waiting.
///
/// These tools read conditions only if `status.observedGeneration` matches the object's generation, so the
/// status must report the latest one. Every other condition still reports the generation that it describes.
fn stalled(
    cluster: &KvCluster,
    conditions: &[Condition],
    before: Option<&KvClusterStatus>,
    now: Timestamp,
) -> Option<Condition> {
    let stalls = |one: &Condition| [INVALID_SPEC, UNKNOWN_FIELDS, FIELDS_LOST].contains(&one.reason.as_str());
    let degraded = conditions.iter().find(|one| one.type_ == "Degraded" && stalls(one))?;
    let old = before.and_then(|before| before.conditions.iter().find(|old| old.type_ == STALLED));
    Some(Condition {
        type_: STALLED.to_owned(),
        last_transition_time: old.map_or(Time(now), |old| old.last_transition_time.clone()),
        observed_generation: cluster.metadata.generation,
        ..degraded.clone()
    })
}

fn topology(cluster: &KvCluster) -> String {
    let topology = &cluster.spec.replication.topology;
    match (topology.kind, topology.fanout) {
        (TopologyType::Tree, Some(fanout)) => format!("Tree({fanout})"),
        (kind, _) => format!("{kind:?}"),
    }
}

#[cfg(test)]
mod tests {
    use kv_plan::condition::ConditionType;

    use super::*;

    #[test]
    fn a_spec_that_cannot_be_carried_out_is_stalled_at_its_own_generation() {
        let text = "{apiVersion: kvcluster.io/v1alpha1, kind: KvCluster, metadata: {name: shop, generation: 7}, spec: {shards: 1}}";
        let cluster = kv_api::read(text).unwrap();
        let reported = |reason: &str| {
            let condition = |kind, status| kv_plan::condition::Condition {
                kind,
                status,
                reason: reason.into(),
                message: "m".into(),
            };
            let conditions =
                vec![condition(ConditionType::Ready, true), condition(ConditionType::Degraded, true)];
            let update = StatusReport { generation: 3, conditions, shards: 1, ..StatusReport::default() };
            build_status(&cluster, None, &update, Timestamp::UNIX_EPOCH)
        };
        let generations = |status: &KvClusterStatus| -> Vec<(String, Option<i64>)> {
            status.conditions.iter().map(|one| (one.type_.clone(), one.observed_generation)).collect()
        };
        let invalid = reported(INVALID_SPEC);
        assert_eq!(invalid.observed_generation, Some(7));
        let expected = [("Ready", 3), ("Degraded", 3), ("Stalled", 7)];
        assert_eq!(generations(&invalid), expected.map(|(type_, of)| (type_.to_owned(), Some(of))));
        let other = reported("ApplyFailed");
        assert_eq!((other.observed_generation, other.conditions.len()), (Some(3), 2), "it is tried again");
    }
}
