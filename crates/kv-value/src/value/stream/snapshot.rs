//! A point-in-time view of a range of stream entries, which shares its blocks with the stream.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use either::Either;

use super::{Entry, Node, Stream, StreamId};
use crate::value::Unreadable;
use crate::value::chunked::{Chunked, checked};

type Block = (StreamId, Arc<Node>);

/// Selects up to `count` entries with IDs from `from` to `to`, inclusive.
#[derive(Clone, Copy, Debug)]
pub struct Selection {
    pub from: StreamId,
    pub to: StreamId,
    pub count: usize,
    pub reverse: bool,
}

/// Reads the selected entries incrementally. A clone reads the same entries independently.
#[derive(Clone, Debug)]
pub struct StreamSnapshot {
    unread: Selection,
    current: Option<Block>,
    /// The chunked blocks, and the indices of those that are unread.
    older: Option<(Box<Chunked>, Range<usize>)>,
    /// The unread blocks in memory, in reading order.
    newest: VecDeque<Block>,
}

impl Stream {
    #[doc(hidden)]
    pub fn snapshot(&self, unread: Selection) -> StreamSnapshot {
        let Selection { from, to, count, reverse } = unread;
        let nodes = self.newest_nodes(from, to);
        let (mut newest, mut entries) = (VecDeque::new(), 0);
        for (id, node) in if reverse { Either::Left(nodes.rev()) } else { Either::Right(nodes) } {
            // The first block may have no selected entries.
            entries += if newest.is_empty() { 0 } else { node.live() };
            newest.push_back((*id, Arc::clone(node)));
            if entries >= count {
                break;
            }
        }
        let older =
            self.chunked().map(|older| (Box::new(older.clone()), self.0.older_range(older, from, to)));
        StreamSnapshot { unread, current: None, older, newest }
    }
}

impl StreamSnapshot {
    fn next_block(&mut self, key: &[u8]) -> Result<Option<Block>, Unreadable> {
        let reverse = self.unread.reverse;
        let older = self
            .older
            .as_mut()
            .filter(|(_, range)| range.start < range.end && (!reverse || self.newest.is_empty()));
        let Some((older, range)) = older else { return Ok(self.newest.pop_front()) };
        // A read that the memory budget refuses may be retried, and must not skip the block.
        let mut remaining = range.clone();
        let block = checked(key, Some(older), || older.take_node(&mut remaining, reverse))?;
        if block.is_some() {
            *range = remaining;
        }
        Ok(block.map(|(id, node)| (id, Arc::new(node))))
    }

    /// Visits the entries of one block. If `visit` returns false, the next call starts with the same entry. Returns
    /// whether more may follow.
    pub fn read(
        &mut self,
        key: &[u8],
        mut visit: impl FnMut(&Entry<'_>) -> bool,
    ) -> Result<bool, Unreadable> {
        if self.current.is_none() {
            self.current = self.next_block(key)?;
        }
        let Some((id, node)) = &self.current else { return Ok(false) };
        let Selection { from, to, count, reverse } = self.unread;
        let entries = if reverse {
            Either::Left(node.entries_back(*id))
        } else {
            Either::Right(node.entries_from(*id, from))
        };
        for entry in entries.filter(|entry| (from..=to).contains(&entry.id)).take(count) {
            if !visit(&entry) {
                *(if reverse { &mut self.unread.to } else { &mut self.unread.from }) = entry.id;
                return Ok(true);
            }
            self.unread.count -= 1;
        }
        self.current = None;
        Ok(self.unread.count > 0)
    }

    /// The bytes of the blocks in memory that `live` does not have.
    pub fn retained(&self, live: &[&Stream]) -> usize {
        let is_live = |(id, node): &Block| {
            live.iter().any(|stream| stream.0.nodes.get(id).is_some_and(|own| Arc::ptr_eq(own, node)))
        };
        let blocks = self.current.iter().chain(&self.newest);
        blocks.filter(|block| !is_live(block)).map(|(_, node)| node.bytes().len()).sum()
    }

    /// The bytes of the list of blocks.
    pub fn memory(&self) -> usize {
        self.newest.capacity() * size_of::<Block>()
    }

    pub fn uses_disk(&self) -> bool {
        self.older.is_some()
    }
}
