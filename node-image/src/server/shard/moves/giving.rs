//! The giver of slots in a cluster without an operator. It does what an operator does elsewhere: it holds writes when
//! the keys are sent, and gives the slots away when the taker has them. `roster/offers.rs` has the rules.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use kv_core::id::NodeId;
use kv_core::slot::SlotSet;

use super::{Export, Part, Partner, Record, State};
use crate::command::{CommandError, CommandResult};
use crate::replication::random_hex;
use crate::roster::{Giving, Offer, Roster, Taking};
use crate::server::{ClientKey, Server};
use crate::{notice, warning};

/// How many moves may wait for their turn.
const MOST_WAITING: usize = 1000;

/// How long writes are held for a taker that does not have everything yet.
const HOLD: Duration = Duration::from_secs(5);

/// How long a taker that is not busy may take to ask for the keys.
const ANSWER: Duration = Duration::from_secs(10);

/// How long the giver waits for the taker's reason after the export has ended.
const REASON: Duration = Duration::from_millis(500);

/// The moves that users have asked for. They run one after the other.
#[derive(Debug, Default)]
pub(super) struct Orders {
    waiting: VecDeque<Record>,
    present: Option<Present>,
    /// Whether moves stop before they hold writes, for tests.
    stalled: bool,
}

/// The move of this node's offer. An offer without it is from before a restart, or from a replaced master.
#[derive(Debug)]
struct Present {
    offer: Offer,
    /// Since when the taker could have asked for the keys. `None` once it has.
    unasked: Option<Instant>,
    /// Why the export has ended, and when.
    broken: Option<(String, Instant)>,
}

/// What a giver does about an offer whose slots it still serves.
#[derive(Debug)]
enum Step {
    Wait,
    Hold,
    Give,
    Fail(String),
}

impl Orders {
    /// The moves that wait for their turn, the latest first.
    pub(super) fn waiting(&self) -> impl Iterator<Item = &Record> {
        self.waiting.iter().rev()
    }

    /// Notes that the export has ended. Returns false if it is none of a user's move.
    pub(super) fn note_broken(&mut self, why: &str, now: Instant) -> bool {
        self.present.as_mut().map(|present| present.broken = Some((why.to_owned(), now))).is_some()
    }
}

impl Server {
    /// The slots that this node gives away, now or when their turn comes.
    pub(crate) fn ordered_slots(&self) -> SlotSet {
        let offer = self.routing.roster().and_then(Roster::offer).filter(|offer| offer.stage != Giving::Gone);
        let present = offer.map(|offer| offer.slots.clone()).unwrap_or_default();
        self.shard.moves.orders.waiting.iter().fold(present, |all, record| all.union(&record.slots))
    }

    /// `CLUSTER MIGRATESLOTS`: moves each set of slots to its node.
    ///
    /// # Errors
    /// If too many moves wait already. None is added then.
    pub(crate) fn order_moves(&mut self, moves: Vec<(SlotSet, NodeId)>) -> CommandResult {
        if self.shard.moves.orders.waiting.len() + moves.len() > MOST_WAITING {
            let text =
                format!("ERR At most {MOST_WAITING} migrations can wait: give one of them several ranges");
            return Err(CommandError::text(text));
        }
        for (slots, to) in moves {
            let name = random_hex(&mut self.random);
            let record = self.new_record(name, Part::Export, slots, Some(to));
            self.shard.moves.orders.waiting.push_back(record);
        }
        self.step_giving();
        Ok(())
    }

    /// `CLUSTER CANCELSLOTMIGRATIONS`: ends all moves whose slots are not given away yet.
    ///
    /// # Errors
    /// If there is no such move, or if the roster cannot be written.
    pub(crate) fn cancel_moves(&mut self) -> CommandResult {
        let offered =
            self.routing.roster().and_then(Roster::offer).is_some_and(|it| it.stage == Giving::Offered);
        if offered {
            self.revise(|roster| roster.amend(|own| own.gives = None))
                .map_err(|error| CommandError::text(format!("ERR {error}")))?;
            self.end_order(State::Cancelled, "");
        } else if self.shard.moves.orders.waiting.is_empty() {
            return Err(CommandError::text(match self.routing.is_between() {
                true => {
                    "ERR The target decides now: if it is lost, use CLUSTER FORGET or replace it by a replica"
                }
                false => "ERR No migrations ongoing",
            }));
        }
        for record in std::mem::take(&mut self.shard.moves.orders.waiting) {
            self.shard.moves.journal.add_ended(Record { state: State::Cancelled, ..record });
        }
        Ok(())
    }

    /// `DEBUG SLOTMIGRATION PREVENT-PAUSE`: lets moves stop before they hold writes, or go on.
    pub(crate) fn stall_moves(&mut self, stalled: bool) {
        self.shard.moves.orders.stalled = stalled;
    }

    /// `CLUSTER KV-EXPORT`: the taker asks for the keys of an offer. From now on its connection receives commands.
    ///
    /// # Errors
    /// If there is no such offer, or its keys were asked for before.
    pub(crate) fn export_offer(&mut self, key: ClientKey, name: &[u8]) -> CommandResult {
        let present = self.shard.moves.orders.present.as_mut().filter(|it| it.offer.name.as_bytes() == name);
        let offer = present.and_then(|present| present.unasked.take().map(|_| present.offer.clone()));
        let offer = offer.ok_or(CommandError::text("ERR these slots are not offered any more"))?;
        self.send_slots(key, Partner::Node(offer.to), offer.slots, None);
        Ok(())
    }

    /// Does what is due for this node's offer, or makes the next one.
    pub(super) fn step_giving(&mut self) {
        let Some(roster) = self.routing.roster() else { return };
        let Some(offer) = roster.offer().cloned() else {
            if let Some(present) = &self.shard.moves.orders.present {
                let why = match roster.answer_to(&present.offer) {
                    Some(Taking::Failed(why)) => why.clone(),
                    _ => "the source or the target is no master of this cluster any more".to_owned(),
                };
                self.end_order(State::Failed, &why);
            }
            return self.make_offer();
        };
        let revised = match offer.stage {
            Giving::Offered => match self.next_step(&offer) {
                Step::Wait => Ok(()),
                Step::Hold => return self.hold_export(HOLD),
                Step::Give => self.revise(Roster::give),
                Step::Fail(why) => {
                    let withdrawn = self.revise(|roster| roster.amend(|own| own.gives = None));
                    self.end_order(State::Failed, &why);
                    withdrawn
                }
            },
            Giving::Given => Ok(()),
            Giving::Gone if self.has_strays(&offer.slots) => return self.find_leftovers(),
            Giving::Gone => self.revise(|roster| roster.amend(|own| own.gives = None)).map(|()| {
                self.end_order(State::Done, "");
                self.make_offer();
            }),
        };
        if let Err(error) = revised {
            self.end_order(State::Failed, &error.to_string());
        }
    }

    fn next_step(&mut self, offer: &Offer) -> Step {
        let now = self.clock.instant;
        let is_down = self.routing.map().is_some_and(|map| map.down.contains(&offer.to));
        let (Some(roster), Some(present)) = (self.routing.roster(), &mut self.shard.moves.orders.present)
        else {
            return Step::Fail(String::new());
        };
        let fail = |why: &str| Step::Fail(why.to_owned());
        let answer = roster.answer_to(offer);
        match (answer, &present.broken) {
            (Some(Taking::Failed(theirs)), Some((own, _))) if own != theirs => {
                return Step::Fail(format!("{own}; at the target: {theirs}"));
            }
            (Some(Taking::Failed(why)), _) => return fail(why),
            (_, Some((why, since))) if now.duration_since(*since) >= REASON => return fail(why),
            (_, Some(_)) => return Step::Wait,
            _ if !roster.own().slots.is_superset(&offer.slots) => {
                return fail("the slots are not this master's any more");
            }
            _ if !roster.leads(offer.to) => return fail("the target is no master of this cluster any more"),
            _ if is_down => return fail("the target does not answer"),
            _ => {}
        }
        if let Some(since) = &mut present.unasked {
            let others = roster.cards().get(&offer.to).into_iter().flat_map(|card| &card.takes);
            if others.filter(|other| other.is_open()).any(|other| other.name != offer.name) {
                *since = now;
            }
            return match now.duration_since(*since) >= ANSWER {
                true => {
                    fail("the target does not ask for the keys: it may be paused, or of an earlier release")
                }
                false => Step::Wait,
            };
        }
        match self.shard.moves.export.as_ref().and_then(Export::held_until) {
            Some(_) if answer == Some(&Taking::Complete) => Step::Give,
            Some(until) if now >= until => fail("the target did not get the last writes in time"),
            None if self.is_nearly_sent() && !self.shard.moves.orders.stalled => Step::Hold,
            _ => Step::Wait,
        }
    }

    /// Offers the slots of the next move, unless the node must first do something else.
    fn make_offer(&mut self) {
        let leads = self.replication.link().is_none();
        if leads && (self.may_be_replaced() || self.storage.loading().is_some()) {
            return;
        }
        let Some(record) = self.shard.moves.orders.waiting.pop_front() else { return };
        let Some(to) = record.target else { return };
        let offer =
            Offer { name: record.name.clone(), to, slots: record.slots.clone(), stage: Giving::Offered };
        self.shard.moves.journal.add(record);
        let unasked = Some(self.clock.instant);
        self.shard.moves.orders.present = Some(Present { offer: offer.clone(), unasked, broken: None });
        if !leads || self.replication.failover().is_some() {
            self.end_order(State::Failed, "the source is no master any more");
        } else if let Err(error) = self.revise(|roster| roster.amend(|own| own.gives = Some(offer))) {
            self.end_order(State::Failed, &error.to_string());
        }
    }

    /// Records the end of the present move, and closes its export.
    fn end_order(&mut self, state: State, why: &str) {
        self.drop_export(why);
        let Some(Present { offer, .. }) = self.shard.moves.orders.present.take() else { return };
        match state {
            State::Done => {
                notice!("The slots {} are node {}'s", offer.slots, offer.to);
                self.stats.moved_slots += offer.slots.len() as u64;
            }
            State::Failed => {
                warning!("The move of the slots {} to node {} failed: {why}", offer.slots, offer.to)
            }
            _ => {}
        }
        self.shard.moves.journal.end(Part::Export, state, why, self.clock.unix_ms / 1000);
    }
}
