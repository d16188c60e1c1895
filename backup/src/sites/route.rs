//! Divides the stream of one shard of the primary among the shards of the standby. Pure.
//!
//! Slots with one position at one shard are a lane. A lane gets a command if it has not had it, so lanes may begin at different offsets.
//! A command that cannot be applied slot by slot, such as a flush, ends the lanes of its slots before it. Those slots are then copied anew.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::LazyLock;

use kv_core::sites::{Batch, Hindrance, Place, Position, Status};
use kv_core::slot::{Slot, SlotSet};
use kv_data::command::{Args, COMMANDS, KeySpec};
use kv_data::resp::{Limits, Parsed, Request, RequestParser, encode};

/// The commands of a stream that change no data.
const BESIDE: [&str; 6] = ["select", "ping", "replconf", "publish", "spublish", "script"];

/// The most bytes of one transaction that wait for its end. The slots of a longer one are copied instead.
pub(super) const MOST_WAITING: usize = 64 << 20;

static KEYS: LazyLock<HashMap<&[u8], KeySpecs, foldhash::fast::RandomState>> =
    LazyLock::new(|| COMMANDS.iter().copied().flatten().map(|spec| (spec.name.as_bytes(), spec)).collect());

type KeySpecs = &'static kv_data::command::CommandSpec<kv_data::command::DataHandler>;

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
    /// Each key goes to its shard, with the so many words that begin with it.
    Split(usize),
    /// These slots cannot follow any further.
    Ends(SlotSet),
}

pub(super) struct Router {
    epoch: u64,
    source: Status,
    lanes: Vec<Lane>,
    /// The point up to which the stream was routed.
    at: Position,
    /// The bytes behind it: the beginning of a command or a transaction.
    waiting: Vec<u8>,
    /// The slots that must be copied.
    stale: SlotSet,
}

/// The slots that have moved to a source since an offset. If they were there before, its stream deletes their keys and writes them anew.
fn imported(source: &Status, offset: u64) -> SlotSet {
    source.record.as_ref().map(|record| record.imported_since(offset)).unwrap_or_default()
}

fn is_beside(args: Args<'_>) -> bool {
    BESIDE.iter().any(|name| args.is(0, name))
}

impl Router {
    /// A router for the slots of `source`, from where these masters of the standby are. Fails if the source has lost its data.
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
        Ok(Self { epoch, source: source.clone(), lanes, at, waiting: Vec::new(), stale })
    }

    /// The offset of the next bytes to read; `None` if no slot follows the stream.
    pub(super) fn next_offset(&self) -> Option<u64> {
        (!self.lanes.is_empty()).then_some(self.at.offset + self.waiting.len() as u64)
    }

    /// The offset from which a new router would read.
    pub(super) const fn routed(&self) -> u64 {
        self.at.offset
    }

    pub(super) const fn stale(&self) -> &SlotSet {
        &self.stale
    }

    /// Whether bytes that came with this state of the source may be routed. They may not once a slot has left it: the deletion of its
    /// keys may be among them.
    pub(super) fn fits(&self, now: &Status) -> bool {
        let next = Position { offset: self.next_offset().unwrap_or(self.at.offset), ..self.at.clone() };
        let is_back = |lane: &Lane| !lane.place.slots.is_disjoint(&imported(now, lane.place.position.offset));
        now.slots == self.source.slots
            && !self.lanes.iter().any(is_back)
            && now.head.replid == next.replid
            && now.continues(&next)
    }

    /// Routes the next bytes of the stream. The parcels of a shard must be applied in order, and a failure ends this router.
    pub(super) fn take(&mut self, bytes: &[u8]) -> Vec<Parcel> {
        let mut input = std::mem::take(&mut self.waiting);
        input.extend_from_slice(bytes);
        let (mut parser, mut request) = (RequestParser::default(), Request::default());
        let (mut parcels, mut boxes) = (Vec::new(), BTreeMap::new());
        // A unit is a command, or a transaction.
        let (mut unit, mut words) = (Vec::<(Range<usize>, Range<usize>)>::new(), Vec::new());
        let (mut routed, mut start, mut is_open) = (0, 0, false);
        let is_broken = loop {
            match parser.parse(&input, start, &Limits::trusted(u32::MAX as usize), &mut request) {
                Ok(Parsed::Complete) => {}
                Ok(_) => break input.len() - routed > MOST_WAITING,
                Err(_) => break true,
            }
            let first = words.len();
            words.extend(request.args.iter().filter_map(|word| input.get(word.clone())));
            let args = Args::new(words.get(first..).unwrap_or_default());
            if args.is(0, "multi") || args.is(0, "exec") {
                is_open = args.is(0, "multi");
            } else if args.len() > 0 {
                unit.push((first..words.len(), start..request.end));
            }
            start = request.end;
            if !is_open {
                let commands = unit.iter().map(|(of, bytes)| {
                    (
                        Args::new(words.get(of.clone()).unwrap_or_default()),
                        input.get(bytes.clone()).unwrap_or_default(),
                    )
                });
                let has_data = commands.clone().any(|(args, _)| !is_beside(args));
                self.route(commands, &mut boxes, &mut parcels);
                self.at.offset += (start - std::mem::replace(&mut routed, start)) as u64;
                if has_data {
                    self.at.data_offset = self.at.offset;
                }
                unit.clear();
                words.clear();
            }
        };
        self.seal(&mut boxes, &mut parcels);
        if is_broken {
            self.end(&SlotSet::all());
        } else {
            input.drain(..routed);
            self.waiting = input;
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

    /// The lanes that have not had the next command.
    fn due(&self) -> impl Iterator<Item = &Lane> {
        self.lanes.iter().filter(|lane| lane.place.position.offset <= self.at.offset)
    }

    fn shard_of(&self, slot: Slot) -> Option<u16> {
        self.due().find(|lane| lane.place.slots.contains(slot)).map(|lane| lane.shard)
    }

    fn way(&self, args: Args<'_>) -> Way {
        let all = || self.due().fold(SlotSet::default(), |all, lane| all.union(&lane.place.slots));
        let ends = |slots: SlotSet| if slots.is_empty() { Way::Nowhere } else { Way::Ends(slots) };
        let Some(spec) = KEYS.get(args.at(0).to_ascii_lowercase().as_slice()) else {
            // Libraries are compared, and not replayed.
            return if is_beside(args) || args.is(0, "function") { Way::Nowhere } else { ends(all()) };
        };
        let keys: KeySpec = spec.subcommand(args.at(1)).map_or(spec.keys, |subcommand| subcommand.keys);
        let slots = || keys.indices(args).map(|index| self.source.groups.slot(args.at(index)));
        let mut shards = slots().map(|slot| self.shard_of(slot));
        // Flushes and SWAPDB name no keys.
        let Some(first) = shards.next() else { return ends(all()) };
        // With one shard, the patterns of SORT can read any key. With several, only those of its slot.
        let reads_any = spec.name == "sort"
            && self.source.slots == SlotSet::all()
            && (2..args.len()).any(|index| args.is(index, "by") || args.is(index, "get"))
            && !(all() == SlotSet::all() && self.due().all(|lane| Some(lane.shard) == first));
        match spec.name {
            _ if !reads_any && shards.all(|shard| shard == first) => first.map_or(Way::Nowhere, Way::To),
            "del" | "unlink" => Way::Split(1),
            "mset" | "msetnx" => Way::Split(2),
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

    /// Makes the parcels that bring all lanes to the present point, unless they are beyond it. Those of one shard become one lane.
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
