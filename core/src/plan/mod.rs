//! The planner: from a spec and an observed state to the wanted workloads, and at most one next step for each shard.
//!
//! The planner is pure, and remembers nothing: every pass starts from what is seen now. A change of master takes several
//! passes (ask for promises, then send the config). Each pass can be repeated, or left to another operator.
//!
//! Modules that say what is true of a shard import none that decide what to do. [`plan`] calls them in this order.

// What goes in, and what comes out.
mod condition;
mod observed;
mod reason;
mod step;

// Facts: what is true of a shard. `survey` puts them together.
mod claims;
mod exposure;
mod free;
mod hearing;
mod master;
mod members;
mod side;
mod spare;
mod spread;
mod survey;
mod view;
mod voters;

// Decisions: what is to be done.
mod adoption;
mod change;
mod election;
mod force;
mod founding;
mod groups;
mod inform;
mod load;
mod map;
mod next;
mod preflight;
mod ranking;
mod rollout;
mod schedule;
mod shard;
mod switchover;
mod transfer;
mod workload;

// What users see of a plan, and a second opinion on it for tests.
pub mod check;
mod progress;
mod shard_status;
mod status;

pub use condition::{Condition, ConditionKind};
pub use groups::{GroupsAnswers, GroupsDelay, GroupsPlan, plan_with_groups};
pub use observed::{NodeObserved, Observed, Presence, ShardObserved, Site, Template, Vote};
pub use progress::{MoveState, MoveStatus};
pub use reason::{Change, Departure, DiskError, Loss, Reason};
pub use shard_status::{NodeHealth, NodeStatus, ShardStatus, ShardUsage, SourceStatus};
pub use status::{ClusterStatus, Memory, Problem, status};
pub use step::{Action, Plan, ShardPlan, Step, WishEnd, Workload};

/// The former name of [`NodeHealth`].
#[deprecated(note = "use `NodeHealth`")]
pub type NodeCondition = NodeHealth;

use crate::spec::ClusterSpec;
use free::Free;
use next::Candidates;
use schedule::Stage;
use survey::survey;

/// The next step of a shard as its nodes plan it if no operator does. They replace a master that is lost or should go, and
/// tell each other the config; they change nothing else. `None` if neither is needed.
#[must_use]
pub fn succeed(spec: &ClusterSpec, observed: &Observed, shard: u16) -> Option<Step> {
    let views = survey(spec, observed);
    views.iter().find(|view| view.index == shard).and_then(next::succeed)
}

/// The wanted workloads, and the next step of every shard.
#[must_use]
pub fn plan(spec: &ClusterSpec, observed: &Observed) -> Plan {
    // What is true of the shards.
    let mut shards = survey(spec, observed);
    claims::find(&mut shards);
    spread::find(&mut shards);
    let free = Free::of(&shards);

    // What each shard could do, and which slots move.
    let candidates: Vec<_> = shards.iter().map(|view| Candidates::of(view, &shards, &free)).collect();
    let moves = transfer::moves(&shards);
    let hindrance = preflight::hindrance(&shards, &moves);
    let stages = schedule::schedule(&shards, &moves, hindrance.is_some());
    let idle = shards.iter().zip(&candidates).filter(|(_, candidates)| candidates.is_free());
    let moving = transfer::steps(&shards, &stages, &idle.map(|(view, _)| view.index).collect());

    // One step for each shard.
    let plans = shards.iter().zip(&candidates).map(|(view, candidates)| {
        let held_up = transfer::held_up(view, &moves, hindrance.as_ref());
        shard::plan(view, candidates.pick(moving.get(&view.index), held_up.as_ref()))
    });
    let plans = plans.collect();
    let (map, map_digest, map_targets) = map::map(&observed.uid, &shards);
    Plan {
        workloads: shards.iter().filter_map(|view| workload::workload(view, &shards, &free)).collect(),
        shards: plans,
        under_way: stages.iter().map(Stage::batch).collect(),
        moves,
        hindrance,
        map,
        map_digest,
        map_targets,
    }
}
