//! Peer monitoring on an unmanaged node. With `kv-cluster-strict`, the node serves no keys while the cluster
//! is down. The decisions are made in [`super::liveness`].

use std::time::Duration;

use kv_core::id::NodeId;
use kv_core::slot::{SLOT_COUNT, Slot};

use super::exchange::Status;
use super::liveness::{Liveness, Outage};
use crate::command::{CommandError, Flags};
use crate::server::Server;
use crate::{notice, warning};

/// Minimum node timeout. A shorter one could expire between two gossip exchanges.
const LEAST_TIMEOUT: Duration = Duration::from_secs(1);

/// Failure detection state.
#[derive(Debug, Default)]
pub(super) struct Vigil {
    pub(super) liveness: Liveness,
    /// `kv-cluster-strict`, on a node without an operator.
    is_strict: bool,
    outage: Option<Outage>,
}

impl Server {
    /// How long a node may be unresponsive before it counts as down.
    pub(super) fn node_timeout(&self) -> Duration {
        Duration::from_millis(self.config.settings.number("cluster-node-timeout")).max(LEAST_TIMEOUT)
    }

    /// Whether this node rejects the same requests as a Redis Cluster node (`kv-cluster-strict`).
    #[inline]
    pub(crate) fn is_strict(&self) -> bool {
        self.unmanaged.vigil.is_strict
    }

    /// Whether this node is in strict mode and considers the cluster down.
    #[inline]
    pub(crate) fn is_cluster_down(&self) -> bool {
        self.unmanaged.vigil.outage.is_some()
    }

    /// This node's view of its peers' liveness. Empty on a managed node.
    pub(crate) fn liveness(&self) -> &Liveness {
        &self.unmanaged.vigil.liveness
    }

    /// The masters that own slots, as shown to clients.
    fn masters_with_slots(&self) -> Vec<NodeId> {
        self.routing.shards().filter(|config| !config.slots.is_empty()).map(|config| config.master).collect()
    }

    /// Number of other slot-owning masters that report a node as unresponsive.
    pub(crate) fn failure_reports(&self, id: NodeId) -> usize {
        self.liveness().reports(id, &self.masters_with_slots())
    }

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
            misses: self.liveness().silent().iter().copied().collect(),
        }
    }

    /// Determines which nodes to report to clients as failed.
    pub(super) fn find_down(&mut self) -> Vec<NodeId> {
        let Some(roster) = self.routing.roster() else { return Vec::new() };
        let (me, others) = (roster.me(), roster.others().collect());
        let (now, timeout) = ((self.clock.instant, self.clock.unix_ms), self.node_timeout());
        self.unmanaged.vigil.liveness.find_silent(&others, now, timeout);
        if !self.is_strict() {
            return self.liveness().silent().iter().copied().collect();
        }
        let voters = self.masters_with_slots();
        self.unmanaged.vigil.liveness.find_failed(me, &voters);
        self.liveness().failed().iter().copied().collect()
    }

    /// Re-evaluates whether the cluster is down. If it is, waiting clients get an error.
    pub(super) fn judge_cluster(&mut self) {
        let is_strict = self.routing.roster().is_some() && self.config.settings.bool("kv-cluster-strict");
        self.unmanaged.vigil.is_strict = is_strict;
        let outage = if is_strict { self.find_outage() } else { None };
        if std::mem::replace(&mut self.unmanaged.vigil.outage, outage) == outage {
            return;
        }
        match outage {
            Some(outage) => warning!("The cluster is down: {outage}"),
            None => notice!("The cluster is up"),
        }
        self.retry_held();
    }

    fn find_outage(&mut self) -> Option<Outage> {
        let assigned: usize = self.routing.shards().map(|config| config.slots.len()).sum();
        let assigned = self.tunables.full_coverage.then_some(assigned >= usize::from(SLOT_COUNT));
        let voters = self.masters_with_slots();
        self.unmanaged.vigil.liveness.outage(&voters, assigned, self.clock.instant)
    }

    /// The error for commands on a slot while the cluster is down, or `None` if they may run anyway.
    #[cold]
    pub(crate) fn refusal_while_down(&self, slot: Slot, any: Flags) -> Option<CommandError> {
        let allows = |name| self.config.settings.bool(name);
        let uses_data = any.intersects(Flags::WRITE | Flags::READONLY);
        let text = match () {
            () if self.routing.owner(slot).is_none() => "CLUSTERDOWN Hash slot not served",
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
