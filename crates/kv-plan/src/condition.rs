//! The conditions in a cluster's status.

/// A condition in a cluster's status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    /// The condition type.
    pub kind: ConditionType,
    /// Whether the condition is true.
    pub status: bool,
    /// Machine-readable reason in CamelCase.
    pub reason: String,
    /// Human-readable explanation, with advice for the user.
    pub message: String,
}

/// The type of a condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConditionType {
    /// Every shard serves, every node is in sync, and nothing is left to do.
    Ready,
    /// A change is in progress or pending.
    Progressing,
    /// Something that should be working has failed.
    Degraded,
    /// Every node was started from the current spec.
    UpToDate,
    /// No host or zone runs more than half of a shard's nodes, so every shard survives the loss of one. Present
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
    /// `spec.state` defers changes.
    Paused,
    /// All nodes are stopped because of `spec.state`.
    Hibernated,
    /// `spec.restore` has finished.
    Restored,
    /// The backup store is up to date.
    Restorable,
    /// Cross-site replication has caught up.
    SitesInSync,
    /// The keys that clients use together need no key groups.
    Shardable,
    /// The operator is able to give the cluster the size that its load needs. Present with `spec.autoscaling` or
    /// `spec.storage.volume.maxSize`, and while a size that they chose is kept.
    Autoscaling,
    /// The spec is valid, but risks data loss or an outage. Absent otherwise.
    RiskySpec,
    /// The former `spec.source` accepts no writes. Present from the cutover until the source is released.
    SourceFenced,
}

impl Condition {
    /// Creates a condition.
    pub fn new(kind: ConditionType, status: bool, reason: &str, message: impl Into<String>) -> Self {
        Self { kind, status, reason: reason.to_owned(), message: message.into() }
    }
}

impl ConditionType {
    /// The value of `type` in a KvCluster's status.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Ready => "Ready",
            Self::Progressing => "Progressing",
            Self::Degraded => "Degraded",
            Self::UpToDate => "UpToDate",
            Self::Spread => "Spread",
            Self::Exposed => "Exposed",
            Self::Durable => "Durable",
            Self::Adopting => "Adopting",
            Self::Rebalancing => "Rebalancing",
            Self::Secure => "Secure",
            Self::Paused => "Paused",
            Self::Hibernated => "Hibernated",
            Self::Restored => "Restored",
            Self::Restorable => "Restorable",
            Self::SitesInSync => "SitesInSync",
            Self::Shardable => "Shardable",
            Self::Autoscaling => "Autoscaling",
            Self::RiskySpec => "RiskySpec",
            Self::SourceFenced => "SourceFenced",
        }
    }
}
