//! The Reconciling condition, for Flux, Helm and other tools that use kstatus. Without it, they report
//! success as soon as Ready is true, even while proxies are being replaced or the API server rejects one of
//! the cluster's objects.

use kv_api::KvClusterStatus;
use kv_api::object::Condition;
use kv_engine::STALLED;

const RECONCILING: &str = "Reconciling";

/// Adds the condition while the cluster does not match its spec, unless it is Stalled. `before` is the
/// previous status.
pub(super) fn add_reconciling(status: &mut KvClusterStatus, before: Option<&KvClusterStatus>) {
    let find = |type_: &str, value: &str| {
        status.conditions.iter().find(|one| one.type_ == type_ && one.status == value)
    };
    let cause = find("Degraded", "True").or_else(|| find("Progressing", "True"));
    let Some(cause) = cause.filter(|_| find(STALLED, "True").is_none()) else { return };
    let old = before.and_then(|before| before.conditions.iter().find(|old| old.type_ == RECONCILING));
    let last_transition_time = old.unwrap_or(cause).last_transition_time.clone();
    let condition = Condition { type_: RECONCILING.to_owned(), last_transition_time, ..cause.clone() };
    status.conditions.push(condition);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_cluster_that_serves_is_reconciling_until_it_is_as_specified() {
        for (hold, expected) in [
            (&[][..], None),
            (&["Progressing"], Some("Progressing")),
            (&["Progressing", "Degraded"], Some("Degraded")),
            (&["Degraded", STALLED], None),
        ] {
            let conditions = ["Ready", "Progressing", "Degraded", STALLED].map(|type_| {
                let status = if type_ == "Ready" || hold.contains(&type_) { "True" } else { "False" };
                json!({ "type": type_, "status": status, "reason": type_, "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z" })
            });
            let mut status = serde_json::from_value(json!({ "conditions": conditions })).unwrap();
            add_reconciling(&mut status, None);
            let added = status.conditions.iter().find(|one| one.type_ == RECONCILING && one.status == "True");
            assert_eq!(added.map(|one| one.reason.as_str()), expected, "{hold:?}");
        }
    }
}
