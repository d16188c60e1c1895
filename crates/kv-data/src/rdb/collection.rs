//! Reads the value of a key that is not a string.

use std::io::BufRead;
use std::mem::take;

use super::reader::shown;
use super::source::Source;
use super::{RdbError, RdbErrorKind, fields, kind, packed, streams};
use crate::types;
use crate::value::{End, Hash, Kind, LONG, List, Set, Shape, Value, ZSet};

/// A callback that runs whenever the collection being read has grown.
pub(super) type Growth<'a> = Option<&'a mut dyn FnMut(&mut Value)>;

/// Runs the growth callback for a collection of a concrete type.
pub(super) fn report_growth<T: Kind>(growth: &mut Growth<'_>, typed: &mut T) {
    if let Some(report) = growth {
        let mut value = take(typed).into_value();
        report(&mut value);
        *typed = T::of_mut(&mut value).map(take).unwrap_or_default();
    }
}

/// An element, field or score.
enum Entry<'a> {
    /// A part of a packed collection.
    Packed(&'a [u8]),
    /// The whole contents of a buffer, which the receiver may take.
    Buffer(&'a mut Vec<u8>),
}

/// Builds a collection from its entries.
#[derive(Default)]
pub(crate) struct Builder {
    /// The first half of a pair, until the second half arrives.
    first: Vec<u8>,
    half: bool,
    wrong: bool,
    shape: Option<Shape>,
}

impl Builder {
    /// Creates a builder for collections of the given shape.
    pub(super) fn shaped(shape: Shape) -> Self {
        Self { shape: Some(shape), ..Self::default() }
    }

    /// Returns the empty collection to start from.
    fn empty<T: Kind>(&self) -> Value {
        let mut value = T::default().into_value();
        self.shape.into_iter().for_each(|shape| shape.before_elements(&mut value));
        value
    }

    fn add(&mut self, value: &mut Value, entry: &[u8]) {
        match value {
            Value::Str(_) | Value::Stream(_) | Value::Module(_) => {}
            Value::List(list) => list.push(End::Right, entry),
            Value::Set(set) => _ = set.insert(entry),
            Value::Hash(_) | Value::ZSet(_) if !self.half => {
                self.first.clear();
                self.first.extend_from_slice(entry);
                self.half = true;
            }
            Value::Hash(hash) => {
                hash.set(&self.first, entry);
                self.half = false;
            }
            Value::ZSet(zset) => {
                match number(entry) {
                    Some(score) => _ = zset.set(&self.first, score),
                    None => self.wrong = true,
                }
                self.half = false;
            }
        }
    }

    /// Like [`Builder::add`], but takes the buffer of a long entry, because a full node has no memory for a copy.
    fn add_buffer(&mut self, value: &mut Value, entry: &mut Vec<u8>) {
        if entry.len().max(self.first.len()) < LONG {
            return self.add(value, entry);
        }
        match value {
            Value::List(list) => list.push_long(take(entry)),
            Value::Set(set) => set.insert_long(take(entry)),
            Value::Hash(_) if !self.half => (self.first, self.half) = (take(entry), true),
            Value::Hash(hash) => {
                hash.set_long(take(&mut self.first), take(entry), 0);
                self.half = false;
            }
            _ => self.add(value, entry),
        }
    }

    /// Returns `None` if any entry was invalid. Resets the builder for the next collection.
    fn finish(&mut self) -> Option<()> {
        let Self { half, wrong, .. } = *self;
        (self.half, self.wrong) = (false, false);
        if self.first.capacity() >= LONG {
            self.first = Vec::new();
        }
        (!half && !wrong).then_some(())
    }
}

/// Reads any value but a string. It may be an empty collection.
pub(crate) fn collection<R: BufRead>(
    source: &mut Source<R>,
    (kind, version): (u8, u16),
    key: &[u8],
    text: &mut Vec<u8>,
    (builder, growth): (&mut Builder, &mut Growth<'_>),
) -> Result<Value, RdbError> {
    let corrupt =
        |source: &Source<R>, what| source.error(RdbErrorKind::CorruptValue { key: shown(key), what });
    let module = if kind == kind::MODULE { source.length()? } else { 0 };
    let mut value = match kind {
        kind::MODULE if let Some(found) = types::by_rdb_id(module) => {
            return (found.read)(module, source)?.ok_or_else(|| corrupt(source, found.invalid));
        }
        _ if fields::is_expiring(kind, version) => {
            let empty = Hash::of_mut(&mut builder.empty::<Hash>()).map(take).unwrap_or_default();
            let hash = fields::hash(source, kind, text, empty, growth)?;
            return hash
                .map(Value::from)
                .ok_or_else(|| corrupt(source, "the hash fields or their expiry times are invalid"));
        }
        _ if streams::is_stream(kind, version) => {
            let stream = streams::stream(source, kind, text, growth)?;
            return stream.map(Value::from).ok_or_else(|| corrupt(source, "the stream is inconsistent"));
        }
        kind::LIST | kind::LIST_ZIPLIST | kind::LIST_QUICKLIST | kind::LIST_QUICKLIST_2 => {
            List::default().into_value()
        }
        kind::SET | kind::SET_INTSET | kind::SET_LISTPACK => builder.empty::<Set>(),
        kind::HASH | kind::HASH_ZIPMAP | kind::HASH_ZIPLIST | kind::HASH_LISTPACK => builder.empty::<Hash>(),
        kind::ZSET | kind::ZSET_2 | kind::ZSET_ZIPLIST | kind::ZSET_LISTPACK => builder.empty::<ZSet>(),
        _ => return Err(source.error(RdbErrorKind::UnsupportedType { key: shown(key), kind })),
    };
    let mut add = |entry: Entry<'_>| {
        match entry {
            Entry::Packed(entry) => builder.add(&mut value, entry),
            Entry::Buffer(entry) => builder.add_buffer(&mut value, entry),
        }
        growth.iter_mut().for_each(|report| report(&mut value));
    };
    let read = match kind {
        kind::LIST | kind::SET => entries(source, 1, text, add)?,
        kind::HASH => entries(source, 2, text, add)?,
        kind::ZSET | kind::ZSET_2 => zset(source, kind, text, &mut value, growth)?,
        kind::LIST_QUICKLIST => quicklist(source, false, text, add)?,
        kind::LIST_QUICKLIST_2 => quicklist(source, true, text, add)?,
        _ => {
            source.string(text)?;
            let mut add = |entry: &[u8]| add(Entry::Packed(entry));
            match kind {
                kind::HASH_ZIPMAP => packed::zipmap(text, &mut add),
                kind::SET_INTSET => packed::intset(text, &mut add),
                kind::LIST_ZIPLIST | kind::ZSET_ZIPLIST | kind::HASH_ZIPLIST => {
                    packed::ziplist(text, &mut add)
                }
                _ => packed::listpack(text, &mut add),
            }
        }
    };
    let whole = builder.finish();
    read.and(whole)
        .map(|()| value)
        .ok_or_else(|| corrupt(source, "a packed collection or a score cannot be decoded"))
}

/// Reads a count, and `width` strings for each item.
fn entries<R: BufRead>(
    source: &mut Source<R>,
    width: u64,
    text: &mut Vec<u8>,
    mut add: impl FnMut(Entry<'_>),
) -> Result<Option<()>, RdbError> {
    let count =
        source.length()?.checked_mul(width).ok_or_else(|| source.corrupt("an element count is too large"))?;
    for _ in 0..count {
        source.string(text)?;
        add(Entry::Buffer(text));
    }
    Ok(Some(()))
}

fn number(text: &[u8]) -> Option<f64> {
    std::str::from_utf8(text).ok()?.parse::<f64>().ok().filter(|score| !score.is_nan())
}

fn zset<R: BufRead>(
    source: &mut Source<R>,
    kind: u8,
    text: &mut Vec<u8>,
    value: &mut Value,
    growth: &mut Growth<'_>,
) -> Result<Option<()>, RdbError> {
    for _ in 0..source.length()? {
        source.string(text)?;
        let score = match kind {
            kind::ZSET_2 => Some(f64::from_le_bytes(source.array()?)).filter(|score| !score.is_nan()),
            _ => text_score(source)?,
        };
        let (Some(score), Value::ZSet(zset)) = (score, &mut *value) else { return Ok(None) };
        if text.len() >= LONG {
            zset.set_long(take(text), score);
        } else {
            zset.set(text, score);
        }
        growth.iter_mut().for_each(|report| report(value));
    }
    Ok(Some(()))
}

/// Reads a score in the original sorted set format: either a special-value marker, or a length followed by
/// decimal digits.
pub(super) fn text_score<R: BufRead>(source: &mut Source<R>) -> Result<Option<f64>, RdbError> {
    Ok(match source.byte()? {
        253 => None,
        254 => Some(f64::INFINITY),
        255 => Some(f64::NEG_INFINITY),
        len => {
            let mut digits = Vec::new();
            source.append(len.into(), &mut digits)?;
            number(&digits)
        }
    })
}

/// Reads a quicklist, which is a sequence of packed lists. In version 2, large elements are stored as
/// separate plain nodes.
fn quicklist<R: BufRead>(
    source: &mut Source<R>,
    second: bool,
    text: &mut Vec<u8>,
    mut add: impl FnMut(Entry<'_>),
) -> Result<Option<()>, RdbError> {
    const PLAIN: u64 = 1;
    const PACKED: u64 = 2;
    for _ in 0..source.length()? {
        let container = if second { source.length()? } else { PACKED };
        source.string(text)?;
        let is_unpacked = container == PACKED && text.len() >= LONG && unpack_only_element(text, second);
        let read = match if is_unpacked { PLAIN } else { container } {
            PLAIN => {
                add(Entry::Buffer(text));
                Some(())
            }
            PACKED if second => packed::listpack(text, |entry| add(Entry::Packed(entry))),
            PACKED => packed::ziplist(text, |entry| add(Entry::Packed(entry))),
            _ => None,
        };
        if read.is_none() {
            return Ok(None);
        }
    }
    Ok(Some(()))
}

/// Reduces a packed list to its element, if it has just one. Redis gives a long element its own packed list.
fn unpack_only_element(list: &mut Vec<u8>, is_listpack: bool) -> bool {
    let (mut count, mut found) = (0, None);
    let visit = |element: &[u8]| {
        count += 1;
        found =
            element.first().and_then(|first| list.element_offset(first)).map(|start| (start, element.len()));
    };
    let read = if is_listpack { packed::listpack(list, visit) } else { packed::ziplist(list, visit) };
    let Some((start, len)) = read.and(found).filter(|_| count == 1) else { return false };
    list.truncate(start + len);
    list.drain(..start);
    true
}
