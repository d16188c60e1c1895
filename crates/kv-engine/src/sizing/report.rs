//! Builds the Autoscaling condition and its events. A message keeps its original figures for as long as the decision
//! is the same, so that a fluctuating load causes no status updates.

use std::time::Duration;

use kv_api::sizing::Sizing;
use kv_plan::condition::{Condition, ConditionType};
use kv_sizing::autoscaler::Verdict;
use kv_sizing::ceiling::Ceiling;
use kv_sizing::step::Obstacle;
use kv_sizing::{Dimension, Size};
use tokio::time::Instant;

use crate::transitions::Transition;

/// How long a recommendation, obstacle or step is shown before a less urgent message may replace it.
const SHOWN_FOR: Duration = Duration::from_secs(10);

const SUFFICIENT: &str = "SizeSufficient";
const PLANNED: &str = "ScaleInPlanned";
const SCALING: [&str; 2] = ["ScalingOut", "ScalingIn"];

pub(super) const WITHDRAWN: &str = "StepWithdrawn";

/// Describes what keeps a cluster below the user's bounds.
#[derive(Debug)]
pub(super) enum Limit {
    Namespace(String),
    Withdrawn(String),
}

#[derive(Debug, Default)]
pub(super) struct Report(Option<Shown>);

#[derive(Debug)]
struct Shown {
    condition: Condition,
    /// The size that the message leads to.
    size: Size,
    since: Instant,
}

impl Report {
    pub fn condition(&self) -> Option<Condition> {
        self.0.as_ref().map(|shown| shown.condition.clone())
    }

    /// Shows a verdict. `is_taken` tells whether its step is being carried out. Returns the event if there is news.
    pub fn update(
        &mut self,
        sizing: &Sizing,
        ceiling: &Ceiling<Limit>,
        verdict: Verdict,
        is_taken: bool,
        is_settled: bool,
    ) -> Option<Transition> {
        let Some((condition, size)) = describe(sizing, ceiling, verdict, is_taken) else {
            self.0 = None;
            return None;
        };
        let is_steady = verdict == Verdict::Steady;
        let stays = |shown: &Shown| {
            let reason = shown.condition.reason.as_str();
            let is_same = reason == condition.reason && shown.size == size && !is_steady;
            let is_recent = reason != SUFFICIENT && shown.since.elapsed() < SHOWN_FOR;
            let is_in_progress = SCALING.contains(&reason) && is_steady && !is_settled && shown.size == size;
            let is_urgent = is_taken || condition.reason == PLANNED;
            is_same || shown.condition == condition || is_in_progress || (is_recent && !is_urgent)
        };
        if self.0.as_ref().is_some_and(stays) {
            return None;
        }
        let event = (condition.reason != SUFFICIENT).then(|| Transition {
            warning: !condition.status,
            reason: condition.reason.clone(),
            message: condition.message.clone(),
        });
        self.0 = Some(Shown { condition, size, since: Instant::now() });
        event
    }
}

/// Returns the condition and the size that it leads to, or `None` if the cluster simply follows its spec.
fn describe(
    sizing: &Sizing,
    ceiling: &Ceiling<Limit>,
    verdict: Verdict,
    is_taken: bool,
) -> Option<(Condition, Size)> {
    let (policy, size) = (&sizing.policy, sizing.size());
    let [out, inward] = SCALING;
    let (status, reason, message, size) = match verdict {
        Verdict::Take(step) if is_taken => {
            (true, if step.is_scale_in() { inward } else { out }, format!("changing {step}"), step.to)
        }
        Verdict::Take(step) | Verdict::Announce(step) if policy.only_recommends => {
            (true, "Recommendation", format!("mode Auto would change {step}"), step.to)
        }
        Verdict::Take(step) | Verdict::Announce(step) => {
            (true, PLANNED, format!("about to change {step}"), step.to)
        }
        Verdict::Blocked(obstacle) => {
            let limited = match obstacle {
                Obstacle::AtMaximum(cause) => ceiling.limit_for(cause).map(|limit| match limit {
                    Limit::Namespace(limit) => (
                        "NamespaceLimit",
                        format!(
                            "{cause}, and the cluster cannot grow further, because {limit}; raise that limit"
                        ),
                    ),
                    Limit::Withdrawn(why) => (WITHDRAWN, format!("{cause}, but {why}")),
                }),
                _ => None,
            };
            let (reason, text) = limited.unwrap_or_else(|| (obstacle.code(), obstacle.to_string()));
            (false, reason, format!("{text} (now: {})", describe_size(&size)), size)
        }
        Verdict::Steady => {
            let kept = sizing
                .record
                .kept(policy)
                .map(|(one, value)| format!("{} {}", one.field(), one.format(value)));
            match kept.collect::<Vec<_>>().join(", ") {
                kept if !kept.is_empty() => {
                    let message = format!(
                        "the cluster keeps the larger size that was chosen automatically, until you edit the field: {kept}"
                    );
                    (true, "SizeKept", message, size)
                }
                _ if policy.has_autoscaling() || policy.max_volume.is_some() => {
                    (true, SUFFICIENT, describe_size(&size), size)
                }
                _ => return None,
            }
        }
    };
    Some((Condition::new(ConditionType::Autoscaling, status, reason, message), size))
}

fn describe_size(size: &Size) -> String {
    let parts = [
        (Dimension::Shards, "shards"),
        (Dimension::ReplicasPerShard, "replicas per shard"),
        (Dimension::Memory, "memory per node"),
        (Dimension::Volume, "volume size"),
    ];
    let present =
        parts.into_iter().filter(|(one, _)| *one == Dimension::ReplicasPerShard || size.get(*one) > 0);
    present.map(|(one, name)| format!("{name} {}", one.format(size.get(one)))).collect::<Vec<_>>().join(", ")
}
