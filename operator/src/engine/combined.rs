//! The condition `Shardable`: which prefixes clients combine while one shard has all slots, and the spec that they need on several.

use kv_core::key_groups::KeyGroups;
use kv_core::key_groups::advice::{Combination, Way, yaml};
use kv_core::plan::{Condition, ConditionKind};

/// The type of the condition.
pub(crate) const SHARDABLE: &str = "Shardable";

const KEYS_COMBINED: &str = "KeysCombined";
const PROXY_SPLITS: &str = "ProxySplitsCommands";

/// The condition; `None` if no client has combined keys. [`ConditionKind`] can get no further variant, so [`is_shardable`] tells
/// this condition by its reason. All lines of its message but the first are YAML.
pub(super) fn condition(groups: &KeyGroups, combinations: &[Combination]) -> Option<Condition> {
    let status = combinations.iter().all(|one| one.way == Way::Split);
    let (reason, summary) = match status {
        true => (
            PROXY_SPLITS,
            "clients combine keys of several slots, in ways that the proxy serves on several shards, too",
        ),
        false => (
            KEYS_COMBINED,
            "clients combine keys of several slots; on several shards they need the proxy, and this:",
        ),
    };
    let lines = yaml(groups, combinations);
    let message = format!("{summary}\n{}", lines.join("\n"));
    (!lines.is_empty()).then(|| Condition {
        kind: ConditionKind::Rebalancing,
        status,
        reason: reason.into(),
        message,
    })
}

/// Whether a condition is the one that [`condition`] makes.
pub(super) fn is_shardable(condition: &Condition) -> bool {
    [KEYS_COMBINED, PROXY_SPLITS].contains(&condition.reason.as_str())
}
