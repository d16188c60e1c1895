//! A common interface to large hashes, sets and sorted sets, whether they are fully in memory or chunked.

use std::ops::Range;

use either::Either::{Left, Right};

use super::Text;
use super::fields::Fields;
use super::part::{Element, Reader, Tap};
use super::parted::Parted;
use super::scored::Scored;
use crate::keyspace::compaction::{Mover, Progress, Within};

/// A large collection, either fully in memory as a `T` or split into chunks.
#[derive(Clone, Debug)]
pub(super) enum Large<T> {
    Whole(T),
    Parted(Box<Parted>),
}

impl<T: Default> Default for Large<T> {
    fn default() -> Self {
        Self::Whole(T::default())
    }
}

impl<T> Large<T> {
    #[inline]
    pub(super) fn whole(&self) -> Option<&T> {
        if let Self::Whole(whole) = self { Some(whole) } else { None }
    }

    #[inline]
    pub(super) fn parted(&self) -> Option<&Parted> {
        if let Self::Parted(parted) = self { Some(parted) } else { None }
    }

    pub(super) fn parted_mut(&mut self) -> Option<&mut Parted> {
        if let Self::Parted(parted) = self { Some(parted) } else { None }
    }
}

/// Implements the methods that `Large<Fields>` and `Large<Scored>` have in common.
macro_rules! common {
    ($($type:ty)*) => {$(
        impl Large<$type> {
            #[inline]
            pub(super) fn len(&self) -> usize {
                match self {
                    Self::Whole(whole) => whole.len(),
                    Self::Parted(parted) => parted.len(),
                }
            }

            pub(super) fn tap(&self, reader: Reader) -> Option<&Tap> {
                match self {
                    Self::Whole(whole) => whole.tap(reader),
                    Self::Parted(parted) => parted.tap(reader),
                }
            }

            pub(super) fn show_more(&mut self, reader: Reader) -> bool {
                match self {
                    Self::Whole(whole) => whole.show_more(reader),
                    Self::Parted(parted) => parted.show_more(reader),
                }
            }

            /// Memory usage in bytes. Excludes chunks, which are accounted for centrally.
            #[inline]
            pub(super) fn memory(&self) -> usize {
                self.whole().map_or(size_of::<Self>() + size_of::<Parted>(), <$type>::memory)
            }

            #[cfg(test)]
            pub(super) fn recounted(&self) -> usize {
                self.whole().map_or(self.memory(), <$type>::recounted)
            }

            pub(super) fn compact(&mut self, at: &mut Within, mover: &mut Mover<'_>) -> Progress {
                match self {
                    Self::Whole(whole) => whole.compact(at, mover),
                    Self::Parted(parted) => parted.compact(at, mover),
                }
            }
        }
    )*};
}

common! { Fields Scored }

/// See [`Fields`] for what the methods do.
impl Large<Fields> {
    #[inline]
    pub(super) fn contains(&self, field: &[u8]) -> bool {
        match self {
            Self::Whole(fields) => fields.contains(field),
            Self::Parted(parted) => parted.mark(field).is_some(),
        }
    }

    #[inline]
    pub(super) fn get(&self, field: &[u8]) -> Option<&[u8]> {
        match self {
            Self::Whole(fields) => fields.get(field),
            Self::Parted(parted) => parted.get(field).map(|(value, _)| value),
        }
    }

    pub(super) fn get_expiring(&self, field: &[u8]) -> Option<(&[u8], u64)> {
        match self {
            Self::Whole(fields) => fields.get_expiring(field),
            Self::Parted(parted) => parted.get(field),
        }
    }

    #[inline]
    pub(super) fn set(&mut self, field: &[u8], value: &[u8]) -> bool {
        self.set_expiring(field, value, 0)
    }

    #[inline]
    pub(super) fn set_expiring(&mut self, field: &[u8], value: &[u8], expire_at: u64) -> bool {
        match self {
            Self::Whole(fields) => fields.set_expiring(field, value, expire_at),
            Self::Parted(parted) => parted.set(field, Some((expire_at, value))).is_none(),
        }
    }

    pub(super) fn set_expiry(&mut self, field: &[u8], expire_at: u64) {
        match self {
            Self::Whole(fields) => fields.set_expiry(field, expire_at),
            Self::Parted(parted) => {
                if let Some(value) = parted.get(field).map(|(value, _)| value.to_vec()) {
                    parted.release();
                    parted.set(field, Some((expire_at, &value)));
                }
            }
        }
    }

    /// The earliest field expiry time, or 0 if no field has a TTL.
    #[inline]
    pub(super) fn first_expiry(&self) -> u64 {
        match self {
            Self::Whole(fields) => fields.deadlines().map_or(0, |deadlines| deadlines.first()),
            Self::Parted(parted) => parted.first_expiry(),
        }
    }

    /// Iterates over the fields with a TTL as (expiry time, field) pairs, earliest first.
    pub(super) fn expiring(&self) -> impl Iterator<Item = (u64, &[u8])> {
        match self {
            Self::Whole(fields) => {
                Left(fields.deadlines().into_iter().flat_map(|deadlines| deadlines.iter()))
            }
            Self::Parted(parted) => Right(parted.expiring()),
        }
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = (&[u8], &[u8], u64)> {
        match self {
            Self::Whole(fields) => Left(fields.entries()),
            Self::Parted(parted) => Right(parted.names(0..parted.len())),
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        match self {
            Self::Whole(fields) => Left(fields.iter()),
            Self::Parted(parted) => {
                Right(parted.names(0..parted.len()).map(|(field, value, _)| (field, value)))
            }
        }
    }

    #[inline]
    pub(super) fn remove(&mut self, field: &[u8]) -> bool {
        match self {
            Self::Whole(fields) => fields.remove(field),
            Self::Parted(parted) => parted.set(field, None).is_some(),
        }
    }

    pub(super) fn nth(&self, index: usize) -> Option<(&[u8], &[u8])> {
        match self {
            Self::Whole(fields) => fields.nth(index),
            Self::Parted(parted) => {
                parted.names(index..index + 1).next().map(|(field, value, _)| (field, value))
            }
        }
    }

    pub(super) fn take_nth(&mut self, index: usize) -> Option<Box<[u8]>> {
        match self {
            Self::Whole(fields) => fields.take_nth(index),
            Self::Parted(parted) => {
                let field: Box<[u8]> = parted.names(index..index + 1).next()?.0.into();
                parted.release();
                parted.set(&field, None).map(|_| field)
            }
        }
    }

    pub(super) fn scan(&self, cursor: u64, count: usize, mut show: impl FnMut(&[u8], &[u8])) -> u64 {
        match self {
            Self::Whole(fields) => fields.scan(cursor, count, show),
            Self::Parted(parted) => parted.scan(cursor, count, |field, value, _| show(field, value)),
        }
    }

    pub(super) fn set_tap(&mut self, tap: Tap, element: for<'a> fn(&'a [u8], &'a [u8], u64) -> Element<'a>) {
        match self {
            Self::Whole(fields) => fields.set_tap(tap, element),
            Self::Parted(parted) => parted.set_tap(tap),
        }
    }
}

/// See [`Scored`] for what the methods do.
impl Large<Scored> {
    #[inline]
    pub(super) fn score(&self, name: &[u8]) -> Option<f64> {
        match self {
            Self::Whole(scored) => scored.score(name),
            Self::Parted(parted) => parted.score(name),
        }
    }

    #[inline]
    pub(super) fn set(&mut self, name: &[u8], score: f64) -> Option<f64> {
        match self {
            Self::Whole(scored) => scored.set(name, score),
            Self::Parted(parted) => parted.set_score(name, Some(score)),
        }
    }

    #[inline]
    pub(super) fn remove(&mut self, name: &[u8]) -> Option<f64> {
        match self {
            Self::Whole(scored) => scored.remove(name),
            Self::Parted(parted) => parted.set_score(name, None),
        }
    }

    #[inline]
    pub(super) fn locate(&self, name: &[u8]) -> Option<(usize, f64)> {
        match self {
            Self::Whole(scored) => scored.locate(name),
            Self::Parted(parted) => parted.locate(name),
        }
    }

    pub(super) fn rank(&self, before: impl Fn(f64, &[u8]) -> bool) -> usize {
        match self {
            Self::Whole(scored) => scored.rank(before),
            Self::Parted(parted) => parted.rank(before),
        }
    }

    pub(super) fn rank_of_score(&self, before: impl Fn(f64) -> bool) -> usize {
        match self {
            Self::Whole(scored) => scored.rank_of_score(before),
            Self::Parted(parted) => parted.rank(|score, _| before(score)),
        }
    }

    pub(super) fn search<'a, T>(
        &'a self,
        scores: Range<f64>,
        test: impl Fn(f64) -> Option<T>,
        mut show: impl FnMut(T, Text<'a>) -> bool,
    ) {
        match self {
            Self::Whole(scored) => scored.search(scores, test, show),
            Self::Parted(parted) => {
                let from = parted.scored(parted.rank(|score, _| score < scores.start)..parted.len());
                let mut within = from.take_while(|(score, _)| *score < scores.end);
                within.all(|(score, name)| test(score).is_none_or(|found| show(found, Text::Bytes(name))));
            }
        }
    }

    pub(super) fn each(&self, range: Range<usize>, reverse: bool, show: impl FnMut(f64, &[u8])) {
        match self {
            Self::Whole(scored) => scored.each(range, reverse, show),
            Self::Parted(parted) => parted.each_scored(range, reverse, show),
        }
    }

    pub(super) fn range(&self, range: Range<usize>) -> impl DoubleEndedIterator<Item = (f64, Text<'_>)> {
        match self {
            Self::Whole(scored) => Left(scored.range(range)),
            Self::Parted(parted) => {
                Right(parted.scored(range).map(|(score, name)| (score, Text::Bytes(name))))
            }
        }
    }

    pub(super) fn scan(&self, cursor: u64, count: usize, show: impl FnMut(f64, &[u8])) -> u64 {
        match self {
            Self::Whole(scored) => scored.scan(cursor, count, show),
            Self::Parted(parted) => parted.scan_scores(cursor, count, show),
        }
    }

    pub(super) fn set_tap(&mut self, tap: Tap) {
        match self {
            Self::Whole(scored) => scored.set_tap(tap),
            Self::Parted(parted) => parted.set_tap(tap),
        }
    }
}
