//! Routes the stream of one primary shard to the standby's shards. Does no I/O.
//!
//! A "lane" is a set of slots on one standby shard that share a replication position. A lane receives only
//! commands past its position, so lanes may start at different offsets. If a command cannot be applied per
//! slot (a flush, for example), the affected slots stop replicating just before it and are copied again.

use std::collections::BTreeMap;

use kv_core::sites::{Batch, Hindrance, Place, Position, Status};
use kv_core::slot::{Slot, SlotSet};
use kv_data::command::replicated::Change;
use kv_data::command::row::{Handling, Row, Split};
use kv_data::command::{Args, KeySpec};
use kv_data::resp::encode;

use crate::units::Units;

/// A batch for a shard of the standby.
pub(super) struct Parcel {
    pub shard: u16,
    pub batch: Batch,
    pub commands: Vec<u8>,
}

struct Lane {
    shard: u16,
    place: Place,
}

/// The commands for one shard.
#[derive(Default)]
struct Outbox {
    commands: Vec<u8>,
    db: usize,
}

/// Where a command goes.
enum Way {
    Nowhere,
    To(u16),
    /// The command is split by key. The value is the number of arguments per key, including the key itself.
    Split(usize),
    /// These slots cannot replicate past the command.
    Ends(SlotSet),
}

pub(super) struct Router {
    epoch: u64,
    source: Status,
    lanes: Vec<Lane>,
    /// The point up to which the stream was routed.
    at: Position,
    /// Unrouted bytes after `at`: an incomplete command or transaction.
    units: Units,
    /// The slots that must be copied.
    stale: SlotSet,
}

/// The slots migrated to `source` since `offset`. If it owned them earlier, its stream deletes their keys and
/// then recreates them.
fn imported(source: &Status, offset: u64) -> SlotSet {
    source.record.as_ref().map(|record| record.imported_since(offset)).unwrap_or_default()
}

impl Router {
    /// Creates a router for the slots of `source`, starting at the standby masters' positions. Fails if the
    /// source has lost its data.
    pub(super) fn new(epoch: u64, source: &Status, standby: &[Status]) -> Result<Self, Hindrance> {
        let (mut lanes, mut stale) = (Vec::new(), SlotSet::default());
        for master in standby {
            let mut slots = master.slots.clone().intersection(&source.slots);
            if let Some(loss) = master.record.as_ref().and_then(|record| record.loss_of(&slots)) {
                return Err(Hindrance::PrimaryLostData(loss.shard));
            }
            let places = master.record.as_ref().map(|record| record.places.of(&slots)).unwrap_or_default();
            if places.iter().any(|place| source.has_lost(&place.position)) {
                return Err(Hindrance::PrimaryLostData(source.shard));
            }
            for place in places.iter().filter(|place| source.continues(&place.position)) {
                let stayed = place.slots.clone().without(&imported(source, place.position.offset));
                slots = slots.without(&stayed);
                let place = Place { slots: stayed, position: place.position.clone() };
                lanes.extend((!place.slots.is_empty()).then_some(Lane { shard: master.shard, place }));
            }
            stale = stale.union(&slots);
        }
        let first = lanes.iter().map(|lane| &lane.place.position).min_by_key(|position| position.offset);
        let at = first.map_or_else(
            || source.position(source.head.end, 0),
            |first| Position { data_offset: first.data_offset, ..source.position(first.offset, first.db) },
        );
        Ok(Self { epoch, source: source.clone(), lanes, at, units: Units::default(), stale })
    }

    /// The offset of the next bytes to read; `None` if no slot is replicating from the stream.
    pub(super) fn next_offset(&self) -> Option<u64> {
        (!self.lanes.is_empty()).then_some(self.at.offset + self.units.waiting())
    }

    /// The offset from which a new router would read.
    pub(super) const fn routed(&self) -> u64 {
        self.at.offset
    }

    pub(super) const fn stale(&self) -> &SlotSet {
        &self.stale
    }

    /// Whether bytes received along with the source state `now` may be routed. This is unsafe once a slot has
    /// left the source, because they may include the deletion of its keys.
    pub(super) fn fits(&self, now: &Status) -> bool {
        let next = Position { offset: self.next_offset().unwrap_or(self.at.offset), ..self.at.clone() };
        let is_back = |lane: &Lane| !lane.place.slots.is_disjoint(&imported(now, lane.place.position.offset));
        now.slots == self.source.slots
            && !self.lanes.iter().any(is_back)
            && now.head.replid == next.replid
            && now.continues(&next)
    }

    /// Routes the next bytes of the stream. Each shard's parcels must be applied in order. If one fails,
    /// discard the router.
    pub(super) fn take(&mut self, bytes: &[u8]) -> Vec<Parcel> {
        let (mut parcels, mut boxes, mut units) =
            (Vec::new(), BTreeMap::new(), std::mem::take(&mut self.units));
        let goes_on = units.take(bytes, |unit| {
            self.route(unit.commands(), &mut boxes, &mut parcels);
            self.at.offset += unit.length;
            if unit.commands().any(|(args, _)| !matches!(Change::of(args), Change::Nothing)) {
                self.at.data_offset = self.at.offset;
            }
        });
        self.units = units;
        self.seal(&mut boxes, &mut parcels);
        if !goes_on {
            self.end(&SlotSet::all());
        }
        parcels
    }

    fn route<'a>(
        &mut self,
        unit: impl Iterator<Item = (Args<'a>, &'a [u8])> + Clone,
        boxes: &mut BTreeMap<u16, Outbox>,
        parcels: &mut Vec<Parcel>,
    ) {
        let ends = |router: &Self, (args, _): (Args<'_>, _)| match router.way(args) {
            Way::Ends(slots) => Some(slots),
            _ => None,
        };
        while let Some(slots) = unit.clone().find_map(|command| ends(self, command)) {
            self.seal(boxes, parcels);
            self.end(&slots);
        }
        for (args, bytes) in unit {
            if args.is(0, "select") {
                self.at.db =
                    args.integer(1).ok().and_then(|db| usize::try_from(db).ok()).unwrap_or(usize::MAX);
            }
            match self.way(args) {
                Way::To(shard) => self.outbox(boxes, shard).extend_from_slice(bytes),
                Way::Split(step) => {
                    for part in args.from(1).chunks(step) {
                        if let Some(shard) =
                            part.first().and_then(|key| self.shard_of(self.source.groups.slot(key)))
                        {
                            encode(self.outbox(boxes, shard), &[&[args.at(0)], part].concat());
                        }
                    }
                }
                Way::Nowhere | Way::Ends(_) => {}
            }
        }
    }

    fn outbox<'a>(&self, boxes: &'a mut BTreeMap<u16, Outbox>, shard: u16) -> &'a mut Vec<u8> {
        let outbox = boxes.entry(shard).or_default();
        if std::mem::replace(&mut outbox.db, self.at.db) != self.at.db {
            encode(&mut outbox.commands, &[b"SELECT", self.at.db.to_string().as_bytes()]);
        }
        &mut outbox.commands
    }

    /// The lanes that still need the next command.
    fn due(&self) -> impl Iterator<Item = &Lane> {
        self.lanes.iter().filter(|lane| lane.place.position.offset <= self.at.offset)
    }

    fn shard_of(&self, slot: Slot) -> Option<u16> {
        self.due().find(|lane| lane.place.slots.contains(slot)).map(|lane| lane.shard)
    }

    fn way(&self, args: Args<'_>) -> Way {
        let all = || self.due().fold(SlotSet::default(), |all, lane| all.union(&lane.place.slots));
        let ends = |slots: SlotSet| if slots.is_empty() { Way::Nowhere } else { Way::Ends(slots) };
        let Row { spec, details, .. } = match Change::of(args) {
            Change::Keys(row) => row,
            // Libraries are synchronized by comparing digests, not by replaying commands.
            Change::Nothing | Change::Libraries => return Way::Nowhere,
            Change::Unknown => return ends(all()),
        };
        let slots = || spec.keys.indices(args).map(|index| self.source.groups.slot(args.at(index)));
        let mut shards = slots().map(|slot| self.shard_of(slot));
        // Flushes and SWAPDB have no key arguments.
        let Some(first) = shards.next() else { return ends(all()) };
        // With a single shard, SORT patterns can read any key. With several, they can read only keys in the
        // same slot.
        let reads_any = details.reads_by_pattern(args)
            && self.source.slots == SlotSet::all()
            && !(all() == SlotSet::all() && self.due().all(|lane| Some(lane.shard) == first));
        match (spec.keys, details.proxy) {
            _ if !reads_any && shards.all(|shard| shard == first) => first.map_or(Way::Nowhere, Way::To),
            (KeySpec::ALL, Handling::Split(Split::Count)) => Way::Split(1),
            (KeySpec::PAIRS, _) => Way::Split(2),
            _ => ends(slots().filter(|slot| self.shard_of(*slot).is_some()).collect()),
        }
    }

    fn end(&mut self, slots: &SlotSet) {
        for lane in &mut self.lanes {
            self.stale = std::mem::take(&mut self.stale).union(&lane.place.slots.clone().intersection(slots));
            lane.place.slots = std::mem::take(&mut lane.place.slots).without(slots);
        }
        self.lanes.retain(|lane| !lane.place.slots.is_empty());
    }

    /// Builds the parcels that advance all lanes to the current position, skipping lanes that are already
    /// past it. The advanced lanes of each shard are merged.
    fn seal(&mut self, boxes: &mut BTreeMap<u16, Outbox>, parcels: &mut Vec<Parcel>) {
        let at = &self.at;
        let mut behind: BTreeMap<u16, Vec<Place>> = BTreeMap::new();
        for lane in self.lanes.extract_if(.., |lane| lane.place.position.offset <= at.offset) {
            behind.entry(lane.shard).or_default().push(lane.place);
        }
        for (shard, places) in behind {
            let slots = places.iter().fold(SlotSet::default(), |all, place| all.union(&place.slots));
            self.lanes.push(Lane { shard, place: Place { slots: slots.clone(), position: at.clone() } });
            if places.iter().any(|place| place.position != *at) {
                let (epoch, groups, from) =
                    (self.epoch, self.source.groups.clone(), places.into_iter().collect());
                let batch = Batch { epoch, groups, slots, from, to: at.clone(), replaces: false };
                parcels.push(Parcel {
                    shard,
                    batch,
                    commands: boxes.remove(&shard).unwrap_or_default().commands,
                });
            }
        }
    }
}

#[cfg(test)]
#[path = "route_tests.rs"]
mod tests;
