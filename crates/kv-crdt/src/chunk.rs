//! The messages of a chunked merge, which repairs a slot that is too large for a single [`SlotCopy`].
//!
//! The receiver first asks which of its atoms the sender has removed. The sender then scans the slot for atoms
//! that the receiver lacks. Throughout, the sender also sends every register that it changes. Each chunk is a
//! state join of a few registers, and only the last chunk extends the receiver's context.

use std::borrow::Cow;

use kv_types::slot::Slot;

use crate::{Absent, Context, Delta, Dot, Edit, Kind, Malformed, Place, Reader, SlotCopy, Wire};

/// Identifies the register of an element, or the two key-level registers (the whole value and the TTL).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    pub db: usize,
    pub key: Vec<u8>,
    pub place: Place<'static>,
}

impl Location {
    #[must_use]
    pub fn new(db: usize, key: &[u8], place: &Place<'_>) -> Self {
        let place = match place.kind {
            Kind::Whole | Kind::Expiry => Place::WHOLE,
            kind => Place::new(kind, place.name.to_vec()),
        };
        Self { db, key: key.to_vec(), place }
    }

    /// The location of the same key's key-level registers.
    #[must_use]
    pub fn key_level(&self) -> Self {
        Self::new(self.db, &self.key, &Place::WHOLE)
    }

    #[must_use]
    pub fn is_key_level(&self) -> bool {
        self.place.kind == Kind::Whole
    }

    /// Approximate memory usage in bytes. The fixed part also limits the number of registers in a chunk.
    #[must_use]
    pub fn size(&self) -> usize {
        192 + self.key.len() + self.place.name.len()
    }
}

impl<'a> Wire<'a> for Location {
    fn write(&self, out: &mut Vec<u8>) {
        (self.db, Cow::from(&self.key)).write(out);
        self.place.write(out);
    }

    fn read(from: &mut Reader<'a>) -> Result<Self, Malformed> {
        Ok(Self::new(from.read()?, &from.read::<Cow<'a, [u8]>>()?, &from.read()?))
    }
}

/// A receiver's request for the next chunk. Requests can be pipelined.
#[derive(Clone, Debug, Default)]
pub struct Request {
    pub slot: Slot,
    /// The number of earlier requests in this merge.
    pub sequence: u64,
    /// The receiver's current context.
    pub base: Context,
    /// The dots of some of the receiver's atoms. The sender sends the registers in which any are missing.
    pub probes: Vec<(Location, Vec<Dot>)>,
    pub has_more_probes: bool,
    /// Keys whose values were [omitted](Chunk::omitted) although the receiver needs them.
    pub resend: Vec<Location>,
    /// Whether the receiver and its replicas support [`Staging`].
    pub can_stage: bool,
}

/// A key and an encoded update.
pub type KeyUpdate<'a> = (Cow<'a, [u8]>, Cow<'a, [u8]>);

/// The reply to a [`Request`]. The first chunk of a merge contains no data.
#[derive(Clone, Debug, Default)]
pub struct Chunk<'a> {
    pub sequence: u64,
    /// The number of merges into the sender's slot since this merge began. Each one can add dots to the sender's
    /// context without changing a register, so the receiver must probe again.
    pub merges: u64,
    /// The memory that the slot uses at the sender.
    pub slot_bytes: usize,
    /// The sender's [pending context](pending_update).
    pub pending: Context,
    /// Whether the sender has so much to send that the receiver should pause its probes.
    pub is_congested: bool,
    /// Clears, edits and [`Staging`] updates, which are applied before `copy`.
    pub updates: Vec<KeyUpdate<'a>>,
    /// The registers that `copy` describes. A key-level location also lists the key's live kinds.
    pub scope: Vec<(Location, Vec<Kind>)>,
    pub copy: SlotCopy<'a>,
    /// The atoms that `copy` contains without their bytes, because the receiver should already have the value.
    pub omitted: Vec<Dot>,
    /// The omitted atoms whose values are completely staged after `updates`.
    pub staged: Vec<Dot>,
    /// If the sender has nothing left to send, its eviction metadata for the whole slot.
    pub end: Option<Absent>,
}

/// Builds a large value out of sight of clients. These updates are not sent to other sites. Earlier releases
/// reject them as malformed, so that they never record a dot without its value.
#[derive(Clone, Debug)]
pub enum Staging<'a> {
    /// Deletes the key's staged value. The number is the size of the value that follows, or 0.
    Reset(usize),
    /// Runs commands on the staged value.
    Extend(Vec<Vec<Cow<'a, [u8]>>>),
    /// Applies a delta in which the atom with this dot stands for the staged value.
    Commit(Dot, Box<Delta<'a>>),
}

/// Takes the place of the last slot in an [`Update::CaughtUp`](crate::Update::CaughtUp), which the replicators
/// of all releases skip.
const NO_SLOT: [u8; 2] = [0xff; 2];

impl<'a> Staging<'a> {
    #[must_use]
    pub fn encode(&self, slot: Slot, db: usize) -> Vec<u8> {
        let mut out = [&[crate::codec::CAUGHT_UP][..], &slot.encode(), &NO_SLOT, &db.encode()].concat();
        match self {
            Self::Reset(bytes) => (0_usize, *bytes).write(&mut out),
            Self::Extend(commands) => {
                out.push(1);
                commands.write(&mut out);
            }
            Self::Commit(dot, delta) => {
                (2_usize, *dot).write(&mut out);
                delta.write(&mut out);
            }
        }
        out
    }

    /// Returns the database and the update.
    ///
    /// # Errors
    /// If the input is not a staging update.
    pub fn decode(bytes: &'a [u8]) -> Result<(usize, Self), Malformed> {
        let [crate::codec::CAUGHT_UP, _, _, rest @ ..] = bytes else { return Err(Malformed) };
        let mut from = Reader(rest.strip_prefix(&NO_SLOT).ok_or(Malformed)?);
        let (db, tag): (usize, usize) = from.read()?;
        let update = match tag {
            0 => Self::Reset(from.read()?),
            1 => Self::Extend(from.read()?),
            2 => Self::Commit(from.read()?, Box::new(from.read()?)),
            _ => return Err(Malformed),
        };
        from.0.is_empty().then_some((db, update)).ok_or(Malformed)
    }
}

/// Returns one of the dots that no clock generates and no context covers.
#[must_use]
pub const fn reserved_dot(number: u32) -> Dot {
    Dot { time: crate::codec::LATEST - 1, origin: number }
}

const PENDING: Dot = reserved_dot(0);

/// Encodes the update that sets a slot's *pending context*: the writes whose effects an unfinished merge may
/// have applied in part. The update is an edit of a value that does not exist, which earlier releases ignore.
#[must_use]
pub fn pending_update(slot: Slot, pending: &Context) -> Vec<u8> {
    let edit = Some(Edit { base: PENDING, commands: vec![vec![pending.encode().into()]] });
    Delta { edit, ..Delta::local(slot, 0) }.to_update()
}

impl Delta<'_> {
    /// An empty delta that is not sent to other sites.
    #[doc(hidden)]
    #[must_use]
    pub fn local(slot: Slot, db: usize) -> Self {
        Self { slot, span: None, db, clear: None, changes: Default::default(), edit: None }
    }

    /// Encodes this delta as an [`Update`](crate::Update).
    #[doc(hidden)]
    #[must_use]
    pub fn to_update(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.write_update(&mut out);
        out
    }

    /// The context, if this delta is a [`pending_update`].
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn pending(&self) -> Option<Context> {
        let edit = self.edit.as_ref().filter(|edit| edit.base == PENDING)?;
        Context::decode(edit.commands.first()?.first()?).ok()
    }
}

impl Absent {
    /// Like [`Absent::since`], but only with the tombstones that a merge of `scope` consults.
    #[doc(hidden)]
    #[must_use]
    pub fn for_scope<'s>(&self, seen: &Context, scope: impl Iterator<Item = &'s Location>) -> Self {
        if self.evicted.is_empty() && self.forgotten.is_empty() && self.tombstones.is_empty() {
            return Self::default();
        }
        let keys: std::collections::BTreeSet<_> =
            scope.flat_map(|at| crate::eviction::hashes_of(at.db, &at.key)).collect();
        // A tombstone's dot also selects the age that accompanies it.
        let of_keys = self.tombstones.iter().filter(|it| keys.contains(&it.key) && !seen.covers(it.dot()));
        let dots: std::collections::BTreeSet<_> = of_keys.map(|it| it.dot()).collect();
        let tombstones = self.tombstones.iter().copied().filter(|it| dots.contains(&it.dot())).collect();
        Self { evicted: self.evicted.clone(), forgotten: self.forgotten.clone(), tombstones }.since(seen)
    }

    /// Like [`Absent::since`], but all except the last `max` tombstones count as purged.
    #[doc(hidden)]
    #[must_use]
    pub fn latest_since(&self, seen: &Context, max: usize) -> Self {
        let mut missed = self.tombstones.iter().rev().copied().filter(|it| !seen.covers(it.dot()));
        let (mut tombstones, mut forgotten) =
            (Vec::from_iter(missed.by_ref().take(max)), self.forgotten.clone());
        tombstones.reverse();
        missed.for_each(|it| forgotten.add(it.dot()));
        Self { evicted: self.evicted.clone(), forgotten, tombstones }.since(seen)
    }
}
