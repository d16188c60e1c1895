//! Tests of the precedence among causes.

use kv_plan::{Action, Diagnostics, Loss, Memory, Reason, Step, Template, assess, plan_cluster};
use tokio::time::Instant;

use super::*;
use crate::next_pass::tests::shard;

impl<'a> Inputs<'a> {
    /// Inputs with no findings other than the planner's.
    pub fn of(nodes: &'a Assessment) -> Self {
        Self {
            nodes,
            has_shards: true,
            problems: &[],
            failing_work: &[],
            delays: &[],
            provided: &[],
            update: None,
            key_groups: None,
            restore: None,
            migration_warnings: &[],
            site_wait: None,
            secure: None,
            max_lag: None,
            delayed_scale_in: None,
            proxies: ProxyHealth::default(),
        }
    }

    /// The conditions while `spec.state` is Running.
    pub fn while_running(&self) -> Vec<Condition> {
        self.conditions(&LifecycleStatus::of(None, Instant::now()))
    }

    fn show(&self, kind: ConditionType) -> String {
        let matching = self.while_running().into_iter().filter(|one| one.kind == kind);
        matching.map(|one| format!("{} {}: {}", one.status, one.reason, one.message)).collect()
    }
}

pub(crate) fn healthy() -> Assessment {
    let condition = |kind, status| Condition::new(kind, status, "AsSpecified", "fine");
    Assessment {
        ready: condition(Ready, true),
        progressing: condition(Progressing, false),
        degraded: condition(Degraded, false),
        up_to_date: condition(UpToDate, true),
        spread: None,
        durable: None,
        adopting: None,
        rebalancing: None,
        eviction: None,
        overview: Default::default(),
    }
}

fn starting() -> Assessment {
    let condition = |kind, status| Condition::new(kind, status, "Nodes", "nodes");
    Assessment { ready: condition(Ready, false), progressing: condition(Progressing, true), ..healthy() }
}

#[test]
fn delays_are_progress_and_not_failures() {
    let (nodes, delays) =
        (starting(), [Problem { reason: "Unschedulable".into(), message: "no CPU".into() }]);
    let inputs = Inputs { delays: &delays, ..Inputs::of(&nodes) };
    assert_eq!(inputs.show(Ready), "false Nodes: no CPU; nodes");
    assert_eq!(inputs.show(Progressing), "true Unschedulable: no CPU; nodes");
    assert_eq!(inputs.show(Degraded), "false AsSpecified: fine");
}

#[test]
fn a_rolling_update_is_progressing_between_its_steps() {
    for (is_up_to_date, status, reason, expected) in [
        (false, false, "AsSpecified", "true OutdatedNodes: "),
        (true, false, "AsSpecified", "false AsSpecified: "),
        (false, true, "RenewingNode", "true RenewingNode: "),
        (false, false, "InvalidSpec", "false InvalidSpec: "),
    ] {
        let nodes = Assessment {
            progressing: Condition::new(Progressing, status, reason, ""),
            up_to_date: Condition::new(UpToDate, is_up_to_date, "OutdatedNodes", ""),
            ..healthy()
        };
        assert_eq!(Inputs::of(&nodes).show(Progressing), expected);
    }
}

#[test]
fn max_lag_decides_durable_together_with_the_mode() {
    let durable = |status, reason: &str| Condition::new(Durable, status, reason, reason.to_lowercase());
    let (bounded, exceeded) = (durable(true, "Bounded"), durable(false, max_lag::EXCEEDED));
    for (of_mode, bound, expected) in [
        (None, &bounded, "true Bounded: bounded"),
        (Some(durable(true, "Mode")), &bounded, "true Mode: mode"),
        (Some(durable(false, "Mode")), &bounded, "false Mode: mode"),
        (Some(durable(false, "Mode")), &exceeded, "false MaxLagExceeded: maxlagexceeded; mode"),
    ] {
        let nodes = Assessment { durable: of_mode, ..healthy() };
        let inputs = Inputs { max_lag: Some(bound), ..Inputs::of(&nodes) };
        assert_eq!(inputs.show(Durable), expected);
        assert_eq!(inputs.show(Degraded).starts_with("true MaxLagExceeded"), !bound.status);
    }
}

#[test]
fn a_tls_change_takes_precedence_only_before_shards_exist() {
    let secure = (Condition::new(ConditionType::Secure, false, "Tls", "tls"), true);
    for (nodes, has_shards, expected) in [
        (healthy(), true, "true Tls: tls"),
        (starting(), true, "true Nodes: nodes"),
        (starting(), false, "true Tls: tls"),
    ] {
        let inputs = Inputs { secure: Some(&secure), has_shards, ..Inputs::of(&nodes) };
        assert_eq!(inputs.show(Progressing), expected);
    }
}

#[test]
fn a_key_group_change_is_progressing_unless_rejected() {
    let (counting, rejected) = (GroupsDelay::Counting, GroupsDelay::OldRelease(Vec::new()));
    for (nodes, change, expected) in [
        (healthy(), &counting, format!("true ChangingKeyGroups: {counting}")),
        (starting(), &counting, format!("true Nodes: {counting}; nodes")),
        (healthy(), &rejected, "false AsSpecified: fine".to_owned()),
    ] {
        assert_eq!(Inputs { key_groups: Some(change), ..Inputs::of(&nodes) }.show(Progressing), expected);
    }
}

#[test]
fn a_proxy_outage_is_the_reason_unless_all_shards_are_down() {
    for (mut nodes, masters, expected) in [
        (healthy(), "2/2", ["false NoProxyReady: none", "true UpdatingProxies: some"]),
        (starting(), "1/2", ["false NoProxyReady: none; nodes", "true Nodes: nodes"]),
        (starting(), "0/2", ["false Nodes: none; nodes", "true Nodes: nodes"]),
    ] {
        nodes.overview.masters = masters.into();
        let proxies = ProxyHealth {
            rollout: Some("some".into()),
            outage: Some("none".into()),
            ..ProxyHealth::default()
        };
        let inputs = Inputs { proxies, ..Inputs::of(&nodes) };
        assert_eq!([inputs.show(Ready), inputs.show(Progressing)], expected);
    }
}

#[test]
fn spread_is_one_condition_for_nodes_and_proxies() {
    let provided = [Condition::new(Spread, false, "proxies", "proxies")];
    for (status, expected) in [
        (None, "false proxies: proxies"),
        (Some(true), "false proxies: proxies"),
        (Some(false), "false nodes: nodes; proxies"),
    ] {
        let spread = status.map(|status| Condition::new(Spread, status, "nodes", "nodes"));
        let nodes = Assessment { spread, ..healthy() };
        assert_eq!(Inputs { provided: &provided, ..Inputs::of(&nodes) }.show(Spread), expected);
    }
}

#[test]
fn a_failed_promotion_is_not_announced() {
    let (spec, observed) = shard(3, 0);
    let mut plan = plan_cluster(&spec, &observed);
    let reason = Reason::Promoting { loss: Loss::Exited { master: "a-0-1".into() }, master: "a-0-0".into() };
    plan.shards[0].step =
        Step::Do(Action::Replace { node: "a-0-0".into(), template: Template::Stuck }, reason);
    let diagnostics =
        Diagnostics { step_errors: [(0, "no space left".into())].into(), ..Diagnostics::default() };
    let ready = assess(&spec, &observed, &plan, &Memory::default(), &diagnostics).ready;
    assert_eq!(ready.message, "shard 0: the master a-0-1 has exited; cannot promote a-0-0: no space left");
}
