//! The source side of a slot migration in an unmanaged cluster. It takes on the operator's job: it pauses
//! writes once the keys have been sent, and hands over the slots once the target has all the data.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::time::{Duration, Instant};

use kv_types::id::NodeId;
use kv_types::slot::SlotSet;

use super::{MAX_RUNNING, has_strays};
use crate::command::{CommandError, CommandResult};
use crate::outside::OutsideError;
use crate::replication::random_hex;
use crate::server::{ClientKey, MoveDirection, MoveRecord, MoveState, Partner, Routing, Server};
use crate::unmanaged::roster::{Giving, Offer, Roster, Taking};
use crate::{notice, warning};

/// Maximum number of queued migrations.
const MAX_WAITING: usize = 1000;

/// How long writes stay paused while waiting for the target to catch up. Capped at twice
/// `cluster-manual-failover-timeout`.
const HOLD: Duration = Duration::from_secs(5);

/// Timeout for an idle target to request the keys.
const ANSWER: Duration = Duration::from_secs(10);

/// How long the source waits for the target to report a failure reason after the export has stopped.
const REASON: Duration = Duration::from_millis(500);

/// Maximum delay before the target's next gossip message under normal conditions.
const LETTER: Duration = Duration::from_secs(1);

/// Valkey's error text for a migration whose source has lost the slots or been replaced.
const NOT_OWNED: &str = "Slots are no longer owned by myself";

/// Migrations requested by users.
#[derive(Debug, Default)]
pub(crate) struct Orders {
    waiting: VecDeque<MoveRecord>,
    running: Vec<Running>,
    /// For tests: migrations stop before pausing writes.
    stalled: bool,
    /// For tests: migrations stop before releasing the slots.
    keeps: bool,
}

/// Runtime state for one of this node's slot migration offers. An offer without this state predates a restart or was
/// inherited from a replaced master.
#[derive(Debug)]
struct Running {
    offer: Offer,
    /// When the target became free to request the keys. `None` once it has requested them.
    unrequested: Option<Instant>,
    /// Why and when the export stopped or failed to start.
    broken: Option<(String, Instant)>,
    /// Why and since when the target has refused this node's gossip.
    refused: Option<(String, Instant)>,
}

impl Running {
    fn new(offer: Offer, now: Instant) -> Self {
        Self { offer, unrequested: Some(now), broken: None, refused: None }
    }

    fn failure(&self) -> Option<&(String, Instant)> {
        self.broken.as_ref().or(self.refused.as_ref())
    }
}

/// The source's next action for an offer whose slots it still serves.
#[derive(Debug)]
enum Step {
    Wait,
    Hold,
    Give,
    Fail(String),
}

impl Orders {
    fn running_mut(&mut self, name: &str) -> Option<&mut Running> {
        self.running.iter_mut().find(|running| running.offer.name == name)
    }

    /// Queued migrations, newest first.
    pub(crate) fn waiting_moves(&self) -> impl Iterator<Item = &MoveRecord> {
        self.waiting.iter().rev()
    }

    /// Records that an export has stopped. Returns false if it does not belong to a user-requested migration.
    pub(crate) fn note_broken_export(&mut self, name: &str, why: &str, now: Instant) -> bool {
        let running = self.running_mut(name);
        running.map(|running| running.broken = Some((why.to_owned(), now))).is_some()
    }

    /// The slots in this node's running and queued outgoing migrations.
    pub(in crate::unmanaged) fn ordered_slots(&self, routing: &Routing) -> SlotSet {
        let offers = routing.roster().map(Roster::offers).unwrap_or_default();
        let offered = offers.iter().filter(|offer| offer.stage != Giving::Gone).map(|offer| &offer.slots);
        let waiting = self.waiting.iter().map(|record| &record.slots);
        offered.chain(waiting).fold(SlotSet::default(), SlotSet::union)
    }

    /// `DEBUG SLOTMIGRATION PREVENT-PAUSE`: sets whether migrations stop before pausing writes.
    pub(crate) fn stall_moves(&mut self, stalled: bool) {
        self.stalled = stalled;
    }

    /// `DEBUG SLOTMIGRATION PREVENT-FAILOVER`: sets whether migrations stop before releasing the slots.
    pub(crate) fn keep_slots(&mut self, keeps: bool) {
        self.keeps = keeps;
    }

    /// Handles the result of a gossip exchange with node `to`. If that node refused the connection or the credentials,
    /// migrations to that node fail, unless their slots have already been released. A prompt success cancels the refusal,
    /// which may be the late result of an exchange with an earlier password.
    pub(in crate::unmanaged) fn note_exchange(
        &mut self,
        to: NodeId,
        error: Option<&OutsideError>,
        now: Instant,
    ) {
        let why = match error {
            None => None,
            Some(OutsideError::Unreachable(error)) if error.kind() == ErrorKind::ConnectionRefused => {
                Some("Unable to connect to target node: Connection refused".to_owned())
            }
            Some(OutsideError::Refused(text)) if text.contains("WRONGPASS") || text.contains("NOAUTH") => {
                Some(format!("Failed to AUTH to target node: {text}"))
            }
            Some(_) => return,
        };
        for running in self.running.iter_mut().filter(|running| running.offer.to == to) {
            running.refused = why.clone().map(|why| running.refused.take().unwrap_or((why, now)));
        }
    }
}

impl Routing {
    /// Refines an export's `state` with any further progress shown in the node records.
    pub(crate) fn state_of_offer(&self, name: &str, state: MoveState) -> MoveState {
        let Some(roster) = self.roster() else { return state };
        let Some(offer) = roster.offers().iter().find(|offer| offer.name == name) else { return state };
        match state {
            _ if offer.stage != Giving::Offered => MoveState::Granted,
            MoveState::Held if roster.answer_to(offer) == Some(&Taking::Complete) => MoveState::Granted,
            MoveState::Following if roster.has_caught_up(offer) => MoveState::Ready,
            _ => state,
        }
    }
}

impl Server {
    /// `CLUSTER MIGRATESLOTS`: queues a migration for each slot set and target. Fails without adding any if
    /// the queue limit would be exceeded.
    pub(in crate::unmanaged) fn order_moves(&mut self, moves: Vec<(SlotSet, NodeId)>) -> CommandResult {
        if self.unmanaged.orders.waiting.len() + moves.len() > MAX_WAITING {
            let text = format!(
                "ERR At most {MAX_WAITING} migrations can be queued: combine several ranges into one \
                     migration"
            );
            return Err(CommandError::text(text));
        }
        for (slots, to) in moves {
            let name = random_hex(&mut self.random);
            let record =
                self.routing.new_move_record(name, MoveDirection::Export, slots, Some(to), self.clock);
            self.unmanaged.orders.waiting.push_back(record);
        }
        self.step_source();
        Ok(())
    }

    /// `CLUSTER CANCELSLOTMIGRATIONS`: cancels all migrations whose slots have not been released yet. Fails
    /// if there are none, or if the roster cannot be written.
    pub(in crate::unmanaged) fn cancel_moves(&mut self) -> CommandResult {
        let offers = self.routing.roster().map(Roster::offers).unwrap_or_default();
        let offered = offers.iter().filter(|offer| offer.stage == Giving::Offered);
        let names: Vec<String> = offered.map(|offer| offer.name.clone()).collect();
        if !names.is_empty() {
            self.revise(|roster| names.iter().for_each(|name| roster.withdraw(name)))?;
            names.iter().for_each(|name| self.end_order(name, MoveState::Cancelled, ""));
        } else if self.unmanaged.orders.waiting.is_empty() {
            return Err(CommandError::text(match self.routing.is_between() {
                true => {
                    "ERR The outcome now depends on the target: if the target has failed permanently, use \
                     CLUSTER FORGET or promote one of its replicas"
                }
                false => "ERR No migrations ongoing",
            }));
        }
        for record in std::mem::take(&mut self.unmanaged.orders.waiting) {
            self.shard.moves.journal().add(MoveRecord { state: MoveState::Cancelled, ..record });
        }
        Ok(())
    }

    /// `CLUSTER KV-EXPORT`: the target requests an offer's keys, and its connection carries the migration
    /// stream from now on. Fails if the offer does not exist or its keys have already been requested.
    pub(in crate::unmanaged) fn export_offer(&mut self, key: ClientKey, name: &[u8]) -> CommandResult {
        let running = self.unmanaged.orders.running_mut(&String::from_utf8_lossy(name));
        let offer = running.and_then(|running| running.unrequested.take().map(|_| running.offer.clone()));
        let offer = offer.ok_or(CommandError::text("ERR these slots are no longer offered for migration"))?;
        self.send_slots(key, offer.name, Partner::Node(offer.to), offer.slots, None);
        Ok(())
    }

    /// Advances this node's outgoing slot migrations and starts queued migrations.
    pub(super) fn step_source(&mut self) {
        let Some(roster) = self.routing.roster() else { return };
        let offers = roster.offers().to_vec();
        let why = |offer: &Offer| match roster.answer_to(offer) {
            _ if roster.leader() != roster.me() => NOT_OWNED.to_owned(),
            Some(Taking::Failed(why)) => why.clone(),
            _ => "the source or the target is no longer a master in this cluster".to_owned(),
        };
        let made = self.unmanaged.orders.running.iter().map(|running| &running.offer);
        let gone = made.filter(|made| offers.iter().all(|offer| offer.name != made.name));
        let gone: Vec<(String, String)> = gone.map(|offer| (offer.name.clone(), why(offer))).collect();
        gone.iter().for_each(|(name, why)| self.end_order(name, MoveState::Failed, why));
        offers.iter().for_each(|offer| self.step_offer(offer));
        while self.make_offer() {}
    }

    fn step_offer(&mut self, offer: &Offer) {
        let name = offer.name.as_str();
        let revised = match offer.stage {
            Giving::Offered => match self.next_step(offer) {
                Step::Wait => Ok(()),
                Step::Hold => {
                    let time = HOLD.min(2 * self.config.switchover_timeout());
                    return self.handover().pause_export(name, time);
                }
                Step::Give => self.revise(|roster| roster.give(name)),
                Step::Fail(why) => {
                    let withdrawn = self.revise(|roster| roster.withdraw(name));
                    self.end_order(name, MoveState::Failed, &why);
                    withdrawn
                }
            },
            Giving::Given => Ok(()),
            Giving::Gone if has_strays(&self.keyspace, &self.routing, &self.storage, &offer.slots) => {
                return self.find_leftovers();
            }
            Giving::Gone => self
                .revise(|roster| roster.withdraw(name))
                .map(|()| self.end_order(name, MoveState::Done, "")),
        };
        if let Err(error) = revised {
            self.end_order(name, MoveState::Failed, &error.to_string());
        }
    }

    fn next_step(&mut self, offer: &Offer) -> Step {
        let now = self.clock.instant;
        let is_silent = self.routing.map().is_some_and(|map| map.down.contains(&offer.to))
            || self.unmanaged.peer_monitor.silence_of(offer.to, self.clock).saturating_sub(LETTER)
                > self.tunables.repl_timeout;
        let running = self.unmanaged.orders.running_mut(&offer.name);
        let (Some(roster), Some(running)) = (self.routing.roster(), running) else {
            return Step::Fail(String::new());
        };
        let fail = |why: &str| Step::Fail(why.to_owned());
        let answer = roster.answer_to(offer);
        match (answer, running.failure()) {
            (Some(Taking::Failed(theirs)), Some((own, _))) if own != theirs => {
                return Step::Fail(format!("{own}; at the target: {theirs}"));
            }
            (Some(Taking::Failed(theirs)), None) if running.unrequested.is_none() => {
                return Step::Fail(format!("Connection lost to target; at the target: {theirs}"));
            }
            (Some(Taking::Failed(why)), _) => return fail(why),
            (_, Some((why, since))) if now.duration_since(*since) >= REASON => return fail(why),
            (_, Some(_)) => return Step::Wait,
            _ if !roster.own().slots.is_superset(&offer.slots) => return fail(NOT_OWNED),
            _ if !roster.leads(offer.to) => {
                return fail("Connection lost to target: it is no longer a master in this cluster");
            }
            _ if is_silent => return fail("Timed out after too long with no interaction"),
            _ => {}
        }
        if let Some(since) = &mut running.unrequested {
            let others = roster.records().get(&offer.to).into_iter().flat_map(|record| &record.takes);
            if others.filter(|other| other.is_open()).any(|other| other.name != offer.name) {
                *since = now;
            }
            return match now.duration_since(*since) >= ANSWER {
                true => fail(
                    "the target has not requested the keys: it may be paused, or running an earlier \
                         release",
                ),
                false => Step::Wait,
            };
        }
        let Some(export) = self.shard.moves.export_named(&offer.name) else { return Step::Wait };
        // A replica that is taking over from this master would miss the next step.
        let stays = self.replication.failover().is_none();
        // All requests for released slots share one timeout. While that timeout is running for an unreachable target,
        // other migrations must not release their slots.
        let is_stuck =
            self.shard.moves.between_since().is_some_and(|since| now.duration_since(since) > LETTER);
        let Orders { stalled, keeps, .. } = self.unmanaged.orders;
        let may_hold = stays && !is_stuck && !stalled && roster.has_caught_up(offer);
        match export.held_until() {
            Some(_) if answer == Some(&Taking::Complete) && stays && !keeps => Step::Give,
            Some(until) if now >= until => fail(
                "Unpaused before migration completed: the target did not receive the final writes in \
                     time",
            ),
            None if may_hold && export.is_nearly_sent(&self.clients, &self.config) => Step::Hold,
            _ => Step::Wait,
        }
    }

    /// Creates an offer for the next queued migration, unless the node is busy. Returns whether the caller
    /// should try another.
    fn make_offer(&mut self) -> bool {
        let leads = self.replication.link().is_none();
        let is_full = self.routing.roster().is_none_or(|roster| {
            // Nodes that report no status may run a release that cannot parse a record with several offers.
            let max = if roster.others().all(|id| self.unmanaged.peer_monitor.liveness().status(id).is_some())
            {
                MAX_RUNNING
            } else {
                1
            };
            roster.offers().len() >= max
        });
        let is_busy =
            is_full || self.unmanaged.neighbours.may_be_replaced() || self.storage.loading().is_some();
        if self.replication.failover().is_some() || (leads && is_busy) {
            return false;
        }
        let Some(record) = self.unmanaged.orders.waiting.pop_front() else { return false };
        let Some(to) = record.target else { return true };
        let name = record.name.clone();
        let offer = Offer { name: name.clone(), to, slots: record.slots.clone(), stage: Giving::Offered };
        self.shard.moves.journal().add(record);
        self.unmanaged.orders.running.push(Running::new(offer.clone(), self.clock.instant));
        if !leads {
            self.end_order(&name, MoveState::Failed, NOT_OWNED);
        } else if let Err(error) = self.revise(|roster| roster.amend(|own| own.gives.push(offer))) {
            self.end_order(&name, MoveState::Failed, &error.to_string());
            return false;
        }
        true
    }

    /// Records a migration's outcome and closes its export.
    fn end_order(&mut self, name: &str, state: MoveState, why: &str) {
        self.drop_export(name, why);
        let running = &mut self.unmanaged.orders.running;
        let Some(index) = running.iter().position(|running| running.offer.name == name) else { return };
        let Running { offer, .. } = running.remove(index);
        match state {
            MoveState::Done => {
                notice!("Slots {} now belong to node {}", offer.slots, offer.to);
                self.stats.moved_slots += offer.slots.len() as u64;
            }
            MoveState::Failed => {
                warning!("The migration of slots {} to node {} failed: {why}", offer.slots, offer.to)
            }
            _ => {}
        }
        self.shard.moves.note_end(name, state, why, self.clock);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_fails_a_migration_unless_a_later_exchange_succeeds() {
        let (to, now) = (NodeId::from_bytes([1; 20]), Instant::now());
        let offer = Offer { name: "a".into(), to, slots: SlotSet::all(), stage: Giving::Offered };
        let mut orders = Orders { running: vec![Running::new(offer, now)], ..Orders::default() };
        let failing_since = |orders: &Orders| orders.running[0].failure().map(|(_, since)| *since);
        let refusal = OutsideError::Refused("WRONGPASS".into());
        orders.note_exchange(to, Some(&refusal), now);
        orders.note_exchange(to, Some(&refusal), now + REASON);
        assert_eq!(failing_since(&orders), Some(now));
        orders.note_exchange(to, None, now);
        assert_eq!(failing_since(&orders), None);
        orders.note_broken_export("a", "reset", now);
        orders.note_exchange(to, None, now);
        assert_eq!(failing_since(&orders), Some(now));
    }
}
