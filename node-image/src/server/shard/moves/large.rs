//! Sends a large value in parts, as it was at one moment. The changes since then follow it.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::entries::{Elements, PART, is_indivisible, push_expiry, push_removal};
use super::streams::StreamCursor;
use crate::keyspace::tier::Unreadable;
use crate::keyspace::value::{Bloom, Element, Part, Stream};
use crate::keyspace::{At, Keyspace, Showing};
use crate::persist::rdb::bloom_header;
use crate::resp::encode;

/// Finds keys that have expired, too. They are sent, because otherwise neither node might ever announce their end.
pub(super) fn any_time(db: usize) -> At {
    At { db, now: 0 }
}

/// A Bloom filter up to this size is sent whole, by a command that replicas with valkey-bloom know, too.
const WHOLE_FILTER: usize = 1024 * 1024;

/// If more bytes of changes than this wait for a value, it is hurried.
const MANY_CHANGES: usize = 16 * 1024 * 1024;

/// A value that is being sent.
#[derive(Debug)]
pub(super) struct Large {
    db: usize,
    key: Box<[u8]>,
    expire_at: u64,
    /// `None` when only changes are left.
    rest: Option<Rest>,
    changes: Queue,
}

/// The result of a step.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Sent {
    /// More is to come.
    Part,
    /// The target has the present value.
    All,
    /// The value was removed or replaced, so the key must be sent again.
    Lost,
    /// A part of the value cannot be read from the disk. The move must fail.
    Unreadable(Unreadable),
}

/// The part of a value that is still to be sent.
#[derive(Debug)]
enum Rest {
    Elements { shown: Arc<Mutex<Shown>>, part: Part },
    Bytes { bytes: Arc<Vec<u8>>, done: usize },
    Stream { stream: Stream, cursor: StreamCursor },
    Bloom { bloom: Bloom, done: usize },
}

/// The elements that a collection has shown. A write shows those that it changes, however many they are.
#[derive(Debug)]
struct Shown {
    elements: Elements<Box<[u8]>>,
    commands: Queue,
}

/// Whole commands that wait to be sent, in pieces of about [`PART`] bytes.
#[derive(Debug, Default)]
struct Queue {
    pieces: VecDeque<Vec<u8>>,
    bytes: usize,
}

impl Queue {
    fn push(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        if self.pieces.back().is_none_or(|last| last.len() >= PART) {
            self.pieces.back_mut().into_iter().for_each(Vec::shrink_to_fit);
            self.pieces.push_back(Vec::new());
        }
        if let Some(last) = self.pieces.back_mut() {
            let before = last.len();
            write(last);
            self.bytes += last.len() - before;
        }
    }

    /// Appends the first piece. Returns whether the queue is empty now.
    fn pop(&mut self, out: &mut Vec<u8>) -> bool {
        let piece = self.pieces.pop_front().unwrap_or_default();
        self.bytes -= piece.len();
        out.extend_from_slice(&piece);
        self.bytes == 0
    }
}

impl Large {
    /// Begins to send a key. Returns `None`, and appends nothing, if the key is to be sent whole.
    pub(super) fn begin(keyspace: &mut Keyspace, db: usize, key: &[u8], out: &mut Vec<u8>) -> Option<Self> {
        let entry = keyspace.peek(any_time(db), key).filter(|entry| !is_indivisible(entry))?;
        let expire_at = entry.expire_at;
        let rest = match keyspace.showing(db, key) {
            Showing::Whole => return None,
            Showing::Bloom(bloom) if bloom.memory() <= WHOLE_FILTER => return None,
            Showing::Bloom(bloom) => Rest::Bloom { bloom, done: 0 },
            Showing::Bytes(bytes) => Rest::Bytes { bytes, done: 0 },
            Showing::Stream(stream) => Rest::Stream { stream, cursor: StreamCursor::default() },
            Showing::Elements => {
                let elements = Elements::new(key.into(), entry.value);
                let shown = Arc::new(Mutex::new(Shown { elements, commands: Queue::default() }));
                let sink = Arc::clone(&shown);
                let sink = Box::new(move |all: &mut dyn Iterator<Item = Element<'_>>| {
                    let Shown { elements, commands } = &mut *lock(&sink);
                    all.for_each(|element| commands.push(|out| elements.add(out, element)));
                });
                Rest::Elements { shown, part: keyspace.show_to_move(db, key, sink)? }
            }
        };
        push_removal(out, key);
        Some(Self { db, key: key.into(), expire_at, rest: Some(rest), changes: Queue::default() })
    }

    pub(super) fn db(&self) -> usize {
        self.db
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.key
    }

    /// Keeps a change to this key alone until the value was sent.
    pub(super) fn keep(&mut self, args: &[&[u8]]) {
        self.changes.push(|out| encode(out, args));
    }

    /// The bytes of the changes that were kept.
    pub(super) fn kept(&self) -> usize {
        self.changes.bytes
    }

    /// The bytes of the elements that wait to be sent. A write adds those that it changes or removes.
    pub(super) fn copied(&self) -> usize {
        match &self.rest {
            Some(Rest::Elements { shown, .. }) => lock(shown).commands.bytes,
            _ => 0,
        }
    }

    /// Whether changes would pile up if the next steps waited.
    pub(super) fn is_urgent(&self) -> bool {
        self.rest.is_none() || self.kept() > MANY_CHANGES
    }

    /// Appends the next commands.
    pub(super) fn step(&mut self, keyspace: &mut Keyspace, out: &mut Vec<u8>) -> Sent {
        let Some(rest) = &mut self.rest else {
            return if self.changes.pop(out) { Sent::All } else { Sent::Part };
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

    /// Frees the copy of the value on another thread. It is the last one if the key was removed.
    pub(super) fn release(&mut self, keyspace: &mut Keyspace) {
        match self.rest.take() {
            Some(Rest::Stream { stream, .. }) => keyspace.release(stream.into()),
            Some(Rest::Bloom { bloom, .. }) => keyspace.release(bloom.into()),
            _ => {}
        }
    }
}

impl Rest {
    fn step(&mut self, keyspace: &mut Keyspace, key: &[u8], out: &mut Vec<u8>) -> Sent {
        let is_last = match self {
            Self::Elements { shown, part } => {
                let is_drained = lock(shown).commands.pop(out);
                let left = part.left();
                if is_drained && left == 0 {
                    lock(shown).elements.end(out);
                } else if is_drained && !keyspace.show_more(part) {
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
            Self::Bloom { bloom, done } => {
                if *done == 0 {
                    encode(out, &[b"BF.LOADCHUNK", key, b"1", &bloom_header(bloom)]);
                }
                let Some(bits) = bloom.read(*done, PART) else { return Sent::All };
                *done += bits.len();
                encode(out, &[b"BF.LOADCHUNK", key, itoa::Buffer::new().format(*done + 1).as_bytes(), &bits]);
                false
            }
        };
        if is_last { Sent::All } else { Sent::Part }
    }
}

/// The size of the parts of a string of `len` bytes. The target doubles the room of a string that grows, and with such
/// parts hardly any of it is left over.
fn string_part(len: usize) -> usize {
    len.div_ceil(len.div_ceil(PART).next_power_of_two())
}

/// Only the data thread uses it. The lock is there so that a keyspace can be handed to another thread.
fn lock(shown: &Mutex<Shown>) -> MutexGuard<'_, Shown> {
    shown.lock().unwrap_or_else(PoisonError::into_inner)
}
