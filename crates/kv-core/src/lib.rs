//! The released API for slots, topology, shard configurations, directives and the planner.
//!
//! This crate only re-exports `kv-types`, `kv-protocol` and `kv-plan` for external programs. It must contain no
//! logic, and no crate in the workspace should depend on it.

pub use kv_plan::spec;
pub use kv_protocol::{
    backup, control, election, heartbeat, lease, opinion, owners, pulse, quorum, shard, sites, standing,
    users,
};
pub use kv_types::{
    REDIS_VERSION, VERSION, commit, directive, host, id, key_groups, load, progress, rebalance, slot, source,
    topology,
};

/// The planner. Given a spec and an observed state, it computes the desired workloads and at most one next step
/// per shard.
pub mod plan {
    #[allow(deprecated)]
    pub use kv_plan::{
        Action, Change, ClusterStatus, Condition, ConditionKind, Departure, DiskError, GroupsAnswers,
        GroupsDelay, GroupsPlan, Loss, Memory, MoveState, MoveStatus, NodeCondition, NodeHealth,
        NodeObserved, NodeStatus, Observed, Plan, Presence, Problem, Reason, ShardObserved, ShardPlan,
        ShardStatus, ShardUsage, Site, SourceStatus, Step, Template, Vote, WishEnd, Workload, check, plan,
        plan_with_groups, status, succeed,
    };
}
