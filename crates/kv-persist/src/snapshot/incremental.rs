//! Large in-memory values, which a snapshot serialises a part at a time.

use std::sync::{Arc, Mutex};

use kv_data::keyspace::{Keyspace, ResidentEntry};
use kv_data::rdb::{Piece, PieceSink, RdbWriter};
use kv_data::value::stream::StreamId;
use kv_data::value::{Element, ElementCursor, ReadMode, Stream, Tap};

use crate::snapshot::queue::{Buffers, Queue, SharedQueue};
use crate::snapshot::{Aborted, Output, PIECE, lock};

/// How many bytes of a collection or stream are serialised at a time.
const PART: usize = 8 * 1024;

/// How many blocks of a module value are checked to estimate its retained memory.
const SAMPLES: usize = 64;

/// A value that is serialised incrementally.
#[derive(Debug)]
pub(super) struct IncrementalValue {
    pub(super) head: RdbWriter,
    /// The value's memory usage when the snapshot reached it.
    pub(super) size: usize,
    rest: Rest,
}

/// The part of the value that is still to be serialised.
#[derive(Debug)]
enum Rest {
    /// The elements that the cursor has emitted are in `queue`, followed by `latest`.
    Elements {
        cursor: ElementCursor,
        queue: SharedQueue,
        latest: Arc<Mutex<Piece>>,
    },
    Bytes {
        bytes: Arc<Vec<u8>>,
        done: usize,
    },
    Queued(SharedQueue),
    /// The blocks up to `checked`, which take `unshared` bytes, exist only in this copy.
    Stream {
        stream: Stream,
        done: Option<StreamId>,
        checked: Option<StreamId>,
        unshared: usize,
    },
    Blocks(std::vec::IntoIter<Arc<Vec<u8>>>),
}

impl IncrementalValue {
    /// Returns the value and any tap to install in it, or `None` if the value must be serialised at once.
    pub(super) fn of(
        writer: &RdbWriter,
        (db, number): (usize, usize),
        entry: &ResidentEntry<'_>,
        mode: ReadMode,
        buffers: &Arc<Mutex<Buffers>>,
    ) -> Option<(Self, Option<Tap>)> {
        let (rest, tap) = match mode {
            ReadMode::Whole => return None,
            ReadMode::Elements => {
                let (queue, layout) = (Queue::shared(buffers), writer.layout_for(entry.value));
                let latest = Arc::new(Mutex::new(Piece::with_sink(queue.clone())));
                let piece = Arc::downgrade(&latest); // the tap can outlive the snapshot
                let sink = Box::new(move |elements: &mut dyn Iterator<Item = Element<'_>>| {
                    let Some(piece) = piece.upgrade() else { return };
                    let mut piece = lock(&piece);
                    elements.for_each(|element| layout.write(&mut piece, element));
                    if piece.len() >= PART {
                        piece.flush();
                    }
                });
                let (cursor, tap) = ElementCursor::new(db, entry.key, entry.value.elements(), sink);
                (Rest::Elements { cursor, queue, latest }, Some(tap))
            }
            ReadMode::Bytes(bytes) => (Rest::Bytes { bytes, done: 0 }, None),
            ReadMode::Module(value) => (Rest::Blocks(value.rdb_blocks().into_iter()), None),
            ReadMode::Stream(stream) => {
                (Rest::Stream { stream, done: None, checked: None, unshared: 0 }, None)
            }
        };
        Some((Self { head: writer.header_for(number, entry), size: entry.value.memory(), rest }, tap))
    }

    pub(super) fn cursor(&self) -> Option<&ElementCursor> {
        if let Rest::Elements { cursor, .. } = &self.rest { Some(cursor) } else { None }
    }

    /// Memory that the keyspace no longer uses, and that is freed once the value has been serialised.
    pub(super) fn retained(&mut self) -> usize {
        let if_unshared = |bytes: &Arc<Vec<u8>>| if Arc::strong_count(bytes) == 1 { bytes.len() } else { 0 };
        match &mut self.rest {
            Rest::Elements { cursor, .. } => cursor.retained(),
            Rest::Bytes { bytes, .. } => if_unshared(bytes),
            Rest::Queued(_) => 0,
            Rest::Stream { stream, checked, unshared, .. } => {
                *unshared += stream.newly_unshared(checked);
                *unshared
            }
            Rest::Blocks(blocks) => {
                let stride = blocks.len() / SAMPLES + 1;
                blocks.as_slice().iter().step_by(stride).map(if_unshared).sum::<usize>() * stride
            }
        }
    }

    /// If this value is `string`, queues the rest of it, so that it can be modified without being copied in memory.
    pub(super) fn release_string(&mut self, string: &[u8], buffers: &Arc<Mutex<Buffers>>) {
        if let Rest::Bytes { bytes, done } = &self.rest
            && std::ptr::eq(bytes.as_slice(), string)
            && lock(buffers).has_disk_for(string.len())
        {
            let queue = Queue::shared(buffers);
            for part in string.get(*done..).unwrap_or_default().chunks(PIECE) {
                lock(&queue).push(Piece::from_bytes(part.to_vec()));
            }
            self.rest = Rest::Queued(queue);
        }
    }

    /// Writes a part. Returns whether it was the last one.
    pub(super) fn step(&mut self, keyspace: &mut Keyspace, output: &mut Output) -> Result<bool, Aborted> {
        match &mut self.rest {
            Rest::Elements { cursor, queue, latest } => {
                let left = cursor.left();
                if !keyspace.advance_cursor(cursor) && left > 0 {
                    return Err(Aborted::Lost);
                }
                if left == 0 {
                    lock(latest).flush();
                }
                output.take_from(queue, usize::MAX);
                Ok(left == 0)
            }
            Rest::Bytes { bytes, done } => {
                let rest = bytes.get(*done..).unwrap_or_default();
                let part = rest.get(..PIECE).unwrap_or(rest);
                output.writer.text(part);
                *done += part.len();
                Ok(part.len() == rest.len())
            }
            Rest::Queued(queue) => {
                output.take_from(queue, PIECE);
                Ok(lock(queue).len() == 0)
            }
            Rest::Blocks(blocks) => {
                blocks.next().into_iter().for_each(|block| output.writer.text(&block));
                Ok(blocks.len() == 0)
            }
            Rest::Stream { stream, done, .. } => {
                *done = output.writer.stream_part(stream, *done, PART);
                if done.is_none() {
                    // This may be the last copy of the stream, if the key was removed.
                    keyspace.free_lazily(std::mem::take(stream).into());
                }
                Ok(done.is_none())
            }
        }
    }
}
