//! User-facing messages about shards that have lost their data.

use std::collections::BTreeSet;

use kv_api::annotations::consent::{NO_DATA, VOLUMES_LOST};
use kv_plan::{Overview, Problem};
use kv_protocol::shard::ShardConfig;
use kv_types::slot::SlotSet;

use super::{Losses, Lost, State};

/// Maximum number of shards, and of slot ranges, listed in a condition.
const SHOWN: usize = 3;

impl Losses {
    /// Describes each shard's loss and the remedy. `command` formats the command that confirms an empty
    /// start, given the shard and the annotation value.
    /// `restore` formats the command that restores a shard, if the cluster has backups.
    pub fn problems(
        &self,
        restore: impl Fn(u16) -> Option<String>,
        command: impl Fn(u16, &str) -> String,
    ) -> Vec<Problem> {
        let mut lost: Vec<_> = self.lost.iter().filter(|(_, lost)| lost.state != State::Starts).collect();
        lost.sort_by_key(|(_, lost)| lost.state != State::AwaitsConsent);
        let describe = |&(&index, lost): &(&u16, &Lost)| {
            let slots = self.founded.get(&index).and_then(|known| known.slots.as_ref());
            let next = match (lost.state, restore(index).filter(|_| lost.slots.is_some())) {
                (State::AwaitsConsent, Some(restore)) => format!(
                    "The shard is unavailable until its volumes return, you restore it from its last recovery point \
                     with `{restore}`, or you let it start empty: `{}`",
                    command(index, &lost.nodes.consent())
                ),
                (State::AwaitsConsent, None) => format!(
                    "The shard is unavailable until its volumes are restored, or you let it start empty: \
                     `{}`",
                    command(index, &lost.nodes.consent())
                ),
                _ => "Its slots are unknown, so it cannot start empty until the other lost shards recover or also start empty"
                    .to_owned(),
            };
            let (gone, names) = (self.gone(index, slots), lost.names.join(", "));
            format!("shard {index} has lost its data{gone}: none of it is on the volumes of {names}. {next}")
        };
        let mut messages: Vec<_> = lost.iter().take(SHOWN).map(describe).collect();
        if lost.len() > SHOWN {
            messages.push(format!("other shards that have lost their data: {}", lost.len() - SHOWN));
        }
        messages.extend(self.reattachment.missing.iter().take(SHOWN).map(|(index, names)| {
            format!(
                "shard {index} is waiting for the volumes of {}, which may have newer data than the volumes that are \
                 attached. Reattach them, or set spec.failover.onQuorumLoss to ForceWithPossibleDataLoss to \
                 continue without them",
                names.join(", ")
            )
        }));
        messages.into_iter().map(|message| Problem { reason: VOLUMES_LOST.to_owned(), message }).collect()
    }

    pub(super) fn describe_start(&self, config: &ShardConfig) -> String {
        format!(
            "has started empty, as confirmed by a user: all data lost{}",
            self.gone(config.shard, Some(&config.slots))
        )
    }

    /// Formats a shard's slots and key count in parentheses, where known.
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

    /// The shards that [`Self::problems`] reports.
    pub fn reported_shards(&self) -> BTreeSet<u16> {
        let lost = self.lost.iter().filter(|(_, lost)| lost.state != State::Starts);
        lost.map(|(index, _)| index).chain(self.reattachment.missing.keys()).copied().collect()
    }

    /// Marks the nodes that have lost their shard's data.
    pub fn mark_nodes(&self, overview: &mut Overview) {
        for shard in &mut overview.shards {
            let Some(lost) = self.lost.get(&shard.index) else { continue };
            for node in shard.nodes.iter_mut().filter(|node| lost.names.contains(&node.name)) {
                node.problem = Some(NO_DATA.to_owned());
            }
        }
    }
}
