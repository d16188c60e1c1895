//! The single place where a shard's next step is chosen.
//!
//! Getting a master comes first, because writes and all other steps depend on one. After that, two lists give
//! the candidate steps in priority order, with the reason for each position:
//!
//! 1. [`needed`]: what the shard itself needs. The first candidate wins, even if it is only a wait.
//! 2. [`Candidates::pick`]: what can be done while the shard waits, namely node restarts and slot migration.
//!
//! There are two lists because a wait blocks the later candidates in the first list, but not those in the
//! second.

use kv_protocol::control::NodeReport;
use kv_protocol::shard::ShardConfig;

use crate::free::Free;
use crate::inform::{inform, inform_able};
use crate::reason::{Change, Reason};
use crate::step::Step;
use crate::switchover::{self, Switchover};
use crate::view::{Master, Seen, View};
use crate::{adoption, change, election, founding, rollout, spare, workload};

/// The step needed by a shard with a serving master, or `None` if it matches the spec. Restarts and slot
/// migrations are decided elsewhere.
///
/// `all` holds all shards of the cluster. It is `None` when nodes plan without an operator, in which case
/// they see only their own shard and change only its master.
fn needed(
    view: &View<'_>,
    all: Option<&[View<'_>]>,
    config: &ShardConfig,
    master: &Seen<'_>,
    report: &NodeReport,
) -> Option<Step> {
    let due = switchover::due(view, config, master, report);
    let switch_over =
        |is: fn(&Switchover) -> bool| due.as_ref().filter(|due| is(due)).map(|due| due.step.clone());
    let candidates: [&dyn Fn() -> Option<Step>; 8] = [
        // Switch over from a master that is stopping or cannot write. Clients are blocked, and membership
        // changes can be slow.
        &|| switch_over(|due| !due.can_wait && !due.step.is_idle()),
        // Change the configuration. Every node receives the new one, so there is no need to send the current
        // one first.
        &|| all.and_then(|all| change::reconfigure(view, all, config, master)),
        // Distribute the current configuration. Nodes need it to acknowledge writes, and a master does not
        // step down until its writes are acknowledged.
        &|| inform_able(view, config),
        // Switch over for any other reason. This must precede the next candidate, which recurs in every pass
        // while a disk is full.
        &|| switch_over(|due| !due.step.is_idle()),
        // Retry nodes that failed to persist the current configuration. One of them may be the awaited
        // successor.
        &|| inform(view, config),
        // Wait for a successor. A departing master does not cut over from its source.
        &|| switch_over(|_| true),
        // Replicate from a source or cut over. The shard accepts no writes yet, which matters more than a
        // missing node.
        &|| all.and_then(|all| adoption::next(view, all, config, report)),
        // Wait for whatever else the shard lacks.
        &|| all.and_then(|_| lacking(view, config, master, report)).map(Step::Wait),
    ];
    candidates.into_iter().find_map(|candidate| candidate())
}

/// What a shard could do next.
pub(super) struct Candidates {
    /// What the shard itself needs.
    own: Step,
    /// The restart of a node that cannot become ready, or cannot copy its source.
    repair: Option<Step>,
    /// The restart of an outdated node.
    renewal: Option<Step>,
    /// A step that reports a foreign node responding at a missing node's address.
    stray: Option<Step>,
}

impl Candidates {
    /// Picks the next step. `moving` is the shard's step in a slot migration, and `held_up` explains why its
    /// migration is blocked.
    pub fn pick(&self, moving: Option<&Step>, held_up: Option<&Step>) -> Step {
        let own = Some(&self.own);
        let candidates = [
            // Continue a migration if the nodes have promised a new epoch for it. Otherwise a configuration
            // without the migration would use up that epoch.
            moving.filter(|_| only_renews(&self.own)),
            // Do what the shard itself needs, including waits that block clients. Restarts and migrations
            // would only delay it.
            own.filter(|own| !own.is_idle()),
            // Restart a node that cannot become ready. The shard may be waiting for this very node.
            self.repair.as_ref(),
            // Restart an outdated node if the shard is otherwise settled. Slots cannot migrate between
            // different releases.
            self.renewal.as_ref(),
            // Move slots. This is the last action: the candidates below only choose the reason that users see.
            moving.filter(|step| matches!(step, Step::Do(..))),
            // Report a stray node at a missing node's address, since that explains the wait.
            self.stray.as_ref(),
            // Report what the shard is waiting for. This matters more to users than a migration, which
            // proceeds automatically.
            own.filter(|own| **own != Step::Nothing),
            // Report what a migration is waiting for, to show that it is not blocked.
            moving,
            // Report why migration is blocked, or that the shard will be removed.
            held_up,
        ];
        candidates.into_iter().flatten().next().cloned().unwrap_or(Step::Nothing)
    }

    /// Computes the candidate steps of all shards. At most one shard at a time is stopped for a restart.
    pub fn of_all(all: &[View<'_>], free: &Free) -> Vec<Self> {
        let mut may_stop = !all.iter().any(rollout::is_restarting);
        let of_shard = |view: &View<'_>| {
            let mut candidates = Self::of(view, all, free);
            let stops = rollout::restarts_in_place(view) && matches!(candidates.renewal, Some(Step::Do(..)));
            if stops && !std::mem::take(&mut may_stop) {
                candidates.renewal = None;
            }
            candidates
        };
        all.iter().map(of_shard).collect()
    }

    /// Computes a shard's candidate steps. `all` holds all shards of the cluster, and `free` the unassigned
    /// slots.
    fn of(view: &View<'_>, all: &[View<'_>], free: &Free) -> Self {
        let own = own(view, all, free);
        let is_settled = matches!(
            own,
            Step::Nothing | Step::Wait(Reason::FollowsSource { .. } | Reason::FollowsSourceBut { .. })
        );
        let lacks_nodes = matches!(
            own,
            Step::Nothing | Step::Wait(Reason::WaitingForNodes { .. } | Reason::NodesNotReady { .. })
        );
        Self {
            repair: rollout::repair(view).or_else(|| rollout::unblock_copy(view, &own)),
            renewal: rollout::renew(view).filter(|_| is_settled),
            stray: stray(view).filter(|_| lacks_nodes).map(Step::Wait),
            own,
        }
    }

    /// Whether the shard is free to start a slot migration.
    pub fn is_free(&self) -> bool {
        let step = self.pick(None, None);
        step == Step::Nothing || only_renews(&step)
    }
}

/// What a shard itself needs: a master, or the first candidate of [`needed`].
fn own(view: &View<'_>, all: &[View<'_>], free: &Free) -> Step {
    let (Some(config), Some(master)) = (view.config, &view.master) else {
        return founding::found(view, all, free);
    };
    let step = match master {
        _ if workload::is_gone(view) => Some(Step::Wait(Reason::Retiring)),
        Master::Serves(master, report) => needed(view, Some(all), config, master, report),
        Master::Lost(loss) => Some(match election::elect(view, config, loss.clone()) {
            Step::Wait(Reason::NoQuorum { .. } | Reason::NoCandidate { .. })
                if workload::is_returning(view) =>
            {
                Step::Wait(Reason::WaitingForNodes { nodes: view.missing() })
            }
            step => step,
        }),
        Master::Unaware => inform(view, config),
        Master::Unheard => {
            Some(Step::Wait(Reason::WaitingForMaster { master: view.name_of(config, config.master) }))
        }
    };
    step.unwrap_or(Step::Nothing)
}

/// A shard's next step as planned by its own nodes in the operator's absence.
pub(super) fn succeed(view: &View<'_>) -> Option<Step> {
    let config = view.config?;
    match view.master.as_ref()? {
        Master::Serves(master, report) => {
            needed(view, None, config, master, report).filter(|step| !step.is_idle())
        }
        Master::Lost(loss) => Some(election::elect_alone(view, config, loss.clone())),
        Master::Unaware => inform(view, config),
        Master::Unheard => None,
    }
}

/// Whether a step changes nothing but the epoch, because nodes have promised that epoch for a change that the
/// shard itself does not need.
fn only_renews(step: &Step) -> bool {
    match step {
        Step::Do(_, Reason::Agreeing(changes) | Reason::Reconfiguring(changes)) => {
            matches!(changes[..], [Change::Stays])
        }
        _ => false,
    }
}

/// Returns any remaining problem that only waiting or user action can resolve.
fn lacking(view: &View<'_>, config: &ShardConfig, master: &Seen<'_>, report: &NodeReport) -> Option<Reason> {
    let nodes = view.disk_errors();
    if !nodes.is_empty() {
        return Some(Reason::DiskFull { nodes });
    }
    if report.isolated {
        return Some(Reason::MasterIsolated { master: master.node.name.clone() });
    }
    let behind = config.members.iter().filter(|member| !view.in_place(config, member));
    let mut nodes: Vec<_> = behind.map(|member| member.name.clone()).collect();
    nodes.extend(view.missing().into_iter().filter(|name| !config.members.iter().any(|m| m.name == *name)));
    if !nodes.is_empty() {
        return Some(spare::awaited(view).unwrap_or(Reason::NodesNotReady { nodes }));
    }
    match report.durability {
        Some(durability) if durability.degraded => Some(Reason::NotDurable),
        _ if !config.overlap.is_empty() => Some(Reason::Settling),
        _ => None,
    }
}

/// Reports a node of another cluster or shard that responds at the address of one of this shard's nodes.
fn stray(view: &View<'_>) -> Option<Reason> {
    let seen = view.nodes.iter().find(|seen| seen.stray)?;
    let report = seen.node.report.as_ref()?;
    let found = format!("{} of shard {} of cluster {}", report.name, report.shard, report.uid);
    Some(Reason::StrayNode { node: seen.node.name.clone(), found })
}
