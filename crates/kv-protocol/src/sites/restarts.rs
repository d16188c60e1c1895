//! Evidence of the restarts at a primary site. A master's [`Status`] shows a loss only until the next failover or slot
//! migration, and the standby may be disconnected for longer. The evidence is stored with the site record, and migrates
//! with the slots.

use kv_types::slot::SlotSet;
use serde::{Deserialize, Serialize};

use super::lineage::Lineage;
use super::{Loss, Places, Position, Stage, Status};
use crate::backup::stream::Head;

/// How many of the latest restarts a shard remembers.
const MAX_RESTARTS: usize = 32;

/// The state in which a shard's master started without live data.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Restart {
    /// Unix time by the master's clock.
    pub time_ms: u64,
    pub shard: u16,
    /// See [`super::Record::life`].
    pub life: u32,
    pub slots: SlotSet,
    /// The stream that the master loaded from its files, or `None` if it had no site record.
    pub loaded: Option<Head>,
    /// The offset up to which the masters that came after the files had the same stream as the files, if known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub common_offset: Option<u64>,
}

impl Restart {
    /// The slots for which the shard restarted with less than a standby had copied before, up to `places`.
    fn lost_slots(&self, places: &Places) -> SlotSet {
        let Some(head) = &self.loaded else {
            let later =
                places.iter().filter(|it| (it.position.shard, it.position.life) == (self.shard, self.life));
            return later.fold(self.slots.clone(), |lost, place| lost.without(&place.slots));
        };
        // The standby may have reached any other stream after the restart. Only the lineage can tell.
        let Some((replid, end)) = &head.previous else { return SlotSet::default() };
        let places = places.of(&self.slots);
        let ahead =
            places.iter().filter(|it| it.position.replid == *replid && it.position.data_offset > *end);
        ahead.fold(SlotSet::default(), |lost, place| lost.union(&place.slots))
    }

    /// Whether the loaded files contain every write up to `position`, in a stream that the files do not know.
    fn has_loaded(&self, position: &Position) -> bool {
        (position.shard, position.life) == (self.shard, self.life)
            && self.common_offset.is_some_and(|common| position.data_offset <= common)
    }
}

/// The restarts that a shard's slots have been through, oldest first, and the lineage of their data.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restarts {
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    restarts: Vec<Restart>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lineage: Option<Lineage>,
}

impl Restarts {
    /// Adds a restart, or more slots to a known one.
    pub fn add(&mut self, restart: Restart) {
        let is_same = |known: &&mut Restart| (known.time_ms, known.shard) == (restart.time_ms, restart.shard);
        match self.restarts.iter_mut().find(is_same) {
            Some(known) => known.slots = restart.slots.union(&known.slots),
            None if restart.slots.is_empty() => {}
            None => self.restarts.push(restart),
        }
        self.restarts.sort_by_key(|restart| restart.time_ms);
        self.restarts.drain(..self.restarts.len().saturating_sub(MAX_RESTARTS));
    }

    /// Records the master's stream and the slots whose keys it has. Returns whether the lineage has changed.
    pub fn note_stream(&mut self, head: &Head, slots: SlotSet, now_ms: u64) -> bool {
        let next = Some(Lineage::advance(self.lineage.clone(), head, slots, now_ms));
        std::mem::replace(&mut self.lineage, next) != self.lineage
    }

    /// Adds the restarts and the lineage of `slots`, which are migrating from another shard.
    pub fn inherit(&mut self, theirs: Self, slots: &SlotSet, now_ms: u64) {
        if let Some(lineage) = &mut self.lineage {
            lineage.inherit(theirs.lineage, slots, now_ms);
        }
        for restart in theirs.restarts {
            self.add(Restart { slots: restart.slots.intersection(slots), ..restart });
        }
    }

    /// The data that a standby master would lose by copying slots from `source`, whose restarts these are.
    #[must_use]
    pub fn loss(&self, source: &Status, standby: &Status) -> Option<Loss> {
        let record = standby.record.as_ref()?;
        let (synced_ms, head) = (record.has_copy_since_ms()?, &source.head);
        // `Status::has_lost` is exact for these positions, which may be later than a restart.
        let recent = record.places.iter().filter(|place| {
            let replid = &place.position.replid;
            *replid == head.replid || head.previous.as_ref().is_some_and(|(previous, _)| previous == replid)
        });
        let shared = standby.slots.clone().intersection(&source.slots);
        let unverified = recent.fold(shared, |slots, place| slots.without(&place.slots));
        // A site whose shards all restart from before its forced promotion is promoted again, with the older data.
        let promoted_with = |stage: &Stage| stage.force().and_then(|forced| forced.synced_ms);
        let is_older = |stage: &Stage| promoted_with(stage) < promoted_with(&record.stage);
        if record.synced_ms.is_none() && source.stage().is_some_and(is_older) && !unverified.is_empty() {
            return Some(Loss { shard: source.shard, slots: unverified });
        }
        let unknown = self.lineage.as_ref().map(|lineage| lineage.unknown(&record.places, synced_ms));
        self.restarts.iter().filter(|restart| restart.time_ms > synced_ms).find_map(|restart| {
            let newer = unknown.iter().flat_map(Places::iter).filter(|it| !restart.has_loaded(&it.position));
            let lost = newer.fold(restart.lost_slots(&record.places), |lost, place| lost.union(&place.slots));
            let slots = lost.intersection(&unverified);
            (!slots.is_empty()).then_some(Loss { shard: restart.shard, slots })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sites::{Place, Record};

    #[test]
    fn a_stream_that_the_files_do_not_know_is_a_loss_if_it_has_newer_data() {
        let head = |replid: &str, previous| Head { replid: replid.into(), previous, ..Head::default() };
        let (mut restarts, slots) = (Restarts::default(), SlotSet::all());
        restarts.note_stream(&head("saved", None), slots.clone(), 10);
        let head = head("restarted", Some(("saved".into(), 100)));
        restarts.add(Restart {
            time_ms: 30,
            slots: slots.clone(),
            loaded: Some(head.clone()),
            common_offset: Some(80),
            ..Restart::default()
        });
        restarts.note_stream(&head, slots.clone(), 30);
        let source = Status { head, slots: slots.clone(), ..Status::default() };
        for (shard, data_offset, is_lost) in [(0, 80, false), (0, 81, true), (0, 101, true), (1, 50, true)] {
            let position = Position { shard, replid: "other".into(), data_offset, ..Position::default() };
            let places = [Place { slots: slots.clone(), position }].into_iter().collect();
            let record = Some(Record { places, synced_ms: Some(20), ..Record::default() });
            let standby = Status { record, slots: slots.clone(), ..Status::default() };
            assert_eq!(restarts.loss(&source, &standby).is_some(), is_lost, "shard {shard} at {data_offset}");
        }
    }

    #[test]
    fn only_a_position_beyond_the_loaded_files_is_a_loss() {
        let loaded =
            Head { replid: "after".into(), previous: Some(("before".into(), 100)), ..Head::default() };
        let restart = Restart { life: 1, slots: SlotSet::all(), loaded: Some(loaded), ..Restart::default() };
        for (shard, replid, data_offset, is_lost) in [
            (0, "before", 101, true),
            (0, "before", 100, false),
            (0, "later", 500, false),
            (1, "other", 500, false),
        ] {
            let position =
                Position { shard, life: 1, replid: replid.into(), data_offset, ..Position::default() };
            let places = [Place { slots: SlotSet::all(), position }].into_iter().collect();
            assert_eq!(!restart.lost_slots(&places).is_empty(), is_lost, "{replid} at {data_offset}");
        }
    }
}
