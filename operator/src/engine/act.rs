//! What the engine does: it starts the jobs that a plan asks for, and takes in how they ended.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kv_core::backup::orders::{is_restore, restore_user};
use kv_core::control::{Consent, NodeReport};
use kv_core::heartbeat::BUSY_AFTER;
use kv_core::id::NodeId;
use kv_core::plan::{Action, Observed, Plan, Reason, ShardPlan, Step, Vote, WishEnd};
use kv_core::source::{Source, Sources};
use kv_core::spec::ClusterSpec;
use tokio::time::Instant;

use super::client::{ClientError, Request};
use super::jobs::{Done, Finished, Job, JobError};
use super::prober::NodeHandle;
use super::sight::SILENT_MS;
use super::{Engine, MAP_BYTES, PASSWORD, Wanted, config, execute, lost, site_directives, tiering};
use crate::crd::TIERING;
use crate::force::{self, Force};
use crate::provider::{Login, Provider};

/// A step that was taken this often in a row, and changed nothing, is slowed down.
const REPEATS: u32 = 3;

/// The pause between such steps.
const SLOW_DOWN: Duration = Duration::from_millis(100);

/// The directive that may differ between nodes, as their memory limits do.
pub(super) const MAXMEMORY: &str = "maxmemory";

/// How long one round of hasty probes may take.
const HASTY: Duration = Duration::from_millis(100);

impl<P: Provider + 'static> Engine<P> {
    /// Starts everything that a plan asks for and that is not under way.
    pub(super) fn act(&mut self, wanted: &Wanted, observed: &Observed, plan: &Plan) {
        self.grant_leases(plan);
        let knows_tls = self.start_tls(wanted, observed);
        if !self.tls.holds_workloads(wanted, observed) {
            // The workloads of a spec are complete only when its TLS was looked at.
            self.start_apply(if knows_tls { wanted.generation } else { self.applied }, plan);
        } else if self.reporter.failures.contains_key(&Job::Tls) {
            self.applied = wanted.generation;
        }
        let have_configs = self.start_configs(&wanted.spec, plan, observed);
        self.start_steps(plan, observed);
        self.start_maps(plan);
        self.start_groups(observed);
        let have_users = self.start_users(wanted, observed);
        if have_configs && have_users && self.groups.plan.is_settled {
            self.notified = wanted.generation;
        }
        self.end_wishes(wanted, plan);
        self.use_force(wanted, plan);
        self.start_rebuilds(&wanted.spec, observed, plan);
        if wanted.spec.durable {
            self.ask_for_damage(observed);
        }
    }

    /// Grants leases to the masters that serve, unless the plan is to replace them.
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

    /// Takes the next step of every shard that has none under way. While a master holds its clients' writes, the nodes of its shard are
    /// asked as fast as they answer, so that the switchover goes on as soon as the successor has caught up.
    fn start_steps(&mut self, plan: &Plan, observed: &Observed) {
        for shard in &plan.shards {
            let job = Job::Shard(shard.index);
            if let Step::Do(action, reason) = &shard.step {
                let awaits = |mode| site_directives::holds(mode, action, observed, &self.tiering.awaited);
                if self.tiering.holds(action, observed) || self.site_mode().is_some_and(awaits) {
                    continue;
                }
                let (action, reason, index) = (action.clone(), reason.clone(), shard.index);
                let handles = execute::handles(&action, &self.sight.prober);
                let provider = Arc::clone(&self.provider);
                let vote = vote(shard, &action);
                self.jobs.start(job, async move {
                    match execute::execute(&action, index, vote, &handles, &*provider).await {
                        Ok(true) => Ok(Done::Stepped(Box::new(action), reason)),
                        Ok(false) => Ok(Done::Postponed),
                        Err(error) => Err(JobError::Step { reason, error }),
                    }
                });
            } else if matches!(&shard.step, Step::Wait(reason) if reason.is_pressing()) {
                let nodes = self.sight.answering(shard.index, observed);
                self.jobs.start(job, async move {
                    execute::probe_all(nodes, HASTY).await;
                    Ok(Done::Notified)
                });
            }
        }
    }

    /// Sends the cluster map to the nodes that do not have it.
    fn start_maps(&mut self, plan: &Plan) {
        // A node that has the map needs no other try, even if its answer was lost.
        let targets: BTreeSet<_> = plan.map_targets.iter().copied().collect();
        self.reporter.failures.retain(|job, _| !matches!(job, Job::Map(id) if !targets.contains(id)));
        self.sent_maps.retain(|id, _| targets.contains(id));
        if plan.map_targets.is_empty() {
            return;
        }
        let Ok(map) = serde_json::to_vec(&plan.map) else { return };
        // The nodes of a new cluster come one by one, and each changes the map. Nobody needs it before there is a shard.
        if plan.map.shards.is_empty() && map.len() * plan.map_targets.len() > MAP_BYTES {
            return;
        }
        let (share, map) = (map.len().min(MAP_BYTES) as u32, Arc::<[u8]>::from(map));
        for id in &plan.map_targets {
            let Some(node) = self.sight.prober.node(*id) else { continue };
            if self.sent_maps.get(id) != Some(&plan.map_digest) {
                // Clients may wait for the new map, for instance while slots change their owner.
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

    /// Sends the nodes the directives that they can change while they run. Returns whether every node that answers has them. A node that
    /// refused them counts as well: its failure is reported.
    fn start_configs(&mut self, spec: &ClusterSpec, plan: &Plan, observed: &Observed) -> bool {
        self.tiering.awaited.clear();
        if !self.start_login(spec, plan) {
            return true;
        }
        let (login, restore) = (self.login.as_ref().map(|login| &login.1), self.restore_login());
        let (prober, limits, tiered) = (&self.sight.prober, &self.limits, &self.tiering);
        let mut configs = BTreeMap::new();
        let mut wanted = |report: &NodeReport| {
            // Nodes of older releases would refuse all directives because of one that they do not know.
            let left_out: &[&str] = match report.users_digest {
                None => &[BUSY_AFTER],
                Some(_) if prober.node(report.id).is_some_and(|node| node.refuses_heartbeats()) => {
                    &[PASSWORD, BUSY_AFTER]
                }
                Some(_) => &[PASSWORD],
            };
            let (of_spec, volume) = (spec.config.get(MAXMEMORY), tiered.volume_of(report));
            let maxmemory = limits.maxmemory.get(&report.name).map_or(of_spec, Option::as_ref);
            // A pod that is yet to get its first memory limit needs tiering before it restarts.
            let maxmemory = maxmemory.or(volume.and(of_spec));
            // Each shard has its own user at kv-backup.
            let shard = restore.as_ref().map(|_| report.shard);
            Arc::clone(configs.entry((left_out, maxmemory, volume, shard)).or_insert_with(|| {
                let restore =
                    restore.clone().map(|login| Login { username: shard.map(restore_user), ..login });
                let mut config = spec.config.clone();
                config.retain(|name, _| {
                    name != MAXMEMORY && name != TIERING && !left_out.contains(&name.as_str())
                });
                config.extend(maxmemory.map(|most| (MAXMEMORY.to_owned(), most.clone())));
                config.extend(maxmemory.and(volume).into_iter().flat_map(tiering::directives));
                Arc::new(config::live(
                    &config,
                    spec.rebalance.max_bytes_per_second,
                    restore.as_ref().or(login),
                ))
            }))
        };
        let nodes =
            observed.shards.iter().flat_map(|shard| &shard.nodes).filter(|node| node.silent_ms < SILENT_MS);
        let reports = nodes.filter_map(|node| node.report.as_ref());
        let shared = &mut self.shared_directives;
        shared.keep(&reports.clone().map(|report| report.id).collect());
        // What listens at a node's address may belong to another cluster.
        let mut outdated = BTreeSet::new();
        let targets: BTreeMap<NodeId, String> = reports
            .filter(|report| report.uid == observed.uid)
            .map(|report| (report, wanted(report)))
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
        are_notified
    }

    /// While the cluster follows a source, or is about to, reads the Secrets for the source from time to time. Returns false if they are
    /// needed and have not been read yet.
    fn start_login(&mut self, spec: &ClusterSpec, plan: &Plan) -> bool {
        let followed = plan.shards.iter().filter_map(|shard| shard.config.as_ref()?.source.as_ref());
        let sources = spec.source.iter().flat_map(Sources::iter);
        let to_be = sources.filter(|_| plan.shards.iter().any(|shard| shard.config.is_none()));
        let asks =
            |source: &&Source| (source.secret.is_some() || source.tls.is_some()) && !is_restore(source);
        // All sources of a cluster name the same Secrets.
        let Some(source) = followed.chain(to_be).find(asks).cloned() else {
            self.login = None;
            self.reporter.failures.remove(&Job::Login);
            return true;
        };
        let same = |of: &Source| (&of.secret, &of.tls) == (&source.secret, &source.tls);
        let known = self.login.as_ref().is_some_and(|login| same(&login.0));
        let provider = Arc::clone(&self.provider);
        self.jobs.start(Job::Login, async move {
            let login = provider.login(&source).await.map_err(JobError::Provider)?;
            Ok(Done::Login(Box::new((source, login))))
        });
        known
    }

    /// Removes the wishes for a master that have ended, and reports how they ended.
    fn end_wishes(&mut self, wanted: &Wanted, plan: &Plan) {
        // A wish that is gone was removed, even if the answer was lost.
        let ends = |index: u16| plan.shards.iter().any(|shard| shard.index == index && shard.wish.is_some());
        self.reporter.failures.retain(|job, _| !matches!(job, Job::Wish(index) if !ends(*index)));
        for shard in &plan.shards {
            let index = shard.index;
            let Some((end, node)) = shard.wish.zip(wanted.wishes.get(&index).cloned()) else { continue };
            let provider = Arc::clone(&self.provider);
            let name = node.clone();
            let work = async move {
                provider.end_wish(index, &node).await.map_err(JobError::Provider)?;
                Ok(Done::Granted)
            };
            if !self.jobs.start(Job::Wish(index), work) {
                continue;
            }
            let (warning, reason, text) = match end {
                WishEnd::Fulfilled => {
                    (false, "SwitchedOver", format!("{name} is the master, as was asked for"))
                }
                WishEnd::NoMember => {
                    let text = format!("{name} was asked to lead, but the shard has no such node");
                    (true, "SwitchoverRefused", text)
                }
            };
            self.reporter.event(Some(index), warning, reason, text);
        }
    }

    /// Uses up the permission to go on without a quorum, for the shards that have been without one for a while. Forgets what it was used for
    /// when the user withdraws it.
    fn use_force(&mut self, wanted: &Wanted, plan: &Plan) {
        let decision = match (self.lost.look(&wanted.force, plan, Instant::now()), &wanted.force) {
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
            provider.keep_force(text.as_deref(), before.as_ref()).await.map_err(JobError::Provider)?;
            Ok(Done::Granted)
        };
        if !self.jobs.start(Job::Force, work) {
            return;
        }
        if let Some(shards) = decision.filter(|_| wanted.force == Force::Granted) {
            let named: Vec<_> = shards.keys().map(ToString::to_string).collect();
            let what = match named.is_empty() {
                true => "no shard has been without a quorum for long enough to need it".to_owned(),
                false => format!("shards {} go on without the nodes that do not answer", named.join(", ")),
            };
            let text = format!(
                "spec.failover.onQuorumLoss ForceWithPossibleDataLoss is used up: {what}; set it to Abort"
            );
            self.reporter.event(None, true, "ForceUsed", text);
        }
    }

    /// Takes in how a job ended. Returns whether that calls for another pass now.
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
                    Done::Told { warning, reason, message } => {
                        self.reporter.event(job.shard(), warning, reason, message);
                        false
                    }
                    Done::Login(login) => {
                        let login = Some(login);
                        std::mem::replace(&mut self.login, login.clone()) != login
                    }
                    Done::Groups(id, report) => self.take_groups(id, report.map(|report| *report)),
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
                    Done::Notified => matches!(job, Job::Shard(_)),
                }
            }
            // The next plan takes a node that does not answer into account, and the status shows it.
            Err(JobError::Node(
                ClientError::Unreachable { .. } | ClientError::Stuck { .. } | ClientError::Refused { .. },
            )) => true,
            Err(error) => {
                self.reporter.failed(job, &[error.to_string()]);
                true
            }
        }
    }

    /// Reports a step that was taken. If the same step is taken again and again, it is reported once, and slowed down.
    fn stepped(&mut self, job: Job, action: &Action, reason: &Reason) {
        let Job::Shard(shard) = job else { return };
        let (last, times) = self.steps.entry(shard).or_insert_with(|| (action.clone(), 0));
        if last == action {
            *times += 1;
        } else {
            (*last, *times) = (action.clone(), 1);
        }
        let times = *times;
        if times > REPEATS {
            self.jobs.pause(job, SLOW_DOWN);
        }
        let is_expected = self.reporter.lifecycle.is_waking()
            && matches!(reason, Reason::Electing { .. } | Reason::Promoting { .. });
        if times == 1 && !is_expected {
            self.reporter.step(shard, reason);
        }
    }
}

/// The operator's vote that a step needs. It must be stored before the step is taken.
fn vote(shard: &ShardPlan, action: &Action) -> Option<Vote> {
    let Action::Accept { config, .. } = action else { return None };
    shard.needs_vote.then_some(Vote { epoch: config.epoch, master: config.master })
}

async fn send<E: std::error::Error>(node: NodeHandle, request: Request) -> Result<Done, JobError<E>> {
    node.call(&request).await?;
    Ok(Done::Notified)
}
