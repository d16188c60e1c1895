//! A common interface to large hashes, sets and sorted sets, whether they are fully in memory or chunked.

use std::ops::Range;

use either::Either::{Left, Right};

use super::Text;
use super::chunked::Chunked;
use super::compaction::{Mover, Progress, Within};
use super::fields::Fields;
use super::scored::Scored;
use super::traversal::{Element, Reader, Tap};

/// A large collection, either fully in memory as a `T` or split into chunks.
#[derive(Clone, Debug)]
pub(super) enum Large<T> {
    Whole(T),
    Chunked(Box<Chunked>),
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
    pub(super) fn chunked(&self) -> Option<&Chunked> {
        if let Self::Chunked(chunked) = self { Some(chunked) } else { None }
    }

    pub(super) fn chunked_mut(&mut self) -> Option<&mut Chunked> {
        if let Self::Chunked(chunked) = self { Some(chunked) } else { None }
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
                    Self::Chunked(chunked) => chunked.len(),
                }
            }

            pub(super) fn tap(&self, reader: Reader) -> Option<&Tap> {
                match self {
                    Self::Whole(whole) => whole.tap(reader),
                    Self::Chunked(chunked) => chunked.tap(reader),
                }
            }

            pub(super) fn visit_more(&mut self, reader: Reader) -> bool {
                match self {
                    Self::Whole(whole) => whole.visit_more(reader),
                    Self::Chunked(chunked) => chunked.visit_more(reader),
                }
            }

            /// Memory usage in bytes. Excludes chunks, which are accounted for centrally.
            #[inline]
            pub(super) fn memory(&self) -> usize {
                self.whole().map_or(size_of::<Self>() + size_of::<Chunked>(), <$type>::memory)
            }

            #[cfg(test)]
            pub(super) fn recounted(&self) -> usize {
                self.whole().map_or(self.memory(), <$type>::recounted)
            }

            pub(super) fn compact(&mut self, at: &mut Within, mover: &mut Mover<'_>) -> Progress {
                match self {
                    Self::Whole(whole) => whole.compact(at, mover),
                    Self::Chunked(chunked) => {
                        chunked.forget_readers();
                        Progress::Continue(())
                    }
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
            Self::Chunked(chunked) => chunked.mark(field).is_some(),
        }
    }

    #[inline]
    pub(super) fn get(&self, field: &[u8]) -> Option<&[u8]> {
        match self {
            Self::Whole(fields) => fields.get(field),
            Self::Chunked(chunked) => chunked.get(field).map(|(value, _)| value),
        }
    }

    pub(super) fn get_expiring(&self, field: &[u8]) -> Option<(&[u8], u64)> {
        match self {
            Self::Whole(fields) => fields.get_expiring(field),
            Self::Chunked(chunked) => chunked.get(field),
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
            Self::Chunked(chunked) => chunked.set(field, Some((expire_at, value))).is_none(),
        }
    }

    pub(super) fn set_long(&mut self, field: Vec<u8>, value: Vec<u8>, expire_at: u64) {
        match self {
            Self::Whole(fields) => fields.set_long(field, value, expire_at),
            Self::Chunked(_) => _ = self.set_expiring(&field, &value, expire_at),
        }
    }

    pub(super) fn set_expiry(&mut self, field: &[u8], expire_at: u64) {
        match self {
            Self::Whole(fields) => fields.set_expiry(field, expire_at),
            Self::Chunked(chunked) => {
                if let Some(value) = chunked.get(field).map(|(value, _)| value.to_vec()) {
                    chunked.release();
                    chunked.set(field, Some((expire_at, &value)));
                }
            }
        }
    }

    /// The earliest field expiry time, or 0 if no field has a TTL.
    #[inline]
    pub(super) fn first_expiry(&self) -> u64 {
        match self {
            Self::Whole(fields) => fields.deadlines().map_or(0, |deadlines| deadlines.first()),
            Self::Chunked(chunked) => chunked.first_expiry(),
        }
    }

    /// Iterates over the fields with a TTL as (expiry time, field) pairs, earliest first.
    pub(super) fn expiring(&self) -> impl Iterator<Item = (u64, &[u8])> {
        match self {
            Self::Whole(fields) => {
                Left(fields.deadlines().into_iter().flat_map(|deadlines| deadlines.iter()))
            }
            Self::Chunked(chunked) => Right(chunked.expiring()),
        }
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = (&[u8], &[u8], u64)> {
        match self {
            Self::Whole(fields) => Left(fields.entries()),
            Self::Chunked(chunked) => Right(chunked.names(0..chunked.len())),
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        match self {
            Self::Whole(fields) => Left(fields.iter()),
            Self::Chunked(chunked) => {
                Right(chunked.names(0..chunked.len()).map(|(field, value, _)| (field, value)))
            }
        }
    }

    #[inline]
    pub(super) fn remove(&mut self, field: &[u8]) -> bool {
        match self {
            Self::Whole(fields) => fields.remove(field),
            Self::Chunked(chunked) => chunked.set(field, None).is_some(),
        }
    }

    pub(super) fn nth(&self, index: usize) -> Option<(&[u8], &[u8])> {
        match self {
            Self::Whole(fields) => fields.nth(index),
            Self::Chunked(chunked) => {
                chunked.names(index..index + 1).next().map(|(field, value, _)| (field, value))
            }
        }
    }

    pub(super) fn take_nth(&mut self, index: usize) -> Option<Box<[u8]>> {
        match self {
            Self::Whole(fields) => fields.take_nth(index),
            Self::Chunked(chunked) => {
                let field: Box<[u8]> = chunked.names(index..index + 1).next()?.0.into();
                chunked.release();
                chunked.set(&field, None).map(|_| field)
            }
        }
    }

    pub(super) fn scan(&self, cursor: u64, count: usize, mut visit: impl FnMut(&[u8], &[u8])) -> u64 {
        match self {
            Self::Whole(fields) => fields.scan(cursor, count, visit),
            Self::Chunked(chunked) => chunked.scan(cursor, count, |field, value, _| visit(field, value)),
        }
    }

    pub(super) fn set_tap(&mut self, tap: Tap, element: for<'a> fn(&'a [u8], &'a [u8], u64) -> Element<'a>) {
        match self {
            Self::Whole(fields) => fields.set_tap(tap, element),
            Self::Chunked(chunked) => chunked.set_tap(tap),
        }
    }
}

/// See [`Scored`] for what the methods do.
impl Large<Scored> {
    #[inline]
    pub(super) fn score(&self, name: &[u8]) -> Option<f64> {
        match self {
            Self::Whole(scored) => scored.score(name),
            Self::Chunked(chunked) => chunked.score(name),
        }
    }

    #[inline]
    pub(super) fn set(&mut self, name: &[u8], score: f64) -> Option<f64> {
        match self {
            Self::Whole(scored) => scored.set(name, score),
            Self::Chunked(chunked) => chunked.set_score(name, Some(score)),
        }
    }

    #[inline]
    pub(super) fn remove(&mut self, name: &[u8]) -> Option<f64> {
        match self {
            Self::Whole(scored) => scored.remove(name),
            Self::Chunked(chunked) => chunked.set_score(name, None),
        }
    }

    #[inline]
    pub(super) fn locate(&self, name: &[u8]) -> Option<(usize, f64)> {
        match self {
            Self::Whole(scored) => scored.locate(name),
            Self::Chunked(chunked) => chunked.locate(name),
        }
    }

    pub(super) fn rank(&self, before: impl Fn(f64, &[u8]) -> bool) -> usize {
        match self {
            Self::Whole(scored) => scored.rank(before),
            Self::Chunked(chunked) => chunked.rank(before),
        }
    }

    pub(super) fn rank_of_score(&self, before: impl Fn(f64) -> bool) -> usize {
        match self {
            Self::Whole(scored) => scored.rank_of_score(before),
            Self::Chunked(chunked) => chunked.rank(|score, _| before(score)),
        }
    }

    pub(super) fn search<'a, T>(
        &'a self,
        scores: Range<f64>,
        test: impl Fn(f64) -> Option<T>,
        mut visit: impl FnMut(T, Text<'a>) -> bool,
    ) {
        match self {
            Self::Whole(scored) => scored.search(scores, test, visit),
            Self::Chunked(chunked) => {
                let from = chunked.scored(chunked.rank(|score, _| score < scores.start)..chunked.len());
                let mut within = from.take_while(|(score, _)| *score < scores.end);
                within.all(|(score, name)| test(score).is_none_or(|found| visit(found, Text::Bytes(name))));
            }
        }
    }

    pub(super) fn each(&self, range: Range<usize>, reverse: bool, visit: impl FnMut(f64, &[u8])) {
        match self {
            Self::Whole(scored) => scored.each(range, reverse, visit),
            Self::Chunked(chunked) => chunked.each_scored(range, reverse, visit),
        }
    }

    pub(super) fn range(&self, range: Range<usize>) -> impl DoubleEndedIterator<Item = (f64, Text<'_>)> {
        match self {
            Self::Whole(scored) => Left(scored.range(range)),
            Self::Chunked(chunked) => {
                Right(chunked.scored(range).map(|(score, name)| (score, Text::Bytes(name))))
            }
        }
    }

    pub(super) fn scan(&self, cursor: u64, count: usize, visit: impl FnMut(f64, &[u8])) -> u64 {
        match self {
            Self::Whole(scored) => scored.scan(cursor, count, visit),
            Self::Chunked(chunked) => chunked.scan_scores(cursor, count, visit),
        }
    }

    pub(super) fn set_tap(&mut self, tap: Tap) {
        match self {
            Self::Whole(scored) => scored.set_tap(tap),
            Self::Chunked(chunked) => chunked.set_tap(tap),
        }
    }
}
