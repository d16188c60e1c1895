//! Peer monitoring on an unmanaged node. With `kv-cluster-strict`, the node serves no keys while the cluster
//! is down. The decisions are made in [`super::liveness`].

use std::time::{Duration, Instant};

use kv_types::id::NodeId;
use kv_types::slot::{SLOT_COUNT, Slot};

use super::exchange::Status;
use super::liveness::{Liveness, Outage};
use crate::command::{CommandError, Flags};
use crate::config::{Config, Tunables};
use crate::server::{Clock, Routing, Server};
use crate::{notice, warning};

/// Minimum node timeout. A shorter one could expire between two gossip exchanges.
const LEAST_TIMEOUT: Duration = Duration::from_secs(1);

/// Failure detection state.
#[derive(Debug, Default)]
pub(crate) struct PeerMonitor {
    pub(super) liveness: Liveness,
    /// `kv-cluster-strict`, on a node without an operator.
    is_strict: bool,
    outage: Option<Outage>,
}

impl Config {
    /// How long a node may be unresponsive before it counts as down.
    pub(super) fn node_timeout(&self) -> Duration {
        Duration::from_millis(self.settings.number("cluster-node-timeout")).max(LEAST_TIMEOUT)
    }
}

impl Routing {
    /// The error for commands on a slot while the cluster is down, or `None` if they may run anyway.
    #[cold]
    pub(crate) fn refusal_while_down(&self, config: &Config, slot: Slot, any: Flags) -> Option<CommandError> {
        let allows = |name| config.settings.bool(name);
        let uses_data = any.intersects(Flags::WRITE | Flags::READONLY);
        let text = match () {
            () if self.owner(slot).is_none() => "CLUSTERDOWN Hash slot not served",
            () if any.contains(Flags::PUBSUB) && !uses_data => {
                if allows("cluster-allow-pubsubshard-when-down") {
                    return None;
                }
                "CLUSTERDOWN The cluster is down"
            }
            () if !allows("cluster-allow-reads-when-down") => "CLUSTERDOWN The cluster is down",
            () if any.contains(Flags::WRITE) => {
                "CLUSTERDOWN The cluster is down and only accepts read commands"
            }
            () => return None,
        };
        Some(CommandError::text(text))
    }
}

impl PeerMonitor {
    /// Whether this node rejects the same requests as a Redis Cluster node (`kv-cluster-strict`).
    #[inline]
    pub(crate) fn is_strict(&self) -> bool {
        self.is_strict
    }

    /// Whether this node is in strict mode and considers the cluster down.
    #[inline]
    pub(crate) fn is_cluster_down(&self) -> bool {
        self.outage.is_some()
    }

    /// This node's view of its peers' liveness. Empty on a managed node.
    pub(crate) fn liveness(&self) -> &Liveness {
        &self.liveness
    }

    /// Number of other slot-owning masters that report a node as unresponsive.
    pub(crate) fn failure_reports(&self, routing: &Routing, id: NodeId) -> usize {
        self.liveness().reports(id, &masters_with_slots(routing))
    }

    /// Determines which nodes to report to clients as failed.
    pub(super) fn find_down(&mut self, config: &Config, routing: &Routing, clock: Clock) -> Vec<NodeId> {
        let Some(roster) = routing.roster() else { return Vec::new() };
        let (me, others) = (roster.me(), roster.others().collect());
        let (now, timeout) = ((clock.instant, clock.unix_ms), config.node_timeout());
        self.liveness.find_silent(&others, now, timeout);
        if !self.is_strict() {
            return self.liveness().silent().iter().copied().collect();
        }
        let voters = masters_with_slots(routing);
        self.liveness.find_failed(me, &voters);
        self.liveness().failed().iter().copied().collect()
    }

    fn find_outage(&mut self, routing: &Routing, tunables: &Tunables, now: Instant) -> Option<Outage> {
        let assigned: usize = routing.shards().map(|config| config.slots.len()).sum();
        let assigned = tunables.full_coverage.then_some(assigned >= usize::from(SLOT_COUNT));
        let voters = masters_with_slots(routing);
        self.liveness.outage(&voters, assigned, now)
    }
}

/// The masters that own slots, as shown to clients.
fn masters_with_slots(routing: &Routing) -> Vec<NodeId> {
    routing.shards().filter(|config| !config.slots.is_empty()).map(|config| config.master).collect()
}

impl Server {
    /// Whether this node reports itself as loading.
    pub(crate) fn is_loading(&self) -> bool {
        let Self { storage, replication, routing, .. } = self;
        routing.is_unmanaged()
            && (storage.loading().is_some() || replication.is_away() || replication.loads_beside())
    }

    /// The status that this node includes in gossip replies.
    pub(super) fn status(&self) -> Status {
        Status {
            offset: self.log.offset(),
            loading: self.is_loading(),
            misses: self.unmanaged.peer_monitor.liveness().silent().iter().copied().collect(),
        }
    }

    /// Re-evaluates whether the cluster is down. If it is, waiting clients get an error.
    pub(super) fn judge_cluster(&mut self) {
        let is_strict = self.routing.roster().is_some() && self.config.settings.bool("kv-cluster-strict");
        self.unmanaged.peer_monitor.is_strict = is_strict;
        let outage = if is_strict {
            self.unmanaged.peer_monitor.find_outage(&self.routing, &self.tunables, self.clock.instant)
        } else {
            None
        };
        if std::mem::replace(&mut self.unmanaged.peer_monitor.outage, outage) == outage {
            return;
        }
        match outage {
            Some(outage) => warning!("The cluster is down: {outage}"),
            None => notice!("The cluster is up"),
        }
        self.retry_held();
    }
}
