//! The Lua `cmsgpack` library: converts between MessagePack and Lua values, like lua-cmsgpack.

use std::rc::Rc;

use mlua::Lua;
use rmp::{Marker, encode};

use super::arguments::{List, position, text};
use super::limits::{Limits, MAX_RESULTS};
use super::raw::{Fault, Frame, Item, Outcome, Table, add};

/// Tables that are nested more deeply than this are written as nil.
const DEPTH: usize = 16;

/// Maximum nesting depth when decoding.
const READ_DEPTH: usize = 1000;

pub(super) fn library(lua: &Lua, library: &mlua::Table, limits: &Rc<Limits>) -> mlua::Result<()> {
    let watch = Rc::clone(limits);
    add(lua, library, "pack", move |frame| {
        if frame.count() == 0 {
            return Err(Fault::Argument(0, "MessagePack pack needs input.".to_owned()));
        }
        let mut out = Vec::with_capacity(512);
        (0..)
            .map_while(|index| frame.argument(index))
            .try_for_each(|value| pack(value, &mut out, 0, &watch))?;
        frame.push_text(&out)
    })?;
    let watch = Rc::clone(limits);
    add(lua, library, "unpack", move |frame| unpack(frame, usize::MAX, 0, &watch).map(drop))?;
    let watch = Rc::clone(limits);
    add(lua, library, "unpack_one", move |frame| {
        let next = unpack(frame, 1, frame.number(1).unwrap_or(0.0) as usize, &watch)?;
        put_offset(frame, next)
    })?;
    let watch = Rc::clone(limits);
    add(lua, library, "unpack_limit", move |frame| {
        let (limit, from) = (frame.number(1).unwrap_or(1.0), frame.number(2).unwrap_or(0.0));
        let next = unpack(frame, limit as usize, from as usize, &watch)?;
        put_offset(frame, next)
    })
}

/// Prepends the offset of the next value, or -1 at the end of input, to the results.
fn put_offset(frame: &mut Frame<'_>, next: Option<usize>) -> Outcome {
    frame.push_number(next.map_or(-1.0, |next| next as f64)).map(|()| frame.sink())
}

/// Encodes a value. Writes to a `Vec` cannot fail, and the memory limit keeps all lengths within 32 bits.
fn pack(value: Item<'_>, out: &mut Vec<u8>, depth: usize, limits: &Limits) -> Outcome {
    limits.spend(out.len())?;
    match value {
        Item::Boolean(truth) => _ = encode::write_bool(out, truth),
        Item::Number(number) if number == (number as i64) as f64 => {
            _ = encode::write_sint(out, number as i64)
        }
        // Encode the number as a 32-bit float if that loses no precision.
        Item::Number(number) if f64::from(number as f32) == number => {
            _ = encode::write_f32(out, number as f32)
        }
        Item::Number(number) => _ = encode::write_f64(out, number),
        Item::Text(text) => {
            _ = encode::write_str_len(out, text.len() as u32);
            out.extend_from_slice(text);
        }
        Item::Table(table) if depth < DEPTH => {
            limits.walk(table)?;
            let (pairs, is_list) = shape(table);
            if is_list {
                _ = encode::write_array_len(out, pairs as u32);
                return (1..=pairs).try_for_each(|index| pack(table.get(index), out, depth + 1, limits));
            }
            _ = encode::write_map_len(out, pairs as u32);
            return table.pairs().try_for_each(|(key, value)| {
                pack(key, out, depth + 1, limits)?;
                pack(value, out, depth + 1, limits)
            });
        }
        _ => _ = encode::write_nil(out),
    }
    Ok(())
}

/// The number of pairs in a table, and whether it is an array without holes.
fn shape(table: Table<'_>) -> (usize, bool) {
    let (pairs, last) = table.pairs().fold((0, Some(0)), |(pairs, last), (key, _)| {
        (pairs + 1, last.zip(position(key)).map(|(last, index)| index.max(last)))
    });
    (pairs, last == Some(pairs))
}

/// Pushes up to `limit` values. Returns the offset of the next value, if any.
fn unpack(frame: &mut Frame<'_>, limit: usize, from: usize, limits: &Limits) -> Result<Option<usize>, Fault> {
    let bytes = text(frame, 0)?;
    let Some(rest) = bytes.get(from..) else {
        return Err(format!("Start offset {from} greater than input length {}.", bytes.len()).into());
    };
    let mut reader = Reader { rest, limits };
    while !reader.rest.is_empty() && frame.pushed() < limit {
        if frame.pushed() >= MAX_RESULTS {
            return Err("too many results to unpack".into());
        }
        reader.value(frame, 0)?;
    }
    Ok((!reader.rest.is_empty()).then(|| bytes.len() - reader.rest.len()))
}

/// The decoded header of a value.
enum Head {
    Nil,
    Boolean(bool),
    Number(f64),
    /// A string, or binary data.
    Bytes(usize),
    List(usize),
    Map(usize),
}

/// A MessagePack decoder. Its methods return `None` on truncated or invalid input.
struct Reader<'a> {
    rest: &'a [u8],
    limits: &'a Limits,
}

impl<'a> Reader<'a> {
    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(len)?;
        self.rest = rest;
        Some(taken)
    }

    /// Reads a number of `N` bytes.
    fn number<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    /// Reads a length of 1, 2 or 4 bytes.
    fn len(&mut self, size: usize) -> Option<usize> {
        Some(self.take(size)?.iter().fold(0, |len, byte| len << 8 | usize::from(*byte)))
    }

    fn head(&mut self) -> Option<Head> {
        let [first] = self.number()?;
        let number = match Marker::from_u8(first) {
            Marker::Null => return Some(Head::Nil),
            Marker::True => return Some(Head::Boolean(true)),
            Marker::False => return Some(Head::Boolean(false)),
            Marker::FixStr(len) => return Some(Head::Bytes(len.into())),
            Marker::Str8 | Marker::Bin8 => return self.len(1).map(Head::Bytes),
            Marker::Str16 | Marker::Bin16 => return self.len(2).map(Head::Bytes),
            Marker::Str32 | Marker::Bin32 => return self.len(4).map(Head::Bytes),
            Marker::FixExt1 => return self.extension(1),
            Marker::FixExt2 => return self.extension(2),
            Marker::FixExt4 => return self.extension(4),
            Marker::FixExt8 => return self.extension(8),
            Marker::FixExt16 => return self.extension(16),
            Marker::Ext8 => return self.len(1).and_then(|len| self.extension(len)),
            Marker::Ext16 => return self.len(2).and_then(|len| self.extension(len)),
            Marker::Ext32 => return self.len(4).and_then(|len| self.extension(len)),
            Marker::FixArray(len) => return Some(Head::List(len.into())),
            Marker::Array16 => return self.len(2).map(Head::List),
            Marker::Array32 => return self.len(4).map(Head::List),
            Marker::FixMap(len) => return Some(Head::Map(len.into())),
            Marker::Map16 => return self.len(2).map(Head::Map),
            Marker::Map32 => return self.len(4).map(Head::Map),
            Marker::FixPos(number) => f64::from(number),
            Marker::FixNeg(number) => f64::from(number),
            Marker::U8 => u8::from_be_bytes(self.number()?).into(),
            Marker::U16 => u16::from_be_bytes(self.number()?).into(),
            Marker::U32 => u32::from_be_bytes(self.number()?).into(),
            Marker::U64 => u64::from_be_bytes(self.number()?) as f64,
            Marker::I8 => i8::from_be_bytes(self.number()?).into(),
            Marker::I16 => i16::from_be_bytes(self.number()?).into(),
            Marker::I32 => i32::from_be_bytes(self.number()?).into(),
            Marker::I64 => i64::from_be_bytes(self.number()?) as f64,
            Marker::F32 => f32::from_be_bytes(self.number()?).into(),
            Marker::F64 => f64::from_be_bytes(self.number()?),
            Marker::Reserved => return None,
        };
        Some(Head::Number(number))
    }

    /// Skips an extension's type byte.
    fn extension(&mut self, len: usize) -> Option<Head> {
        self.take(1).map(|_| Head::Bytes(len))
    }

    fn value(&mut self, frame: &mut Frame<'_>, depth: usize) -> Outcome {
        self.limits.spend(0)?;
        let missing = || Fault::from("Missing bytes in input.");
        match self.head().ok_or_else(missing)? {
            Head::Nil => frame.push_nil(),
            Head::Boolean(truth) => frame.push_boolean(truth),
            Head::Number(number) => frame.push_number(number),
            Head::Bytes(len) => frame.push_text(self.take(len).ok_or_else(missing)?),
            _ if depth >= READ_DEPTH => Err(missing()),
            Head::List(len) => {
                let mut list = List::default();
                for _ in 0..len {
                    self.value(frame, depth + 1)?;
                    list.add(frame)?;
                }
                list.end(frame)
            }
            Head::Map(len) => {
                frame.push_table(0)?;
                for _ in 0..len {
                    self.value(frame, depth + 1)?;
                    self.value(frame, depth + 1)?;
                    frame.set_pair()?;
                }
                Ok(())
            }
        }
    }
}
