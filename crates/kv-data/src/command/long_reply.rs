//! Streams long replies. Such a reply may not fit in memory, so it is generated as the client reads it, from a snapshot
//! of the data that the command saw.

mod collections;
mod entries;
mod strings;
mod writer;

use std::panic::{RefUnwindSafe, UnwindSafe};

pub(super) use collections::{Elements, Form};
use entries::Entries;
use strings::Strings;
use writer::{Position, Writer};

use super::CommandError;
use crate::keyspace::Keyspace;
use crate::resp::{Budget, Reply, Shortfall};
use crate::value::chunked::Excerpt;
use crate::value::{Collection, Snapshot, Step, Stream, Unreadable};

/// Why a streamed reply cannot be completed.
#[derive(Debug, thiserror::Error)]
#[doc(hidden)]
pub enum Interrupted {
    /// Data on disk is damaged.
    #[error(transparent)]
    Unreadable(#[from] Unreadable),
    /// There is no memory to keep data that has changed, or to read an element from disk.
    #[error(transparent)]
    Memory(#[from] Shortfall),
}

impl From<Interrupted> for CommandError {
    fn from(error: Interrupted) -> Self {
        match error {
            Interrupted::Unreadable(error) => error.into(),
            Interrupted::Memory(error) => error.into(),
        }
    }
}

#[derive(Debug)]
enum Source {
    Chunks(Box<Excerpt>, Form),
    Memory(Box<dyn Snapshot>, Form),
    Entries(Box<Entries>),
    Strings(Strings),
}

/// The part of a reply that has not been written yet. Holds a snapshot of the data from when the command ran.
#[derive(Debug)]
pub struct LongReply {
    key: Box<[u8]>,
    source: Source,
    written: Position,
    size: usize,
    budget: Budget,
}

// Only trait objects prevent the compiler from inferring these. The state behind them is protected by mutexes.
impl UnwindSafe for LongReply {}
impl RefUnwindSafe for LongReply {}

/// Checks that a disk record of `bytes` fits in memory. Small records are covered by the node's reserve.
fn check_read(budget: Budget, bytes: usize) -> Result<(), Shortfall> {
    const SMALL: usize = 64 << 10;
    if bytes > SMALL { budget(bytes, 0) } else { Ok(()) }
}

impl LongReply {
    fn new(key: &[u8], source: Source, size: usize, budget: Option<Budget>) -> Self {
        let budget = budget.unwrap_or(|_, _| Ok(()));
        Self { key: key.into(), source, written: Position::default(), size, budget }
    }

    /// Appends a few kilobytes to the reply. A reply from a collection in memory needs the keyspace.
    #[doc(hidden)]
    pub fn advance(
        &mut self,
        keyspace: Option<&Keyspace>,
        reply: &mut Reply<'_>,
    ) -> Result<Step, Interrupted> {
        let out = &mut Writer::new(reply, &mut self.written);
        let more = match &mut self.source {
            Source::Chunks(excerpt, form) => {
                check_read(self.budget, excerpt.next_read())?;
                let more = excerpt.read(|element| form.write(out, element));
                more.map_err(|cause| Unreadable::new(&self.key, cause))?
            }
            Source::Memory(snapshot, form) => {
                let find =
                    |key: &[u8]| keyspace.map(|keyspace| keyspace.values_named(key)).unwrap_or_default();
                return Ok(snapshot.read(&find, &mut |element| form.write(out, element))?);
            }
            Source::Entries(entries) => entries.write(&self.key, self.budget, out)?,
            Source::Strings(strings) => strings.write(self.budget, out)?,
        };
        Ok(if more { Step::More } else { Step::Done })
    }

    /// Appends a few kilobytes to the reply. Returns whether more may follow.
    ///
    /// # Errors
    /// If a chunk cannot be read, in which case the reply cannot be completed.
    pub fn step(&mut self, reply: &mut Reply<'_>) -> Result<bool, Unreadable> {
        match self.advance(None, reply) {
            Ok(step) => Ok(step == Step::More),
            Err(Interrupted::Unreadable(error)) => Err(error),
            Err(error) => Err(Unreadable::new(&self.key, error)),
        }
    }

    /// Appends all remaining elements.
    ///
    /// # Errors
    /// See [`LongReply::step`].
    pub fn finish(mut self, reply: &mut Reply<'_>) -> Result<(), Unreadable> {
        while !reply.is_full() && self.step(reply)? {}
        Ok(())
    }

    /// The estimated bytes of the deferred part of the reply.
    #[doc(hidden)]
    #[must_use]
    pub fn size(&self) -> usize {
        self.size
    }

    /// Whether the output so far ends with a complete element, so that an error may follow.
    #[doc(hidden)]
    #[must_use]
    pub fn is_between_elements(&self) -> bool {
        let is_counting = matches!(&self.source, Source::Entries(entries) if entries.counting.is_some());
        self.written == Position::default() && !is_counting
    }

    /// The bytes needed to track the reply's progress, regardless of any writes.
    #[doc(hidden)]
    #[must_use]
    pub fn memory(&self) -> usize {
        match &self.source {
            Source::Chunks(..) | Source::Memory(..) => 0,
            Source::Entries(entries) => entries.snapshot.memory(),
            Source::Strings(strings) => strings.memory,
        }
    }

    /// The bytes of data that are in memory only for this reply. May take time proportional to the reply's length.
    #[doc(hidden)]
    #[must_use]
    pub fn retained(&self, keyspace: &Keyspace) -> usize {
        match &self.source {
            Source::Chunks(excerpt, _) => excerpt.retained(),
            Source::Memory(snapshot, _) => snapshot.retained(),
            Source::Entries(entries) => {
                let live: Vec<_> =
                    keyspace.values_named(&self.key).into_iter().filter_map(Stream::of_ref).collect();
                entries.snapshot.retained(&live)
            }
            Source::Strings(strings) => strings.retained(),
        }
    }

    /// Whether the reply prevents disk space from being reclaimed.
    #[doc(hidden)]
    #[must_use]
    pub fn uses_disk(&self) -> bool {
        match &self.source {
            Source::Chunks(..) => true,
            Source::Memory(..) => false,
            Source::Entries(entries) => entries.snapshot.uses_disk(),
            Source::Strings(strings) => strings.pin.is_some(),
        }
    }
}
