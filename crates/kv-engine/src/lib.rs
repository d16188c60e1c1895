//! The reconciliation loop ("engine") for one cluster. It observes, plans, acts and reports in the same way
//! for Kubernetes and for local processes.
//!
//! Each pass starts from the currently observed state, so nothing in memory has to survive a restart. Only
//! the first pass waits for nodes. Later passes start background jobs, at most one of each kind per shard or
//! node, so a hung node delays only its own shard's next step.
//!
//! `sight` observes the cluster, `act` executes the plan, `sizing` runs the autoscaler, `report` produces the status
//! and events, and `next_pass` schedules the next pass.
//!
//! This crate must not know Kubernetes clients or processes. It reaches both through the traits in [`provider`].
//! It has no stable API: `kv-operator` re-exports the released items.

#![doc(hidden)]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kv_api::WantedState;
use kv_api::annotations::force::Force;
use kv_api::annotations::restarts;
use kv_api::archiving::Archiving;
use kv_api::lifecycle::Lifecycle;
use kv_api::sizing::Sizing;
use kv_api::{Access, KvClusterStatus};
use kv_plan::spec::PlannerSpec;
use kv_plan::{Observed, Plan, Problem};
use kv_types::digest::digest;
use kv_types::id::{ClusterUid, NodeId};
use kv_types::source::Source;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep_until};

use crate::certificates::DesiredTls;
use crate::provider::{Inventory, Login, MemoryLimits, Platform};

mod act;
mod addresses;
mod advice;
mod backup;
pub mod byte_size;
mod capacity;
pub mod certificates;
pub mod client;
#[allow(deprecated)]
mod compat;
mod conditions;
mod config;
mod damage;
pub mod delegation;
pub mod dialer;
mod execute;
mod failing_work;
mod fast_polls;
mod groups;
mod health;
mod hosts;
mod jobs;
mod lifecycle;
mod losses;
mod lost;
mod max_lag;
mod moves;
mod next_pass;
mod old_nodes;
pub mod preview;
mod prober;
pub mod provider;
mod proxies;
mod publish;
pub mod quote;
pub mod random;
mod rebuilds;
mod receipts;
mod report;
mod resource;
mod revocations;
mod seen;
mod settling;
mod shardable;
mod shared_directives;
mod sight;
mod site_directives;
mod sizing;
mod steady;
mod stops;
mod switchovers;
mod temporary_nodes;
#[cfg(test)]
mod testing;
mod tiering;
mod tls;
pub mod traffic;
mod transitions;
mod unseen_stops;
mod usage;
mod users;
mod writer_id;

pub use backup::{
    BACKUP_NOT_RUNNING, INITIAL_SYNC, RESTORE_FAILS, backup_client, hindrance, moment, percent,
};
use jobs::Jobs;
use losses::Losses;
use lost::Lost;
pub use prober::{Prober, lock};
use proxies::Proxies;
pub use proxies::observe_proxies;
pub use publish::{Event, StatusReport, StatusSink};
use report::{PassOutcome, Reporter};
pub use resource::{FIELDS_LOST, INVALID_SPEC, STALLED, UNKNOWN_FIELDS, build_status};
pub use seen::millis;
pub use shardable::{REQUESTS_REFUSED, SHARDABLE};
use sight::ClusterView;
pub use sight::{combine_reports, observe_once};
use steady::ScaleInStabilizer;
use usage::Usage;
use users::Users;
pub use users::password_hash;

/// The directive for the `default` user's password. Sent only to older nodes that have no user table.
pub const PASSWORD: &str = "requirepass";

/// Retry delay after a provider query fails.
const BLIND: Duration = Duration::from_secs(1);

/// Limit on the total size of cluster maps in flight. With a thousand shards, the copies add up to a
/// gigabyte. Sending them all at once would delay the nodes' reports, and each node that then appears down
/// changes the map again.
const MAP_BYTES: usize = 2 << 20;

/// Event reason for a former master that has rejoined and reported how much data it discarded.
pub const MASTER_RETURNED: &str = "MasterReturned";

/// Event reasons for a completed failover and switchover.
pub const FAILED_OVER: &str = "FailedOver";
pub const HANDED_OVER: &str = "HandedOver";

/// Identifies the cluster that an engine manages.
#[derive(Clone, Debug)]
pub struct Identity {
    /// UID of the cluster.
    pub uid: ClusterUid,
    /// Name of the cluster.
    pub name: String,
    /// Password of the user that may run control commands.
    pub control_password: String,
}

/// The cluster's current desired state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredState {
    /// The last valid spec.
    pub spec: PlannerSpec,
    /// Whether and when the cluster may be changed.
    pub lifecycle: Lifecycle,
    /// Backup, restore and site settings.
    pub archiving: Archiving,
    /// The cluster's users and passwords.
    pub access: Access,
    /// TLS settings, or `None` if TLS is disabled.
    pub tls: Option<Box<DesiredTls>>,
    /// The generation of `spec`.
    pub generation: i64,
    /// Problems with the KvCluster object, such as an invalid latest spec.
    pub problems: Vec<Problem>,
    /// Switchover requests: the name of the requested master for each shard.
    pub switchover_requests: BTreeMap<u16, String>,
    /// Whether shards may fail over without a quorum.
    pub force: Force,
    /// Set if the operator chooses or has chosen part of the size in `spec`.
    pub sizing: Option<Box<Sizing>>,
    /// Settings that are valid but risky.
    pub risks: Vec<Problem>,
}

/// Reconciles one cluster. Dropping the engine or the [`ClusterEngine::run`] future stops it immediately and safely.
pub struct ClusterEngine<P: Platform + 'static> {
    identity: Identity,
    provider: Arc<P>,
    wake: Arc<Notify>,
    sight: ClusterView,
    reporter: Reporter,
    jobs: Jobs<P::Error>,
    /// Digest of the map last sent to each node that lacks the current cluster map.
    sent_maps: BTreeMap<NodeId, String>,
    /// The remaining [`MAP_BYTES`] budget.
    map_bytes: Arc<Semaphore>,
    /// The digest of each shard's last step, and how many times in a row it ran.
    steps: BTreeMap<u16, (String, u32)>,
    switchovers: switchovers::Switchovers,
    fast_polls: fast_polls::FastPolls,
    temporary_nodes: temporary_nodes::TemporaryNodes,
    /// Tracks quorum loss and the permission to force a failover.
    lost: Lost,
    /// Which shards have data, and which have lost it.
    losses: Losses,
    /// The stop records of masters that have no successor yet.
    stops: stops::Stops,
    unseen_stops: unseen_stops::UnseenStops,
    hosts: hosts::NotReadyHosts,
    /// The nodes that have been queried about damaged files.
    damage: damage::Queried,
    /// Memory usage of the shards.
    usage: Usage,
    /// Settings derived from the nodes' memory limits.
    limits: MemoryLimits,
    /// Which nodes have tiering enabled.
    tiering: tiering::Tiering,
    /// The migration source and its credentials.
    login: Option<Box<(Source, Login)>>,
    /// The users that all nodes should have.
    users: Users,
    /// The requests of KvUsers and KvOperations.
    delegation: Arc<delegation::Delegation>,
    /// The key groups of the nodes.
    groups: groups::Groups,
    advisor: Option<shardable::Advisor>,
    /// The directives that clients have set for all nodes.
    shared_directives: shared_directives::Known,
    /// The certificates, and which of them the nodes serve.
    tls: tls::Tls,
    /// The proxies and the cluster map last sent to them.
    proxies: Proxies,
    /// Whether standalone clients use the nodes or the proxies.
    addresses: addresses::Addresses,
    /// Whether a new plan was computed while an apply job was running.
    apply_again: bool,
    /// When to retry the workloads that failed to apply.
    retry_apply: Option<Instant>,
    /// The last spec generation for which all objects were applied. The status never reports a newer one,
    /// because tools use it to tell whether a change has rolled out.
    applied: i64,
    /// The last spec generation whose directives and users have reached the nodes.
    notified: i64,
    /// The target number of shards.
    steady: ScaleInStabilizer,
    /// Progress towards stopping the nodes for hibernation.
    hibernation: lifecycle::Hibernation,
    /// The requests for `kv-backup`, and restore progress.
    backups: backup::Backups,
    /// Autoscaling and volume growth.
    sizer: sizing::Sizer,
}

impl<P: Platform + 'static> ClusterEngine<P> {
    /// Creates an engine. The provider notifies `wake` on changes, which triggers an immediate pass. `before`
    /// is the status left by the cluster's previous engine, if any.
    pub fn new(
        identity: Identity,
        provider: Arc<P>,
        publisher: impl StatusSink,
        wake: Arc<Notify>,
        before: Option<&KvClusterStatus>,
    ) -> Self {
        let (uid, password) = (identity.uid.clone(), identity.control_password.clone());
        let prober = Prober::new(uid, password, Arc::clone(&wake), provider.leadership_term());
        let generation = before.and_then(|before| before.observed_generation).unwrap_or_default();
        let annotations = provider.annotations().unwrap_or_default();
        let restarts = restarts::Record::read(&annotations).filter(|record| record.uid == identity.uid.0);
        Self {
            sight: ClusterView::new(prober),
            reporter: Reporter::new(identity.name.clone(), publisher, before, restarts.unwrap_or_default()),
            proxies: Proxies::new(Arc::clone(&wake)).needed(provider.needs_proxies(), before),
            losses: Losses::of(before, &annotations),
            stops: stops::Stops::new(),
            unseen_stops: unseen_stops::UnseenStops::new(Instant::now()),
            hosts: hosts::NotReadyHosts::default(),
            damage: damage::Queried::new(),
            usage: Usage::of(before),
            limits: MemoryLimits::default(),
            tiering: tiering::Tiering::default(),
            identity,
            provider,
            wake,
            jobs: Jobs::new(),
            sent_maps: BTreeMap::new(),
            map_bytes: Arc::new(Semaphore::new(MAP_BYTES)),
            steps: BTreeMap::new(),
            switchovers: switchovers::Switchovers::default(),
            fast_polls: fast_polls::FastPolls::default(),
            temporary_nodes: temporary_nodes::TemporaryNodes::default(),
            lost: Lost::default(),
            login: None,
            users: Users::new(),
            delegation: Arc::new(delegation::Delegation::unused()),
            groups: groups::Groups::default(),
            advisor: None,
            shared_directives: shared_directives::Known::default(),
            tls: tls::Tls::new(),
            hibernation: lifecycle::Hibernation::default(),
            backups: backup::Backups::of(before),
            sizer: sizing::Sizer::default(),
            addresses: addresses::Addresses::default(),
            apply_again: false,
            retry_apply: None,
            applied: generation,
            notified: generation,
            steady: ScaleInStabilizer::new(before.and_then(|before| before.target_shards), Instant::now()),
        }
    }

    /// Makes the engine serve the cluster's KvUsers and KvOperations.
    #[must_use]
    pub fn with_delegation(self, delegation: Arc<delegation::Delegation>) -> Self {
        Self { delegation, ..self }
    }

    /// Runs until the sender of `wanted` or this future is dropped. The engine and each pass are boxed, because the
    /// future of every cluster would otherwise reserve space for several copies of both.
    pub async fn run(mut self: Box<Self>, mut wanted: watch::Receiver<DesiredState>) {
        loop {
            let pass = Box::pin(self.pass(wanted.borrow_and_update().clone()));
            let next = pass.await;
            let mut is_due = false;
            while !is_due {
                is_due = tokio::select! {
                    () = self.wake.notified() => true,
                    Some(finished) = self.jobs.next() => self.take(finished),
                    changed = wanted.changed() => {
                        if changed.is_err() {
                            return;
                        }
                        true
                    }
                    () = sleep_until(next) => true,
                };
            }
            while let Some(finished) = self.jobs.try_next() {
                self.take(finished);
            }
        }
    }

    /// Runs one reconciliation pass and returns the deadline for the next.
    async fn pass(&mut self, mut wanted: DesiredState) -> Instant {
        // Send a newly generated password to the nodes immediately, instead of when the Secrets are next reread.
        let proxy_password = self.provider.proxy_password();
        wanted.access.secrets.extend(proxy_password.map(|password| digest(password.as_bytes())));
        // `wanted` keeps more shards than requested while a scale-in is delayed.
        let requested_shards = wanted.spec.shards;
        let window = Duration::from_millis(wanted.spec.rebalance.stabilization_ms);
        wanted.spec.shards = self.steady.observe(requested_shards, window, Instant::now());
        lifecycle::hold_moves(&mut wanted.spec, wanted.lifecycle.state);
        if let Err(error) = self.load_tls().await {
            tracing::warn!(cluster = %self.identity.name, %error, "cannot load the cluster's TLS state; retrying");
            return Instant::now() + BLIND;
        }
        let refused_volumes = self.limit_volumes();
        let inventory = match self.provider.observe().await {
            Ok(inventory) => inventory,
            Err(error) => {
                tracing::warn!(cluster = %self.identity.name, %error, "cannot observe the cluster; retrying");
                return Instant::now() + BLIND;
            }
        };
        self.renew_password();
        self.proxies.follow(
            inventory.proxies.clone(),
            self.provider.proxy_password(),
            &self.sight.prober.dialer,
        );
        let mut observed = self.sight.observe(&self.identity, &inventory, &wanted).await;
        self.hosts.mark_draining(&mut observed, Instant::now());
        self.derive_effective_spec(&mut wanted, &inventory, &observed);
        let wanted = &wanted;
        let requested_shards =
            if self.is_restoring() || self.is_routing() { wanted.spec.shards } else { requested_shards };
        settling::hold_back(&mut observed, &self.provider.settling_nodes(), &wanted.spec);
        let refusals = self.fit_data(wanted, &observed);
        let mut plan = self.plan_in_state(&wanted.spec, &wanted.lifecycle, &inventory, &mut observed);
        self.addresses.note_plan(&plan);
        self.unseen_stops.delay_elections(&wanted.spec, &observed, &mut plan, Instant::now());
        self.maintain_backups(wanted, &observed, &mut plan);
        for shard in &plan.shards {
            tracing::debug!(shard = shard.index, step = ?shard.step, "planned");
        }
        self.act(wanted, &observed, &plan);
        self.start_rebuilds(&wanted.spec, &inventory.stranded, &observed, &plan);
        self.maintain_size(wanted, &inventory, &observed, &plan);
        self.reporter.note_update(&inventory);
        self.proxies.send_map(&plan, self.groups.state(), &inventory.nodes);
        self.proxies.note(&observed, &plan, &self.sight.prober.busy(), Instant::now());
        self.reporter.keep_receipts(&observed, &plan, &self.sight.prober);
        self.store_checked_restarts();
        let refusals = refusals.into_iter().chain(refused_volumes).collect();
        self.report(wanted, requested_shards, inventory, &observed, &plan, refusals);
        self.next_pass(&wanted.spec, &observed, &plan)
    }

    /// Turns the user's spec into the one that the planner must follow in this pass.
    ///
    /// Stop records, health checks, storage and temporary nodes set fields that no other step writes. The order of the other
    /// steps matters:
    ///
    /// 1. Key groups are resolved first, because a restore or migration records the groups that it starts with.
    /// 2. A restore overrides the shard count, the key groups and the source with those of its record.
    /// 3. A migration overrides the same fields. It follows, so it starts from the layout that a restore has set.
    /// 4. Moving clients to the proxies depends on the resulting shard count.
    fn derive_effective_spec(
        &mut self,
        wanted: &mut DesiredState,
        inventory: &Inventory,
        observed: &Observed,
    ) {
        self.track_stops(observed);
        wanted.spec.stops.clone_from(&self.stops);
        wanted.spec.health = self.sight.prober.evidence();
        self.proxies.add_verdicts(&mut wanted.spec.health);
        capacity::apply_storage(&mut wanted.spec, inventory);
        if wanted.lifecycle.state == WantedState::Running {
            let skipped =
                self.temporary_nodes.track(&mut wanted.spec, observed, &inventory.problems, Instant::now());
            for (shard, message) in skipped {
                self.reporter.event(Some(shard), true, "TemporaryNodeSkipped", message);
            }
        }
        self.groups.resolve(wanted, observed, || self.provider.annotations().unwrap_or_default());
        self.apply_restore(wanted, observed);
        self.apply_migration(wanted, observed);
        self.apply_addresses(wanted, inventory, observed);
    }

    /// Publishes the warnings and the status of a pass. `refusals` are the parts of the spec that were not applied.
    fn report(
        &mut self,
        wanted: &DesiredState,
        requested_shards: u16,
        inventory: Inventory,
        observed: &Observed,
        plan: &Plan,
        refusals: Vec<Problem>,
    ) {
        let restore = |shard| self.can_restore_in_place().then(|| self.provider.restore_command(shard));
        let mut faults =
            self.losses.problems(restore, |shard, value| self.provider.start_empty_command(shard, value));
        faults.extend(self.reporter.backups.problem());
        let of_fields = |problem: &&Problem| [FIELDS_LOST, UNKNOWN_FIELDS].contains(&problem.reason.as_str());
        let warnings = wanted.problems.iter().filter(of_fields).cloned().chain(self.tls.removal(wanted));
        let warnings = warnings.chain(self.addresses.warning());
        self.reporter.advise(
            &wanted.spec.config,
            faults.iter().cloned().chain(inventory.advice).chain(warnings).collect(),
        );
        let generation = wanted.generation.min(self.applied).min(self.notified);
        self.reporter.secure = self.secure(wanted, observed);
        self.reporter.max_lag = max_lag::durable(&wanted.spec.config, || self.sight.prober.max_lag_reports());
        self.reporter.client_move = self.addresses.wait();
        self.reporter.groups.clone_from(&self.groups.plan);
        self.reporter.shardable = self.shardable(&wanted.spec.key_groups, plan);
        self.reporter.note_busy(self.sight.prober.busy());
        let problems = faults.into_iter().chain(refusals).chain(inventory.problems);
        let problems = problems.chain(hosts::problem(observed, wanted.spec.failover.down_after_ms)).collect();
        self.reporter.status(PassOutcome {
            wanted,
            generation,
            requested_shards,
            observed,
            plan,
            proxies: &self.proxies,
            losses: &self.losses,
            problems,
            delays: &inventory.waits,
            provider_conditions: &inventory.conditions,
        });
    }

    /// Computes the plan for a pass, ensuring that no shard that had data starts empty without confirmation.
    fn plan(&mut self, spec: &PlannerSpec, observed: &mut Observed) -> Plan {
        self.reporter.memory = self.sight.prober.memory_reports();
        let old_proxies = self.proxies.of_old_release();
        let Some(annotations) = self.provider.annotations() else {
            return self.groups.plan(spec, observed, &self.reporter.memory, &old_proxies);
        };
        self.losses.observe(spec, &annotations, observed);
        let mut plan = self.groups.plan(spec, observed, &self.reporter.memory, &old_proxies);
        let started = self.losses.guard(spec, &annotations, observed, &mut plan);
        self.settle_losses(&annotations, &plan, started);
        plan
    }

    /// Picks up a changed control password. Nodes read it only at startup.
    fn renew_password(&mut self) {
        let present = self.provider.control_password();
        if let Some(password) = present.filter(|password| *password != self.identity.control_password) {
            tracing::info!(cluster = %self.identity.name, "the control password has changed");
            self.sight.prober.log_in_with(&password);
            self.identity.control_password = password;
        }
    }
}
