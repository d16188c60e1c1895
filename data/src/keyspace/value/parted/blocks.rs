//! The older blocks of a stream in parts. Each is one entry, whose key is the block's ID.

use std::ops::Range;

use super::Parted;
use super::block::Entry;
use crate::keyspace::value::stream::{Node, StreamId};

fn id_of(entry: &Entry<'_>) -> StreamId {
    StreamId { ms: entry.order, seq: entry.name.try_into().map_or(0, u64::from_be_bytes) }
}

impl Parted {
    /// Replaces the block with an ID by another one, or by none. `old` is the present one.
    pub(in crate::keyspace::value) fn put_node(
        &mut self,
        id: StreamId,
        old: Option<&Node>,
        new: Option<&Node>,
    ) {
        let name = id.seq.to_be_bytes();
        let entry = |value| Entry { order: id.ms, name: &name, value, ..Entry::default() };
        let (old, new) = (old.map(|node| entry(node.bytes()).size()), new.map(|node| entry(node.bytes())));
        self.main.put(&self.reads.parts, (id.ms, &name), old, new);
    }

    /// How many blocks have this ID or a lower one.
    pub(in crate::keyspace::value) fn nodes_until(&self, id: StreamId) -> usize {
        let name = id.seq.to_be_bytes();
        self.main.rank(&self.reads, &|key| key <= (id.ms, &name[..]))
    }

    /// A copy of the block at a position.
    pub(in crate::keyspace::value) fn node(&self, index: usize) -> Option<(StreamId, Node)> {
        let mut found = None;
        self.main.each(&self.reads, index..index + 1, false, |entry| {
            found.replace((id_of(&entry), Node::stored(entry.value))).is_none()
        });
        found
    }

    /// The blocks at some positions. They are held in memory.
    pub(in crate::keyspace::value) fn nodes(
        &self,
        range: Range<usize>,
    ) -> impl DoubleEndedIterator<Item = (StreamId, &Node)> + Clone {
        // Nothing is read behind a part that is not to be had.
        let failures = self.parts().failures();
        let goes_on = move |_: &usize| self.parts().failures() == failures && !self.reads.has_lacked();
        range
            .filter(goes_on)
            .filter_map(|index| self.node(index))
            .map(|(id, node)| (id, self.nodes.add(node)))
    }
}
