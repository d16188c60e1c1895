//! The engine of one cluster: it observes, plans, acts and reports, on Kubernetes as with local processes.
//!
//! Each pass starts from what is seen now, and nothing in the engine's memory needs to survive. After the first, a pass waits for no node: it
//! starts jobs, at most one of each kind for a shard or node. So a node that hangs delays nothing but the next step of its own shard.
//!
//! `sight` is what the engine sees, `act` what it does, and `report` what it tells users. `next_pass` says when it looks again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kv_core::control::digest;
use kv_core::id::{ClusterUid, NodeId};
use kv_core::plan::{Action, Observed, Plan, Problem};
use kv_core::source::Source;
use kv_core::spec::ClusterSpec;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep_until};

use crate::crd::{Access, KvClusterStatus};
use crate::force::Force;
use crate::provider::{Login, MemoryLimits, Provider};
use crate::restarts;
use crate::tls::WantedTls;

mod act;
mod advice;
mod backup;
pub mod client;
mod combined;
mod config;
mod corrections;
mod damage;
pub mod dialer;
mod execute;
mod groups;
mod health;
#[cfg(feature = "kubernetes")]
mod hook;
#[cfg(not(feature = "kubernetes"))]
#[path = "no_hook.rs"]
mod hook;
mod jobs;
mod lifecycle;
mod losses;
mod lost;
mod moves;
mod next_pass;
mod old_nodes;
mod prober;
mod proxies;
mod publish;
mod rebuilds;
mod receipts;
mod report;
mod resource;
mod seen;
mod settling;
mod shared_directives;
mod sight;
mod site_directives;
mod steady;
mod tiering;
mod tls;
mod turns;
mod usage;
mod users;

pub(crate) use backup::{BACKUP_NOT_RUNNING, RESTORE_FAILS, backup_client, hindrance, moment, percent};
pub(crate) use combined::SHARDABLE;
pub(crate) use corrections::name_failure;
pub use hook::{BadHook, Hook};
use jobs::{Job, Jobs};
#[cfg(feature = "kubernetes")]
pub(crate) use lifecycle::preview::{Preview, Provided};
use losses::Losses;
use lost::Lost;
pub use prober::Prober;
use proxies::Proxies;
pub use proxies::look_at_proxies;
pub use publish::{Event, Publisher, StatusUpdate};
use report::Reporter;
pub(crate) use resource::{FIELDS_LOST, UNKNOWN_FIELDS};
pub use resource::{INVALID_SPEC, STALLED, resource_status};
use sight::Sight;
pub use sight::{look, look_by, observe};
use steady::Steady;
use usage::Usage;
use users::Users;
#[cfg(feature = "kubernetes")]
pub(crate) use users::password_hash;
pub(crate) use {prober::lock, seen::millis};

/// The directive with the password of the user `default`. Only nodes without a table of users get it.
pub const PASSWORD: &str = "requirepass";

/// How long to wait after the provider could not be asked.
const BLIND: Duration = Duration::from_secs(1);

/// How many bytes of maps are on their way to nodes at a time. For a thousand shards all copies take a gigabyte. Sent at once, they would
/// delay the nodes' reports, and each node that seems down changes the map again.
const MAP_BYTES: usize = 2 << 20;

/// The reason of the event that an old master has returned, and reported how much it discarded.
pub const MASTER_RETURNED: &str = "MasterReturned";

/// The reasons of the events for a completed failover and switchover.
pub(crate) const FAILED_OVER: &str = "FailedOver";
pub(crate) const HANDED_OVER: &str = "HandedOver";

/// The cluster that an engine keeps.
#[derive(Clone, Debug)]
pub struct Identity {
    /// UID of the cluster.
    pub uid: ClusterUid,
    /// Name of the cluster.
    pub name: String,
    /// Password of the user that may run control commands.
    pub control_password: String,
}

/// What is wanted of the cluster at present.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// The last valid spec.
    pub spec: ClusterSpec,
    /// Who can log in.
    pub access: Access,
    /// The TLS of the cluster; `None` for none.
    pub tls: Option<Box<WantedTls>>,
    /// The generation of that spec.
    pub generation: i64,
    /// What is wrong with the object, if its newest spec is not valid.
    pub problems: Vec<Problem>,
    /// Names of the nodes that a user wants to lead, by shard.
    pub wishes: BTreeMap<u16, String>,
    /// Whether shards may go on without a quorum.
    pub force: Force,
}

/// Keeps one cluster as it is wanted. Dropping the engine, or the future of [`Engine::run`], stops it at once; nothing is lost.
pub struct Engine<P: Provider + 'static> {
    identity: Identity,
    provider: Arc<P>,
    wake: Arc<Notify>,
    sight: Sight,
    reporter: Reporter,
    jobs: Jobs<P::Error>,
    /// For each node that lacks the present cluster map: the digest of the map that was last sent to it.
    sent_maps: BTreeMap<NodeId, String>,
    /// What is left of [`MAP_BYTES`].
    map_bytes: Arc<Semaphore>,
    /// The last step of each shard, and how often it was taken in a row.
    steps: BTreeMap<u16, (Action, u32)>,
    /// Since when each shard has been without a quorum, and since when it may go on without one.
    lost: Lost,
    /// Which shards have data, and which have lost it.
    losses: Losses,
    /// The nodes that were asked for damaged files.
    damage: damage::Asked,
    /// How much memory the shards take.
    usage: Usage,
    /// What follows from the memory limits of the nodes.
    limits: MemoryLimits,
    /// Which nodes keep values on their volumes.
    tiering: tiering::Tiering,
    /// A source that is followed, and how to log in there.
    login: Option<Box<(Source, Login)>>,
    /// The users that all nodes should have.
    users: Users,
    /// The key groups of the nodes.
    groups: groups::Groups,
    /// The directives that clients have set for all nodes.
    shared_directives: shared_directives::Known,
    /// The certificates, and which of them the nodes serve.
    tls: tls::Tls,
    /// The proxies, and what they were told.
    proxies: Proxies,
    /// Whether the plan has changed since the workloads that are being applied were planned.
    apply_again: bool,
    /// When what could not be applied is to be tried again.
    retry_apply: Option<Instant>,
    /// The generation of the spec from which all objects were last made. The status names no newer one, since tools go by that to see
    /// whether a change is rolled out.
    applied: i64,
    /// The generation of the spec whose directives and users the nodes have.
    notified: i64,
    /// The number of shards that the cluster is brought to.
    steady: Steady,
    /// How far the nodes are on their way to stop for a hibernation.
    hibernation: lifecycle::Hibernation,
    /// The orders for `kv-backup`, and how far a restore is.
    backups: backup::Backups,
}

impl<P: Provider + 'static> Engine<P> {
    /// An engine that has not seen anything yet. The provider notifies `wake` when something changed, and the engine looks again at once.
    /// `before` is the status that the last engine of this cluster left, if there was one.
    pub fn new(
        identity: Identity,
        provider: Arc<P>,
        publisher: impl Publisher,
        wake: Arc<Notify>,
        before: Option<&KvClusterStatus>,
    ) -> Self {
        let (uid, password) = (identity.uid.clone(), identity.control_password.clone());
        let prober = Prober::new(uid, password, Arc::clone(&wake), provider.tenure());
        let generation = before.and_then(|before| before.observed_generation).unwrap_or_default();
        let annotations = provider.annotations().unwrap_or_default();
        let restarts = restarts::Record::read(&annotations).filter(|record| record.uid == identity.uid.0);
        Self {
            sight: Sight::new(prober),
            reporter: Reporter::new(identity.name.clone(), publisher, before, restarts.unwrap_or_default()),
            proxies: Proxies::new(Arc::clone(&wake)).needed(provider.needs_proxies(), before),
            losses: Losses::of(before, &annotations),
            damage: damage::Asked::new(),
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
            lost: Lost::default(),
            login: None,
            users: Users::new(),
            groups: groups::Groups::default(),
            shared_directives: shared_directives::Known::default(),
            tls: tls::Tls::new(),
            hibernation: lifecycle::Hibernation::default(),
            backups: backup::Backups::of(before),
            apply_again: false,
            retry_apply: None,
            applied: generation,
            notified: generation,
            steady: Steady::new(before.and_then(|before| before.target_shards), Instant::now()),
        }
    }

    /// Works until the sender of `wanted` is gone, or the future is dropped.
    pub async fn run(mut self, mut wanted: watch::Receiver<Wanted>) {
        loop {
            let mut now = wanted.borrow_and_update().clone();
            // The nodes get a password that was just generated at once, and not when the Secrets are read again.
            now.access
                .secrets
                .extend(self.provider.proxy_password().map(|password| digest(password.as_bytes())));
            let asked = now.spec.shards;
            let window = Duration::from_millis(now.spec.rebalance.stabilization_ms);
            now.spec.shards = self.steady.look(asked, window, Instant::now());
            lifecycle::hold_moves(&mut now.spec);
            let next = Box::pin(self.pass(&now, asked)).await;
            let mut look = false;
            while !look {
                look = tokio::select! {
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

    /// Makes one pass, and returns when to make the next one if nothing happens before. `asked` is the number of shards in the spec;
    /// `wanted` may keep more for now.
    async fn pass(&mut self, wanted: &Wanted, asked: u16) -> Instant {
        if let Err(error) = self.load_tls().await {
            tracing::warn!(cluster = %self.identity.name, %error, "the cluster cannot be looked at; trying again");
            return Instant::now() + BLIND;
        }
        let sighting = match self.provider.sight().await {
            Ok(sighting) => sighting,
            Err(error) => {
                tracing::warn!(cluster = %self.identity.name, %error, "the cluster cannot be looked at; trying again");
                return Instant::now() + BLIND;
            }
        };
        self.renew_password();
        self.proxies.follow(
            sighting.proxies.clone(),
            self.provider.proxy_password(),
            &self.sight.prober.dialer,
        );
        let mut observed = self.sight.observe(&self.identity, &sighting, wanted).await;
        let shaped = self.look_at_restore(wanted, &observed);
        let wanted = shaped.as_ref().unwrap_or(wanted);
        let asked = if self.is_restoring() { wanted.spec.shards } else { asked };
        settling::hold_back(&mut observed, &self.provider.settling_nodes(), &wanted.spec);
        let refusals = self.fit_data(&wanted.spec, &observed);
        let mut plan = self.plan_in_state(&wanted.spec, &sighting, &mut observed);
        self.tend_backups(wanted, &observed, &mut plan);
        for shard in &plan.shards {
            tracing::debug!(shard = shard.index, step = ?shard.step, "planned");
        }
        self.act(wanted, &observed, &plan);
        self.proxies.tell(&plan, self.groups.state(), &sighting.nodes);
        self.proxies.note(&observed, &plan, &self.sight.prober.busy(), Instant::now());
        self.reporter.keep_receipts(&observed, &plan, &self.sight.prober);
        self.store_checked_restarts();
        let mut faults = self.losses.problems(|shard, value| self.provider.consent_command(shard, value));
        faults.extend(self.reporter.backups.problem());
        let of_fields = |problem: &&Problem| [FIELDS_LOST, UNKNOWN_FIELDS].contains(&problem.reason.as_str());
        let warnings = wanted.problems.iter().filter(of_fields).cloned().chain(self.tls.removal(wanted));
        self.reporter.advise(
            &wanted.spec.config,
            faults.iter().cloned().chain(sighting.advice).chain(warnings).collect(),
        );
        let generation = wanted.generation.min(self.applied).min(self.notified);
        self.reporter.secure = self.secure(wanted, &observed);
        self.reporter.groups.clone_from(&self.groups.plan);
        self.reporter.combinations = self.sight.prober.combinations();
        self.reporter.note_busy(self.sight.prober.busy());
        let problems = faults.into_iter().chain(refusals).chain(sighting.problems).collect();
        let problems = (problems, sighting.waits.as_slice(), sighting.conditions);
        self.reporter.status(
            wanted,
            (generation, asked),
            &observed,
            &plan,
            (&self.proxies, &self.losses),
            problems,
        );
        self.next_pass(&wanted.spec, &observed, &plan)
    }

    /// Decides on the memory limits and the tiering of nodes. Returns why they are not those of the spec.
    fn fit_data(&mut self, spec: &ClusterSpec, observed: &Observed) -> Vec<Problem> {
        let (bytes, keys) = self.usage.largest(spec.shards, observed);
        self.limits = self.provider.limit_memory(self.tiering.needed_memory(spec, observed, bytes, keys));
        let refusals = self.reporter.failures.iter().filter(|(job, _)| matches!(job, Job::Config(_)));
        let problem = self.tiering.decide(spec, &self.limits, bytes, refusals.map(|(_, error)| error));
        if self.tiering.is_on() {
            self.tiering.volumes = self.provider.volume_sizes();
        }
        problem.into_iter().chain(self.limits.refusal.clone()).collect()
    }

    /// Makes the plan of a pass, in which no shard that had data starts empty without consent.
    fn plan(&mut self, spec: &ClusterSpec, observed: &mut Observed) -> Plan {
        let Some(annotations) = self.provider.annotations() else { return self.groups.plan(spec, observed) };
        self.losses.look(spec, &annotations, observed);
        let mut plan = self.groups.plan(spec, observed);
        let started = self.losses.guard(spec, &annotations, observed, &mut plan);
        self.settle_losses(&annotations, &plan, started);
        plan
    }

    /// Takes over a control password that somebody has changed. Nodes read it when they start.
    fn renew_password(&mut self) {
        let present = self.provider.control_password();
        if let Some(password) = present.filter(|password| *password != self.identity.control_password) {
            tracing::info!(cluster = %self.identity.name, "the control password has changed");
            self.sight.prober.log_in_with(&password);
            self.identity.control_password = password;
        }
    }
}
