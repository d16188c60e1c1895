//! `spec.failover`: failure detection and the choice of a new master.

use std::time::Duration;

use kv_plan::spec;
use kv_protocol::lease;
use kv_types::policy::Home;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::busy_after::BusyAfter;
use super::validate::Findings;
use super::{AcknowledgeMode, KvClusterSpec};

/// Failure detection and failover settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = [
    {
        "rule": "!has(self.lease) || duration(self.lease) < duration(self.downAfter)",
        "message": "spec.failover.lease must be less than spec.failover.downAfter",
    },
    {
        "rule": "self.failback == 'Never' || has(self.preferred)",
        "message": "spec.failover.failback requires spec.failover.preferred",
    },
]))]
#[serde(expecting = "an object")]
pub struct Failover {
    /// How long a master may be unresponsive before it is considered down, from 500ms to 60s. A master is
    /// replaced immediately if its process is known to have exited or its pod is being deleted.
    #[schemars(
        length(max = super::schema::MAX_DURATION),
        regex(pattern = super::duration::PATTERN),
        extend("x-kubernetes-validations" = super::duration::rules("spec.failover.downAfter", "500ms", "60s"))
    )]
    pub down_after: String,

    /// How long a master keeps serving after it loses contact with a majority of its shard's voters. Must be
    /// at least 200ms and less than `downAfter`. The voters are the shard's nodes, plus the operator if the
    /// number of nodes is even. Default: three quarters of `downAfter`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(max = super::schema::MAX_DURATION),
        regex(pattern = super::duration::PATTERN),
        extend("x-kubernetes-validations" = super::duration::rules("spec.failover.lease", "200ms", "60s"))
    )]
    pub lease: Option<String>,

    /// What a master does when its lease expires. RefuseWrites: reject writes, because another master may
    /// have been elected. KeepWriting: keep accepting writes, which are lost if another master was elected.
    /// KeepWriting requires spec.replication.acknowledge.mode Async.
    pub on_isolation: OnIsolation,

    /// How often the nodes of a shard poll each other's state, from 50ms to 5s and at most a quarter of the
    /// lease. Default: 250ms or a quarter of the lease, whichever is less.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(max = super::schema::MAX_DURATION),
        regex(pattern = super::duration::PATTERN),
        extend("x-kubernetes-validations" = super::duration::rules("spec.failover.pingInterval", "50ms", "5s"))
    )]
    pub ping_interval: Option<String>,

    /// What happens if a shard loses its master and too few nodes respond for a safe election. Abort: wait
    /// until enough nodes are back. ForceWithPossibleDataLoss: continue with the responding nodes, and lose
    /// any acknowledged writes that only the missing nodes have. Before forcing, make sure that the missing
    /// nodes are no longer running. Forcing applies once, to the shards that need it at the time. To force
    /// again later, first set the field back to Abort.
    pub on_quorum_loss: OnQuorumLoss,

    /// Preferred location of masters. An election favors a preferred node among those with equally recent
    /// data, and a switchover chooses a preferred node if possible. If unset, there is no preference.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preferred: Option<Preferred>,

    /// Whether to move the master role back to a preferred node automatically. Never: do not fail back.
    /// WhenCaughtUp: switch over once a preferred node has been in sync for `failbackAfter`.
    pub failback: Failback,

    /// How long a preferred node must be continuously in sync before failback, from 1s to 24h. This prevents
    /// failing back to a flapping node.
    #[schemars(
        length(max = super::schema::MAX_DURATION),
        regex(pattern = super::duration::PATTERN),
        extend("x-kubernetes-validations" = super::duration::rules("spec.failover.failbackAfter", "1s", "24h"))
    )]
    pub failback_after: String,

    /// Whether `kubectl kv gameday` may kill nodes, or briefly freeze, isolate or impair them, to show the effect on
    /// clients. If Forbidden, nodes reject fault injection.
    pub game_days: GameDays,

    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "BusyAfter::schema")]
    pub busy_after: Option<BusyAfter>,
}

impl Default for Failover {
    fn default() -> Self {
        Self {
            down_after: "2s".into(),
            lease: None,
            ping_interval: None,
            on_isolation: OnIsolation::default(),
            on_quorum_loss: OnQuorumLoss::default(),
            preferred: None,
            failback: Failback::default(),
            failback_after: "1m".into(),
            game_days: GameDays::default(),
            busy_after: None,
        }
    }
}

/// Whether fault injection is allowed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum GameDays {
    /// Nodes reject fault injection.
    #[default]
    Forbidden,
    /// A client with the default user's password may inject faults.
    Allowed,
}

/// What happens if a shard loses both its master and its quorum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum OnQuorumLoss {
    /// The shard waits until enough nodes are back.
    #[default]
    Abort,
    /// The shard continues with the responding nodes. Applies once.
    ForceWithPossibleDataLoss,
}

/// Preferred location of masters: a zone or a node ordinal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = [{
    "rule": "has(self.zone) != has(self.ordinal)",
    "message": "spec.failover.preferred must have exactly one of zone and ordinal",
}]))]
pub struct Preferred {
    /// Preferred zone, matched against the topology.kubernetes.io/zone label of Kubernetes nodes. Local
    /// clusters have no zones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 63))]
    pub zone: Option<String>,

    /// Ordinal of the preferred node in each shard. For example, 1 selects NAME-SHARD-1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 8))]
    pub ordinal: Option<u16>,
}

/// Whether to move the master role back to a preferred node automatically.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum Failback {
    /// Do not fail back.
    #[default]
    Never,
    /// Fail back once a preferred node has been in sync for long enough.
    WhenCaughtUp,
}

/// What a master does when its lease has expired.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum OnIsolation {
    /// Reject writes.
    #[default]
    RefuseWrites,
    /// Keep accepting writes.
    KeepWriting,
}

impl Findings {
    pub(super) fn failover(&mut self, spec: &KvClusterSpec) -> lease::Failover {
        let wanted = &spec.failover;
        let bounds = Duration::from_millis(500)..=Duration::from_secs(60);
        let allowed = "from 500ms to 60s, such as 2s";
        let down_after_ms = self.duration("spec.failover.downAfter", &wanted.down_after, bounds, allowed);
        let lease_ms = match &wanted.lease {
            None => down_after_ms * 3 / 4,
            Some(text) => {
                let bounds = Duration::from_millis(200)..=Duration::from_secs(60);
                let allowed = "from 200ms to 60s, such as 1500ms";
                let lease_ms = self.duration("spec.failover.lease", text, bounds, allowed);
                self.require(down_after_ms == 0 || lease_ms < down_after_ms, "spec.failover.lease", || {
                    format!("must be less than spec.failover.downAfter ({}), not {text}", wanted.down_after)
                });
                lease_ms
            }
        };
        let on_isolation = match wanted.on_isolation {
            OnIsolation::RefuseWrites => lease::OnIsolation::RefuseWrites,
            OnIsolation::KeepWriting => lease::OnIsolation::KeepWriting,
        };
        let is_async = spec.replication.acknowledge.mode == AcknowledgeMode::Async;
        self.require(
            wanted.on_isolation == OnIsolation::RefuseWrites || is_async,
            "spec.failover.onIsolation",
            || "KeepWriting requires spec.replication.acknowledge.mode Async".to_owned(),
        );
        let ping_interval_ms = match &wanted.ping_interval {
            None => lease::Failover::default().ping_interval_ms,
            Some(text) => {
                const FIELD: &str = "spec.failover.pingInterval";
                let bounds = Duration::from_millis(50)..=Duration::from_secs(5);
                let interval_ms = self.duration(FIELD, text, bounds, "from 50ms to 5s, such as 250ms");
                self.require(lease_ms == 0 || interval_ms <= lease_ms / 4, FIELD, || {
                    format!("must be at most a quarter of the lease ({} ms), not {text}", lease_ms / 4)
                });
                interval_ms
            }
        };
        lease::Failover { down_after_ms, lease_ms, on_isolation, ping_interval_ms }
    }

    /// `spec.failover.busyAfter` in milliseconds.
    pub(super) fn busy_after(&mut self, BusyAfter(text): &BusyAfter) -> u64 {
        let bounds = Duration::from_secs(1)..=Duration::from_secs(3600);
        self.duration(BusyAfter::FIELD, text, bounds, "from 1s to 1h, such as 15s")
    }

    pub(super) fn preferred(&mut self, spec: &KvClusterSpec) -> Option<spec::Preferred> {
        const FIELD: &str = "spec.failover.preferred";
        let (wanted, highest) = (&spec.failover, spec.replicas_per_shard);
        let bounds = Duration::from_secs(1)..=Duration::from_secs(24 * 3600);
        let allowed = "from 1s to 24h, such as 1m";
        let after = self.duration("spec.failover.failbackAfter", &wanted.failback_after, bounds, allowed);
        let fails_back = wanted.failback == Failback::WhenCaughtUp;
        self.require(!fails_back || wanted.preferred.is_some(), "spec.failover.failback", || {
            format!("WhenCaughtUp requires {FIELD}")
        });
        let home = wanted.preferred.as_ref().and_then(|preferred| {
            match (preferred.zone.clone(), preferred.ordinal) {
                (Some(zone), None) if !zone.is_empty() => Some(Home::Zone(zone)),
                (None, Some(ordinal)) => {
                    self.require(ordinal <= highest, &format!("{FIELD}.ordinal"), || {
                        format!("must be at most spec.replicasPerShard ({highest}), not {ordinal}")
                    });
                    Some(Home::Ordinal(ordinal))
                }
                _ => {
                    self.add(FIELD, "must have exactly one of zone and ordinal");
                    None
                }
            }
        });
        home.map(|home| spec::Preferred { home, failback_ms: fails_back.then_some(after) })
    }
}
