//! The next step of a shard. It is chosen here, and nowhere else.
//!
//! A shard without a master needs one first: no client can write, and all other steps need a master. After that, two lists
//! name the candidates in order of priority, and say of each why it comes before the next one:
//!
//! 1. [`needed`]: what the shard itself needs. The first candidate wins, even if the shard can only wait for it.
//! 2. [`Candidates::pick`]: what can be done while the shard waits. Nodes are restarted, and slots move.
//!
//! One list would not do: a wait holds up the later candidates of the first list, but not those of the second.

use crate::control::NodeReport;
use crate::plan::free::Free;
use crate::plan::inform::{inform, inform_able};
use crate::plan::reason::{Change, Reason};
use crate::plan::step::Step;
use crate::plan::switchover::{self, Switchover};
use crate::plan::view::{Master, Seen, View};
use crate::plan::{adoption, change, election, founding, rollout, spare, workload};
use crate::shard::ShardConfig;

/// What a shard with a serving master needs; `None` if the shard is as specified. Restarts and moves of slots are decided elsewhere.
///
/// `all` are the shards of the cluster. It is `None` where nodes plan without an operator: they see only their own shard,
/// and change nothing but its master.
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
        // Switch over from a master that stops or cannot write. Its clients wait, and changes of members can take long.
        &|| switch_over(|due| !due.can_wait && !due.step.is_idle()),
        // Change the config. Every node gets the new one, so none has to be notified of the present one first.
        &|| all.and_then(|all| change::reconfigure(view, all, config, master)),
        // Notify nodes of the present config. Without it they confirm no writes, and a master stays until its writes are
        // confirmed.
        &|| inform_able(view, config),
        // Switch over for any other reason. As long as a disk is full, the next candidate comes up in every pass.
        &|| switch_over(|due| !due.step.is_idle()),
        // Notify nodes whose disks refused the present config. One of them may be the successor that is awaited.
        &|| inform(view, config),
        // Wait for a successor. A master that should go is not cut over from its source.
        &|| switch_over(|_| true),
        // Follow a source, or be cut over from it. The shard takes no writes yet: that matters more than a missing node.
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
    /// The restart of a node that cannot become ready.
    repair: Option<Step>,
    /// The restart of an outdated node.
    renewal: Option<Step>,
    /// A hint that another node answers in the place of a missing one.
    stray: Option<Step>,
}

impl Candidates {
    /// Picks the next step. `moving` is the shard's part in a move of slots, and `held_up` says why its slots do not move.
    pub fn pick(&self, moving: Option<&Step>, held_up: Option<&Step>) -> Step {
        let own = Some(&self.own);
        let candidates = [
            // Go on with a move if the nodes have agreed to a new epoch for it. Else a config without the move would take that epoch.
            moving.filter(|_| only_renews(&self.own)),
            // Do what the shard itself needs, or wait if its clients wait, too. Restarts and moves could only delay that.
            own.filter(|own| !own.is_idle()),
            // Restart a node that cannot become ready. The shard may be waiting for this very node.
            self.repair.as_ref(),
            // Restart an outdated node, if the shard waits for nothing. Slots do not move between different releases.
            self.renewal.as_ref(),
            // Move slots. This is the last action: the candidates below only choose the reason that users see.
            moving.filter(|step| matches!(step, Step::Do(..))),
            // Say that another node answers in the place of a missing one. That explains why the shard waits for it.
            self.stray.as_ref(),
            // Say what the shard waits for. It matters more to users than a move, which goes on by itself.
            own.filter(|own| **own != Step::Nothing),
            // Say what a move waits for. It shows that slots are not held up.
            moving,
            // Say why slots do not move, or that the shard will be removed.
            held_up,
        ];
        candidates.into_iter().flatten().next().cloned().unwrap_or(Step::Nothing)
    }

    /// The candidates of a shard. `all` are the shards of the cluster, and `free` the slots that none of them has.
    pub fn of(view: &View<'_>, all: &[View<'_>], free: &Free) -> Self {
        let own = own(view, all, free);
        let is_settled = matches!(own, Step::Nothing | Step::Wait(Reason::FollowsSource { .. }));
        let lacks_nodes = matches!(
            own,
            Step::Nothing | Step::Wait(Reason::WaitingForNodes { .. } | Reason::NodesNotReady { .. })
        );
        Self {
            repair: rollout::repair(view),
            renewal: rollout::renew(view).filter(|_| is_settled),
            stray: stray(view).filter(|_| lacks_nodes).map(Step::Wait),
            own,
        }
    }

    /// Whether the shard has time to begin a move of slots.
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

/// The next step of a shard as its nodes plan it, if no operator does.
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

/// Whether a step changes nothing but the epoch, because nodes have agreed to a change that the shard itself does not want.
fn only_renews(step: &Step) -> bool {
    match step {
        Step::Do(_, Reason::Agreeing(changes) | Reason::Reconfiguring(changes)) => {
            matches!(changes[..], [Change::Stays])
        }
        _ => false,
    }
}

/// What a shard lacks that only time or a user can bring; `None` if it lacks nothing.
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

/// Names a node of another cluster or shard that answers at the address of one of this shard.
fn stray(view: &View<'_>) -> Option<Reason> {
    let seen = view.nodes.iter().find(|seen| seen.stray)?;
    let report = seen.node.report.as_ref()?;
    let found = format!("{} of shard {} of cluster {}", report.name, report.shard, report.uid);
    Some(Reason::StrayNode { node: seen.node.name.clone(), found })
}
