//! Sends a point-in-time view of a large value in parts, followed by the changes made since.

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::CHUNK;
use super::entries::{Elements, is_indivisible, push_expiry, push_removal};
use super::queue::Queue;
use super::streams::StreamCursor;
use crate::keyspace::tier::Unreadable;
use crate::keyspace::{At, Keyspace};
use crate::resp::{Shortfall, encode};
use crate::value::{Element, ElementCursor, MigrationChunks, ReadMode, Stream};

/// A lookup context that also finds expired keys. They are migrated too, because otherwise neither node might
/// ever emit their expiry notification.
pub fn any_time(db: usize) -> At {
    At { db, now: 0 }
}

/// A value becomes urgent once more than this many bytes of changes are queued behind it.
const MANY_CHANGES: usize = 16 * 1024 * 1024;

/// A value that is being sent.
#[derive(Debug)]
pub struct Large {
    db: usize,
    key: Box<[u8]>,
    expire_at: u64,
    /// `None` when only changes are left.
    rest: Option<Rest>,
    changes: Queue,
}

/// The result of a step.
#[derive(Debug, PartialEq, Eq)]
pub enum Sent {
    /// There is more to send.
    Part,
    /// The target has the current value.
    All,
    /// The value was removed or replaced, so the key must be sent again.
    Lost,
    /// Part of the value cannot be read from disk, so the migration must fail.
    Unreadable(Unreadable),
}

/// The part of a value that is still to be sent.
#[derive(Debug)]
enum Rest {
    Elements { shown: Arc<Mutex<Shown>>, part: ElementCursor },
    Bytes { bytes: Arc<Vec<u8>>, done: usize },
    Stream { stream: Stream, cursor: StreamCursor },
    Module(Box<dyn MigrationChunks>),
}

/// Elements that the collection has emitted for sending. A write emits all the elements that it modifies,
/// however many there are.
#[derive(Debug)]
struct Shown {
    elements: Elements<Box<[u8]>>,
    commands: Queue,
    check: MemoryCheck,
    /// The size of `commands` at the last check.
    checked: usize,
    /// Set if elements were dropped for lack of memory.
    shortfall: Option<Shortfall>,
}

impl Shown {
    fn add(&mut self, element: Element<'_>) {
        let bytes = match element {
            Element::One(text) | Element::Scored(text, _) => text.len(),
            Element::Pair(field, value) | Element::Expiring(field, value, _) => field.len() + value.len(),
        };
        if self.shortfall.is_none() && (bytes > CHUNK || self.commands.memory() > self.checked + 16 * CHUNK) {
            self.checked = self.commands.memory();
            self.shortfall = (self.check)(bytes.max(16 * CHUNK), self.checked).err();
        }
        if self.shortfall.is_none() {
            self.commands.push(|out| self.elements.add(out, element));
        }
    }
}

/// Checks that more bytes can be allocated, in addition to those already held.
type MemoryCheck = fn(usize, usize) -> Result<(), Shortfall>;

impl Large {
    /// Starts sending a key in parts. Returns `None` without appending anything if the key should be sent
    /// whole.
    pub fn begin(keyspace: &mut Keyspace, db: usize, key: &[u8], out: &mut Vec<u8>) -> Option<Self> {
        let entry =
            keyspace.peek_entry(any_time(db), key)?.resident().filter(|entry| !is_indivisible(entry))?;
        let expire_at = entry.expire_at;
        let rest = match keyspace.read_mode(db, key) {
            ReadMode::Whole => return None,
            ReadMode::Module(value) => Rest::Module(value.migration_chunks(key, CHUNK)?),
            ReadMode::Bytes(bytes) => Rest::Bytes { bytes, done: 0 },
            ReadMode::Stream(stream) => Rest::Stream { stream, cursor: StreamCursor::default() },
            ReadMode::Elements => {
                let elements = Elements::new(key.into(), entry.value);
                let shown = Arc::new(Mutex::new(Shown {
                    elements,
                    commands: Queue::default(),
                    check: |_, _| Ok(()),
                    checked: 0,
                    shortfall: None,
                }));
                let sink = Arc::clone(&shown);
                let sink = Box::new(move |all: &mut dyn Iterator<Item = Element<'_>>| {
                    let mut shown = lock(&sink);
                    all.for_each(|element| shown.add(element));
                });
                Rest::Elements { shown, part: keyspace.migration_cursor(db, key, sink)? }
            }
        };
        push_removal(out, key);
        Some(Self { db, key: key.into(), expire_at, rest: Some(rest), changes: Queue::default() })
    }

    /// Lets queued commands overflow to files in `directory`. The value is [`Sent::Lost`] if `check` rejects the
    /// memory for its elements.
    #[must_use]
    pub fn bounded(mut self, directory: &Path, check: MemoryCheck) -> Self {
        self.changes.directory = Some(directory.into());
        if let Some(Rest::Elements { shown, .. }) = &self.rest {
            let shown = &mut *lock(shown);
            (shown.commands.directory, shown.check) = (Some(directory.into()), check);
        }
        self
    }

    /// The memory that was lacking, if that is why the value was lost.
    pub fn shortfall(&self) -> Option<Shortfall> {
        if let Some(Rest::Elements { shown, .. }) = &self.rest { lock(shown).shortfall } else { None }
    }

    pub fn db(&self) -> usize {
        self.db
    }

    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// Queues a change that affects only this key until the value has been sent.
    pub fn keep(&mut self, args: &[&[u8]]) {
        self.changes.push(|out| encode(out, args));
    }

    /// Memory used by the queued changes, in bytes.
    pub fn kept(&self) -> usize {
        self.changes.memory()
    }

    /// Memory used by the elements waiting to be sent. A write adds the elements that it modifies or
    /// removes.
    pub fn copied(&self) -> usize {
        match &self.rest {
            Some(Rest::Elements { shown, .. }) => lock(shown).commands.memory(),
            _ => 0,
        }
    }

    /// Whether delaying the next steps would let changes pile up.
    pub fn is_urgent(&self) -> bool {
        self.rest.is_none() || self.changes.len() > MANY_CHANGES
    }

    /// Appends the next commands.
    pub fn step(&mut self, keyspace: &mut Keyspace, out: &mut Vec<u8>) -> Sent {
        let Some(rest) = &mut self.rest else {
            return match self.changes.pop(out) {
                Ok(true) => Sent::All,
                Ok(false) => Sent::Part,
                Err(cause) => Sent::Unreadable(Unreadable::new(&self.key, cause)),
            };
        };
        match rest.step(keyspace, &self.key, out) {
            Sent::All => {
                push_expiry(out, &self.key, self.expire_at);
                self.release(keyspace);
                Sent::Part
            }
            other => other,
        }
    }

    /// Frees this copy of the value in the background. If the key was deleted, it is the last copy.
    pub fn release(&mut self, keyspace: &mut Keyspace) {
        match self.rest.take() {
            Some(Rest::Stream { stream, .. }) => keyspace.free_lazily(stream.into()),
            Some(Rest::Module(chunks)) => keyspace.free_lazily(chunks.into_copy()),
            _ => {}
        }
    }
}

impl Rest {
    fn step(&mut self, keyspace: &mut Keyspace, key: &[u8], out: &mut Vec<u8>) -> Sent {
        let is_last = match self {
            Self::Elements { shown, part } => {
                if lock(shown).shortfall.is_some() {
                    return Sent::Lost;
                }
                let is_drained = match lock(shown).commands.pop(out) {
                    Ok(is_drained) => is_drained,
                    Err(cause) => return Sent::Unreadable(Unreadable::new(key, cause)),
                };
                let left = part.left();
                if is_drained && left == 0 {
                    lock(shown).elements.end(out);
                } else if is_drained && !keyspace.advance_cursor(part) {
                    return part.failure().map_or(Sent::Lost, Sent::Unreadable);
                }
                is_drained && left == 0
            }
            Self::Bytes { bytes, done } => {
                let rest = bytes.get(*done..).unwrap_or_default();
                let part = rest.get(..string_part(bytes.len())).unwrap_or(rest);
                encode(out, &[b"APPEND", key, part]);
                *done += part.len();
                part.len() == rest.len()
            }
            Self::Stream { stream, cursor } => {
                match stream.read_checked(key, |stream| cursor.step(out, key, stream)) {
                    Ok(is_last) => is_last,
                    Err(error) => return Sent::Unreadable(error),
                }
            }
            Self::Module(chunks) => !chunks.send_next(&mut |command| encode(out, command)),
        };
        if is_last { Sent::All } else { Sent::Part }
    }
}

/// Part size for a string of `len` bytes. The target doubles a string's capacity as it grows, and this size
/// leaves almost none of it unused.
#[doc(hidden)]
#[must_use]
pub fn string_part(len: usize) -> usize {
    len.div_ceil(len.div_ceil(CHUNK).next_power_of_two())
}

/// Only the data thread takes this lock. It exists so that a keyspace can be sent to another thread.
fn lock(shown: &Mutex<Shown>) -> MutexGuard<'_, Shown> {
    shown.lock().unwrap_or_else(PoisonError::into_inner)
}
