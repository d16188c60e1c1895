//! Value-level operations on chunked collections: detecting them, converting to them, and rolling back a
//! change after a failed read.

use std::sync::Arc;

use super::named::mark_of;
use super::{Parted, Parts, Type};
use crate::keyspace::value::stream::{Marks, Newest};
use crate::keyspace::value::{Hash, List, Set, Stream, Text, Value, ValueRef, ZSet};

impl Parted {
    pub(super) fn into_value(self) -> Value {
        match self.of {
            Type::List => List::of_parts(self).into(),
            Type::Hash => Hash::of_parts(self).into(),
            Type::Set => Set::of_parts(self).into(),
            Type::ZSet => ZSet::of_parts(self).into(),
            Type::Stream => Stream::default().with_parts(self, Marks::default()).into(),
        }
    }
}

impl<'a> ValueRef<'a> {
    /// The chunked representation, if the value uses it.
    #[inline]
    pub(crate) fn parted(self) -> Option<&'a Parted> {
        match self {
            Self::Str { .. } | Self::Bloom(_) => None,
            Self::List(value) => value.parted(),
            Self::Hash(value) => value.parted(),
            Self::Set(value) => value.parted(),
            Self::ZSet(value) => value.parted(),
            Self::Stream(value) => value.parted(),
        }
    }

    /// Whether the value is a collection split into chunks, each of which may be on disk.
    #[must_use]
    pub fn is_in_parts(self) -> bool {
        self.parted().is_some()
    }

    /// Whether the value is not chunked yet but could be. Small encodings are never chunked, because clients
    /// can observe their element order.
    pub(crate) fn can_be_parted(self) -> bool {
        match self {
            Self::Str { .. } | Self::Bloom(_) => false,
            Self::Hash(_) | Self::Set(_) => self.fields().is_some(),
            Self::ZSet(value) => value.seed().is_some(),
            Self::List(value) => value.is_large() && !self.is_in_parts(),
            Self::Stream(value) => !self.is_in_parts() && value.nodes().len() > 1,
        }
    }
}

impl Value {
    pub(crate) fn parted(&self) -> Option<&Parted> {
        ValueRef::from(self).parted()
    }

    pub(in crate::keyspace) fn parted_mut(&mut self) -> Option<&mut Parted> {
        match self {
            Self::Str(_) | Self::Bloom(_) => None,
            Self::List(value) => value.parted_mut(),
            Self::Hash(value) => value.parted_mut(),
            Self::Set(value) => value.parted_mut(),
            Self::ZSet(value) => value.parted_mut(),
            Self::Stream(value) => value.parted_mut(),
        }
    }

    /// Splits a collection into chunks [if possible](ValueRef::can_be_parted). Returns its previous
    /// representation.
    pub(crate) fn put_in_parts(&mut self, parts: &Arc<Parts>) -> Option<Self> {
        let view = Some(ValueRef::from(&*self)).filter(|view| view.can_be_parted())?;
        let of = match view {
            ValueRef::List(_) => Type::List,
            ValueRef::Hash(_) => Type::Hash,
            ValueRef::Set(_) => Type::Set,
            ValueRef::ZSet(_) => Type::ZSet,
            _ => Type::Stream,
        };
        let mut parted = Parted::new(of, parts);
        match self {
            Self::Stream(stream) => return Some(stream.put_in_parts(parted).into()),
            Self::List(list) => {
                // Work in batches, because integers need temporary buffers for their string form.
                let mut items = list.iter().peekable();
                while items.peek().is_some() {
                    let some: Vec<_> = items.by_ref().take(4096).collect();
                    parted.append(some.iter().map(|item| &**item));
                }
            }
            Self::ZSet(set) => parted.fill(set.iter().filter_map(|(score, member)| match member {
                Text::Bytes(name) => Some((name, mark_of(score), &[][..])),
                Text::Digits(_) => None, // only the small encoding stores integers
            })),
            _ => {
                let fields = ValueRef::from(&*self).fields()?;
                parted.fill(fields.entries().map(|(name, value, time)| (name, time, value)));
            }
        }
        Some(std::mem::replace(self, parted.into_value()))
    }

    /// Called before changing a value that may be chunked. Pass the result to [`Value::end_change`].
    #[inline(never)]
    pub(in crate::keyspace) fn begin_change(&mut self) -> Option<Newest> {
        self.parted_mut()?.begin_change();
        if let Self::Stream(stream) = self { Some(stream.newest()) } else { None }
    }

    /// Ends the change, rolling it back if a chunk could not be read. Returns whether the change was kept.
    #[inline(never)]
    pub(in crate::keyspace) fn end_change(&mut self, newest: Option<Newest>) -> bool {
        let stands = self.parted_mut().is_none_or(Parted::end_change);
        match (self, newest) {
            (Self::Stream(stream), Some(newest)) if !stands => stream.restore(newest),
            (Self::List(list), _) if stands => list.leave_parts_if_small(),
            _ => {}
        }
        stands
    }
}
