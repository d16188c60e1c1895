//! What users read of shards that have lost their data.

use kv_core::plan::{ClusterStatus, ConditionKind, Problem, Reason};
use kv_core::shard::ShardConfig;
use kv_core::slot::SlotSet;

use super::{Losses, Lost, State};
use crate::consent::{NO_DATA, VOLUMES_LOST};

/// The most shards that a condition names, and the most ranges of slots.
const SHOWN: usize = 3;

impl Losses {
    /// What each lost shard lacks, and what a user can do. `command` words the consent with this value for a shard.
    pub fn problems(&self, command: impl Fn(u16, &str) -> String) -> Vec<Problem> {
        let mut lost: Vec<_> = self.lost.iter().filter(|(_, lost)| lost.state != State::Starts).collect();
        lost.sort_by_key(|(_, lost)| lost.state != State::AwaitsConsent);
        let told = |&(&index, lost): &(&u16, &Lost)| {
            let slots = self.founded.get(&index).and_then(|known| known.slots.as_ref());
            let next = match lost.state {
                State::AwaitsConsent => format!(
                    "It serves nothing until its volumes are back, or you let it start empty: `{}`",
                    command(index, &lost.nodes.consent())
                ),
                _ => "It starts empty when the other lost shards do, or are back: its slots are not known"
                    .to_owned(),
            };
            let (gone, names) = (self.gone(index, slots), lost.names.join(", "));
            format!(
                "shard {index} has lost its data{gone}: nothing of it is on the volumes of {names}. {next}"
            )
        };
        let mut messages: Vec<_> = lost.iter().take(SHOWN).map(told).collect();
        if lost.len() > SHOWN {
            messages.push(format!("further shards that have lost their data: {}", lost.len() - SHOWN));
        }
        messages.into_iter().map(|message| Problem { reason: VOLUMES_LOST.to_owned(), message }).collect()
    }

    pub(super) fn told_start(&self, config: &ShardConfig) -> String {
        format!(
            "has started empty, by a user's consent: all data lost{}",
            self.gone(config.shard, Some(&config.slots))
        )
    }

    /// The slots and keys of a shard in brackets, as far as they are known.
    fn gone(&self, index: u16, slots: Option<&SlotSet>) -> String {
        let slots = slots.map(|slots| match slots.ranges().len() {
            1..=SHOWN => format!("slots {slots}"),
            _ => format!("{} slots", slots.len()),
        });
        let keys = self.founded.get(&index).and_then(|known| known.keys);
        let parts: Vec<_> =
            slots.into_iter().chain(keys.map(|keys| format!("{keys} keys when last seen"))).collect();
        if parts.is_empty() { String::new() } else { format!(" ({})", parts.join(", ")) }
    }

    /// Marks the nodes of lost shards, and puts their part of `problems` in the place of the planner's words. Degraded has them already.
    pub fn explain(&self, status: &mut ClusterStatus, problems: &[Problem]) {
        for shard in &mut status.shards {
            let Some(lost) = self.lost.get(&shard.index) else { continue };
            for node in shard.nodes.iter_mut().filter(|node| lost.names.contains(&node.name)) {
                node.problem = Some(NO_DATA.to_owned());
            }
            let planned =
                format!("; shard {}: {}", shard.index, Reason::WaitingForNodes { nodes: lost.names.clone() });
            status.conditions.iter_mut().for_each(|one| one.message = one.message.replace(&planned, ""));
        }
        let own = problems.iter().filter(|problem| problem.reason == VOLUMES_LOST);
        let messages: Vec<_> = own.map(|problem| problem.message.as_str()).collect();
        let waits =
            |kind| !messages.is_empty() && matches!(kind, ConditionKind::Ready | ConditionKind::Progressing);
        for condition in status.conditions.iter_mut().filter(|one| waits(one.kind)) {
            (condition.reason, condition.message) = (VOLUMES_LOST.to_owned(), messages.join("; "));
        }
    }
}
