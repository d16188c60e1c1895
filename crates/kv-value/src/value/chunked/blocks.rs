//! Chunked storage for the older blocks of a stream. Each block is one entry, keyed by the block's ID.

use std::ops::Range;

use super::Chunked;
use super::block::Entry;
use super::tree::To;
use crate::value::stream::{Node, StreamId};

fn id_of(entry: &Entry<'_>) -> StreamId {
    StreamId { ms: entry.order, seq: entry.name.try_into().map_or(0, u64::from_be_bytes) }
}

impl Chunked {
    /// Replaces the block at `id` with `new`, or removes it if `new` is `None`. `old` is the current block.
    pub(in crate::value) fn put_node(&mut self, id: StreamId, old: Option<&Node>, new: Option<&Node>) {
        let name = id.seq.to_be_bytes();
        let entry = |value| Entry { order: id.ms, name: &name, value, ..Entry::default() };
        let (old, new) = (old.map(|node| entry(node.bytes()).size()), new.map(|node| entry(node.bytes())));
        self.main.put(&self.reads.chunks, (id.ms, &name), old, new);
    }

    /// The size of the last chunk in bytes.
    pub(in crate::value) fn last_chunk_bytes(&self) -> usize {
        self.main.spot(To::Position(usize::MAX)).map_or(0, |spot| spot.leaf.bytes)
    }

    /// The number of blocks whose ID is at most `id`.
    pub(in crate::value) fn nodes_until(&self, id: StreamId) -> usize {
        let name = id.seq.to_be_bytes();
        self.main.rank(&self.reads, &|key| key <= (id.ms, &name[..]))
    }

    /// Returns a copy of the block at `index`. If `caches` is set, its chunk stays cached in memory.
    pub(in crate::value) fn node(&self, index: usize, caches: bool) -> Option<(StreamId, Node)> {
        let spot = self.main.spot(To::Position(index))?;
        let content = self.reads.content(spot.leaf, caches)?;
        content.entries().nth(index - spot.start).map(|entry| (id_of(&entry), Node::stored(entry.value)))
    }

    /// Removes the first or last index from `range`, and returns a copy of its block.
    pub(in crate::value) fn take_node(
        &self,
        range: &mut Range<usize>,
        from_end: bool,
    ) -> Option<(StreamId, Node)> {
        /// Readahead distance, in blocks.
        const AHEAD: usize = 16;
        let index = if from_end { range.next_back() } else { range.next() }?;
        let reads = self.chunks().blocking_reads();
        // When only probing for missing chunks, stop at the first block and pin nothing, because there may be no later
        // command to release the block.
        let Some(block) = self.node(index, false).filter(|_| !self.reads.is_probing()) else {
            *range = 0..0;
            return None;
        };
        let later = if from_end { range.clone().nth_back(AHEAD) } else { range.clone().nth(AHEAD) };
        let later = later.filter(|_| self.chunks().blocking_reads() > reads);
        if let Some(spot) = later.and_then(|later| self.main.spot(To::Position(later))) {
            self.chunks().will_read(spot.leaf.slot);
        }
        Some(block)
    }

    /// Iterates over the blocks in an index range. The blocks are pinned in memory, but their chunks are not.
    pub(in crate::value) fn nodes(&self, range: Range<usize>) -> Nodes<'_> {
        Nodes { chunked: self, range }
    }
}

/// See [`Chunked::nodes`].
#[derive(Clone, Debug)]
pub(in crate::value) struct Nodes<'a> {
    chunked: &'a Chunked,
    range: Range<usize>,
}

impl<'a> Nodes<'a> {
    fn take_next(&mut self, from_end: bool) -> Option<(StreamId, &'a Node)> {
        let (id, node) = self.chunked.take_node(&mut self.range, from_end)?;
        self.chunked.reads.note_pinned(node.bytes().len());
        Some((id, self.chunked.nodes.add(node)))
    }
}

impl<'a> Iterator for Nodes<'a> {
    type Item = (StreamId, &'a Node);

    fn next(&mut self) -> Option<Self::Item> {
        self.take_next(false)
    }
}

impl DoubleEndedIterator for Nodes<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.take_next(true)
    }
}
