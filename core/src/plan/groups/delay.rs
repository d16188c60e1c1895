//! Why the key groups of the spec are not in force.

use std::collections::BTreeMap;

/// Why the key groups of the spec are not in force.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GroupsDelay {
    /// These keys, by the prefix of their group, would belong to another shard.
    #[error(
        "spec.keyGroups is not applied: {}; delete them or let them expire, undo the change, or set spec.shards to 1 until it is in force",
        in_the_way(.0)
    )]
    KeysInTheWay(BTreeMap<String, u64>),
    /// These nodes know no key groups.
    #[error("spec.keyGroups needs a newer release on {}: update spec.image", some(.0))]
    OldRelease(Vec<String>),
    /// These nodes are silent, not in sync, or cannot write.
    #[error("the change of spec.keyGroups waits for {} to be in sync", some(.0))]
    Nodes(Vec<String>),
    /// Some slots have no master that serves them.
    #[error("the change of spec.keyGroups waits until all slots are served")]
    Masters,
    /// Slots are on their way.
    #[error("the change of spec.keyGroups waits for the moves of slots that have begun")]
    Moves,
    /// The masters count.
    #[error("the masters look for keys that are in the way of spec.keyGroups")]
    Counting,
    /// The nodes go through the stages of a change.
    #[error("the nodes agree on spec.keyGroups")]
    Agreeing,
    /// These nodes put keys into their new slots.
    #[error("keys are being put into the slots of spec.keyGroups on {}", some(.0))]
    Regrouping(Vec<String>),
}

impl GroupsDelay {
    /// The code for events and conditions.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::KeysInTheWay(_) => "KeysInTheWay",
            _ if self.is_refusal() => "KeyGroupsRefused",
            _ => "ChangingKeyGroups",
        }
    }

    /// Whether it lasts until a user does something.
    #[must_use]
    pub fn is_refusal(&self) -> bool {
        matches!(self, Self::KeysInTheWay(_) | Self::OldRelease(_))
    }
}

fn in_the_way(keys: &BTreeMap<String, u64>) -> String {
    let total: u64 = keys.values().sum();
    let each: Vec<_> = keys.iter().map(|(prefix, count)| format!("{count} of {prefix:?}")).collect();
    let are = if total == 1 { "key is" } else { "keys are" };
    format!("{total} {are} in the way, on another shard than the new slot ({})", some(&each))
}

/// The first few of a list.
fn some(all: &[String]) -> String {
    const SHOWN: usize = 5;
    let shown = all.get(..SHOWN).unwrap_or(all).join(", ");
    match all.len().saturating_sub(SHOWN) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}
