//! The act phase of a reconciliation pass: starts the jobs that a plan requires and handles their results.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kv_api::TIERING;
use kv_api::annotations::force::{self, Force};
use kv_archive::{is_restore, restore_user};
use kv_plan::spec::PlannerSpec;
use kv_plan::{Action, Observed, Plan, Reason, ShardPlan, Step, Vote, WishEnd};
use kv_protocol::backup::orders::is_migration;
use kv_protocol::control::{Consent, NodeReport};
use kv_protocol::heartbeat::BUSY_AFTER;
use kv_protocol::max_lag::{MAX_LAG, MAX_LAG_TIMEOUT};
use kv_protocol::sites::Mode;
use kv_types::digest::digest;
use kv_types::directive::AVAILABILITY_ZONE;
use kv_types::id::NodeId;
use kv_types::source::{Source, Sources};
use tokio::time::{Instant, sleep};

use super::client::{ClientError, Request};
use super::jobs::{Done, Finished, Job, JobError};
use super::lifecycle::FinalSave;
use super::prober::NodeHandle;
use super::sight::SILENT_MS;
use super::writer_id::Handover;
use super::{
    ClusterEngine, DesiredState, MAP_BYTES, PASSWORD, config, execute, lost, site_directives, tiering,
};
use crate::provider::{Login, Platform};

/// A step is throttled after this many consecutive repeats without effect.
const REPEATS: u32 = 3;

/// Delay between throttled steps.
const SLOW_DOWN: Duration = Duration::from_millis(100);

/// This directive may differ between nodes, because their memory limits may.
pub(super) const MAXMEMORY: &str = "maxmemory";

/// Timeout for one round of fast probes.
const HASTY: Duration = Duration::from_millis(100);

impl<P: Platform + 'static> ClusterEngine<P> {
    /// Starts all work in the plan that is not already in progress.
    pub(super) fn act(&mut self, wanted: &DesiredState, observed: &Observed, plan: &Plan) {
        self.grant_leases(plan);
        let knows_tls = self.start_tls(wanted, observed);
        if !self.tls.holds_workloads(wanted, observed) {
            // A generation counts as applied only once its TLS settings have been reconciled.
            self.start_apply(if knows_tls { wanted.generation } else { self.applied }, plan);
        } else if self.reporter.failures.contains_key(&Job::Tls) {
            self.applied = wanted.generation;
        }
        let have_configs = self.start_configs(&wanted.spec, plan, observed);
        self.start_steps(&wanted.spec, plan, observed);
        self.start_revocations(&wanted.spec, observed);
        self.start_maps(plan);
        self.start_groups(observed);
        self.start_addresses(observed);
        let have_users = self.start_users(wanted, observed);
        if have_configs && have_users && self.groups.plan.is_settled {
            self.notified = wanted.generation;
        }
        self.remove_switchover_requests(wanted, plan);
        self.use_force(wanted, plan);
        if wanted.spec.durable {
            self.query_damage(observed);
        }
    }

    /// Grants leases to the serving masters that the plan does not replace.
    fn grant_leases(&self, plan: &Plan) {
        let stays = |step: &Step| match step {
            Step::Do(Action::Prepare { consent, .. }, _) => matches!(consent, Consent::Renewal(_)),
            _ => true,
        };
        let serves = |shard: &&ShardPlan| shard.serving || shard.follows;
        let serving = plan.shards.iter().filter(serves).filter(|shard| stays(&shard.step));
        let configs = serving.filter_map(|shard| shard.config.as_ref());
        self.sight.prober.grant(&configs.map(|config| (config.master, config.epoch)).collect());
    }

    fn start_apply(&mut self, generation: i64, plan: &Plan) {
        self.apply_again = self.jobs.is_running(Job::Apply);
        let (provider, workloads) = (Arc::clone(&self.provider), plan.workloads.clone());
        self.jobs.start(Job::Apply, async move {
            let applied = provider.apply(&workloads).await;
            let failures: Vec<_> = applied.failures.iter().map(ToString::to_string).collect();
            let is_over = applied.changes.is_empty() && !applied.pending;
            let generation = (is_over || !failures.is_empty()).then_some(generation);
            let retry = applied.retry.map(Instant::from);
            Ok(Done::Applied { changes: applied.changes, failures, retry, generation })
        });
    }

    /// Starts the next step for every shard that has none in progress. While a master has paused writes, its
    /// shard is probed often, so that the switchover proceeds as soon as the successor has caught up.
    fn start_steps(&mut self, spec: &PlannerSpec, plan: &Plan, observed: &Observed) {
        self.fast_polls.retain(|index| plan.shards.iter().any(|it| it.index == index && is_pressing(it)));
        for shard in &plan.shards {
            let job = Job::Shard(shard.index);
            if let Step::Do(action, reason) = &shard.step {
                let awaits = |mode| {
                    let are_required = mode == Mode::ActiveActive || self.has_remote_primary();
                    site_directives::holds(are_required, action, observed, &self.tiering.awaited)
                };
                if self.tiering.holds(action, observed) || self.site_mode().is_some_and(awaits) {
                    continue;
                }
                let now = Instant::now();
                if let Some(message) = self.switchovers.take_abandoned(shard.index, action, now) {
                    self.reporter.event(Some(shard.index), true, "SwitchoverAbandoned", message);
                }
                let Some(action) = self.switchovers.admit(shard.index, action, reason, now) else {
                    continue;
                };
                let (reason, index) = (reason.clone(), shard.index);
                let handles = execute::handles(&action, &self.sight.prober);
                let provider = Arc::clone(&self.provider);
                let handover = self
                    .site_mode()
                    .filter(|mode| *mode == Mode::ActiveActive)
                    .and_then(|_| Handover::before(&action, observed, &self.sight.prober));
                let final_save = FinalSave::before(&action, spec, observed, &self.sight.prober);
                let vote = vote(shard, &action);
                let is_switchover = matches!(reason, Reason::SwitchingOver { .. });
                let master = shard.config.as_ref().map(|config| config.master).filter(|_| is_switchover);
                // Only the plan knows whether the shard can spare this node's data.
                let replaces_storage =
                    matches!(&action, Action::Replace { node, .. } if spec.volumes.outdated.contains(node));
                self.jobs.start(job, async move {
                    if let Some(handover) = handover {
                        handover.run().await;
                    }
                    if let Some(save) = final_save {
                        match save.run().await {
                            Ok(true) => {}
                            Ok(false) => return Ok(Done::Postponed),
                            Err(error) => {
                                return Err(JobError::Step { reason: reason.into(), error: error.into() });
                            }
                        }
                    }
                    let details =
                        execute::Details { shard: index, vote, stepping_down: master, replaces_storage };
                    match execute::execute(&action, details, &handles, &*provider).await {
                        Ok(true) => Ok(Done::Stepped(Box::new(action), reason)),
                        Ok(false) => Ok(Done::Postponed),
                        Err(error) => Err(JobError::Step { reason: reason.into(), error }),
                    }
                });
            } else if is_pressing(shard) {
                let nodes = self.sight.answering(shard.index, observed);
                let delay = self.fast_polls.delay(shard.index, Instant::now());
                self.jobs.start(job, async move {
                    if let Some(delay) = delay {
                        sleep(delay).await;
                    }
                    execute::probe_all(nodes, HASTY).await;
                    Ok(Done::Notified)
                });
            }
        }
    }

    /// Sends the cluster map to the nodes that do not have it.
    fn start_maps(&mut self, plan: &Plan) {
        // No retry is needed for a node that has the map, even if its reply was lost.
        let targets: BTreeSet<_> = plan.map_targets.iter().copied().collect();
        self.reporter.failures.retain(|job, _| !matches!(job, Job::Map(id) if !targets.contains(id)));
        self.sent_maps.retain(|id, _| targets.contains(id));
        if plan.map_targets.is_empty() {
            return;
        }
        let Ok(map) = serde_json::to_vec(&plan.map) else { return };
        // The nodes of a new cluster appear one by one, and each changes the map. The map is not needed until
        // a shard exists.
        if plan.map.shards.is_empty() && map.len() * plan.map_targets.len() > MAP_BYTES {
            return;
        }
        let (share, map) = (map.len().min(MAP_BYTES) as u32, Arc::<[u8]>::from(map));
        for id in &plan.map_targets {
            let Some(node) = self.sight.prober.node(*id) else { continue };
            if self.sent_maps.get(id) != Some(&plan.map_digest) {
                // Clients may be waiting for the new map, for example during a slot migration.
                self.jobs.resume(Job::Map(*id));
            }
            let (request, room) = (Request::Map(Arc::clone(&map)), Arc::clone(&self.map_bytes));
            let in_turn = async move {
                let _turn = room.acquire_many(share).await;
                send(node, request).await
            };
            if self.jobs.start(Job::Map(*id), in_turn) {
                self.sent_maps.insert(*id, plan.map_digest.clone());
            }
        }
    }

    /// Sends the runtime directives to the nodes. Returns whether every responsive node has either applied or
    /// rejected them. Rejections are reported as failures.
    fn start_configs(&mut self, spec: &PlannerSpec, plan: &Plan, observed: &Observed) -> bool {
        self.tiering.awaited.clear();
        if !self.start_login(spec, plan) {
            return true;
        }
        let login = self.login.as_ref().filter(|_| !self.is_fencing()).map(|login| &login.1);
        let restore = self.restore_login();
        let (prober, limits, tiered) = (&self.sight.prober, &self.limits, &self.tiering);
        let mut configs = BTreeMap::new();
        let mut wanted = |report: &NodeReport, zone: Option<String>| {
            // Older nodes reject the whole set if it contains a directive they do not know.
            let left_out: &[&str] = match report.users_digest.as_ref().map(|_| prober.node(report.id)) {
                None => &[AVAILABILITY_ZONE, BUSY_AFTER, MAX_LAG, MAX_LAG_TIMEOUT],
                Some(Some(node)) if node.refuses_heartbeats() => {
                    &[PASSWORD, BUSY_AFTER, MAX_LAG, MAX_LAG_TIMEOUT]
                }
                Some(Some(node)) if !node.supports_max_lag() => &[PASSWORD, MAX_LAG, MAX_LAG_TIMEOUT],
                Some(_) => &[PASSWORD],
            };
            let (of_spec, volume) = (spec.config.get(MAXMEMORY), tiered.volume_of(report));
            let maxmemory = limits.maxmemory.get(&report.name).map_or(of_spec, Option::as_ref);
            // A pod that is about to get its first memory limit needs tiering enabled before it restarts.
            let maxmemory = maxmemory.or(volume.and(of_spec));
            // Each shard authenticates to kv-backup as a separate user.
            let shard = restore.as_ref().map(|_| report.shard);
            Arc::clone(configs.entry((left_out, maxmemory, volume, shard, zone.clone())).or_insert_with(
                || {
                    let restore =
                        restore.clone().map(|login| Login { username: shard.map(restore_user), ..login });
                    let mut config = spec.config.clone();
                    config.extend(zone.map(|zone| (AVAILABILITY_ZONE.to_owned(), zone)));
                    config.retain(|name, _| {
                        name != MAXMEMORY && name != TIERING && !left_out.contains(&name.as_str())
                    });
                    config.extend(maxmemory.map(|max| (MAXMEMORY.to_owned(), max.clone())));
                    config.extend(maxmemory.and(volume).into_iter().flat_map(tiering::directives));
                    Arc::new(config::live(
                        &config,
                        spec.rebalance.max_bytes_per_second,
                        restore.as_ref().or(login),
                    ))
                },
            ))
        };
        let nodes =
            observed.shards.iter().flat_map(|shard| &shard.nodes).filter(|node| node.silent_ms < SILENT_MS);
        let reports = nodes.filter_map(|node| Some((node.report.as_ref()?, &node.site.zone)));
        let shared = &mut self.shared_directives;
        shared.keep(&reports.clone().map(|(report, _)| report.id).collect());
        // The process at a node's address may belong to another cluster.
        let (mut outdated, mut prepared) = (BTreeSet::new(), BTreeSet::new());
        let targets: BTreeMap<NodeId, String> = reports
            .filter(|(report, _)| report.uid == observed.uid)
            .map(|(report, zone)| (report, wanted(report, zone.clone())))
            .inspect(|(report, wanted)| {
                let is_prepared =
                    report.config_digest == wanted.digest && limits.shrinking.contains(&report.name);
                prepared.extend(is_prepared.then(|| report.name.clone()));
            })
            .filter(|(report, wanted)| report.config_digest != wanted.digest || shared.differs(report.id))
            .map(|(report, wanted)| {
                outdated.extend((report.config_digest != wanted.digest).then_some(report.id));
                (report.id, wanted.text.clone())
            })
            .collect();
        let failures = &mut self.reporter.failures;
        failures.retain(|job, _| !matches!(job, Job::Config(id) if !targets.contains_key(id)));
        let are_notified = targets.keys().all(|id| failures.contains_key(&Job::Config(*id)));
        outdated.retain(|id| !failures.contains_key(&Job::Config(*id)));
        self.tiering.awaited = outdated;
        for (id, text) in targets {
            if let Some(node) = self.sight.prober.node(id) {
                let exchange = shared.exchange(node, text);
                if self.jobs.start(Job::Config(id), async move { Ok(Done::Configured(id, exchange.await?)) })
                {
                    shared.doubt(id);
                }
            }
        }
        self.prepare_shrinking(observed, prepared);
        are_notified
    }

    /// Periodically reads the source's Secrets while the cluster replicates from a source or is about to.
    /// Returns false if they are needed but have not been read yet.
    fn start_login(&mut self, spec: &PlannerSpec, plan: &Plan) -> bool {
        let migrated = self.migration_source();
        let followed = plan.shards.iter().filter_map(|shard| shard.config.as_ref()?.source.as_ref());
        let sources = spec.source.iter().flat_map(Sources::iter);
        let to_be = sources.filter(|_| plan.shards.iter().any(|shard| shard.config.is_none()));
        let needs_credentials = |source: &&Source| {
            (source.secret.is_some() || source.tls.is_some()) && !is_restore(source) && !is_migration(source)
        };
        // All sources of a cluster name the same Secrets.
        let Some(source) = migrated.iter().chain(followed).chain(to_be).find(needs_credentials).cloned()
        else {
            self.login = None;
            self.reporter.failures.remove(&Job::Login);
            return true;
        };
        let same = |of: &Source| (&of.secret, &of.tls) == (&source.secret, &source.tls);
        let known = self.login.as_ref().is_some_and(|login| same(&login.0));
        let provider = Arc::clone(&self.provider);
        // After the cutover, a deleted Secret affects only the SourceFenced condition.
        let fallback =
            self.is_fencing().then(|| self.login.as_ref().map(|login| login.1.clone()).unwrap_or_default());
        self.jobs.start(Job::Login, async move {
            let login = provider.source_credentials(&source).await;
            let login = login.or_else(|error| fallback.ok_or(error)).map_err(JobError::Provider)?;
            Ok(Done::Login(Box::new((source, login))))
        });
        known || self.is_fencing()
    }

    /// Removes finished switchover requests and reports their outcome.
    fn remove_switchover_requests(&mut self, wanted: &DesiredState, plan: &Plan) {
        // If a request is gone, its removal succeeded even if the response was lost.
        let ends = |index: u16| plan.shards.iter().any(|shard| shard.index == index && shard.wish.is_some());
        self.reporter
            .failures
            .retain(|job, _| !matches!(job, Job::SwitchoverRequest(index) if !ends(*index)));
        for shard in &plan.shards {
            let index = shard.index;
            let Some((end, node)) = shard.wish.zip(wanted.switchover_requests.get(&index).cloned()) else {
                continue;
            };
            let provider = Arc::clone(&self.provider);
            let name = node.clone();
            let work = async move {
                provider.remove_switchover_request(index, &node).await.map_err(JobError::Provider)?;
                Ok(Done::Granted)
            };
            if !self.jobs.start(Job::SwitchoverRequest(index), work) {
                continue;
            }
            let (warning, reason, text) = match end {
                WishEnd::Fulfilled => (false, "SwitchedOver", format!("{name} is the master, as requested")),
                WishEnd::NoMember => {
                    let text = format!("{name} was requested as master, but the shard has no such node");
                    (true, "SwitchoverRefused", text)
                }
            };
            self.reporter.event(Some(index), warning, reason, text);
        }
    }

    /// Consumes the one-time permission to force a failover for the shards that have lacked a quorum for long
    /// enough. Clears the record of its use when the user withdraws the permission.
    fn use_force(&mut self, wanted: &DesiredState, plan: &Plan) {
        let decision = match (self.lost.observe(&wanted.force, plan, Instant::now()), &wanted.force) {
            (Some(shards), _) => Some(shards),
            (None, Force::Withdrawn) => None,
            (None, Force::Used(shards)) => match lost::still_lost(shards, plan) {
                Some(left) => Some(left),
                None => return,
            },
            _ => return,
        };
        let provider = Arc::clone(&self.provider);
        let text = decision.as_ref().map(force::write);
        let before = if let Force::Used(shards) = &wanted.force { Some(shards.clone()) } else { None };
        let work = async move {
            provider
                .record_forced_failover(text.as_deref(), before.as_ref())
                .await
                .map_err(JobError::Provider)?;
            Ok(Done::Granted)
        };
        if !self.jobs.start(Job::Force, work) {
            return;
        }
        if let Some(shards) = decision.filter(|_| wanted.force == Force::Granted) {
            let named: Vec<_> = shards.keys().map(ToString::to_string).collect();
            let what = match named.is_empty() {
                true => {
                    "no shard has been without a quorum for long enough to need a forced failover".to_owned()
                }
                false => {
                    format!("shards {} are continuing without their unresponsive nodes", named.join(", "))
                }
            };
            let text = format!(
                "spec.failover.onQuorumLoss ForceWithPossibleDataLoss applies only once and is no longer \
                 active: {what}; set it to Abort"
            );
            self.reporter.event(None, true, "ForceUsed", text);
        }
    }

    /// Handles a finished job. Returns whether another pass should run immediately.
    pub(super) fn take(&mut self, (job, outcome): Finished<P::Error>) -> bool {
        if let (Job::Damage(node), Err(_)) = (job, &outcome) {
            self.damage.remove(&node);
        }
        match outcome {
            Ok(done) => {
                if !matches!(done, Done::Applied { .. } | Done::Users(_) | Done::Tls(_)) {
                    self.reporter.failures.remove(&job);
                }
                match done {
                    Done::Applied { changes, failures, retry, generation } => {
                        let changed = !changes.is_empty() || generation.is_some_and(|now| now > self.applied);
                        self.applied = generation.unwrap_or(self.applied);
                        self.retry_apply = retry;
                        self.reporter.failed(job, &failures);
                        self.reporter.applied(&changes);
                        changed || self.apply_again
                    }
                    Done::Stepped(action, reason) => {
                        self.stepped(job, &action, &reason);
                        true
                    }
                    Done::Granted | Done::Postponed => false,
                    Done::Event { warning, reason, message } => {
                        self.reporter.event(job.shard(), warning, reason, message);
                        false
                    }
                    Done::Login(login) => {
                        let login = Some(login);
                        std::mem::replace(&mut self.login, login.clone()) != login
                    }
                    Done::Groups(id, report) => self.take_groups(id, report.map(|report| *report)),
                    Done::Addresses(id, answer) => self.addresses.take(id, *answer),
                    Done::Configured(node, has) => {
                        self.shared_directives.take(node, has);
                        true
                    }
                    Done::Users(exchanged) => self.take_users(*exchanged),
                    Done::Tls(outcome) => {
                        self.take_tls(*outcome);
                        true
                    }
                    Done::Saved(saves) => {
                        self.take_saves(saves);
                        true
                    }
                    Done::Sampled(samples) => {
                        self.sizer.take_samples(samples);
                        false
                    }
                    Done::Notified => matches!(job, Job::Shard(_)),
                }
            }
            // The next plan accounts for the unresponsive node, and the status reports it.
            Err(JobError::Node(
                ClientError::Unreachable { .. } | ClientError::Stuck { .. } | ClientError::Refused { .. },
            )) => true,
            Err(error) => {
                self.reporter.failed(job, &[error.to_string()]);
                true
            }
        }
    }

    /// Reports an executed step. A step that keeps repeating is reported only once, and is throttled.
    fn stepped(&mut self, job: Job, action: &Action, reason: &Reason) {
        let Job::Shard(shard) = job else { return };
        self.switchovers.record(shard, action, Instant::now());
        let step = digest(format!("{action:?}").as_bytes());
        let (last, times) = self.steps.entry(shard).or_default();
        *times = if *last == step { *times + 1 } else { 1 };
        *last = step;
        let times = *times;
        if times > REPEATS {
            self.jobs.pause(job, SLOW_DOWN);
        }
        // The nodes continue after these steps, and only their reports show when they have finished.
        if let (Action::Import { from: other, .. } | Action::Hold { to: other, .. }, 1) = (action, times) {
            for shard in [shard, *other] {
                self.sight.prober.note_migration_step(shard, Instant::now());
            }
        }
        let is_expected = self.reporter.lifecycle.is_waking()
            && matches!(reason, Reason::Electing { .. } | Reason::Promoting { .. });
        if times == 1 && !is_expected {
            self.reporter.step(shard, reason);
        }
    }
}

/// Whether a shard's clients are waiting for something that only its nodes' reports show.
fn is_pressing(shard: &ShardPlan) -> bool {
    matches!(&shard.step, Step::Wait(reason) if reason.is_pressing())
}

/// The operator's witness vote, if the step needs one. It must be persisted before the step runs.
fn vote(shard: &ShardPlan, action: &Action) -> Option<Vote> {
    let Action::Accept { config, .. } = action else { return None };
    shard.needs_vote.then_some(Vote { epoch: config.epoch, master: config.master })
}

async fn send<E: std::error::Error>(node: NodeHandle, request: Request) -> Result<Done, JobError<E>> {
    node.call(&request).await?;
    Ok(Done::Notified)
}
