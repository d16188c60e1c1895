//! Computes the conditions that depend on more than one part of the engine. Performs no I/O.
//!
//! Each condition has one function, which considers the possible causes in order of precedence. The other parts of
//! the engine supply [`Inputs`] and never modify a condition.

#[cfg(test)]
pub(super) mod tests;

use kv_api::annotations::consent::VOLUMES_LOST;
use kv_api::{HAS_DATA, PAUSED};
use kv_plan::condition::ConditionType::{
    Degraded, Durable, Progressing, Ready, Rebalancing, Spread, UpToDate,
};
use kv_plan::condition::{Condition, ConditionType};
use kv_plan::{Assessment, GroupsDelay, Problem};

use super::backup::Restored;
use super::lifecycle::{LifecycleStatus, NODES_START, Progress, WAKING};
use super::max_lag;
use super::proxies::{NO_PROXY, ProxyHealth};

/// The findings of one reconciliation pass.
pub(super) struct Inputs<'a> {
    /// The planner's assessment of the nodes and slots.
    pub nodes: &'a Assessment,
    /// Whether any shard has a workload or a node yet.
    pub has_shards: bool,
    /// Failures that the planner cannot observe.
    pub problems: &'a [Problem],
    /// Background work that keeps failing. It affects only Degraded, since clients are still served.
    pub failing_work: &'a [Problem],
    /// Why starting nodes are delayed. Delays do not make a cluster Degraded.
    pub delays: &'a [Problem],
    /// The provider's conditions: Exposed, and Spread for the proxies.
    pub provided: &'a [Condition],
    /// A change of the nodes' storage or resources that is in progress.
    pub update: Option<&'a Problem>,
    /// Why the spec's key groups are not in effect yet.
    pub key_groups: Option<&'a GroupsDelay>,
    /// The restore, unless it has finished.
    pub restore: Option<&'a Restored>,
    /// What the user should know before cutting over from `spec.source`.
    pub migration_warnings: &'a [String],
    /// Why this site does not serve data yet.
    pub site_wait: Option<&'a Problem>,
    /// The Secure condition, and whether a TLS change is still rolling out.
    pub secure: Option<&'a (Condition, bool)>,
    /// The Durable condition as far as it depends on `maxLag`.
    pub max_lag: Option<&'a Condition>,
    /// Set while the stabilization window delays a scale-in.
    pub delayed_scale_in: Option<Condition>,
    pub proxies: ProxyHealth,
}

impl Inputs<'_> {
    /// Whether all nodes are ready and nothing has failed, regardless of `spec.state`.
    pub fn is_healthy(&self) -> bool {
        let overview = &self.nodes.overview;
        overview.ready_nodes >= overview.total_nodes
            && self.failure().is_none()
            && self.secure.is_none_or(|(secure, _)| secure.reason != "NotSeen")
    }

    pub fn conditions(&self, lifecycle: &LifecycleStatus) -> Vec<Condition> {
        let mut all = vec![
            self.ready(lifecycle),
            self.progressing(lifecycle),
            self.degraded(lifecycle),
            self.up_to_date(lifecycle),
        ];
        if is_offline(lifecycle) {
            all.extend(self.rebalancing(lifecycle));
        } else {
            // Nodes that are still starting after hibernation are expected to be neither Durable nor Secure.
            let is_meaningful = |condition: &Condition| condition.status || !lifecycle.is_waking();
            all.extend(self.spread());
            all.extend(self.durable().filter(is_meaningful));
            all.extend(self.adopting());
            all.extend(self.rebalancing(lifecycle));
            all.extend(self.provided.iter().filter(|condition| condition.kind != Spread).cloned());
            all.extend(self.secure.map(|(secure, _)| secure.clone()).filter(is_meaningful));
        }
        all.extend(lifecycle.conditions());
        all
    }

    fn ready(&self, lifecycle: &LifecycleStatus) -> Condition {
        if let Some(hibernation) = &lifecycle.facts.hibernation {
            return Condition::new(Ready, false, hibernation.reason(), hibernation.message());
        }
        let of_nodes = self.data_loss().or_else(|| {
            let cause = match self.restore {
                Some(restore) => Cause::of_restore(restore, &self.nodes.ready),
                None => self
                    .delayed_bootstrap()
                    .or_else(|| Cause::when(&self.nodes.ready, false))
                    .or_else(|| self.lag_refusal())?,
            };
            Some(cause.with_prefix(Cause::of_problems(self.delays).map(|delays| delays.message)))
        });
        // Tools would consider the spec rolled out if a cluster with deferred changes were Ready.
        let pause = lifecycle.facts.pause.as_ref().filter(|pause| !pause.waits.is_empty());
        let cause = match (&self.proxies.outage, of_nodes) {
            // Proxies cannot serve while all shards are down, so the nodes are the root cause.
            (outage, Some(cause)) if self.nodes.overview.masters.starts_with("0/") => {
                Some(cause.with_prefix(outage.as_ref()))
            }
            (Some(outage), cause) => Cause::join([Some(Cause::new(NO_PROXY, outage)), cause]),
            (None, cause) => cause
                .or_else(|| Some(Cause::new("ProxiesNotReady", self.proxies.shortage.as_ref()?)))
                .or_else(|| Cause::of_problems(self.site_wait))
                .or_else(|| Some(Cause::new(PAUSED, pause?.message()))),
        };
        match cause {
            Some(cause) if self.is_only_waking(lifecycle) => {
                Condition::new(Ready, false, WAKING, cause.message)
            }
            Some(cause) => cause.into_condition(Ready, false),
            None => self.nodes.ready.clone(),
        }
    }

    /// Set while a master refuses writes because of `maxLag`.
    fn lag_refusal(&self) -> Option<Cause> {
        self.max_lag.filter(|bound| bound.reason == max_lag::EXCEEDED).map(Cause::of)
    }

    fn progressing(&self, lifecycle: &LifecycleStatus) -> Condition {
        if let Some(hibernation) = &lifecycle.facts.hibernation {
            let status = *hibernation != Progress::Stopped;
            return Condition::new(Progressing, status, hibernation.reason(), hibernation.message());
        }
        if let Some(pause) = lifecycle.facts.pause.as_ref().filter(|pause| !pause.is_busy) {
            return Condition::new(Progressing, false, PAUSED, pause.message());
        }
        let tls = || self.secure.filter(|(_, is_changing)| *is_changing).map(|(secure, _)| Cause::of(secure));
        // The planner has no step while a terminating replica still responds. Helm and Flux must keep waiting.
        let is_idle = self.nodes.progressing.reason == "AsSpecified";
        let is_deferred = lifecycle.facts.pause.is_some() || !lifecycle.facts.deferred.is_empty();
        let update = || Cause::of_problems(self.update).filter(|_| !is_deferred);
        let rolling_update =
            || update().or_else(|| Cause::when(&self.nodes.up_to_date, false)).filter(|_| is_idle);
        // A new cluster has no shards until its first certificate is issued.
        let first_certificate = tls().filter(|_| !self.has_shards);
        let cause = first_certificate
            .or_else(|| self.data_loss())
            .or_else(|| self.delayed_bootstrap())
            .or_else(|| self.work_on_nodes())
            .or_else(tls)
            .or_else(|| Some(Cause::new("UpdatingProxies", self.proxies.rollout.as_ref()?)))
            .or_else(rolling_update)
            .or_else(|| Cause::of_problems(self.site_wait));
        match cause {
            Some(cause) if self.is_only_waking(lifecycle) => {
                Condition::new(Progressing, true, WAKING, cause.message)
            }
            Some(cause) => cause.into_condition(Progressing, true),
            None => self.nodes.progressing.clone(),
        }
    }

    fn degraded(&self, lifecycle: &LifecycleStatus) -> Condition {
        let ignoring_nodes = |reason, message: &str| match Cause::of_problems(self.problems) {
            Some(cause) => cause.into_condition(Degraded, true),
            None => Condition::new(Degraded, false, reason, message),
        };
        let failure =
            Cause::join([self.failure(), self.lag_refusal(), Cause::of_problems(self.failing_work)]);
        match (&lifecycle.facts.hibernation, failure) {
            (Some(blocked @ Progress::Blocked(_)), _) => {
                Condition::new(Degraded, true, "CannotHibernate", blocked.message())
            }
            (Some(progress), _) if progress.is_offline() => {
                ignoring_nodes(progress.reason(), &progress.message())
            }
            _ if lifecycle.is_waking() => ignoring_nodes(WAKING, NODES_START),
            (_, Some(cause)) => cause.into_condition(Degraded, true),
            (_, None) => self.nodes.degraded.clone(),
        }
    }

    fn up_to_date(&self, lifecycle: &LifecycleStatus) -> Condition {
        let nodes = &self.nodes.up_to_date;
        let (status, reason, message) = match (lifecycle.facts.restarts(), self.update) {
            (Some((reason, message)), _) => (false, reason, message),
            (None, Some(update)) => (false, update.reason.as_str(), update.message.clone()),
            (None, None) => (nodes.status, nodes.reason.as_str(), nodes.message.clone()),
        };
        let window = lifecycle.facts.window().map(|window| format!("; {window}")).unwrap_or_default();
        Condition::new(UpToDate, status, reason, message + &window)
    }

    fn durable(&self) -> Option<Condition> {
        let mut both = self.max_lag.into_iter().chain(&self.nodes.durable);
        match Cause::join(both.clone().map(|durable| Cause::when(durable, false))) {
            Some(cause) => Some(cause.into_condition(Durable, false)),
            None => both.next_back().cloned(),
        }
    }

    fn adopting(&self) -> Option<Condition> {
        // The planner treats a restore as a migration from an external source.
        let mut adopting = self.nodes.adopting.clone().filter(|_| self.restore.is_none())?;
        adopting
            .message
            .extend(self.migration_warnings.iter().map(|warning| format!("; warning: {warning}")));
        Some(adopting)
    }

    fn spread(&self) -> Option<Condition> {
        let of_proxies = self.provided.iter().filter(|condition| condition.kind == Spread);
        let mut both = self.nodes.spread.iter().chain(of_proxies);
        match Cause::join(both.clone().map(|spread| Cause::when(spread, false))) {
            Some(cause) => Some(cause.into_condition(Spread, false)),
            None => both.next().cloned(),
        }
    }

    fn rebalancing(&self, lifecycle: &LifecycleStatus) -> Option<Condition> {
        let pending = self.nodes.rebalancing.as_ref().or(self.delayed_scale_in.as_ref())?;
        Some(match lifecycle.facts.migration_pause().filter(|_| is_offline(lifecycle)) {
            Some((reason, message)) => Condition::new(Rebalancing, false, reason, message),
            None => pending.clone(),
        })
    }

    fn data_loss(&self) -> Option<Cause> {
        Cause::of_problems(self.problems.iter().filter(|problem| problem.reason == VOLUMES_LOST))
    }

    /// The wait for another site or for an archive, if it keeps all shards from being bootstrapped.
    fn delayed_bootstrap(&self) -> Option<Cause> {
        Cause::of_problems(self.site_wait).filter(|_| self.nodes.overview.masters.starts_with("0/"))
    }

    /// The restore, planner steps or key group change in progress, preceded by anything that delays them.
    fn work_on_nodes(&self) -> Option<Cause> {
        let steps = match self.restore.filter(|restore| restore.condition.reason != HAS_DATA) {
            Some(restore) => Some(Cause::of_restore(restore, &self.nodes.progressing)),
            None => Cause::when(&self.nodes.progressing, true),
        };
        let work = match (steps, self.key_groups) {
            (Some(steps), change) => steps.with_prefix(change),
            (None, Some(change)) if !change.is_refusal() => Cause::new(change.code(), change.to_string()),
            (None, _) => return None,
        };
        Cause::join([Cause::of_problems(self.delays), Some(work)])
    }

    /// All failures of nodes and proxies.
    fn failure(&self) -> Option<Cause> {
        let (nodes, proxies) = (&self.nodes.degraded, &self.proxies);
        let down = proxies.down.iter().map(|(name, error)| {
            // The provider may already have reported a more specific cause for this proxy.
            let proxy = format!("proxy {name}");
            (!nodes.message.contains(&proxy)).then(|| Cause::new("ProxyDown", format!("{proxy}: {error}")))
        });
        let outage = proxies.outage.as_ref().filter(|_| proxies.has_served);
        match Cause::join([Cause::when(nodes, true), Cause::join(down)]) {
            Some(cause) => Some(cause.with_prefix(outage)),
            None => Some(Cause::new(NO_PROXY, outage?)),
        }
    }

    /// Whether to report Waking. If there is a problem, the underlying reason is more informative.
    fn is_only_waking(&self, lifecycle: &LifecycleStatus) -> bool {
        lifecycle.is_waking() && self.problems.is_empty()
    }
}

fn is_offline(lifecycle: &LifecycleStatus) -> bool {
    lifecycle.facts.hibernation.as_ref().is_some_and(Progress::is_offline)
}

/// Why a condition does not have its normal status.
struct Cause {
    reason: String,
    message: String,
}

impl Cause {
    fn new(reason: &str, message: impl Into<String>) -> Self {
        Self { reason: reason.to_owned(), message: message.into() }
    }

    fn of(condition: &Condition) -> Self {
        Self::new(&condition.reason, &condition.message)
    }

    /// The cause of a condition, if it has this status.
    fn when(condition: &Condition, status: bool) -> Option<Self> {
        (condition.status == status).then(|| Self::of(condition))
    }

    fn of_problems<'a>(problems: impl IntoIterator<Item = &'a Problem>) -> Option<Self> {
        Self::join(problems.into_iter().map(|problem| Some(Self::new(&problem.reason, &problem.message))))
    }

    /// The progress of a restore, followed by the planner's message while the restore waits for nodes.
    fn of_restore(restore: &Restored, nodes: &Condition) -> Self {
        let progress = Self::of(&restore.condition);
        if restore.awaits_nodes { progress.and(Self::of(nodes)) } else { progress }
    }

    /// Merges several causes, keeping the first reason and all messages.
    fn join(causes: impl IntoIterator<Item = Option<Self>>) -> Option<Self> {
        causes.into_iter().flatten().reduce(Self::and)
    }

    fn and(self, other: Self) -> Self {
        Self { message: format!("{}; {}", self.message, other.message), ..self }
    }

    fn with_prefix(self, prefix: Option<impl std::fmt::Display>) -> Self {
        match prefix {
            Some(prefix) => Self { message: format!("{prefix}; {}", self.message), ..self },
            None => self,
        }
    }

    fn into_condition(self, kind: ConditionType, status: bool) -> Condition {
        Condition { kind, status, reason: self.reason, message: self.message }
    }
}
