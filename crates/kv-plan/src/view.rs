//! The planner's view of a shard: the trusted reports, plus facts that other modules compute once per pass.

use kv_protocol::control::{DataState, LinkState, NodeReport, NodeState};
use kv_protocol::shard::{Member, ShardConfig};
use kv_protocol::stop::StopRecord;
use kv_types::id::{Epoch, NodeId};
use kv_types::slot::SlotSet;

use crate::observed::{NodeObserved, Observed, Presence, Vote};
use crate::reason::{DiskError, Loss};
use crate::spec::{Home, PlannerSpec};

/// A shard, with its newest config.
pub(super) struct View<'a> {
    pub spec: &'a PlannerSpec,
    pub observed: &'a Observed,
    pub index: u16,
    pub workload_nodes: Option<u16>,
    /// The last vote of the witness.
    pub witness: Option<Vote>,
    /// The node that a user has requested as master.
    pub switchover_request: Option<&'a str>,
    /// The epoch for which a user has authorized a forced failover.
    pub forced: Option<Epoch>,
    /// Whether the provider has yet to act on the latest workload.
    pub is_settling: bool,
    /// Whether the shard was never bootstrapped, so that even unresponsive nodes have no configuration or
    /// data.
    pub is_new: bool,
    /// How long the witness must refrain from voting against the master. `None` if the observer is not a
    /// witness.
    pub bound_ms: Option<u64>,
    /// The master that the witness granted its lease to, if there is only one.
    pub bound_to: Option<NodeId>,
    pub nodes: Vec<Seen<'a>>,
    /// The newest config that any node accepted.
    pub config: Option<&'a ShardConfig>,
    /// The state of the master, or `None` if there is no configuration. Set by `master.rs`.
    pub master: Option<Master<'a>>,
    /// Number of temporary nodes in addition to the spec's. Set by `spare.rs`.
    pub spare: u16,
    /// Other shards' claims on this shard's slots, if its configuration may be stale. Set by `claims.rs`.
    pub claims: Claims,
    /// The node that should become master to spread masters across hosts, if any. Set by `spread.rs`.
    pub calm: Option<NodeId>,
}

/// A node, with its report if that can be trusted.
#[derive(Clone, Copy)]
pub(super) struct Seen<'a> {
    pub node: &'a NodeObserved,
    /// The node's report, if it matches the expected cluster, shard and name.
    pub report: Option<&'a NodeReport>,
    /// Whether the node has answered within `spec.failover.downAfter`.
    pub answers: bool,
    /// Whether a different node responds at this node's address.
    pub stray: bool,
}

/// The state of a shard's master.
pub(super) enum Master<'a> {
    /// The master is responsive and serving.
    Serves(Seen<'a>, &'a NodeReport),
    /// The node is responsive but does not yet know that it is the master.
    Unaware,
    /// The master has not responded since it started, but has not timed out yet.
    Unheard,
    /// The master is no longer serving.
    Lost(Loss),
}

/// Slot ownership inferred from other shards, for a shard whose own configuration may be stale.
#[derive(Default)]
pub(super) struct Claims {
    /// Slots that another shard owns.
    pub elsewhere: SlotSet,
    /// Unowned slots. Empty if another shard may still own them.
    pub free: SlotSet,
    /// Nodes of other shards that must respond before slot ownership can be determined.
    pub unheard: Vec<String>,
}

impl Claims {
    /// Corrects the slots in `config`: removes those owned by another shard, and adds unowned slots that this
    /// shard was importing.
    pub fn settle(&self, config: &ShardConfig) -> ShardConfig {
        let mut config = config.clone();
        let lost = config.slots.clone().intersection(&self.elsewhere);
        let awaited = config.left.clone().intersection(&self.free);
        config.slots = config.slots.without(&lost).union(&awaited);
        config.left = config.left.union(&lost).without(&awaited);
        config.taken.retain(|taken| config.slots.is_superset(&taken.slots));
        config
    }
}

impl<'a> View<'a> {
    /// Builds a view from the nodes' reports. The facts computed by other modules are not filled in yet.
    pub fn new(spec: &'a PlannerSpec, observed: &'a Observed, index: u16) -> Self {
        let shard = observed.shards.iter().find(|shard| shard.index == index);
        let nodes = shard.map(|shard| shard.nodes.as_slice()).unwrap_or_default();
        let nodes: Vec<_> = nodes.iter().map(|node| Seen::new(spec, observed, index, node)).collect();
        let config = nodes
            .iter()
            .filter_map(|seen| seen.report?.config.as_ref())
            .filter(|config| config.uid == observed.uid && config.shard == index)
            .max_by_key(|config| config.epoch);
        Self {
            spec,
            observed,
            index,
            workload_nodes: shard.and_then(|shard| shard.workload_nodes),
            witness: shard.and_then(|shard| shard.witness),
            switchover_request: shard.and_then(|shard| shard.wish.as_deref()),
            forced: shard.and_then(|shard| shard.forced),
            is_settling: shard.is_some_and(|shard| shard.is_settling),
            is_new: shard.is_some_and(|shard| shard.is_new && shard.witness.is_none()) && config.is_none(),
            bound_ms: shard.map_or(Some(0), |shard| shard.bound_ms),
            bound_to: shard.and_then(|shard| shard.bound_to),
            nodes,
            config,
            master: None,
            spare: 0,
            claims: Claims::default(),
            calm: None,
        }
    }

    /// The master and its report, if it is serving.
    pub fn serving(&self) -> Option<(&Seen<'a>, &'a NodeReport)> {
        match &self.master {
            Some(Master::Serves(seen, report)) => Some((seen, *report)),
            _ => None,
        }
    }

    /// Whether the master is being replaced because it fails its health checks.
    pub fn is_master_unhealthy(&self) -> bool {
        matches!(&self.master, Some(Master::Lost(loss)) if loss.is_unhealthy())
    }

    /// The stop record of the master in `config`, if there is one.
    pub fn stop(&self, config: &ShardConfig) -> Option<&'a StopRecord> {
        self.spec.stops.get(&self.index).filter(|stop| stop.master == config.master)
    }

    /// How many nodes the shard should have now.
    pub fn nodes_wanted(&self) -> u16 {
        self.spec.nodes_per_shard() + self.spare
    }

    /// The node with this id.
    pub fn node(&self, id: NodeId) -> Option<&Seen<'a>> {
        self.nodes.iter().find(|seen| seen.id() == Some(id))
    }

    /// The node with this name, whatever its id.
    pub fn named(&self, name: &str) -> Option<&Seen<'a>> {
        self.nodes.iter().find(|seen| seen.node.name == name)
    }

    /// The responsive nodes, with their reports.
    pub fn answering(&self) -> impl Iterator<Item = (&Seen<'a>, &'a NodeReport)> {
        self.nodes.iter().filter(|seen| seen.answers).filter_map(|seen| Some((seen, seen.report?)))
    }

    /// The highest epoch that any node promised or accepted, or that the witness voted for.
    pub fn known_epoch(&self) -> Epoch {
        let reports = self.nodes.iter().filter_map(|seen| seen.report);
        let promised = reports.map(|report| report.promised.max(epoch_of(report))).max();
        promised.unwrap_or_default().max(self.witness.map_or(Epoch(0), |vote| vote.epoch))
    }

    /// Whether the shard should have a node with this ordinal.
    pub fn wants(&self, ordinal: u16) -> bool {
        ordinal < self.nodes_wanted()
    }

    /// Whether the shard should have a member with this name. A name without an ordinal is always wanted.
    pub fn wants_name(&self, name: &str) -> bool {
        ordinal_of(name).is_none_or(|ordinal| self.wants(ordinal))
    }

    /// Names of the nodes that the shard should have.
    pub fn wanted_names(&self) -> impl Iterator<Item = String> {
        (0..self.nodes_wanted()).map(|ordinal| self.node_name(ordinal))
    }

    /// The name of the node with this ordinal.
    pub fn node_name(&self, ordinal: u16) -> String {
        format!("{}-{}-{ordinal}", self.observed.name, self.index)
    }

    /// Names of the desired nodes that are missing or unresponsive.
    pub fn missing(&self) -> Vec<String> {
        self.wanted_names().filter(|name| !self.named(name).is_some_and(|seen| seen.answers)).collect()
    }

    /// The responsive nodes that cannot write to their disks, with their errors.
    pub fn disk_errors(&self) -> Vec<DiskError> {
        let error = |(seen, report): (&Seen<'a>, &NodeReport)| {
            Some(DiskError { node: seen.node.name.clone(), error: report.disk_error.clone()? })
        };
        self.answering().filter_map(error).collect()
    }

    /// The name of a node, for messages: from `config`, or else from its report.
    pub fn name_of(&self, config: &ShardConfig, id: NodeId) -> String {
        let name = config.member(id).map(|member| member.name.clone());
        name.or_else(|| self.node(id).map(|seen| seen.node.name.clone())).unwrap_or_else(|| id.to_string())
    }

    /// Whether a node with a different ID responds under the name of `member`, which means that `member` and
    /// its data are permanently lost.
    pub fn reborn(&self, member: &Member) -> bool {
        self.named(&member.name)
            .is_some_and(|seen| seen.answers && seen.id().is_some_and(|id| id != member.id))
            && self.node(member.id).is_none()
    }

    /// Whether the voter with this ID is permanently lost; see [`View::reborn`].
    pub fn gone(&self, config: &ShardConfig, id: NodeId) -> bool {
        config.voters().any(|voter| voter.id == id && self.reborn(voter))
    }

    /// Whether this node was requested as master. A request on the cluster resource takes precedence over
    /// `CLUSTER FAILOVER` on a node.
    pub fn is_requested_master(&self, seen: &Seen<'_>) -> bool {
        match self.switchover_request {
            Some(name) => seen.node.name == name,
            None => seen.report.is_some_and(|report| report.asked_to_lead),
        }
    }

    /// Whether this node is in the preferred location for masters (`spec.failover.preferred`).
    pub fn prefers(&self, seen: &Seen<'_>) -> bool {
        self.spec.preferred.as_ref().is_some_and(|preferred| match &preferred.home {
            Home::Zone(zone) => seen.node.site.zone.as_ref() == Some(zone),
            Home::Ordinal(ordinal) => seen.node.ordinal == *ordinal,
        })
    }

    /// Whether the node answers and acts as a master.
    pub fn leads(&self, seen: &Seen<'_>) -> bool {
        seen.answers && seen.report.is_some_and(|report| report.state == NodeState::Master)
    }

    /// Whether `member` is in its configured role: serving as master, or in sync with its upstream.
    pub fn in_place(&self, config: &ShardConfig, member: &Member) -> bool {
        let Some((seen, report)) = self.node(member.id).and_then(|seen| Some((seen, seen.report?))) else {
            return false;
        };
        if !seen.answers || report.disk_error.is_some() {
            return false;
        }
        if member.id == config.master {
            return report.state == NodeState::Master && (config.source.is_none() || is_following(report));
        }
        let follows = report.link.as_ref().is_some_and(|link| {
            link.state == LinkState::Streaming && (link.parent.is_none() || link.parent == member.parent)
        });
        report.config.as_ref().is_some_and(|own| is_same_place(own, config))
            && report.state == NodeState::Replica
            && report.data == DataState::Live
            && follows
    }
}

impl<'a> Seen<'a> {
    fn new(spec: &PlannerSpec, observed: &Observed, index: u16, node: &'a NodeObserved) -> Self {
        let expected = |report: &&NodeReport| {
            report.uid == observed.uid && report.shard == index && report.name == node.name
        };
        let report = node.report.as_ref().filter(expected);
        let alive = node.presence != Presence::Exited && node.silent_ms < spec.failover.down_after_ms;
        Self {
            node,
            report,
            answers: report.is_some() && alive,
            stray: node.report.is_some() && report.is_none(),
        }
    }

    pub fn id(&self) -> Option<NodeId> {
        self.report.map(|report| report.id)
    }

    /// Whether the node's host is neither being drained nor `NotReady`, so that a master could stay there.
    pub fn has_stable_host(&self) -> bool {
        !self.node.site.draining && !self.node.site.machine_silent
    }

    /// Whether the node is about to stop.
    pub fn leaving(&self) -> bool {
        self.node.presence == Presence::Leaving || self.report.is_some_and(|report| report.leaving)
    }
}

/// Whether every node has the same role in both configurations, because they differ at most in their slots.
fn is_same_place(a: &ShardConfig, b: &ShardConfig) -> bool {
    a.epoch == b.epoch
        || (a.master, &a.members, a.acknowledge, &a.overlap)
            == (b.master, &b.members, b.acknowledge, &b.overlap)
            && (a.given != b.given || a.taken != b.taken || a.slots != b.slots)
}

/// Whether a master has completed its initial sync from the source and is receiving new writes.
pub(super) fn is_following(report: &NodeReport) -> bool {
    let streams = report.link.as_ref().is_some_and(|link| link.state == LinkState::Streaming);
    streams && report.data == DataState::Live
}

/// The epoch of the config that the node accepted last; 0 if it has none.
pub(super) fn epoch_of(report: &NodeReport) -> Epoch {
    report.config.as_ref().map_or(Epoch(0), |config| config.epoch)
}

/// The ordinal at the end of a node's name.
pub(super) fn ordinal_of(name: &str) -> Option<u16> {
    name.rsplit_once('-')?.1.parse().ok()
}
