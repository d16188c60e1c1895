//! The taker of slots in a cluster without an operator. It imports what other masters offer, one move at a time, and
//! claims the slots when they are given up. `roster/offers.rs` has the rules.

use std::time::Duration;

use kv_core::id::NodeId;

use super::{Import, Part, Partner};
use crate::persist::StateError;
use crate::roster::{Answer, Offer, Taking};
use crate::server::Server;

/// How long a move waits for replicas that lack some of its keys. The giver holds writes meanwhile.
const REPLICAS: Duration = Duration::from_secs(1);

impl Server {
    /// Does what is due for the offers to this node.
    pub(super) fn step_taking(&mut self) {
        let Some(roster) = self.routing.roster() else { return };
        let revised = match (roster.taking().cloned(), roster.unanswered()) {
            (Some(answer), _) => self.go_on_taking(&answer),
            (None, Some((from, offer))) if self.may_originate() && !self.may_be_replaced() => {
                self.accept_offer(from, offer.clone())
            }
            (None, _) => {
                self.drop_import(); // one that has outlasted CLUSTER RESET
                Ok(())
            }
        };
        if let Err(error) = revised {
            self.fail_import(&error.to_string());
        }
    }

    fn accept_offer(&mut self, from: NodeId, Offer { name, slots, .. }: Offer) -> Result<(), StateError> {
        let Some(roster) = self.routing.roster() else { return Ok(()) };
        let stage = if roster.has_open() {
            Taking::Failed("Slots are being manually imported or migrated at the target".to_owned())
        } else if !roster.kept().is_disjoint(&slots) {
            Taking::Failed("the target has some of the slots already".to_owned())
        } else {
            Taking::Copying
        };
        let answer = Answer { name: name.clone(), slots: slots.clone(), stage };
        let accepts = answer.is_open();
        self.revise(|roster| roster.add_answer(answer))?;
        if accepts {
            self.drop_import();
            self.shard.moves.complete_since = None;
            self.note_begun(name.clone(), Part::Import, &slots, Some(from));
            self.receive_slots(Partner::Node(from), from, slots, name);
        }
        Ok(())
    }

    fn go_on_taking(&mut self, answer: &Answer) -> Result<(), StateError> {
        let Some(roster) = self.routing.roster() else { return Ok(()) };
        let outcome = self.shard.moves.import.as_ref().map(Import::outcome);
        let next = match (outcome, roster.verdict(answer)) {
            (None, _) => Taking::Failed("the target has restarted".to_owned()),
            (Some(Err(why)), _) => Taking::Failed(why.to_owned()),
            (Some(Ok(_)), Some(verdict)) => verdict,
            (Some(Ok(Some(offset))), None) if answer.stage == Taking::Copying => {
                if !self.is_replicated(offset) {
                    return Ok(());
                }
                // The giver will delete its copy, which has long been on its disk.
                match self.log.file_mut().complete() {
                    Ok(()) => Taking::Complete,
                    Err(error) => Taking::Failed(error.to_string()),
                }
            }
            (Some(Ok(_)), None) => return Ok(()),
        };
        self.revise(|roster| roster.answer(next.clone()))?;
        match next {
            Taking::Taken => self.finish_import(),
            Taking::Failed(why) => {
                self.fail_import(&why);
                self.drop_import();
                self.find_leftovers();
            }
            Taking::Copying | Taking::Complete | Taking::Inherited => {}
        }
        Ok(())
    }

    /// Whether all replicas have the stream up to `offset`, or have had their time for it.
    fn is_replicated(&mut self, offset: u64) -> bool {
        let now = self.clock.instant;
        if self.clients.feeds().all(|(_, feed)| !feed.online() || feed.acked >= offset) {
            return true;
        }
        if self.shard.moves.complete_since.is_none() {
            self.replicate_beat(&[b"REPLCONF", b"GETACK", b"*"]);
        }
        now.duration_since(*self.shard.moves.complete_since.get_or_insert(now)) >= REPLICAS
    }

    /// Removes the answers whose offers are gone, once no keys are left of them.
    pub(super) fn forget_answers(&mut self) {
        let Some(roster) = self.routing.roster() else { return };
        let is_over = |answer: &&Answer| {
            let is_clean = self.replication.link().is_some() || !self.has_strays(&answer.slots);
            !answer.is_open() && roster.offer_named(&answer.name).is_none() && is_clean
        };
        let over: Vec<Answer> = roster.answers().iter().filter(is_over).cloned().collect();
        if !over.is_empty()
            && let Err(error) =
                self.revise(|roster| roster.amend(|own| own.takes.retain(|it| !over.contains(it))))
        {
            crate::verbose!("{error}");
        }
    }
}
