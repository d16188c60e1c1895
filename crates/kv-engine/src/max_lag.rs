//! Reports whether the nodes enforce `spec.replication.acknowledge.maxLag`. Performs no I/O.

use std::collections::BTreeMap;

use kv_plan::condition::{Condition, ConditionType};
use kv_protocol::max_lag::{MAX_LAG, MaxLagReport};

use crate::provider::list_nodes;

/// The reason while a master refuses writes.
pub(super) const EXCEEDED: &str = "MaxLagExceeded";

const NOT_ENFORCED: &str = "MaxLagNotEnforced";

/// The Durable condition as far as it depends on the bound, or `None` if the directives in `config` set no bound.
/// `reports` returns the report of each responsive node. Replicas count too, since any of them may become master.
pub(super) fn durable(
    config: &BTreeMap<String, String>,
    reports: impl FnOnce() -> Vec<(String, Option<MaxLagReport>)>,
) -> Option<Condition> {
    let limit_ms: u64 = config.get(MAX_LAG)?.parse().ok()?;
    let reports = reports();
    let nodes_where = |matches: &dyn Fn(Option<MaxLagReport>) -> bool| {
        let matching = reports.iter().filter(|(_, report)| matches(*report));
        Some(list_nodes(matching.map(|(name, _)| name.as_str()))).filter(|names| !names.is_empty())
    };
    let (reason, message) = if let Some(masters) =
        nodes_where(&|report| report.is_some_and(|it| it.refuses_writes))
    {
        let message = format!(
            "writes to {masters} are refused with NOREPLICAS, because too few replicas are within the maxLag of {limit_ms} ms: \
             bring the replicas back, or raise or remove spec.replication.acknowledge.maxLag"
        );
        (EXCEEDED, message)
    } else if let Some(nodes) = nodes_where(&|report| report.is_none()) {
        (NOT_ENFORCED, format!("the image of {nodes} is too old to enforce maxLag: update spec.image"))
    } else if let Some(nodes) = nodes_where(&|report| report.and_then(|it| it.limit_ms) != Some(limit_ms)) {
        (NOT_ENFORCED, format!("maxLag is not in effect on {nodes} yet"))
    } else if reports.is_empty() {
        (NOT_ENFORCED, "no node has confirmed that maxLag is in effect".to_owned())
    } else {
        let message = format!("a failover loses at most {limit_ms} ms of acknowledged writes");
        return Some(Condition::new(ConditionType::Durable, true, "AsSpecified", message));
    };
    Some(Condition::new(ConditionType::Durable, false, reason, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bound_is_claimed_only_while_every_responsive_node_enforces_it() {
        let node = |limit_ms, refuses_writes| Some(MaxLagReport { limit_ms, refuses_writes });
        let (enforcing, refusing) = (node(Some(500), false), node(Some(500), true));
        let cases: [(&[_], _); 6] = [
            (&[enforcing, enforcing], "true AsSpecified: a failover loses at most 500 ms"),
            (&[enforcing, None], "false MaxLagNotEnforced: the image of a-0-1 is too old"),
            (&[enforcing, node(None, false)], "false MaxLagNotEnforced: maxLag is not in effect on a-0-1"),
            (&[node(Some(900), false)], "false MaxLagNotEnforced: maxLag is not in effect on a-0-0"),
            (&[], "false MaxLagNotEnforced: no node"),
            (&[refusing, None], "false MaxLagExceeded: writes to a-0-0 are refused"),
        ];
        let config = [(MAX_LAG.to_owned(), "500".to_owned())].into();
        for (reports, expected) in cases {
            let named =
                || reports.iter().enumerate().map(|(n, report)| (format!("a-0-{n}"), *report)).collect();
            let Condition { status, reason, message, .. } = durable(&config, named).unwrap();
            let shown = format!("{status} {reason}: {message}");
            assert!(shown.starts_with(expected), "{shown}");
        }
        assert_eq!(durable(&BTreeMap::new(), || vec![("a-0-0".to_owned(), None)]), None);
    }
}
