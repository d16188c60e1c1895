//! How two masters agree that slots change their owner together with all their keys (`CLUSTER MIGRATESLOTS`).
//!
//! The giver's card has an [`Offer`], and the taker's card an [`Answer`] to it. A card is on the disk before others see
//! it, so each step is a promise that outlasts a restart:
//!
//! 1. The giver offers the slots, and the taker copies them.
//! 2. The giver holds writes. The taker has everything: [`Taking::Complete`].
//! 3. The giver gives up its claim: [`Giving::Given`]. No node serves the slots now.
//! 4. The taker decides. It claims the slots ([`Taking::Taken`]), or says that it never will ([`Taking::Failed`]).
//! 5. The giver deletes its keys ([`Giving::Gone`]), or claims the slots again.
//!
//! The two never claim the slots at the same time, so their epochs do not matter. A node may take part in several
//! moves, each with other slots.

use kv_core::id::NodeId;
use kv_core::slot::{Slot, SlotSet};
use serde::{Deserialize, Serialize};

use super::{Card, Roster};

/// The reason of an import that has ended because the taker was replaced.
pub const FAILOVER: &str = "A failover occurred during slot import";

/// Slots that a master wants to give to another one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Offer {
    /// A random name of the move.
    pub name: String,
    /// The taker.
    pub to: NodeId,
    /// The slots that move.
    pub slots: SlotSet,
    /// How far the giver has come.
    pub stage: Giving,
}

/// How far a giver has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Giving {
    /// The giver serves the slots, and may withdraw the offer.
    Offered,
    /// The giver has the keys, but serves them only if the taker declines.
    Given,
    /// The slots are the taker's. The giver deletes its keys.
    Gone,
}

/// What a master has done about an offer. The answer stays on its card as long as the offer is known.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Answer {
    /// The name of the offer.
    pub name: String,
    /// The slots of the offer.
    pub slots: SlotSet,
    /// How far the taker has come.
    pub stage: Taking,
    /// Whether the taker has yet to apply the first copy of the keys. The giver does not hold writes before that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lags: bool,
}

/// How far a taker has come.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Taking {
    /// Keys are arriving.
    Copying,
    /// All keys have arrived, and the giver holds writes.
    Complete,
    /// The taker has claimed the slots.
    Taken,
    /// The taker will never claim the slots, for this reason.
    Failed(String),
    /// This node has replaced the taker, and does not know how that one decided.
    Inherited,
}

impl Answer {
    /// Whether the taker has not decided yet.
    #[must_use]
    pub fn is_open(&self) -> bool {
        matches!(self.stage, Taking::Copying | Taking::Complete)
    }
}

/// The stored form of the offers of a card. A single one stands without a list.
pub(super) mod listed {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::Offer;

    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Form {
        One(Offer),
        Several(Vec<Offer>),
    }

    pub(in crate::roster) fn serialize<S: Serializer>(offers: &[Offer], to: S) -> Result<S::Ok, S::Error> {
        match offers {
            [offer] => offer.serialize(to),
            _ => offers.serialize(to),
        }
    }

    pub(in crate::roster) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Offer>, D::Error> {
        Ok(match Form::deserialize(from)? {
            Form::One(offer) => vec![offer],
            Form::Several(offers) => offers,
        })
    }
}

impl Card {
    /// The slots of the node's offers at this stage.
    fn offered(&self, stage: Giving) -> impl Iterator<Item = &SlotSet> {
        self.gives.iter().filter(move |offer| offer.stage == stage).map(|offer| &offer.slots)
    }

    /// The slots that the node claims, or may have to claim again.
    fn held(&self) -> SlotSet {
        self.offered(Giving::Given).fold(self.slots.clone(), SlotSet::union)
    }

    /// Takes over what a replaced master has left unfinished.
    pub(super) fn inherit_moves(&mut self, master: &Self) {
        self.gives = master.gives.iter().filter(|offer| offer.stage != Giving::Offered).cloned().collect();
        let unfinished = master.takes.iter().filter(|answer| answer.stage != Taking::Taken);
        self.takes.extend(unfinished.map(|answer| Answer { stage: Taking::Inherited, ..answer.clone() }));
    }
}

impl Roster {
    /// The offers of this node.
    #[must_use]
    pub fn offers(&self) -> &[Offer] {
        self.cards.get(&self.me).map_or(&[], |card| &card.gives)
    }

    /// The answers of this node.
    #[must_use]
    pub fn answers(&self) -> &[Answer] {
        self.cards.get(&self.me).map_or(&[], |card| &card.takes)
    }

    /// The answers of this node about which it has not decided.
    pub fn taking(&self) -> impl Iterator<Item = &Answer> {
        self.answers().iter().filter(|answer| answer.is_open())
    }

    /// Whether a move of this node is so near its end that a successor should not inherit it.
    #[must_use]
    pub fn is_finishing_move(&self) -> bool {
        self.offers().iter().any(|offer| offer.stage != Giving::Offered)
            || self.taking().any(|answer| answer.stage == Taking::Complete)
    }

    /// Whether another node has taken the place of this master.
    fn is_replaced(&self, id: NodeId) -> bool {
        self.cards.values().any(|card| card.replaces == Some(id) && card.master.is_none())
    }

    /// All offers that count, with their givers.
    fn all_offers(&self) -> impl Iterator<Item = (NodeId, &Offer)> {
        let masters = self.cards.iter().filter(|(_, card)| card.master.is_none());
        let offers = masters.flat_map(|(id, card)| card.gives.iter().map(move |offer| (*id, offer)));
        offers.filter(|(id, _)| !self.is_replaced(*id))
    }

    /// The offer with this name, if it still counts.
    #[must_use]
    pub fn offer_named(&self, name: &str) -> Option<&Offer> {
        self.all_offers().map(|(_, offer)| offer).find(|offer| offer.name == name)
    }

    /// The node that makes the offer with this name.
    #[must_use]
    pub fn giver_of(&self, name: &str) -> Option<NodeId> {
        self.all_offers().find(|(_, offer)| offer.name == name).map(|(id, _)| id)
    }

    /// An offer to this node that it has not answered, with its giver.
    #[must_use]
    pub fn unanswered(&self) -> Option<(NodeId, &Offer)> {
        let is_new = |offer: &Offer| offer.to == self.me && self.answer_to(offer).is_none();
        self.all_offers().find(|(_, offer)| offer.stage == Giving::Offered && is_new(offer))
    }

    /// What the taker says about an offer.
    #[must_use]
    pub fn answer_to(&self, offer: &Offer) -> Option<&Taking> {
        self.whole_answer_to(offer).map(|answer| &answer.stage)
    }

    fn whole_answer_to(&self, offer: &Offer) -> Option<&Answer> {
        self.cards.get(&offer.to)?.takes.iter().find(|answer| answer.name == offer.name)
    }

    /// Whether the taker has applied the first copy of the keys of an offer.
    #[must_use]
    pub fn has_caught_up(&self, offer: &Offer) -> bool {
        self.whole_answer_to(offer).is_some_and(|answer| !answer.lags)
    }

    /// Whether a node is known as a master that nobody has replaced.
    #[must_use]
    pub fn leads(&self, id: NodeId) -> bool {
        self.cards.get(&id).is_some_and(|card| card.master.is_none()) && !self.is_replaced(id)
    }

    /// The slots that this node has given up, while their taker has not decided.
    pub fn given(&self) -> impl Iterator<Item = &SlotSet> {
        self.offers().iter().filter(|offer| offer.stage == Giving::Given).map(|offer| &offer.slots)
    }

    /// Slots that were given up and are not decided, with their givers. Clients are sent there until a node claims them.
    pub(super) fn undecided(&self) -> impl Iterator<Item = (NodeId, &SlotSet)> {
        self.all_offers()
            .filter(|(_, offer)| offer.stage == Giving::Given)
            .map(|(id, offer)| (id, &offer.slots))
    }

    /// The slots that any master claims.
    pub(super) fn claimed(&self) -> SlotSet {
        let masters = self.cards.values().filter(|card| card.master.is_none());
        masters.fold(SlotSet::default(), |all, card| all.union(&card.slots))
    }

    /// Gives up the slots of an offer of this node.
    pub fn give(&mut self, name: &str) {
        self.advance(name, Giving::Given);
    }

    fn advance(&mut self, name: &str, stage: Giving) {
        self.amend(|own| {
            let Some(offer) = own.gives.iter_mut().find(|offer| offer.name == name) else { return };
            offer.stage = stage;
            if stage == Giving::Given {
                own.slots = std::mem::take(&mut own.slots).without(&offer.slots);
            }
        });
    }

    /// Removes an offer of this node.
    pub fn withdraw(&mut self, name: &str) {
        self.amend(|own| own.gives.retain(|offer| offer.name != name));
    }

    /// Adds the first answer to an offer.
    pub fn add_answer(&mut self, answer: Answer) {
        self.amend(|own| {
            own.takes.push(answer);
            own.has_answered = true;
        });
    }

    /// Changes an answer about which this node has not decided, and clears [`Answer::lags`]. With [`Taking::Taken`] the
    /// node claims the slots.
    pub fn answer(&mut self, name: &str, stage: Taking) {
        self.amend(|own| {
            let Some(answer) = own.takes.iter_mut().find(|it| it.name == name && it.is_open()) else {
                return;
            };
            if stage == Taking::Taken {
                own.slots = std::mem::take(&mut own.slots).union(&answer.slots);
            }
            (answer.stage, answer.lags) = (stage, false);
        });
    }

    /// The next stage of an open answer, if the cards decide it. The caller has checked that no key is missing.
    #[must_use]
    pub fn verdict(&self, answer: &Answer) -> Option<Taking> {
        let failed = |why: &str| Some(Taking::Failed(why.to_owned()));
        match self.offer_named(&answer.name).map(|offer| offer.stage) {
            _ if !self.leads(self.me) => failed(FAILOVER),
            None | Some(Giving::Gone) => failed("Connection lost to source: it has given the move up"),
            Some(Giving::Offered) => None,
            Some(Giving::Given) if answer.stage != Taking::Complete => failed("not all keys have arrived"),
            Some(Giving::Given) if !self.claimed().is_disjoint(&answer.slots) => {
                failed("another node has taken the slots")
            }
            Some(Giving::Given) => Some(Taking::Taken),
        }
    }

    /// Follows the decision about slots that this node has given up. A taker that a user has forgotten or replaced counts
    /// as one that has declined. It may still claim the slots, so this node then takes a higher epoch.
    pub(super) fn settle_offer(&mut self) {
        if self.own().master.is_some() {
            return self.amend(|own| own.gives.clear());
        }
        let given: Vec<Offer> =
            self.offers().iter().filter(|it| it.stage == Giving::Given).cloned().collect();
        given.iter().for_each(|offer| self.settle_given(offer));
    }

    fn settle_given(&mut self, offer: &Offer) {
        let free = offer.slots.clone().without(&self.claimed());
        let answer = self.answer_to(offer);
        let declined = match answer {
            Some(answer) => matches!(answer, Taking::Failed(_)),
            None => self.cards.get(&offer.to).is_some_and(|taker| taker.has_answered),
        };
        if free.is_empty() || answer == Some(&Taking::Taken) {
            self.advance(&offer.name, Giving::Gone);
        } else if declined || !self.leads(offer.to) {
            self.amend(|own| own.slots = free.union(&own.slots));
            self.withdraw(&offer.name);
            if !declined {
                self.bump_epoch();
            }
        }
    }

    /// The slots of which a move has left keys here that are to be deleted.
    #[must_use]
    pub fn strays(&self) -> SlotSet {
        let Some(own) = self.cards.get(&self.me) else { return SlotSet::default() };
        let mut strays = own.offered(Giving::Gone).fold(SlotSet::default(), SlotSet::union);
        for answer in &own.takes {
            match answer.stage {
                Taking::Failed(_) => strays = strays.union(&answer.slots),
                // If the replaced master has claimed the slots, this node may have the last copy of their keys.
                Taking::Inherited if self.offer_named(&answer.name).is_none() => {
                    let replaced = own.replaces.and_then(|id| self.cards.get(&id));
                    let kept = replaced.map(|card| card.slots.clone()).unwrap_or_default();
                    strays = strays.union(&answer.slots.clone().without(&kept));
                }
                _ => {}
            }
        }
        if strays.is_empty() { strays } else { strays.without(&self.kept()) }
    }

    /// The slots whose keys this node must keep.
    #[must_use]
    pub fn kept(&self) -> SlotSet {
        self.kept_by(self.me)
    }

    /// The slots whose keys must be kept by this node or by its master, which is `id`.
    #[must_use]
    pub fn kept_by(&self, id: NodeId) -> SlotSet {
        let open: SlotSet = self.open.keys().copied().collect();
        let Some(card) = self.cards.get(&id) else { return open };
        let arriving = card.takes.iter().filter(|answer| answer.is_open()).map(|answer| &answer.slots);
        arriving.fold(open.union(&card.held()), SlotSet::union)
    }

    /// The slots whose keys clients must not see at this node: they are still arriving, or are to be deleted.
    #[must_use]
    pub fn hidden(&self) -> SlotSet {
        let Some(card) = self.cards.get(&self.leader()) else { return SlotSet::default() };
        let not_taken = card.takes.iter().filter(|it| it.stage != Taking::Taken).map(|it| &it.slots);
        let hidden = not_taken.chain(card.offered(Giving::Gone)).fold(SlotSet::default(), SlotSet::union);
        if hidden.is_empty() {
            return hidden;
        }
        hidden.without(&card.held()).without(&self.open.keys().copied().collect())
    }

    /// Whether keys of a slot are on this node and its master only because of a move.
    #[must_use]
    pub fn is_passing(&self, slot: Slot) -> bool {
        let Some(card) = self.cards.get(&self.leader()) else { return false };
        let mut moving = card.takes.iter().map(|it| &it.slots).chain(card.gives.iter().map(|it| &it.slots));
        moving.any(|slots| slots.contains(slot)) && !card.slots.contains(slot)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const GIVER: usize = 0;
    const TAKER: usize = 1;
    const OTHER: usize = 2;

    fn id(index: usize) -> NodeId {
        NodeId::from_bytes([index as u8 + 1; 20])
    }

    fn hear(nodes: &mut [Roster], node: usize, from: usize) {
        let cards = nodes[from].cards.clone();
        nodes[node].merge(&cards, 0);
    }

    fn converge(nodes: &mut [Roster]) {
        for _ in 0..4 {
            (0..9).for_each(|pair| hear(nodes, pair / 3, pair % 3));
        }
    }

    /// Three nodes, of which the first offers slot 7 to the second. The third is a replica of `master`, if that is set.
    fn offered(master: Option<usize>) -> Vec<Roster> {
        let mut nodes: Vec<_> = (0..3).map(|index| Roster::new(id(index))).collect();
        let slots = SlotSet::from_iter([7]);
        nodes[GIVER].assign(&slots, id(GIVER));
        nodes[OTHER].amend(|own| own.master = master.map(id));
        converge(&mut nodes);
        let offer = Offer { name: "move".into(), to: id(TAKER), slots, stage: Giving::Offered };
        nodes[GIVER].amend(|own| own.gives.push(offer));
        nodes
    }

    /// Does what a node does next if all keys arrive.
    fn act(node: &mut Roster) {
        let taking = node.taking().next().cloned();
        if let Some(offer) = node.offers().iter().find(|offer| offer.stage == Giving::Offered).cloned() {
            match node.answer_to(&offer) {
                Some(Taking::Complete) => node.give(&offer.name),
                Some(Taking::Failed(_)) => node.withdraw(&offer.name),
                _ => {}
            }
        } else if let Some(answer) = taking {
            node.answer(&answer.name, node.verdict(&answer).unwrap_or(Taking::Complete));
        } else if let Some((_, Offer { name, slots, .. })) = node.unanswered() {
            let answer =
                Answer { name: name.clone(), slots: slots.clone(), stage: Taking::Copying, lags: true };
            node.add_answer(answer);
        }
    }

    /// The nodes after the giver has given up the slot. Only the third one knows that.
    fn given(master: usize) -> Vec<Roster> {
        let mut nodes = offered(Some(master));
        hear(&mut nodes, TAKER, GIVER);
        (0..2).for_each(|_| act(&mut nodes[TAKER]));
        hear(&mut nodes, GIVER, TAKER);
        act(&mut nodes[GIVER]);
        hear(&mut nodes, OTHER, GIVER);
        assert!(nodes[GIVER].given().count() == 1);
        assert_eq!(nodes[OTHER].owner(7), Some(id(GIVER)), "clients wait there");
        nodes
    }

    #[test]
    fn a_giver_serves_again_when_its_taker_is_replaced_or_forgotten() {
        let mut nodes = given(TAKER);
        let mut forgets = nodes[GIVER].clone();
        forgets.forget(id(TAKER), 0);
        assert!(forgets.owned().contains(7) && forgets.offers().is_empty());
        nodes[OTHER].take_over();
        assert!(nodes[OTHER].strays().is_empty(), "the giver may have deleted its keys");
        hear(&mut nodes, GIVER, OTHER);
        hear(&mut nodes, OTHER, GIVER);
        assert!(nodes[GIVER].owned().contains(7) && nodes[OTHER].strays().contains(7));
    }

    #[test]
    fn a_card_that_an_earlier_release_has_passed_on_decides_nothing() {
        let mut nodes = given(TAKER);
        nodes[TAKER].amend(|own| own.port = 1);
        let bare = Card { takes: Vec::new(), has_answered: false, ..nodes[TAKER].own() };
        nodes[GIVER].merge(&[(id(TAKER), bare)].into(), 0);
        assert!(nodes[GIVER].given().count() == 1);
        hear(&mut nodes, GIVER, TAKER);
        assert_eq!(
            nodes[GIVER].offers().first().and_then(|offer| nodes[GIVER].answer_to(offer)),
            Some(&Taking::Complete)
        );
    }

    #[test]
    fn the_successor_of_a_giver_waits_for_the_decision() {
        for takes in [true, false] {
            let mut nodes = given(GIVER);
            nodes[OTHER].take_over();
            assert!(nodes[OTHER].given().count() == 1 && nodes[OTHER].owned().is_empty());
            hear(&mut nodes, TAKER, OTHER);
            if takes {
                act(&mut nodes[TAKER]);
            } else {
                nodes[TAKER].answer("move", Taking::Failed(String::new()));
            }
            converge(&mut nodes);
            assert_eq!(nodes[GIVER].owner(7), Some(id(if takes { TAKER } else { OTHER })));
            assert_eq!(
                (nodes[OTHER].strays().contains(7), nodes[TAKER].strays().contains(7)),
                (takes, !takes)
            );
        }
    }

    #[test]
    fn each_of_two_offers_has_its_own_end_and_both_forms_are_stored() {
        let mut nodes = given(TAKER);
        let single = serde_json::to_string(&nodes[GIVER]).unwrap();
        assert!(single.contains(r#""gives":{"#), "{single}");
        assert_eq!(serde_json::from_str::<Roster>(&single).unwrap(), nodes[GIVER]);
        let slots = SlotSet::from_iter([8]);
        nodes[GIVER].assign(&slots, id(GIVER));
        let offer =
            Offer { name: "second".into(), to: id(TAKER), slots: slots.clone(), stage: Giving::Offered };
        nodes[GIVER].amend(|own| own.gives.push(offer));
        nodes[TAKER].add_answer(Answer {
            name: "second".into(),
            slots,
            stage: Taking::Complete,
            lags: false,
        });
        hear(&mut nodes, GIVER, TAKER);
        nodes[GIVER].give("second");
        let both = serde_json::to_string(&nodes[GIVER]).unwrap();
        assert_eq!(serde_json::from_str::<Roster>(&both).unwrap(), nodes[GIVER]);
        converge(&mut nodes);
        assert_eq!(nodes[OTHER].hidden(), SlotSet::from_iter([7, 8]), "at the taker's replica");
        nodes[TAKER].answer("second", Taking::Taken);
        nodes[TAKER].answer("move", Taking::Failed(String::new()));
        converge(&mut nodes);
        assert_eq!((nodes[OTHER].owner(7), nodes[OTHER].owner(8)), (Some(id(GIVER)), Some(id(TAKER))));
        assert_eq!(
            [GIVER, TAKER].map(|node| nodes[node].strays()),
            [8, 7].map(|slot| SlotSet::from_iter([slot]))
        );
    }

    proptest! {
        /// In whatever order nodes hear, act, restart and take new epochs: two never serve the slot, a node that serves
        /// it has all keys, and in the end one does.
        #[test]
        fn one_node_serves_a_slot_that_moves(steps in prop::collection::vec((0..12, 0usize..3, 0usize..3), 0..80)) {
            let mut nodes = offered(None);
            let (mut has_keys, mut taken) = ([true, false], false);
            let rounds = (0..6).flat_map(|_| (0..9).flat_map(|pair| [(0, pair / 3, pair % 3), (6, pair / 3, 0)]));
            for (step, node, from) in steps.into_iter().chain(rounds) {
                match step {
                    0..6 => hear(&mut nodes, node, from),
                    6..10 => act(&mut nodes[node]),
                    10 => _ = nodes[node].bump_epoch(),
                    _ => {
                        nodes[node].answer("move", Taking::Failed("restarted".into()));
                        nodes[node].amend(|own| own.gives.retain(|offer| offer.stage != Giving::Offered));
                    }
                }
                has_keys[TAKER] |= nodes[TAKER].taking().any(|answer| answer.stage == Taking::Complete);
                let serves = [GIVER, TAKER].map(|node| nodes[node].owned().contains(7));
                for node in [GIVER, TAKER] {
                    has_keys[node] &= !nodes[node].strays().contains(7);
                    prop_assert!(has_keys[node] || !serves[node]);
                }
                taken |= serves[TAKER];
                prop_assert!(!taken || (serves[TAKER] && !serves[GIVER]));
            }
            for node in &nodes {
                prop_assert_eq!(node.owner(7), Some(id(if taken { TAKER } else { GIVER })));
                prop_assert!(node.given().count() == 0);
            }
        }
    }
}
