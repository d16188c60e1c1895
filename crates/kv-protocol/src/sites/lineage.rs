//! The replication streams from which the data of a primary shard descends, per slot.
//!
//! Old files have no record of the failovers and slot migrations that happened after they were written. A standby
//! whose position is in a stream that the lineage lacks may therefore have writes that the primary has lost.

use kv_types::slot::SlotSet;
use serde::{Deserialize, Serialize};

use super::Places;
use crate::backup::stream::Head;

/// How many earlier streams a shard remembers.
const MAX_STREAMS: usize = 64;

/// An earlier stream of this shard, or a stream of a shard from which slots have migrated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Stream {
    replid: String,
    slots: SlotSet,
    /// The offset up to which the shard has the stream's writes. `None` if a slot migration delivered all of them.
    end: Option<u64>,
    /// When the slots left the stream, as Unix time.
    left_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Lineage {
    /// The lineage has every stream that the slots have been in since this Unix time.
    since_ms: u64,
    /// The current stream.
    replid: String,
    /// The slots whose keys the shard has in full.
    slots: SlotSet,
    earlier: Vec<Stream>,
}

impl Lineage {
    /// The lineage of a master that has the stream `head` and the keys of `slots`.
    pub(super) fn advance(before: Option<Self>, head: &Head, slots: SlotSet, now_ms: u64) -> Self {
        let replid = head.replid.clone();
        match (before, &head.previous) {
            (Some(before), _) if before.replid == replid => Self { slots, ..before },
            (Some(mut before), Some((previous, end))) if before.replid == *previous => {
                // An import that was in progress has to start again.
                let complete = before.slots.clone();
                before.edit_slots(|slots| slots.intersection(&complete));
                let ended =
                    Stream { replid: previous.clone(), slots: complete, end: Some(*end), left_ms: now_ms };
                before.add([ended]);
                Self { replid, slots, ..before }
            }
            // The shard is new to this site role, or had a master of an earlier release.
            _ => Self {
                since_ms: if slots.is_empty() { 0 } else { now_ms },
                replid,
                slots,
                earlier: Vec::new(),
            },
        }
    }

    /// Adopts the lineage of `slots`, which are migrating from another shard.
    pub(super) fn inherit(&mut self, theirs: Option<Self>, slots: &SlotSet, now_ms: u64) {
        self.edit_slots(|own| own.without(slots));
        self.since_ms = self.since_ms.max(theirs.as_ref().map_or(now_ms, |theirs| theirs.since_ms));
        if let Some(Self { replid, slots: current, mut earlier, .. }) = theirs {
            earlier.push(Stream { replid, slots: current, end: None, left_ms: now_ms });
            self.add(earlier.into_iter().map(|it| Stream { slots: it.slots.intersection(slots), ..it }));
        }
    }

    /// The places of a standby that are not part of this lineage. Has none if the standby was last in sync, at
    /// `synced_ms`, before the lineage begins.
    pub(super) fn unknown(&self, places: &Places, synced_ms: u64) -> Places {
        let comparable = places.iter().filter(|place| {
            synced_ms >= self.since_ms && place.position.parts == 0 && place.position.replid != self.replid
        });
        let unknown = comparable.cloned().map(|mut place| {
            for Stream { replid, slots, end, .. } in &self.earlier {
                if *replid == place.position.replid && end.is_none_or(|end| place.position.data_offset <= end)
                {
                    place.slots = place.slots.without(slots);
                }
            }
            place
        });
        unknown.collect()
    }

    fn edit_slots(&mut self, edit: impl Fn(SlotSet) -> SlotSet) {
        self.earlier.iter_mut().for_each(|stream| stream.slots = edit(std::mem::take(&mut stream.slots)));
        self.earlier.retain(|stream| !stream.slots.is_empty());
    }

    fn add(&mut self, streams: impl IntoIterator<Item = Stream>) {
        for mut stream in streams.into_iter().filter(|stream| !stream.slots.is_empty()) {
            let is_same = |known: &mut Stream| known.replid == stream.replid && known.end == stream.end;
            if let Some(known) = self.earlier.extract_if(.., is_same).next() {
                stream.slots = known.slots.union(&stream.slots);
                stream.left_ms = stream.left_ms.max(known.left_ms);
            }
            self.earlier.push(stream);
        }
        self.earlier.sort_by_key(|stream| stream.left_ms);
        let dropped = self.earlier.drain(..self.earlier.len().saturating_sub(MAX_STREAMS));
        self.since_ms = dropped.map(|stream| stream.left_ms).fold(self.since_ms, u64::max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sites::{Place, Position};

    /// A failover at offset 100 of the previous stream.
    fn fail_over(before: Lineage, replid: &str, now_ms: u64) -> Lineage {
        let previous = Some((before.replid.clone(), 100));
        let head = Head { replid: replid.into(), previous, ..Head::default() };
        Lineage::advance(Some(before), &head, SlotSet::all(), now_ms)
    }

    fn new(replid: &str, slots: SlotSet) -> Lineage {
        Lineage::advance(None, &Head { replid: replid.into(), ..Head::default() }, slots, 10)
    }

    fn unknown(lineage: &Lineage, replid: &str, data_offset: u64, synced_ms: u64) -> usize {
        let position = Position { replid: replid.into(), data_offset, ..Position::default() };
        let places = [Place { slots: SlotSet::all(), position }].into_iter().collect();
        lineage.unknown(&places, synced_ms).slots().len()
    }

    #[test]
    fn a_position_is_known_up_to_the_end_of_an_earlier_stream() {
        let lineage = fail_over(fail_over(new("a", SlotSet::all()), "b", 20), "c", 30);
        let found = [("a", 100), ("a", 101), ("c", 500), ("other", 1)];
        assert_eq!(found.map(|(replid, offset)| unknown(&lineage, replid, offset, 10)), [0, 16384, 0, 16384]);
    }

    #[test]
    fn only_a_completed_import_makes_the_stream_of_its_source_known() {
        let (mut target, slots) = (new("target", SlotSet::default()), SlotSet::from_iter([7]));
        target.inherit(Some(new("source", SlotSet::all())), &slots, 20);
        assert_eq!(unknown(&fail_over(target.clone(), "next", 30), "source", 500, 10), 16384);
        let head = Head { replid: "target".into(), ..Head::default() };
        let target = Lineage::advance(Some(target), &head, slots, 25);
        assert_eq!(unknown(&fail_over(target, "next", 30), "source", 500, 10), 16383);
    }

    #[test]
    fn a_gap_in_the_lineage_is_no_evidence() {
        let first = new("first", SlotSet::all());
        let long =
            (0..=MAX_STREAMS as u64).fold(first.clone(), |it, n| fail_over(it, &n.to_string(), 20 + n));
        let skipped = Head { replid: "c".into(), previous: Some(("b".into(), 100)), ..Head::default() };
        let skipped = Lineage::advance(Some(first.clone()), &skipped, SlotSet::all(), 20);
        let mut imported = first;
        imported.inherit(None, &SlotSet::from_iter([7]), 20);
        for lineage in [long, skipped, imported] {
            assert_eq!([19, 20].map(|synced_ms| unknown(&lineage, "other", 1, synced_ms)), [0, 16384]);
        }
    }
}
