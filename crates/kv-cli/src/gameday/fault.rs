//! The faults of a game day, and what a cluster must do about each.

use std::time::Duration;

use clap::ValueEnum;
use kv_api::KvCluster;
use kv_protocol::max_lag::replicas_needed;
use kv_types::policy::Acknowledge;
use serde::Serialize;

/// How long a fault continues after the cluster should have reacted.
const BEYOND: Duration = Duration::from_secs(3);

/// How much longer than `downAfter` the cluster may take to react to a partial failure.
const DIAGNOSIS: Duration = Duration::from_secs(8);

/// Nodes end every fault after this time.
const LONGEST: Duration = Duration::from_secs(60);

/// How long nodes refuse to replace another running master after a first such failover, as a multiple of `downAfter`.
const BACKOFF: u32 = 5;

/// A fault to inject into a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    /// The process exits immediately, as with `kill -9`.
    Kill,
    /// The data thread hangs: connections are accepted, but get no replies.
    Freeze,
    /// The node is partitioned from the other nodes and the operator, but clients can still reach it.
    Isolate,
    /// The master accepts no new connections, but serves the existing ones.
    NoAccept,
    /// The master's data thread is delayed, as on an overloaded host.
    Slow,
    /// The master cannot write to its disk.
    Disk,
    /// A replica's replication stream stalls, and cannot be reconnected.
    Stall,
}

impl Fault {
    /// The name on the command line.
    pub(super) fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    /// The subcommand of `KVFAULT`.
    pub(super) fn subcommand(self) -> String {
        self.name().replace('-', "").to_ascii_uppercase()
    }

    /// Whether the node keeps running and reaching the other nodes. Such a fault must lose no write in any mode.
    pub(super) fn is_partial(self) -> bool {
        !matches!(self, Self::Kill | Self::Freeze | Self::Isolate)
    }

    /// Whether the fault hits the master, and must cause a failover. Otherwise it hits a replica, and must not.
    pub(super) fn hits_master(self) -> bool {
        self != Self::Stall
    }

    /// Why this fault would test nothing in the cluster, or only cause an outage. `within` overrides [`Fault::limit`].
    pub(super) fn why_skipped(self, cluster: &KvCluster, within: Option<Duration>) -> Option<&'static str> {
        let is_aof_off = |(name, value): (&String, &kv_api::Scalar)| {
            name.eq_ignore_ascii_case("appendonly") && value.to_string().trim().eq_ignore_ascii_case("no")
        };
        match self {
            Self::Kill => None,
            _ if cluster.counts().1 == 0 => Some("the shards have no replicas"),
            Self::Disk if cluster.volume().is_none() || cluster.spec.config.iter().any(is_aof_off) => {
                Some("the nodes write no AOF")
            }
            Self::Freeze | Self::Isolate | Self::Stall => self.why_writes_stop(cluster, within),
            _ => None,
        }
    }

    /// How long to wait after the `previous` fault of the same shard, so that the nodes' backoff does not decide the test.
    pub(super) fn pause_after(self, previous: Self, down_after: Duration) -> Duration {
        let backs_off = [self, previous].iter().all(|fault| fault.is_partial() && fault.hits_master());
        if backs_off { down_after * BACKOFF } else { Duration::ZERO }
    }

    /// How soon the cluster must react, by restoring writes or, for a replica, by reporting the fault.
    pub(super) fn limit(self, down_after: Duration) -> Duration {
        down_after + if self.is_partial() { DIAGNOSIS } else { BEYOND }
    }

    /// How long the fault lasts. A partial failure outlasts `limit`, so that its end cannot pass for a reaction.
    pub(super) fn duration(self, down_after: Duration, limit: Duration) -> Duration {
        match self {
            Self::Kill => Duration::ZERO,
            Self::Freeze | Self::Isolate => down_after + BEYOND,
            _ => (limit + BEYOND).min(LONGEST),
        }
    }

    /// Why writes would stop while one node receives no writes: a former master, or a direct replica along with any
    /// replicas behind it.
    fn why_writes_stop(self, cluster: &KvCluster, within: Option<Duration>) -> Option<&'static str> {
        let (spec, down_after) = (cluster.sized().validate().ok()?, super::down_after(cluster));
        let limit = within.unwrap_or(self.limit(down_after));
        let replicas = usize::from(spec.replicas_per_shard);
        let (direct, detection) = match self.hits_master() {
            true => (replicas, down_after),
            false => (replicas.min(spec.topology.fanout()), Duration::ZERO),
        };
        let unaffected = direct.saturating_sub(1);
        let lacks_copies = usize::from(spec.acknowledge.copies()) > unaffected + 1;
        let exceeds = |max_lag_ms| Duration::from_millis(max_lag_ms) < self.duration(down_after, limit);
        match spec.acknowledge {
            Acknowledge::Quorum { .. } if lacks_copies => Some(
                "Quorum needs the affected node, so writes would stop; add a direct replica to test this fault",
            ),
            Acknowledge::SemiSync { timeout_ms, .. }
                if lacks_copies && detection + Duration::from_millis(timeout_ms) >= limit =>
            {
                Some(
                    "SemiSync needs the affected node, so writes would stop for the whole acknowledge.timeout; add a \
                     direct replica to test this fault",
                )
            }
            _ if replicas_needed(replicas) > unaffected && spec.max_lag_ms().is_some_and(exceeds) => Some(
                "maxLag can need the affected node, so writes could stop; add a direct replica to test this fault",
            ),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_api::testing::cluster;

    use super::*;

    #[test]
    fn a_stall_is_skipped_if_writes_need_the_replica() {
        for (replicas, replication, expected) in [
            (1, "", None),
            (1, "acknowledge: {mode: Quorum}", Some("Quorum")),
            (2, "acknowledge: {mode: Quorum}", None),
            (2, "acknowledge: {mode: Quorum, copies: 3}", Some("Quorum")),
            (2, "acknowledge: {mode: Quorum}, topology: {type: Chain}", Some("Quorum")),
            (1, "acknowledge: {mode: SemiSync}", None),
            (1, "acknowledge: {mode: SemiSync, timeout: 30s}", Some("SemiSync")),
            (2, "acknowledge: {mode: SemiSync, timeout: 30s}", None),
            (1, "acknowledge: {mode: SemiSync, maxLag: 1s}", Some("maxLag")),
            (1, "acknowledge: {maxLag: 1s}", Some("maxLag")),
            (1, "acknowledge: {maxLag: 1m}", None),
            (2, "acknowledge: {maxLag: 1s}", None),
            (3, "acknowledge: {maxLag: 1s}", None),
            (3, "acknowledge: {maxLag: 1s}, topology: {type: Tree, fanout: 2}", Some("maxLag")),
        ] {
            assert_skipped(Fault::Stall, replicas, replication, expected);
        }
    }

    #[test]
    fn a_lost_master_is_skipped_if_the_other_nodes_cannot_acknowledge_writes() {
        for (replicas, replication, expected) in [
            (1, "", None),
            (1, "acknowledge: {mode: Quorum}", Some("Quorum")),
            (2, "acknowledge: {mode: Quorum}, topology: {type: Chain}", None),
            (2, "acknowledge: {mode: Quorum, copies: 3}", Some("Quorum")),
            (1, "acknowledge: {mode: SemiSync}", None),
            (1, "acknowledge: {mode: SemiSync, timeout: 3s}", Some("SemiSync")),
        ] {
            assert_skipped(Fault::Freeze, replicas, replication, expected);
            assert_skipped(Fault::Isolate, replicas, replication, expected);
            assert_skipped(Fault::Kill, replicas, replication, None);
        }
    }

    /// `expected` is the first word of the reason.
    fn assert_skipped(fault: Fault, replicas: u16, replication: &str, expected: Option<&str>) {
        let fields = format!("replicasPerShard: {replicas}, replication: {{{replication}}}");
        let cluster = cluster(&fields);
        assert!(cluster.validate().is_ok(), "{fields}");
        let why = fault.why_skipped(&cluster, None);
        assert_eq!(why.and_then(|why| why.split(' ').next()), expected, "{fault:?}, {fields}");
    }
}
