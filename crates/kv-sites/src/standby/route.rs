//! Routes the stream of one primary shard to the standby's shards. Does no I/O.
//!
//! A "lane" is a set of slots on one standby shard that share a replication position. A lane receives only
//! commands past its position, so lanes may start at different offsets. If a command cannot be applied per
//! slot (an unknown one, for example), the affected slots stop replicating just before it and are copied again.

use std::collections::{BTreeMap, BTreeSet};

use kv_data::command::replicated::Change;
use kv_data::command::row::Row;
use kv_data::command::{Args, KeySpec};
use kv_data::resp::encode;
use kv_data::transfer::{effects, push_select};
use kv_protocol::sites::{Batch, Hindrance, PIECE, Place, Places, Position, Status};
use kv_types::slot::{Slot, SlotSet};

use crate::units::{Unit, Units};

/// A batch for a shard of the standby.
pub(super) struct Parcel {
    pub shard: u16,
    pub batch: Batch,
    pub content: Content,
}

pub(super) enum Content {
    Commands(Vec<u8>),
    /// Deletes the keys of the batch's slots in one or all databases.
    Flush(Option<usize>),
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
    Everywhere,
    /// The command is split by key. The value is the number of arguments per key, including the key itself.
    Split(usize),
    /// These slots cannot replicate past the command, unless the source has described its effects.
    Ends(SlotSet),
}

#[derive(Default)]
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
    /// The slots of each standby shard.
    owned: Vec<SlotSet>,
    outboxes: BTreeMap<u16, Outbox>,
    parcels: Vec<Parcel>,
    /// The described effects of the next command.
    effects: Option<Vec<u8>>,
    /// Whether the current unit changes data.
    changes_data: bool,
    /// Number of bytes after `at` that the caller has spooled as a large unit.
    pub spooled: u64,
    /// Whether the standby's masters support [`Content::Flush`].
    pub can_purge: bool,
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
        let owned = standby.iter().map(|master| master.slots.clone()).collect();
        Ok(Self {
            epoch,
            source: source.clone(),
            lanes,
            at,
            stale,
            owned,
            can_purge: true,
            ..Self::default()
        })
    }

    /// The offset of the next bytes to read; `None` if no slot is replicating from the stream.
    pub(super) fn next_offset(&self) -> Option<u64> {
        (!self.lanes.is_empty()).then_some(self.at.offset + self.units.waiting() + self.spooled)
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
        let mut units = std::mem::take(&mut self.units);
        let is_valid = units.take(bytes, |unit| {
            if !self.purge(&unit) {
                while unit.commands().any(|(args, _)| self.stop_before(args)) {}
                unit.commands().for_each(|(args, bytes)| self.forward(args, bytes));
                self.advance(unit.length);
            }
        });
        self.units = units;
        let parcels = self.parcels();
        if !is_valid {
            self.end(&SlotSet::all());
        }
        parcels
    }

    /// Removes and returns the beginning of an incomplete unit that is too large to keep in memory. The caller
    /// then routes that unit with [`Router::stop_before`], [`Router::route`] and [`Router::advance`].
    pub(super) fn take_large_unit(&mut self) -> Option<Vec<u8>> {
        (self.units.waiting() > PIECE as u64).then(|| std::mem::take(&mut self.units).into_input())
    }

    /// Whether the source can run cross-slot commands that no single lane can apply.
    pub(super) fn needs_effects(&self) -> bool {
        self.source.slots == SlotSet::all()
            && (self.owned.len() > 1 || self.lanes.iter().any(|lane| lane.place.slots != SlotSet::all()))
    }

    /// Returns the parcels for all units that have been routed.
    pub(super) fn parcels(&mut self) -> Vec<Parcel> {
        self.seal();
        std::mem::take(&mut self.parcels)
    }

    /// Moves past a unit whose commands have been routed.
    pub(super) fn advance(&mut self, length: u64) {
        self.at.offset += length;
        if std::mem::take(&mut self.changes_data) {
            self.at.data_offset = self.at.offset;
        }
    }

    /// Routes a flush that must spare some slots of the standby's shards. Returns false for any other unit.
    fn purge(&mut self, unit: &Unit<'_>) -> bool {
        let mut commands = unit.commands().map(|(args, _)| args);
        let (Some(args), None) = (commands.next(), commands.next()) else { return false };
        let is_flush = args.is(0, "flushdb") || args.is(0, "flushall");
        if !is_flush || !self.can_purge || !matches!(self.way(args), Way::Ends(_)) {
            return false;
        }
        self.seal();
        let (first, db) = (self.parcels.len(), args.is(0, "flushdb").then_some(self.at.db));
        let past: Vec<_> =
            self.lanes.extract_if(.., |lane| lane.place.position.offset > self.at.offset).collect();
        self.changes_data = true;
        self.advance(unit.length);
        self.seal();
        self.parcels.iter_mut().skip(first).for_each(|parcel| parcel.content = Content::Flush(db));
        self.lanes.extend(past);
        true
    }

    /// Returns the effects that the source has described for a command. Must see each command in order.
    fn effects_of(&mut self, args: Args<'_>) -> Option<Vec<u8>> {
        if args.is(0, "ping") {
            self.effects = args.at(1).strip_prefix(effects::PREFIX).map(<[u8]>::to_vec);
            return None;
        }
        self.effects.take_if(|_| !args.is(0, "select"))
    }

    /// Stops the slots that cannot apply a command of the next unit. Returns whether there were any, in which
    /// case all commands of the unit must be checked again.
    pub(super) fn stop_before(&mut self, args: Args<'_>) -> bool {
        let effects = self.effects_of(args);
        let Way::Ends(mut slots) = self.way(args) else { return false };
        if let Some(effects) = effects {
            let mut omitted = SlotSet::default();
            each_command(&effects, |args, _| {
                if args.is(0, effects::OMITTED) {
                    self.add_slots_of(args, &mut omitted);
                }
            });
            slots = slots.intersection(&omitted);
        }
        if !slots.is_empty() {
            self.seal();
            self.end(&slots);
        }
        !slots.is_empty()
    }

    /// Adds the slots that a command may change.
    pub(super) fn add_slots_of(&self, args: Args<'_>, slots: &mut SlotSet) {
        match Change::of(args) {
            Change::Nothing | Change::Libraries => {}
            Change::Keys(row) if row.spec.keys != KeySpec::None => {
                for index in row.spec.keys.indices(args) {
                    slots.insert(self.source.groups.slot(args.at(index)));
                }
            }
            _ => *slots = SlotSet::all(),
        }
    }

    fn forward(&mut self, args: Args<'_>, bytes: &[u8]) {
        if let Some(shard) = self.route(args) {
            self.outbox(shard).extend_from_slice(bytes);
        }
    }

    /// Routes a command. If it goes to one shard unchanged, the caller must append it to that shard's outbox.
    pub(super) fn route(&mut self, args: Args<'_>) -> Option<u16> {
        let effects = self.effects_of(args);
        self.changes_data |= !matches!(Change::of(args), Change::Nothing);
        if args.is(0, "select") {
            self.at.db = args.integer(1).ok().and_then(|db| usize::try_from(db).ok()).unwrap_or(usize::MAX);
        }
        match self.way(args) {
            Way::To(shard) => return Some(shard),
            Way::Split(step) => {
                for part in args.from(1).chunks(step) {
                    if let Some(shard) =
                        part.first().and_then(|key| self.shard_of(self.source.groups.slot(key)))
                    {
                        encode(self.outbox(shard), &[&[args.at(0)], part].concat());
                    }
                }
            }
            Way::Everywhere => {
                let shards: BTreeSet<_> = self.due().map(|lane| lane.shard).collect();
                shards.into_iter().for_each(|shard| encode(self.outbox(shard), args.all()));
            }
            Way::Ends(_) => {
                let db = std::mem::take(&mut self.at.db);
                each_command(&effects.unwrap_or_default(), |args, bytes| self.forward(args, bytes));
                self.at.db = db;
            }
            Way::Nowhere => {}
        }
        None
    }

    /// The commands for a shard, with the current database selected.
    pub(super) fn outbox(&mut self, shard: u16) -> &mut Vec<u8> {
        let outbox = self.outboxes.entry(shard).or_default();
        if std::mem::replace(&mut outbox.db, self.at.db) != self.at.db {
            push_select(&mut outbox.commands, self.at.db);
        }
        &mut outbox.commands
    }

    /// Removes and returns the bytes for each shard, if there are more than `limit` in total.
    pub(super) fn drain_outboxes(&mut self, limit: usize) -> Vec<(u16, Vec<u8>)> {
        let total: usize = self.outboxes.values().map(|outbox| outbox.commands.len()).sum();
        let due = self.outboxes.iter_mut().filter(|_| total > limit);
        due.map(|(shard, outbox)| (*shard, std::mem::take(&mut outbox.commands))).collect()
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
        let row @ Row { spec, details, .. } = match Change::of(args) {
            Change::Keys(row) => row,
            // Libraries are synchronized by comparing digests, not by replaying commands.
            Change::Nothing | Change::Libraries => return Way::Nowhere,
            Change::Unknown => return ends(all()),
        };
        let slots = || spec.keys.indices(args).map(|index| self.source.groups.slot(args.at(index)));
        let mut shards = slots().map(|slot| self.shard_of(slot));
        // Flushes and SWAPDB have no key arguments. A shard can run them if all its slots need them.
        let Some(first) = shards.next() else {
            let (due, is_only_source) = (all(), self.source.slots == SlotSet::all());
            let whole = self.owned.iter().filter(|slots| is_only_source && due.is_superset(slots));
            let rest = whole.fold(due.clone(), SlotSet::without);
            return if rest.is_empty() { Way::Everywhere } else { Way::Ends(rest) };
        };
        // With a single shard, SORT patterns can read any key. With several, they can read only keys in the
        // same slot.
        let reads_any = details.reads_by_pattern(args)
            && self.source.slots == SlotSet::all()
            && !(all() == SlotSet::all() && self.due().all(|lane| Some(lane.shard) == first));
        match effects::arguments_per_key(row) {
            _ if !reads_any && shards.all(|shard| shard == first) => first.map_or(Way::Nowhere, Way::To),
            Some(step) => Way::Split(step),
            None => ends(slots().filter(|slot| self.shard_of(*slot).is_some()).collect()),
        }
    }

    pub(super) fn end(&mut self, slots: &SlotSet) {
        for lane in &mut self.lanes {
            self.stale = std::mem::take(&mut self.stale).union(&lane.place.slots.clone().intersection(slots));
            lane.place.slots = std::mem::take(&mut lane.place.slots).without(slots);
        }
        self.lanes.retain(|lane| !lane.place.slots.is_empty());
    }

    /// Builds the parcels that advance all lanes to the current position, skipping lanes that are already
    /// past it. The advanced lanes of each shard are merged.
    fn seal(&mut self) {
        let mut behind: BTreeMap<u16, Vec<Place>> = BTreeMap::new();
        for lane in self.lanes.extract_if(.., |lane| lane.place.position.offset <= self.at.offset) {
            behind.entry(lane.shard).or_default().push(lane.place);
        }
        for (shard, places) in behind {
            let advances = places.iter().any(|place| place.position != self.at);
            let batch = self.batch(places);
            self.lanes
                .push(Lane { shard, place: Place { slots: batch.slots.clone(), position: self.at.clone() } });
            if advances {
                let content = Content::Commands(self.outboxes.remove(&shard).unwrap_or_default().commands);
                self.parcels.push(Parcel { shard, batch, content });
            }
        }
    }

    /// A batch that moves slots to the current position.
    fn batch(&self, places: Vec<Place>) -> Batch {
        let (from, groups) = (Places::from_iter(places), self.source.groups.clone());
        Batch { epoch: self.epoch, groups, slots: from.slots(), from, to: self.at.clone(), replaces: false }
    }
}

fn each_command(bytes: &[u8], mut visit: impl FnMut(Args<'_>, &[u8])) {
    Units::default().take(bytes, |unit| unit.commands().for_each(|(args, bytes)| visit(args, bytes)));
}

#[cfg(test)]
#[path = "route_tests.rs"]
mod tests;
