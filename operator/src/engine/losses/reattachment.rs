//! Delays the election in a shard whose lost volumes return one at a time. Otherwise, the first node to return would
//! become the master and overwrite the other volumes, even if they have newer data.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::control::DataState;
use kv_core::plan::{Observed, Plan, Reason, Step};

#[derive(Debug, Default)]
pub(super) struct Reattachment {
    /// The shards that have lost all their volumes and have not had a master since.
    pub offline: BTreeSet<u16>,
    /// For each election that the last pass blocked, the nodes whose volumes are still missing.
    pub missing: BTreeMap<u16, Vec<String>>,
}

impl Reattachment {
    /// Blocks an offline shard's election until all its volumes have returned, or a user forces the election.
    pub fn guard(&mut self, observed: &Observed, plan: &mut Plan) {
        self.missing.clear();
        for shard in &mut plan.shards {
            if shard.serving || shard.follows {
                self.offline.remove(&shard.index);
            }
            let Step::Do(_, Reason::Electing { loss, .. } | Reason::Promoting { loss, .. }) = &shard.step
            else {
                continue;
            };
            let seen = observed.shards.iter().find(|seen| seen.index == shard.index);
            let Some((config, seen)) = shard.config.as_ref().zip(seen) else { continue };
            if !self.offline.contains(&shard.index) || seen.forced == Some(config.epoch) {
                continue;
            }
            let reports = || seen.nodes.iter().filter_map(|node| node.report.as_ref());
            let missing =
                config.members.iter().filter(|member| reports().all(|report| report.id != member.id));
            let missing: Vec<_> = missing.map(|member| member.name.clone()).collect();
            if !missing.is_empty() && reports().map(|report| report.data).max() == Some(DataState::Restored) {
                self.missing.insert(shard.index, missing.clone());
                shard.step = Step::Wait(Reason::NoCandidate { loss: loss.clone(), missing });
                shard.needs_vote = false;
            }
        }
    }
}
