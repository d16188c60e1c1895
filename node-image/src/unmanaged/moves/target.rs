//! The target side of a slot migration in an unmanaged cluster. It imports the slots that other masters
//! offer, and claims them once they are released.

use std::time::Duration;

use kv_types::id::NodeId;

use super::{MAX_RUNNING, has_strays};
use crate::persist::StateError;
use crate::server::shard::moves::Moves;
use crate::server::{Import, MoveDirection, MoveState, Partner, Server};
use crate::unmanaged::roster::{Answer, Offer, Taking};

/// How long a migration waits for the target's replicas to receive its keys. Writes stay paused on the source
/// in the meantime.
const REPLICAS: Duration = Duration::from_secs(1);

impl Moves {
    fn import_for(&self, answer: &Answer) -> Option<&Import> {
        self.imports().iter().find(|import| import.name() == answer.name)
    }
}

impl Server {
    /// Advances the migrations offered to this node.
    pub(super) fn step_target(&mut self) {
        let Some(roster) = self.routing.roster() else { return };
        let open: Vec<Answer> = roster.taking().cloned().collect();
        let imports = self.shard.moves.imports().iter();
        // An import with no recorded response to its migration offer is left over from before a CLUSTER RESET.
        let orphans = imports.filter(|import| open.iter().all(|answer| answer.name != import.name()));
        orphans.map(Import::id).collect::<Vec<_>>().into_iter().for_each(|id| self.importer().cancel(id));
        for answer in &open {
            if let Err(error) = self.go_on_taking(answer)
                && let Some(id) = self.shard.moves.import_for(answer).map(Import::id)
            {
                self.importer().fail(id, &error.to_string());
            }
        }
        while let Some((from, offer)) = self.next_offer() {
            if let Err(error) = self.accept_offer(from, offer) {
                crate::verbose!("{error}");
                break;
            }
        }
    }

    /// A slot migration offer that this node can respond to now, with the source node's ID.
    fn next_offer(&self) -> Option<(NodeId, Offer)> {
        let roster = self.routing.roster().filter(|roster| roster.taking().count() < MAX_RUNNING)?;
        let (from, offer) = roster
            .unanswered()
            .filter(|_| self.may_originate() && !self.unmanaged.neighbours.may_be_replaced())?;
        Some((from, offer.clone()))
    }

    fn accept_offer(&mut self, from: NodeId, Offer { name, slots, .. }: Offer) -> Result<(), StateError> {
        let Some(roster) = self.routing.roster() else { return Ok(()) };
        let stage = if roster.has_open() {
            Taking::Failed("Slots are being manually imported or migrated at the target".to_owned())
        } else if !roster.kept().is_disjoint(&slots) {
            Taking::Failed("the target already owns some of the slots".to_owned())
        } else {
            Taking::Copying
        };
        let answer = Answer { name: name.clone(), slots: slots.clone(), stage, lags: true };
        let accepts = answer.is_open();
        self.revise(|roster| roster.add_answer(answer))?;
        if accepts {
            self.shard.moves.note_begun(
                &self.routing,
                name.clone(),
                MoveDirection::Import,
                &slots,
                Some(from),
                self.clock,
            );
            self.importer().begin(Partner::Node(from), from, slots, name);
        }
        Ok(())
    }

    fn go_on_taking(&mut self, answer: &Answer) -> Result<(), StateError> {
        let Some(roster) = self.routing.roster() else { return Ok(()) };
        let import = self.shard.moves.import_for(answer);
        let (id, is_ready) =
            (import.map(Import::id), import.is_some_and(|it| it.state() == MoveState::Ready));
        let next = match (import.map(Import::outcome), roster.verdict(answer)) {
            (None, _) => Taking::Failed("the target has restarted".to_owned()),
            (Some(Err(why)), _) => Taking::Failed(why.to_owned()),
            (Some(Ok(_)), Some(verdict)) => verdict,
            // The replica that is taking over would miss any further step.
            _ if self.replication.failover().is_some() => return Ok(()),
            (Some(Ok(None)), None) if is_ready && answer.lags => Taking::Copying,
            (Some(Ok(Some(offset))), None) if answer.stage == Taking::Copying => {
                if !id.is_some_and(|id| self.is_replicated(id, offset)) {
                    return Ok(());
                }
                // Sync the AOF, because the source is about to delete its durable copy.
                match self.log.file_mut().complete() {
                    Ok(()) => Taking::Complete,
                    Err(error) => Taking::Failed(error.to_string()),
                }
            }
            (Some(Ok(_)), None) => return Ok(()),
        };
        self.revise(|roster| roster.answer(&answer.name, next.clone()))?;
        match (next, id) {
            (Taking::Taken, Some(id)) => self.importer().finish(id),
            (Taking::Failed(why), id) => {
                if let Some(id) = id {
                    self.importer().fail(id, &why);
                    self.importer().cancel(id);
                }
                self.find_leftovers();
            }
            _ => {}
        }
        Ok(())
    }

    /// Whether all replicas have reached `offset`, or the wait for them has timed out.
    fn is_replicated(&mut self, id: u64, offset: u64) -> bool {
        let now = self.clock.instant;
        if self.clients.feeds().all(|(_, feed)| !feed.online() || feed.acked >= offset) {
            return true;
        }
        let Some(import) = self.shard.moves.import_mut(id) else { return false };
        if let Some(since) = import.complete_since {
            return now.duration_since(since) >= REPLICAS;
        }
        import.complete_since = Some(now);
        self.replicate_beat(&[b"REPLCONF", b"GETACK", b"*"]);
        false
    }

    /// Removes responses to slot migration offers that no longer exist, once any leftover keys have been deleted.
    pub(crate) fn forget_answers(&mut self) {
        let Some(roster) = self.routing.roster() else { return };
        let is_over = |answer: &&Answer| {
            let is_clean = self.replication.link().is_some()
                || !has_strays(&self.keyspace, &self.routing, &self.storage, &answer.slots);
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
