//! Reasons why the spec's key groups are not yet in effect.

use std::collections::BTreeMap;

const MIB: u64 = 1 << 20;

/// Why the spec's key groups are not yet in effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GroupsDelay {
    /// Some keys would belong to another shard and cannot be migrated. Holds their count per group prefix.
    #[error(
        "spec.keyGroups cannot be applied: {}. Keys are migrated only if all nodes are newer than release \
         0.2.0, no restore or spec.source is in progress, and each shard has more slots than there are shards. \
         With spec.source, set its method to Scan. Otherwise, delete the keys or undo the change",
        in_the_way(.0)
    )]
    KeysInTheWay(BTreeMap<String, u64>),
    /// These nodes do not support key groups.
    #[error("spec.keyGroups needs a newer release on {}: update spec.image", some(.0))]
    OldRelease(Vec<String>),
    /// These nodes are unresponsive, out of sync or unable to write to disk.
    #[error("the spec.keyGroups change is waiting for {} to be in sync", some(.0))]
    Nodes(Vec<String>),
    /// Some slots have no master that serves them.
    #[error("the spec.keyGroups change is waiting until all slots are served")]
    Masters,
    /// Slot migrations are in progress.
    #[error("the spec.keyGroups change is waiting for running slot migrations to finish")]
    Moves,
    /// The masters are counting conflicting keys.
    #[error("the masters are scanning for keys that conflict with spec.keyGroups")]
    Counting,
    /// The nodes are going through the stages of the change.
    #[error("the nodes are committing the spec.keyGroups change")]
    Agreeing,
    /// These nodes are moving keys to their new slots.
    #[error("keys are being moved to their new slots for spec.keyGroups on {}", some(.0))]
    Regrouping(Vec<String>),
    /// A key migration is about to start.
    #[error("the spec.keyGroups change migrates {keys} keys with {}mb of data to other shards", .bytes.div_ceil(MIB))]
    #[doc(hidden)]
    Staging { keys: u64, bytes: u64 },
    /// The staging slots are migrating.
    #[error("keys are being migrated to other shards for spec.keyGroups")]
    #[doc(hidden)]
    Migrating,
    /// The capacity check of slot migration has stopped the staging slots.
    #[error(
        "the key migration for spec.keyGroups is waiting for free space; add memory, delete data or undo the change \
         (spec.shards takes effect only afterwards)"
    )]
    #[doc(hidden)]
    MigrationLacksRoom,
    /// Keys would have to migrate, but slot migration is paused.
    #[error(
        "the spec.keyGroups change must migrate keys, but spec.rebalance.paused or spec.state has paused migrations"
    )]
    #[doc(hidden)]
    Paused,
    /// A shard cannot hold the keys that it would receive.
    #[error(
        "spec.keyGroups cannot be applied: shard {shard} would hold {}mb of data, and its capacity is {}mb; raise \
         spec.resources.limits.memory (or spec.config.maxmemory if it is set), delete data, or undo the change",
        .needed.div_ceil(MIB), .limit / MIB
    )]
    #[doc(hidden)]
    NoRoom { shard: u16, needed: u64, limit: u64 },
    /// These proxies would send some keys to the wrong shard.
    #[error("the spec.keyGroups change needs a newer release on {}: update or remove spec.proxy.image, and wait for the proxies to restart", some(.0))]
    #[doc(hidden)]
    OldProxies(Vec<String>),
}

impl GroupsDelay {
    /// The code for events and conditions.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::KeysInTheWay(_) => "KeysInTheWay",
            Self::NoRoom { .. } => "NoRoomForKeyGroups",
            _ if self.is_refusal() => "KeyGroupsRefused",
            _ => "ChangingKeyGroups",
        }
    }

    /// Whether the delay can last so long that the spec's generation counts as observed in the meantime.
    pub(super) fn is_lasting(&self) -> bool {
        self.is_refusal() || matches!(self, Self::Migrating | Self::MigrationLacksRoom | Self::Paused)
    }

    /// Whether user action is required.
    #[must_use]
    pub fn is_refusal(&self) -> bool {
        matches!(
            self,
            Self::KeysInTheWay(_) | Self::OldRelease(_) | Self::OldProxies(_) | Self::NoRoom { .. }
        )
    }
}

fn in_the_way(keys: &BTreeMap<String, u64>) -> String {
    let total: u64 = keys.values().sum();
    let each: Vec<_> = keys.iter().map(|(prefix, count)| format!("{count} with prefix {prefix:?}")).collect();
    let are = if total == 1 { "key is" } else { "keys are" };
    format!("{total} {are} blocking the change and would have to move to another shard ({})", some(&each))
}

/// Formats the first few items of a list.
fn some(all: &[String]) -> String {
    const SHOWN: usize = 5;
    let shown = all.get(..SHOWN).unwrap_or(all).join(", ");
    match all.len().saturating_sub(SHOWN) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}
