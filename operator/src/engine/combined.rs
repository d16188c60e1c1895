//! The `Shardable` condition. It reports which key prefixes clients use together on a single-shard cluster,
//! and the spec that they would need with several shards.

use kv_core::key_groups::KeyGroups;
use kv_core::key_groups::advice::{Combination, Way, yaml};
use kv_core::plan::{Condition, ConditionKind};

/// The type of the condition.
pub(crate) const SHARDABLE: &str = "Shardable";

const KEYS_COMBINED: &str = "KeysCombined";
const PROXY_SPLITS: &str = "ProxySplitsCommands";

/// Builds the condition, or returns `None` if no client has used keys together. Adding a variant to
/// [`ConditionKind`] would be a breaking change, so [`is_shardable`] identifies the condition by its reason.
/// The message is YAML after its first line.
pub(super) fn condition(groups: &KeyGroups, combinations: &[Combination]) -> Option<Condition> {
    let status = combinations.iter().all(|one| one.way == Way::Split);
    let (reason, summary) = match status {
        true => (
            PROXY_SPLITS,
            "clients combine keys from several slots, in ways that the proxy also supports across shards",
        ),
        false => (
            KEYS_COMBINED,
            "clients combine keys from several slots; with several shards they need the proxy and these \
             settings:",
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

/// Whether this condition was built by [`condition`].
pub(super) fn is_shardable(condition: &Condition) -> bool {
    [KEYS_COMBINED, PROXY_SPLITS].contains(&condition.reason.as_str())
}
