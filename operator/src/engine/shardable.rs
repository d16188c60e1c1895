//! The `Shardable` condition. It reports which key prefixes clients use together on a single-shard cluster,
//! and the spec that they would need with several shards.

use kv_core::condition::{Condition, ConditionType};
use kv_core::key_groups::KeyGroups;
use kv_core::key_groups::advice::{Combination, Way, yaml};

/// The type of the condition.
pub(crate) const SHARDABLE: &str = ConditionType::Shardable.as_str();

const KEYS_COMBINED: &str = "KeysCombined";
const PROXY_SPLITS: &str = "ProxySplitsCommands";

/// Builds the condition, or returns `None` if no client has used keys together. The message
/// is YAML after its first line.
pub(super) fn condition(groups: &KeyGroups, combinations: &[Combination]) -> Option<Condition> {
    let status = combinations.iter().all(|one| one.way == Way::Split);
    let (reason, summary) = match status {
        true => (
            PROXY_SPLITS,
            "clients are combining keys from several slots, in ways that the proxy also supports across \
             shards",
        ),
        false => (
            KEYS_COMBINED,
            "clients are combining keys from several slots; with several shards they need the proxy and \
             these settings:",
        ),
    };
    let lines = yaml(groups, combinations);
    let message = format!("{summary}\n{}", lines.join("\n"));
    (!lines.is_empty()).then(|| Condition {
        kind: ConditionType::Shardable,
        status,
        reason: reason.into(),
        message,
    })
}
