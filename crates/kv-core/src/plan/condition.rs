//! The conditions in a cluster's status.

/// One condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    /// The condition type.
    pub kind: ConditionKind,
    /// Whether the condition is true.
    pub status: bool,
    /// Machine-readable reason in CamelCase.
    pub reason: String,
    /// Human-readable explanation, with advice for the user.
    pub message: String,
}

/// The conditions of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConditionKind {
    /// Every shard serves, every node is in sync, and nothing is left to do.
    Ready,
    /// A change is in progress or pending.
    Progressing,
    /// Something that should be working has failed.
    Degraded,
    /// Every node was started from the current spec.
    UpToDate,
    /// No host runs more than half of a shard's nodes, so every shard survives the loss of one host. Present
    /// only if all hosts are known and shards have replicas.
    Spread,
    /// The cluster and all its nodes have external addresses. Only shown if the spec asks for them.
    Exposed,
    /// Acknowledged writes are as safe as specified. Only shown if the spec asks for more than one copy.
    Durable,
    /// A shard is replicating from `spec.source` or cutting over from it. Absent otherwise.
    Adopting,
    /// Slots are being migrated between shards. Present only while migrations are needed; false while
    /// `spec.rebalance.paused` or `stabilizationWindow` delays them.
    Rebalancing,
    /// The nodes accept only TLS and have presented a valid certificate in a handshake. Present only with
    /// `spec.tls`.
    Secure,
}
