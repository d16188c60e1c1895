//! Checks data loss reports. Every shard restart that loses an acknowledged write must be reported, and the
//! term history must never show "nothing lost" for a master that lacks such a write.

use std::collections::BTreeMap;

use kv_plan::restarts::{Checkpoint, RestartMonitor};
use kv_plan::{Observed, Plan};
use kv_protocol::control::{DataState, NodeState};
use kv_protocol::shard::ShardConfig;
use kv_protocol::terms::{DataLoss, Position, Predecessor, Term, TermHistory};
use kv_types::id::Epoch;

use crate::clients::Waiting;
use crate::node::Node;
use crate::world::{World, say};

/// The ground truth about a shard's data, and the state that operators have stored about it.
#[derive(Default)]
pub struct LossOracle {
    /// The acknowledged writes that have survived on every serving master so far.
    acknowledged: Vec<Waiting>,
    /// The epoch of the last acknowledged write.
    acknowledged_epoch: Option<Epoch>,
    /// The terms that have served, and whether their master lacked acknowledged writes.
    served: Vec<(Term, bool)>,
    /// How many of those masters lacked writes because of a restart.
    lossy_restarts: usize,
    /// The term whose writes were lost in a restart. Cleared once an operator reports a loss after that term.
    unreported: Option<Epoch>,
    /// Start time of the latest term for which a loss was reported.
    reported_ms: u64,
    /// Whether a failover has lost writes since a term last served. If so, the loss is not attributed to a
    /// later restart.
    is_lost_by_failover: bool,
    checkpoint: Option<Checkpoint>,
    /// The epoch in the cluster status, if the shard has slots. It decreases if the newest config is lost.
    status_epoch: Option<Epoch>,
    /// The epoch in which an operator first stored a checkpoint. The operator cannot report earlier losses.
    first_epoch: Option<Epoch>,
}

impl LossOracle {
    pub fn lossy_restarts(&self) -> usize {
        self.lossy_restarts
    }

    /// Whether this master started empty or from files, and no term has served since. It may be in a later term by now.
    fn is_restart(&self, master: &Node) -> bool {
        master.term.as_ref().is_some_and(|term| term.is_restart) || master.restarted_ms > self.last_start()
    }

    /// Called after a node is sent a config. Records whether a failover lost writes.
    pub fn note_config(&mut self, node: &Node) {
        let is_failover = node.term.as_ref().is_some_and(|term| term.started_ms > self.last_start())
            && !self.is_restart(node);
        self.is_lost_by_failover |= is_failover && !self.acknowledged.iter().all(|write| node.has(write));
    }

    /// A shard whose keys have all expired or been deleted has nothing to lose.
    pub fn forget_if_empty(&mut self, node: &Node) {
        let has_served = self.served.last().is_some_and(|(last, _)| node.term.as_ref() == Some(last));
        let is_complete = || node.term.is_some() && self.acknowledged.iter().all(|write| node.has(write));
        if node.data.keys.is_empty() && (has_served || is_complete()) {
            self.acknowledged.clear();
        }
    }

    /// Records a write that this master has acknowledged.
    pub fn acknowledge(&mut self, master: &Node, write: Waiting) {
        let term = master.term.as_ref().expect("a master has a term");
        if self.acknowledged_epoch > Some(master.epoch()) {
            return; // a late acknowledgment from a former master
        }
        if self.served.last().is_none_or(|(last, _)| last != term) {
            let before = self.acknowledged.len();
            self.acknowledged.retain(|write| master.has(write));
            let has_lost = self.acknowledged.len() < before;
            let drained = term.predecessor.as_ref().filter(|before| before.drained && !term.is_restart);
            let is_proven = drained.is_some_and(|before| Some(before.epoch) == self.acknowledged_epoch);
            assert!(!(has_lost && is_proven), "an acknowledged write is missing from {term:?}");
            let is_lossy_restart = has_lost && self.is_restart(master);
            self.lossy_restarts += usize::from(is_lossy_restart);
            if !std::mem::take(&mut self.is_lost_by_failover)
                && is_lossy_restart
                && self.first_epoch.zip(self.acknowledged_epoch).is_some_and(|(first, last)| first <= last)
                && self.reported_ms <= self.last_start()
            {
                self.unreported = self.served.last().map(|(last, _)| last.epoch);
            }
            self.served.push((term.clone(), has_lost));
        }
        self.acknowledged.push(write);
        self.acknowledged_epoch = Some(master.epoch());
    }

    fn last_start(&self) -> u64 {
        self.served.last().map_or(0, |(term, _)| term.started_ms)
    }

    /// A term for which the history wrongly proves that nothing was lost since the last term that served.
    fn false_proof(&self, history: &TermHistory) -> Option<&Term> {
        self.served.array_windows().find_map(|[(before, _), (term, has_lost)]| {
            let is_known = history
                .terms()
                .iter()
                .any(|known| (known.epoch, known.started_ms) == (term.epoch, term.started_ms));
            let is_proven = is_known && history.bytes_lost_between(before.epoch, term.epoch) == Some(0);
            (*has_lost && is_proven).then_some(term)
        })
    }
}

impl Node {
    pub fn has(&self, write: &Waiting) -> bool {
        self.data.log.get(write.offset - 1) == Some(&write.entry)
    }

    fn position(&self) -> Position {
        Position {
            epoch: self.data.write_epoch,
            offset: self.data.len() as u64,
            keys: self.data.keys.len() as u64,
        }
    }

    pub fn end_term(&mut self) {
        if let Some(term) = self.term.take() {
            self.terms.end(term.epoch, self.position());
        }
    }

    /// Call this after accepting a config, and before the new role changes the data.
    pub fn record_term_change(&mut self, had_no_successor: bool, predecessor: Option<Predecessor>, now: u64) {
        let is_master = self.state() == NodeState::Master;
        if had_no_successor && is_master {
            return;
        }
        self.end_term();
        if is_master {
            let term = Term {
                epoch: self.epoch(),
                master: self.name.clone(),
                started_ms: now,
                predecessor,
                is_restart: self.worth != DataState::Live,
                start: self.position(),
                end: None,
            };
            if term.is_restart {
                self.restarted_ms = now;
            }
            self.terms.begin(term.clone());
            self.term = Some(term);
        }
    }
}

impl World {
    /// All nodes of a shard stop at once. They crash or shut down, and keep all, some or none of their data.
    pub fn black_out(&mut self) {
        let Some(shard) = self.rng.choice(&self.nodes).map(|node| node.shard) else { return };
        let (has_volumes, is_clean) = (self.rng.bool(), self.one_in(3));
        say!(self, "all nodes of shard {shard} stop; volumes: {has_volumes}, clean: {is_clean}");
        for node in self.nodes.iter_mut().filter(|node| node.shard == shard) {
            if is_clean && node.running {
                node.synced = node.data.len();
                node.end_term();
            }
            if !has_volumes {
                node.synced = 0;
            }
            node.crash();
        }
        self.ledger.forget();
    }

    /// An operator's check for restarts. `history` merges what the nodes of a shard have reported to it.
    pub fn report_restarts(
        &mut self,
        monitors: &mut BTreeMap<u16, RestartMonitor>,
        (observed, plan): (&Observed, &Plan),
        history: impl Fn(&ShardConfig) -> TermHistory,
    ) {
        monitors.retain(|index, _| plan.shards.iter().any(|shard| shard.index == *index));
        for shard in &plan.shards {
            let seen = observed.shards.iter().find(|seen| seen.index == shard.index);
            let Some((config, seen)) = shard.config.as_ref().zip(seen) else { continue };
            let (oracle, history) = (self.losses.entry(shard.index).or_default(), history(config));
            let monitor = monitors
                .entry(shard.index)
                .or_insert_with(|| RestartMonitor::resume(oracle.checkpoint, oracle.status_epoch));
            for restart in monitor.observe(config, &seen.nodes, &history) {
                if restart.loss != DataLoss::None {
                    oracle.reported_ms = oracle.reported_ms.max(restart.term.started_ms);
                    oracle.unreported.take_if(|epoch| *epoch < restart.term.epoch);
                }
            }
            oracle.checkpoint = monitor.checkpoint();
            oracle.status_epoch = (!config.slots.is_empty()).then_some(config.epoch);
            oracle.first_epoch = oracle.checkpoint.map(|_| oracle.first_epoch.unwrap_or(config.epoch));
            if let Some(term) = oracle.false_proof(&history).cloned() {
                panic!("nothing is said to be lost at {term:?}: {history:#?}\n{}", self.history());
            }
        }
    }

    pub fn assert_losses_reported(&self) {
        for (shard, oracle) in &self.losses {
            assert_eq!(
                oracle.unreported,
                None,
                "a loss in shard {shard} was not reported\n{}",
                self.history()
            );
        }
    }
}
