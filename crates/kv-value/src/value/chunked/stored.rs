//! The representation of a chunked collection in an AOF base file. Disk records are stored by reference, and
//! only unflushed changes are written out.

use std::sync::Arc;

use kv_disk::Locator;

use super::block::{self, Key};
use super::leaf::{Filter, Leaf};
use super::tree::{Fence, To};
use super::{ChunkTable, Chunked, Type};
use crate::value::stream::Marks;
use crate::value::{Stream, Value};

/// The in-memory state of a chunk, excluding its cached record.
#[derive(Clone, Copy, Debug)]
pub struct StoredChunk<'a> {
    /// Whether the chunk belongs to the secondary tree.
    pub is_marked: bool,
    pub fence: Key<'a>,
    pub count: u32,
    pub bytes: usize,
    pub filter: Filter,
    pub record: Option<Locator>,
    pub changes: &'a [u8],
}

impl Chunked {
    /// Returns the collection's type number and its earliest field expiry time.
    pub fn head(&self) -> (u8, u64) {
        (self.of as u8, self.first_expiry)
    }

    /// Visits the chunk at `position`, which runs through the main tree and then the secondary tree. Returns
    /// the position of the next chunk, or `None` if `position` is past the end.
    pub fn stored_chunk(&self, position: usize, visit: impl FnOnce(StoredChunk<'_>)) -> Option<usize> {
        let is_marked = position >= self.len();
        let (tree, before) = if is_marked { (&self.marked, self.len()) } else { (&self.main, 0) };
        let spot =
            tree.spot(To::Position(position - before)).filter(|spot| position - before < spot.end())?;
        let (slot, Leaf { count, bytes, filter, .. }) = (self.chunks().get(spot.leaf.slot, false), spot.leaf);
        let (record, changes) = (slot.record, block::bytes(&slot.content.changes));
        visit(StoredChunk {
            is_marked,
            fence: spot.fence,
            count: *count,
            bytes: *bytes,
            filter: *filter,
            record,
            changes,
        });
        Some(before + spot.end())
    }
}

/// Rebuilds a collection from its stored chunks.
#[derive(Debug)]
pub struct Assembly(Chunked);

impl Assembly {
    /// Starts from the result of [`Chunked::head`]. Returns `None` if the type number is unknown.
    pub fn new(chunks: &Arc<ChunkTable>, (number, first_expiry): (u8, u64)) -> Option<Self> {
        let of = [Type::List, Type::Hash, Type::Set, Type::ZSet, Type::Stream]
            .into_iter()
            .find(|of| *of as u8 == number)?;
        Some(Self(Chunked { first_expiry, ..Chunked::new(of, chunks) }))
    }

    pub fn is_stream(&self) -> bool {
        self.0.of == Type::Stream
    }

    /// Adds the next chunk. Returns false if it is empty or its record does not exist.
    pub fn add(&mut self, chunk: StoredChunk<'_>) -> bool {
        let Chunked { main, marked, reads, .. } = &mut self.0;
        if chunk.count == 0 || chunk.record.is_some_and(|record| !reads.chunks.store().retain(record)) {
            return false;
        }
        let leaf = Leaf::stored(
            &reads.chunks,
            (chunk.count, chunk.bytes, chunk.filter),
            chunk.record,
            chunk.changes.to_vec(),
        );
        if chunk.is_marked { marked } else { main }.push(Fence::new(chunk.fence), leaf);
        true
    }

    /// Returns the finished collection. A stream also needs `rest`, the result of [`Stream::without_chunks`].
    pub fn finish(self, rest: Option<(Stream, Marks)>) -> Value {
        match rest {
            Some((stream, marks)) => stream.with_chunks(self.0, marks).into(),
            None => self.0.into_value(),
        }
    }
}
