//! Value-level operations on chunked collections: detecting them, converting to them, and rolling back a
//! change after a failed read.

use std::sync::Arc;

use super::named::mark_of;
use super::{ChunkTable, Chunked, ReadLimit, Type};
use crate::value::stream::{Marks, Newest};
use crate::value::{Hash, List, Set, Stream, Text, Unreadable, Value, ValueRef, ZSet};

impl Chunked {
    pub(super) fn into_value(self) -> Value {
        match self.of {
            Type::List => List::from_chunks(self).into(),
            Type::Hash => Hash::from_chunks(self).into(),
            Type::Set => Set::from_chunks(self).into(),
            Type::ZSet => ZSet::from_chunks(self).into(),
            Type::Stream => Stream::default().with_chunks(self, Marks::default()).into(),
        }
    }
}

impl<'a> ValueRef<'a> {
    /// The chunked representation, if the value uses it.
    #[inline]
    pub fn chunked(self) -> Option<&'a Chunked> {
        match self {
            Self::Str { .. } | Self::Module(_) => None,
            Self::List(value) => value.chunked(),
            Self::Hash(value) => value.chunked(),
            Self::Set(value) => value.chunked(),
            Self::ZSet(value) => value.chunked(),
            Self::Stream(value) => value.chunked(),
        }
    }

    /// Whether the value is a collection split into chunks, each of which may be on disk.
    #[must_use]
    pub fn is_chunked(self) -> bool {
        self.chunked().is_some()
    }

    /// Whether the value is not chunked yet but could be. Small encodings are never chunked, because clients
    /// can observe their element order.
    pub fn can_be_chunked(self) -> bool {
        match self {
            Self::Str { .. } | Self::Module(_) => false,
            Self::Hash(_) | Self::Set(_) => self.fields().is_some(),
            Self::ZSet(value) => value.seed().is_some(),
            Self::List(value) => value.is_large() && !self.is_chunked(),
            Self::Stream(value) => !self.is_chunked() && value.nodes().len() > 1,
        }
    }
}

impl Value {
    pub fn chunked(&self) -> Option<&Chunked> {
        ValueRef::from(self).chunked()
    }

    pub fn chunked_mut(&mut self) -> Option<&mut Chunked> {
        match self {
            Self::Str(_) | Self::Module(_) => None,
            Self::List(value) => value.chunked_mut(),
            Self::Hash(value) => value.chunked_mut(),
            Self::Set(value) => value.chunked_mut(),
            Self::ZSet(value) => value.chunked_mut(),
            Self::Stream(value) => value.chunked_mut(),
        }
    }

    /// Splits a collection into chunks [if possible](ValueRef::can_be_chunked). Returns its previous
    /// representation.
    pub fn split_into_chunks(&mut self, chunks: &Arc<ChunkTable>) -> Option<Self> {
        let view = Some(ValueRef::from(&*self)).filter(|view| view.can_be_chunked())?;
        let of = match view {
            ValueRef::List(_) => Type::List,
            ValueRef::Hash(_) => Type::Hash,
            ValueRef::Set(_) => Type::Set,
            ValueRef::ZSet(_) => Type::ZSet,
            _ => Type::Stream,
        };
        let mut chunked = Chunked::new(of, chunks);
        match self {
            Self::Stream(stream) => return Some(stream.split_into_chunks(chunked).into()),
            Self::List(list) => {
                // Work in batches, because integers need temporary buffers for their string form.
                let mut items = list.iter().peekable();
                while items.peek().is_some() {
                    let some: Vec<_> = items.by_ref().take(4096).collect();
                    chunked.append(some.iter().map(|item| &**item));
                }
            }
            Self::ZSet(set) => chunked.fill(|| {
                set.iter().filter_map(|(score, member)| match member {
                    Text::Bytes(name) => Some((name, mark_of(score), &[][..])),
                    Text::Digits(_) => None, // only the small encoding stores integers
                })
            }),
            _ => {
                let fields = ValueRef::from(&*self).fields()?;
                chunked.fill(|| fields.entries().map(|(name, value, time)| (name, time, value)));
            }
        }
        Some(std::mem::replace(self, chunked.into_value()))
    }

    /// Called before changing a value that may be chunked. Pass the result to [`Value::end_change`].
    #[inline(never)]
    pub fn begin_change(&mut self) -> Option<Newest> {
        self.chunked_mut()?.begin_change();
        if let Self::Stream(stream) = self { Some(stream.newest()) } else { None }
    }

    /// Ends the change, rolling it back if a chunk could not be read. Returns whether the change was kept.
    #[inline(never)]
    pub fn end_change(&mut self, newest: Option<Newest>) -> bool {
        let stands = self.chunked_mut().is_none_or(Chunked::end_change);
        ReadLimit::commit();
        match (self, newest) {
            (Self::Stream(stream), Some(newest)) if !stands => stream.restore(newest),
            (Self::List(list), _) if stands => list.unchunk_if_small(),
            _ => {}
        }
        stands
    }
}

/// Runs `read`, and fails if it could not read a chunk of the key's collection.
pub fn checked<R>(key: &[u8], chunked: Option<&Chunked>, read: impl FnOnce() -> R) -> Result<R, Unreadable> {
    let before = chunked.map(|chunked| (chunked.chunks(), chunked.chunks().failures()));
    let result = read();
    match before.and_then(|(chunks, before)| chunks.failure_since(before)) {
        Some((cause, _)) => Err(Unreadable::new(key, cause)),
        None => Ok(result),
    }
}
