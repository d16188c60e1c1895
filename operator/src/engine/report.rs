//! Publishes the cluster status, events and failover receipts.

use std::collections::BTreeMap;

use jiff::Timestamp;
use kv_core::key_groups::KeyGroups;
use kv_core::key_groups::advice::Combination;
use kv_core::plan::{Condition, ConditionKind, GroupsPlan, Observed, Plan, Problem, Reason, status};
use kv_core::quorum::Acknowledge;
use kv_core::shard::ShardConfig;
use tokio::time::Instant;

use super::advice::{self, Advice};
use super::config::Idle;
use super::health::Health;
use super::jobs::Job;
use super::lifecycle::Explainer;
use super::losses::Losses;
use super::moves::Moves;
use super::prober::Prober;
use super::proxies::Proxies;
use super::publish::{Event, Outbox, Publisher, StatusUpdate};
use super::receipts::{News, Receipts};
use super::turns::{self, Turns};
use super::{FAILED_OVER, HANDED_OVER, MASTER_RETURNED, Wanted, backup, corrections, steady};
use crate::crd::{KvClusterStatus, Lost, Receipt, ReceiptKind};
use crate::restarts::Record;

/// Composes the status and events, and tracks what has already been reported.
pub(super) struct Reporter {
    /// Name of the cluster, for the log.
    cluster: String,
    outbox: Outbox,
    /// The last failure of each job that has not succeeded since.
    pub failures: BTreeMap<Job, String>,
    /// Shard health history, used to compute conditions.
    pub health: Health,
    /// The Secure condition, and whether a TLS change is still rolling out.
    pub secure: Option<(Condition, bool)>,
    /// Progress in applying the spec's key groups.
    pub groups: GroupsPlan,
    /// The key prefixes that clients use together while a single shard owns all slots.
    pub combinations: Vec<Combination>,
    /// Explains the changes that `spec.state` and `spec.updates` defer.
    pub lifecycle: Explainer,
    /// Backup and restore status.
    pub backups: backup::Findings,
    /// Why each busy node is busy, by node name.
    busy: BTreeMap<String, String>,
    receipts: Receipts,
    moves: Moves,
    turns: Turns,
    idle: Idle,
    advice: Advice,
}

impl Reporter {
    /// `before` and `restarts` are the state stored by this cluster's previous engine, if any.
    pub fn new(
        cluster: String,
        publisher: impl Publisher,
        before: Option<&KvClusterStatus>,
        restarts: Record,
    ) -> Self {
        Self {
            cluster,
            outbox: Outbox::start(publisher),
            failures: BTreeMap::new(),
            health: Health::of(before),
            secure: None,
            groups: GroupsPlan::default(),
            combinations: Vec::new(),
            lifecycle: Explainer::of(before, Instant::now()),
            backups: backup::Findings::default(),
            busy: BTreeMap::new(),
            receipts: Receipts::of(before, restarts),
            moves: Moves::of(before),
            turns: Turns::default(),
            idle: Idle::default(),
            advice: Advice::default(),
        }
    }

    /// Emits and logs an event. `shard` is `None` for cluster-wide events.
    pub fn event(&self, shard: Option<u16>, warning: bool, reason: &str, message: String) {
        self.send(Event { shard, warning, reason: reason.to_owned(), message, receipt: None });
    }

    fn send(&self, event: Event) {
        let Event { shard, warning, reason, message, .. } = &event;
        if *warning {
            tracing::warn!(cluster = %self.cluster, shard, warning, reason, "{message}");
        } else {
            tracing::info!(cluster = %self.cluster, shard, warning, reason, "{message}");
        }
        self.outbox.event(event);
    }

    /// Reports a shard's step. Intermediate steps are only logged.
    pub fn step(&self, shard: u16, step: &Reason) {
        let (cluster, reason) = (&self.cluster, step.code());
        if step.is_detail() {
            tracing::debug!(cluster, shard, reason, "{step}");
        } else if step.is_inner_step() {
            tracing::info!(cluster, shard, warning = false, reason, "{step}");
        } else {
            self.event(Some(shard), step.is_warning(), reason, step.to_string());
        }
    }

    /// Reports a batch of provider changes as one event. Changes that do not fit in the event are logged.
    pub fn applied(&self, changes: &[String]) {
        const SHOWN: usize = 12;
        let (shown, more) = changes.split_at(changes.len().min(SHOWN));
        if !shown.is_empty() {
            let rest = if more.is_empty() { String::new() } else { format!("; and {} more", more.len()) };
            self.event(None, false, "Applied", shown.join("; ") + &rest);
        }
        for change in more {
            tracing::info!(cluster = %self.cluster, warning = false, reason = "Applied", "{change}");
        }
    }

    /// Records a job's failures. They appear in the conditions until the job succeeds, and new failures also
    /// emit an event.
    pub fn failed(&mut self, job: Job, failures: &[String]) {
        const SHOWN: usize = 3;
        let mut shown: Vec<_> = failures.iter().take(SHOWN).cloned().collect();
        if failures.len() > SHOWN {
            shown.push(format!("and {} more", failures.len() - SHOWN));
        }
        let text = shown.join("; ");
        if text.is_empty() {
            self.failures.remove(&job);
        } else if self.failures.insert(job, text.clone()).as_ref() != Some(&text) {
            self.event(job.shard(), true, job.failure_reason(), text);
        }
    }

    /// Warns about ineffective directives and passes on the provider's advice, unless already reported.
    pub fn advise(&mut self, config: &BTreeMap<String, String>, advice: Vec<Problem>) {
        if let Some(text) = self.idle.news(config) {
            self.event(None, true, "DirectivesWithoutEffect", text);
        }
        for Problem { reason, message } in self.advice.news(advice) {
            self.event(None, true, &reason, message);
        }
    }

    /// Records which nodes are busy, and emits an event for each newly busy node.
    pub fn note_busy(&mut self, busy: BTreeMap<String, String>) {
        for (name, problem) in busy.iter().filter(|(name, _)| !self.busy.contains_key(*name)) {
            self.event(None, true, "NodeBusy", format!("{name} {problem}"));
        }
        self.busy = busy;
    }

    /// Makes the shard's next receipt report that it started empty with this config.
    pub fn note_loss(&mut self, config: &ShardConfig) {
        self.receipts.note_loss(config, Timestamp::now());
    }

    /// Updates the receipts. Emits an event when a failover or switchover completes, and when the old master
    /// returns.
    pub fn keep_receipts(&mut self, observed: &Observed, plan: &Plan, prober: &Prober) {
        let now = Timestamp::now();
        let served = |name: &str| {
            let ago = prober.served(name)?.elapsed();
            now.checked_sub(ago).ok()
        };
        for news in self.receipts.look(observed, plan, served, |config| prober.terms(config), now) {
            let (receipt, warning, reason, message) = match news {
                News::Changed(receipt) => {
                    let warning = receipt.kind != ReceiptKind::Planned;
                    let reason = if warning { FAILED_OVER } else { HANDED_OVER };
                    let message = receipt.to_string();
                    (receipt, warning, reason, message)
                }
                News::Returned(receipt) => {
                    let bytes = receipt.discarded_bytes.unwrap_or_default();
                    let (from, to) = (&receipt.from, &receipt.to);
                    let message = match bytes {
                        0 => format!("{from} is now a replica, and had no writes that {to} is missing"),
                        _ => format!(
                            "{from} has returned, and discarded {bytes} bytes that {to} never received"
                        ),
                    };
                    (receipt, bytes > 0, MASTER_RETURNED, message)
                }
                News::Restarted { receipt, keys_before } => {
                    let (reason, message) = describe_restart(&receipt, keys_before);
                    (receipt, true, reason, message)
                }
            };
            let (shard, receipt) = (Some(receipt.shard), Some(Box::new(receipt)));
            self.send(Event { shard, warning, reason: reason.to_owned(), message, receipt });
        }
    }

    /// The record of checked restarts. `None` until their receipts are in the stored status: if this operator
    /// exits before that, the next one must find the restarts again.
    pub fn checked_restarts(&self, uid: &str) -> Option<Record> {
        (!self.has_unpublished_receipts()).then(|| self.receipts.record(uid))
    }

    pub fn has_unpublished_receipts(&self) -> bool {
        !self.outbox.has_published(self.receipts.list())
    }

    /// Publishes the status, and an event for each condition that changed since the last pass. `generation`
    /// identifies the newest spec that was rolled out, `asked` is the shard count in the spec, and `waits`
    /// lists the causes of delays.
    pub fn status(
        &mut self,
        wanted: &Wanted,
        (generation, asked): (i64, u16),
        observed: &Observed,
        plan: &Plan,
        (proxies, losses): (&Proxies, &Losses),
        (problems, waits, conditions): (Vec<Problem>, &[Problem], Vec<Condition>),
    ) {
        let mut all = wanted.problems.clone();
        all.extend(problems);
        all.extend(self.groups.problem());
        let failed = self.failures.iter().filter(|(job, _)| !matches!(job, Job::Shard(_) | Job::Restarts));
        all.extend(
            failed.map(|(job, text)| Problem { reason: job.failure_reason().into(), message: text.clone() }),
        );
        let strict = self.health.strict(plan);
        let memory = self.health.note(&wanted.spec, &strict, Instant::now());
        let mut status = status(&wanted.spec, observed, &strict, memory, &all);
        corrections::name_commands(&mut status, &self.busy);
        corrections::name_failures(&mut status, plan, &self.failures);
        self.backups.explain(&mut status);
        self.groups.explain(&mut status);
        advice::explain(&mut status, waits);
        losses.explain(&mut status, &all);
        status.conditions.extend(conditions);
        let moves = status.conditions.iter().any(|condition| condition.kind == ConditionKind::Rebalancing);
        if asked < wanted.spec.shards && !moves {
            status.conditions.push(steady::waiting(asked, &wanted.spec));
        }
        if let Some((secure, is_moving)) = &self.secure {
            let progressing = status.conditions.iter_mut().find(|one| one.kind == ConditionKind::Progressing);
            if let Some(progressing) =
                progressing.filter(|one| *is_moving && (!one.status || observed.shards.is_empty()))
            {
                *progressing = Condition { kind: ConditionKind::Progressing, status: true, ..secure.clone() };
            }
            status.conditions.push(secure.clone());
        }
        proxies.judge(&mut status);
        corrections::name_update(&mut status);
        let (events, states) = self.lifecycle.explain(&mut status, &all, Instant::now());
        let serves = plan.shards.iter().all(|shard| shard.serving || shard.follows);
        let is_whole = serves && status.ready_nodes >= status.total_nodes;
        let is_weakened = matches!(wanted.spec.acknowledge, Acknowledge::SemiSync { .. })
            && plan.shards.iter().any(|shard| shard.serving && !shard.durable);
        let turned = self.turns.look(&turns::settled(&status.conditions, is_weakened), is_whole);
        for turn in events.into_iter().chain(turned) {
            self.event(None, turn.warning, &turn.reason, turn.message);
        }
        status.conditions.extend(states.into_iter().chain(self.backups.conditions()));
        if !self.combinations.is_empty() {
            status
                .conditions
                .extend(super::combined::condition(&KeyGroups::of(&wanted.spec), &self.combinations));
        }
        let moved = self.moves.look(&wanted.spec, observed, plan);
        self.outbox.status(StatusUpdate {
            generation,
            status,
            shards: wanted.spec.shards,
            failovers: self.receipts.list().to_vec(),
            moved,
            moves: self.moves.over().to_vec(),
            proxy: proxies.status().filter(|_| !self.lifecycle.is_hibernated()),
        });
    }
}

/// The reason and the message of the event for a restart that has lost data, or may have.
fn describe_restart(receipt: &Receipt, keys_before: Option<u64>) -> (&'static str, String) {
    let (reason, how, loss) = match receipt.lost {
        Lost::All => ("DataLost", "empty", receipt.told_loss()),
        Lost::Unknown => (
            "DataPossiblyLost",
            "from disk",
            "the last writes may be missing, because there is no proof that they had been saved".to_owned(),
        ),
        _ => ("DataLost", "from disk", receipt.told_loss()),
    };
    let keys = keys_before.map(|keys| format!(" (last known number of keys: {keys})")).unwrap_or_default();
    (
        reason,
        format!("restarted {how} in epoch {}, with {} as master: {loss}{keys}", receipt.epoch, receipt.to),
    )
}
