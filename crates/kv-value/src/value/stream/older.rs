//! Tiering for streams. All blocks except the newest may be stored in chunks. Groups and their pending
//! entries stay in memory.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::sync::Arc;

use super::{Body, Marks, NODE_BYTES, Node, Stream, StreamId};
use crate::value::Unreadable;
use crate::value::chunked::{Chunked, checked};

/// The stream's newest blocks and metadata, saved so that a failed change can be rolled back.
#[derive(Debug)]
pub struct Newest(BTreeMap<StreamId, Arc<Node>>, Marks);

/// An iterator with a known length.
pub(super) struct Counted<I>(pub(super) I, pub(super) usize);

impl<I: Iterator> Iterator for Counted<I> {
    type Item = I::Item;

    fn next(&mut self) -> Option<I::Item> {
        self.1 = self.1.saturating_sub(1);
        self.0.next()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.1, Some(self.1))
    }
}

impl<I: Iterator> ExactSizeIterator for Counted<I> {}

fn bytes_of(nodes: &BTreeMap<StreamId, Arc<Node>>) -> usize {
    nodes.values().map(|node| NODE_BYTES + node.bytes().len()).sum()
}

impl Body {
    /// If the stream is chunked, moves its full blocks into the chunks.
    pub(super) fn retire_nodes(&mut self) {
        let Some(older) = &mut self.older else { return };
        while self.nodes.len() > 1
            && let Some((id, node)) = self.nodes.pop_first()
        {
            self.bytes -= NODE_BYTES + node.bytes().len();
            older.put_node(id, None, Some(&node));
        }
    }

    /// The number of chunked blocks that start at or before `id`.
    fn older_until(&self, older: &Chunked, id: StreamId) -> usize {
        let is_newest = self.nodes.first_key_value().is_some_and(|(newest, _)| *newest <= id);
        if is_newest || id == StreamId::MAX { older.len() } else { older.nodes_until(id) }
    }

    /// Iterates over the chunked blocks that may contain entries from `from` to `to`.
    #[inline]
    pub(super) fn older_nodes(
        &self,
        from: StreamId,
        to: StreamId,
    ) -> impl DoubleEndedIterator<Item = (StreamId, &Node)> + Clone {
        let is_wanted = |_: &&Chunked| {
            from <= to && self.nodes.first_key_value().is_none_or(|(newest, _)| from < *newest)
        };
        self.older
            .as_deref()
            .filter(is_wanted)
            .into_iter()
            .flat_map(move |older| older.nodes(self.older_range(older, from, to)))
    }

    /// The indices of the chunked blocks that may contain entries from `from` to `to`.
    pub(super) fn older_range(&self, older: &Chunked, from: StreamId, to: StreamId) -> Range<usize> {
        let start =
            if from <= self.marks.first { 0 } else { self.older_until(older, from).saturating_sub(1) };
        start..self.older_until(older, to)
    }

    /// Iterates over the chunked blocks after block `id`.
    pub(super) fn older_after(&self, id: Option<StreamId>) -> impl Iterator<Item = (StreamId, &Node)> {
        let older = self.older.as_deref().into_iter();
        older.flat_map(move |older| older.nodes(id.map_or(0, |id| self.older_until(older, id))..older.len()))
    }

    /// The oldest block.
    pub(super) fn first_node(&self) -> Option<(StreamId, Arc<Node>)> {
        match self.older.as_deref().filter(|older| older.len() > 0) {
            Some(older) => older.node(0, true).map(|(id, node)| (id, Arc::new(node))),
            None => self.nodes.first_key_value().map(|(id, node)| (*id, Arc::clone(node))),
        }
    }

    /// The block that an entry with this ID belongs to.
    pub(super) fn node_with(&self, id: StreamId) -> Option<(StreamId, Arc<Node>)> {
        let newest = self.nodes.range(..=id).next_back().map(|(id, node)| (*id, Arc::clone(node)));
        newest.or_else(|| {
            let older = self.older.as_deref()?;
            older.node(older.nodes_until(id).checked_sub(1)?, true).map(|(id, node)| (id, Arc::new(node)))
        })
    }
}

impl Stream {
    /// The size of the newest block and the last chunk. With tiering, adding an entry may copy both.
    #[doc(hidden)]
    pub fn tail_bytes(&self) -> usize {
        self.0.nodes.last_key_value().map_or(0, |(_, node)| node.bytes().len())
            + self.0.older.as_deref().map_or(0, Chunked::last_chunk_bytes)
    }

    /// For a copy of a stream, returns the size of the leading blocks after `checked` that the original has dropped,
    /// and advances `checked` past them.
    #[doc(hidden)]
    pub fn newly_unshared(&self, checked: &mut Option<StreamId>) -> usize {
        let later = self.0.nodes.range((checked.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        let mut bytes = 0;
        for (id, node) in later.take_while(|(_, node)| Arc::strong_count(node) == 1) {
            bytes += NODE_BYTES + node.bytes().len();
            *checked = Some(*id);
        }
        bytes
    }

    #[doc(hidden)]
    pub fn chunked(&self) -> Option<&Chunked> {
        self.0.older.as_deref()
    }

    pub(in crate::value) fn chunked_mut(&mut self) -> Option<&mut Chunked> {
        self.0.older.as_deref_mut()
    }

    /// Moves the older blocks into `chunked`, which must be empty. Returns a stream that holds the original
    /// blocks, for the caller to free.
    pub(in crate::value) fn split_into_chunks(&mut self, chunked: Chunked) -> Self {
        let old = Self(Box::new(Body { nodes: self.0.nodes.clone(), ..Body::default() }));
        self.0.older = Some(Box::new(chunked));
        self.0.retire_nodes();
        old
    }

    /// Returns a valid stream that contains everything except the chunked blocks.
    #[doc(hidden)]
    pub fn without_chunks(&self) -> Self {
        let Body { nodes, groups, idempotence, marks, bytes, .. } = &*self.0;
        let marks = Marks { len: nodes.values().map(|node| node.live()).sum(), ..*marks };
        Self(Box::new(Body {
            nodes: nodes.clone(),
            older: None,
            groups: groups.clone(),
            idempotence: idempotence.clone(),
            marks,
            bytes: *bytes,
        }))
    }

    /// The inverse of [`Stream::without_chunks`]. The `Marks` argument supplies the length and first ID of the whole
    /// stream.
    pub(in crate::value) fn with_chunks(mut self, chunked: Chunked, Marks { len, first, .. }: Marks) -> Self {
        self.0.older = Some(Box::new(chunked));
        (self.0.marks.len, self.0.marks.first) = (len, first);
        self
    }

    pub(in crate::value) fn newest(&self) -> Newest {
        Newest(self.0.nodes.clone(), self.0.marks)
    }

    pub(in crate::value) fn restore(&mut self, Newest(nodes, marks): Newest) {
        self.0.bytes = self.0.bytes + bytes_of(&nodes) - bytes_of(&self.0.nodes);
        (self.0.nodes, self.0.marks) = (nodes, marks);
    }

    /// Reads all chunks needed to delete `ids`, and returns whether they are readable. Check this before
    /// changing any group, because group changes cannot be rolled back.
    #[doc(hidden)]
    pub fn can_delete(&mut self, ids: &[StreamId]) -> bool {
        for id in ids {
            if self.chunked().is_none_or(Chunked::has_failed) {
                break;
            }
            self.entries(*id, StreamId::MAX).take(2).for_each(drop);
            self.chunked_mut().into_iter().for_each(Chunked::release);
        }
        !self.chunked().is_some_and(Chunked::has_failed)
    }

    /// Runs `read`, then releases the blocks that it borrowed from chunks.
    ///
    /// # Errors
    /// If a chunk could not be read, in which case `read` did not see its entries.
    pub fn read_checked<R>(&mut self, key: &[u8], read: impl FnOnce(&Self) -> R) -> Result<R, Unreadable> {
        let result = checked(key, self.chunked(), || read(self));
        self.chunked_mut().into_iter().for_each(Chunked::release);
        result
    }
}
