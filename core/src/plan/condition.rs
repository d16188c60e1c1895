//! The conditions of a cluster, as its status shows them.

/// One condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    /// Which condition.
    pub kind: ConditionKind,
    /// Whether it holds.
    pub status: bool,
    /// A typed reason, in CamelCase.
    pub reason: String,
    /// The reason in words, with advice for the user.
    pub message: String,
}

/// The conditions of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConditionKind {
    /// Every shard serves, every node is in sync, and nothing is left to do.
    Ready,
    /// Something is being done or waited for.
    Progressing,
    /// Something that worked, or should work, does not.
    Degraded,
    /// Every node was started from the present spec.
    UpToDate,
    /// No machine has more than half of the nodes of a shard, so that the loss of one machine stops no shard. Only shown if
    /// all machines are known and shards have replicas.
    Spread,
    /// The cluster and all its nodes have external addresses. Only shown if the spec asks for them.
    Exposed,
    /// Acknowledged writes are as safe as specified. Only shown if the spec asks for more than one copy.
    Durable,
    /// A shard follows `spec.source`, or is being cut over from it. Only shown meanwhile.
    Adopting,
    /// Slots move from one shard to another. Only shown while slots should move; false while `spec.rebalance.paused` or
    /// `stabilizationWindow` holds them back.
    Rebalancing,
    /// The nodes accept only TLS, and showed a valid certificate in a handshake. Only shown with `spec.tls`.
    Secure,
}
