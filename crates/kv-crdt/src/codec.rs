//! Binary encoding of atoms, updates and slot copies, used in streams, in files and between sites. Integers
//! use LEB128, and lists are length-prefixed.

use std::borrow::Cow;

use kv_types::slot::{SLOT_COUNT, Slot};
use smallvec::{Array, SmallVec};

use crate::chunk::{Chunk, Request};
use crate::{
    Absent, Amount, Atom, Change, Clear, Content, Context, Count, Delta, Dot, Edit, Kind, Missing, Place,
    Register, Reset, Route, SlotCopy, Span, Tombstone, Update, string,
};

/// Upper bound on decoded hybrid timestamps. No real clock reaches it, and a larger value could leave a clock
/// no room to advance.
pub(crate) const LATEST: u64 = u64::MAX / 2;

/// The input cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the data of an active-active site is malformed")]
pub struct Malformed;

/// A cursor over the remaining input.
#[derive(Clone, Copy, Debug)]
pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    /// Reads the next value.
    ///
    /// # Errors
    /// If the input is malformed.
    #[inline]
    pub fn read<T: Wire<'a>>(&mut self) -> Result<T, Malformed> {
        T::read(self)
    }

    #[inline]
    fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let (first, rest) = self.0.split_first_chunk().ok_or(Malformed)?;
        self.0 = rest;
        Ok(*first)
    }

    fn list<T: Wire<'a>, C: FromIterator<T>>(&mut self) -> Result<C, Malformed> {
        (0..self.read::<usize>()?).map(|_| self.read()).collect()
    }
}

/// A type with a binary encoding.
pub trait Wire<'a>: Sized {
    /// Appends the encoded value to `out`.
    fn write(&self, out: &mut Vec<u8>);

    /// Reads one value.
    ///
    /// # Errors
    /// If the input is malformed.
    fn read(from: &mut Reader<'a>) -> Result<Self, Malformed>;

    /// Returns the encoded value.
    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.write(&mut out);
        out
    }

    /// Decodes a value that spans all of `bytes`.
    ///
    /// # Errors
    /// If the input is malformed or has trailing bytes.
    fn decode(bytes: &'a [u8]) -> Result<Self, Malformed> {
        let mut from = Reader(bytes);
        from.read().ok().filter(|_| from.0.is_empty()).ok_or(Malformed)
    }
}

macro_rules! numbers {
    ($($type:ty)*) => {$(
        impl Wire<'_> for $type {
            #[inline]
            fn write(&self, out: &mut Vec<u8>) {
                let mut rest = *self;
                while rest > 0x7f {
                    out.push(rest as u8 | 0x80);
                    rest >>= 7;
                }
                out.push(rest as u8);
            }

            #[inline]
            fn read(from: &mut Reader<'_>) -> Result<Self, Malformed> {
                let mut number = 0;
                for shift in (0..Self::BITS).step_by(7) {
                    let [byte] = from.array()?;
                    number |= Self::from(byte & 0x7f) << shift;
                    if byte < 0x80 {
                        return Ok(number);
                    }
                }
                Err(Malformed)
            }
        }
    )*};
}

numbers! { usize u64 u128 }

/// Slots are the only `u16` values in the format.
impl Wire<'_> for Slot {
    #[inline]
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.to_le_bytes());
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        Some(Self::from_le_bytes(from.array()?)).filter(|slot| *slot < SLOT_COUNT).ok_or(Malformed)
    }
}

impl Wire<'_> for bool {
    #[inline]
    fn write(&self, out: &mut Vec<u8>) {
        out.push((*self).into());
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let [byte] = from.array()?;
        (byte <= 1).then_some(byte == 1).ok_or(Malformed)
    }
}

impl<'a> Wire<'a> for Cow<'a, [u8]> {
    #[inline]
    fn write(&self, out: &mut Vec<u8>) {
        self.len().write(out);
        out.extend_from_slice(self);
    }

    fn read(from: &mut Reader<'a>) -> Result<Self, Malformed> {
        let len = from.read()?;
        let (bytes, rest) = from.0.split_at_checked(len).ok_or(Malformed)?;
        from.0 = rest;
        Ok(bytes.into())
    }
}

impl<'a, T: Wire<'a>> Wire<'a> for Option<T> {
    #[inline]
    fn write(&self, out: &mut Vec<u8>) {
        self.is_some().write(out);
        self.iter().for_each(|value| value.write(out));
    }

    fn read(from: &mut Reader<'a>) -> Result<Self, Malformed> {
        from.read::<bool>()?.then(|| from.read()).transpose()
    }
}

impl<'a, A: Wire<'a>, B: Wire<'a>> Wire<'a> for (A, B) {
    fn write(&self, out: &mut Vec<u8>) {
        self.0.write(out);
        self.1.write(out);
    }

    fn read(from: &mut Reader<'a>) -> Result<Self, Malformed> {
        Ok((from.read()?, from.read()?))
    }
}

#[inline]
fn write_list<'a, T: Wire<'a>>(list: &[T], out: &mut Vec<u8>) {
    list.len().write(out);
    list.iter().for_each(|item| item.write(out));
}

macro_rules! lists {
    ($([$($generics:tt)*] $type:ty, $items:ident;)*) => {$(
        impl<'a, $($generics)*> Wire<'a> for $type {
            #[inline]
            fn write(&self, out: &mut Vec<u8>) {
                write_list(self.$items(), out);
            }

            fn read(from: &mut Reader<'a>) -> Result<Self, Malformed> {
                from.list()
            }
        }
    )*};
}

lists! {
    [T: Wire<'a>] Vec<T>, as_slice;
    [A: Array<Item: Wire<'a>>] SmallVec<A>, as_slice;
    [] Context, last_dots;
    [] Register<'a>, atoms;
}

macro_rules! records {
    ($($type:ty { $($field:ident)* })*) => {$(
        impl<'a> Wire<'a> for $type {
            #[inline]
            fn write(&self, out: &mut Vec<u8>) {
                $(self.$field.write(out);)*
            }

            fn read(from: &mut Reader<'a>) -> Result<Self, Malformed> {
                Ok(Self { $($field: from.read()?),* })
            }
        }
    )*};
}

records! {
    Atom<'a> { dot content }
    Reset { of run total }
    Place<'a> { kind name }
    Change<'a> { place removes adds }
    Absent { evicted forgotten tombstones }
    Clear { seen spared }
    Edit<'a> { base commands }
    Span { after last needs }
    Delta<'a> { slot span db clear changes edit }
    Missing<'a> { db key place atom }
    SlotCopy<'a> { slot base context absent live missing }
    Request { slot sequence base probes has_more_probes resend can_stage }
    Chunk<'a> { sequence merges slot_bytes pending is_congested updates scope copy omitted staged end }
}

impl Wire<'_> for Dot {
    #[inline]
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.to_bytes());
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        Some(Self::from_bytes(from.array()?)).filter(|dot| (1..LATEST).contains(&dot.time)).ok_or(Malformed)
    }
}

impl Wire<'_> for Tombstone {
    fn write(&self, out: &mut Vec<u8>) {
        self.dot().write(out);
        out.extend_from_slice(&self.key.to_le_bytes());
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        Ok(Self::new(from.read()?, u32::from_le_bytes(from.array()?)))
    }
}

impl Wire<'_> for Kind {
    #[inline]
    fn write(&self, out: &mut Vec<u8>) {
        out.push(*self as u8);
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let [byte] = from.array()?;
        Self::VALUES.into_iter().chain([Self::Expiry]).find(|kind| *kind as u8 == byte).ok_or(Malformed)
    }
}

impl Wire<'_> for Amount {
    fn write(&self, out: &mut Vec<u8>) {
        ((self.integer << 1) ^ (self.integer >> 127)).cast_unsigned().write(out);
        // Swapping the bytes gives 0 and other round numbers a short encoding.
        self.float.to_bits().swap_bytes().write(out);
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let (zigzag, bits): (u128, u64) = from.read()?;
        let integer = (zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed();
        let float = Some(f64::from_bits(bits.swap_bytes())).filter(|float| !float.is_nan());
        Ok(Self { integer, float: float.ok_or(Malformed)? })
    }
}

impl Wire<'_> for Count {
    fn write(&self, out: &mut Vec<u8>) {
        let rounded = self.rounded.as_ref().map(|(sum, result)| (Cow::from(sum), Cow::from(result)));
        ((self.run, self.total), (self.expire_at, rounded)).write(out);
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        type Bytes<'a> = Cow<'a, [u8]>;
        let (run, total) = from.read()?;
        let (expire_at, rounded): (_, Option<(Bytes<'_>, Bytes<'_>)>) = from.read()?;
        Ok(Self { run, total, rounded: rounded.map(|(sum, result)| (sum.into(), result.into())), expire_at })
    }
}

impl<'a> Wire<'a> for Content<'a> {
    #[inline]
    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Value { bytes, is_dump, expire_at } => {
                is_dump.write(out);
                expire_at.write(out);
                bytes.write(out);
            }
            Self::Expiry(time) => (2_usize, *time).write(out),
            Self::Count(count) => {
                out.push(3);
                count.write(out);
            }
            Self::Reset(reset) => {
                out.push(4);
                reset.write(out);
            }
        }
    }

    fn read(from: &mut Reader<'a>) -> Result<Self, Malformed> {
        Ok(match from.array()? {
            [tag @ (0 | 1)] => {
                Self::Value { is_dump: tag == 1, expire_at: from.read()?, bytes: from.read()? }
            }
            [2] => Self::Expiry(from.read()?),
            [3] => Self::Count(Box::new(from.read()?)),
            [4] => Self::Reset(Box::new(from.read()?)),
            _ => return Err(Malformed),
        })
    }
}

const DELTA: u8 = b'd';
pub(crate) const STRING: u8 = b's';
const CONTEXT: u8 = b'c';
const ABSENT: u8 = b'a';
const MORE_ABSENT: u8 = b'm';
const EVICTION: u8 = b'e';
pub(crate) const CAUGHT_UP: u8 = b'u';

impl Delta<'_> {
    /// Encodes this delta as an [`Update`] and appends it to `out`.
    #[inline]
    pub fn write_update(&self, out: &mut Vec<u8>) {
        out.push(DELTA);
        self.write(out);
    }
}

impl<'a> Wire<'a> for Update<'a> {
    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Delta(delta) => delta.write_update(out),
            Self::Context(slot, context) => {
                out.push(CONTEXT);
                slot.write(out);
                context.write(out);
            }
            Self::Absent(slot, absent) => {
                out.push(ABSENT);
                slot.write(out);
                absent.write(out);
            }
            Self::MoreAbsent(slot, absent) => {
                out.push(MORE_ABSENT);
                slot.write(out);
                absent.write(out);
            }
            Self::Eviction(slot, db, atoms) => {
                out.push(EVICTION);
                (*slot, *db).write(out);
                atoms.write(out);
            }
            Self::CaughtUp(first, last, are) => {
                out.push(CAUGHT_UP);
                ((*first, *last), *are).write(out);
            }
        }
    }

    fn read(from: &mut Reader<'a>) -> Result<Self, Malformed> {
        match from.array()? {
            [DELTA] => from.read().map(Self::Delta),
            [STRING] => string::read(from).map(Self::Delta),
            [CONTEXT] => Ok(Self::Context(from.read()?, from.read()?)),
            [ABSENT] => Ok(Self::Absent(from.read()?, from.read()?)),
            [MORE_ABSENT] => Ok(Self::MoreAbsent(from.read()?, from.read()?)),
            [EVICTION] => Ok(Self::Eviction(from.read()?, from.read()?, from.read()?)),
            [CAUGHT_UP] => Ok(Self::CaughtUp(from.read()?, from.read()?, from.read()?)),
            _ => Err(Malformed),
        }
    }
}

impl Update<'_> {
    /// The slot of an encoded update.
    #[must_use]
    pub fn slot(bytes: &[u8]) -> Option<Slot> {
        Reader(bytes.get(1..)?).read().ok()
    }

    /// Reads the routing information from the start of an encoded update. Returns `None` if the update is
    /// local to its site, or has been omitted.
    #[must_use]
    pub fn route(bytes: &[u8]) -> Option<Route> {
        let mut from = Reader(bytes);
        let ([tag], slot) = (from.array().ok()?, from.read().ok()?);
        let origin = match tag {
            STRING => Some(string::read_dots(&mut from).ok()?.0.last.origin),
            DELTA => Some(from.read::<Option<Span>>().ok()??.last.origin),
            ABSENT | MORE_ABSENT | EVICTION | CAUGHT_UP | crate::protocol::OMITTED => return None,
            _ => None,
        };
        Some(Route { slot, origin })
    }
}
