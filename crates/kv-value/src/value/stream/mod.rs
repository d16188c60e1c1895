//! Streams and their consumer groups. Entries are stored in ID order, in blocks of a few dozen.
//!
//! Clones of a stream share its blocks, with copy-on-write. A snapshot can therefore read from a clone of a
//! large stream, which only costs the memory for a list of blocks.

mod group;
mod id;
mod idempotence;
mod node;
mod older;
mod snapshot;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use group::{Consumer, Group, Pending};
pub use id::{IdText, StreamId};
#[doc(hidden)]
pub use idempotence::{Idempotence, Message, Retention, Totals};
pub use node::{Entry, Node};
use older::Counted;
pub(crate) use older::Newest;
#[doc(hidden)]
pub use snapshot::{Selection, StreamSnapshot};

use super::Limits;
use super::chunked::{Chunked, ReadLimit};
use super::compaction::{Mover, Progress, Within, address};

/// Memory overhead per block, including its map entry.
const NODE_BYTES: usize = 64;

/// Approximate size of a `BTreeMap` with `len` entries of `entry` bytes each. A leaf has capacity for 11
/// entries, but holds only six after sequential insertion.
const fn tree_bytes(len: usize, entry: usize) -> usize {
    const ROOM: usize = 11;
    let leaves = if len <= ROOM { (len > 0) as usize } else { len.div_ceil(6) };
    leaves * (ROOM * entry + 16)
}

/// The largest counter value that a command argument can express.
const COUNT_MAX: u64 = i64::MAX as u64;

/// A stream. Unlike other collections, it can exist without entries, because its groups and last ID are also
/// data.
#[derive(Clone, Debug, Default)]
pub struct Stream(Box<Body>);

#[derive(Clone, Debug, Default)]
struct Body {
    /// The blocks, keyed by the ID of the first entry ever added to each.
    nodes: BTreeMap<StreamId, Arc<Node>>,
    /// The blocks that precede `nodes`, if the stream is chunked.
    older: Option<Box<Chunked>>,
    groups: BTreeMap<Box<[u8]>, Group>,
    /// `None` instead of the default state.
    idempotence: Option<Box<Idempotence>>,
    marks: Marks,
    /// Memory used by blocks and groups, in bytes.
    bytes: usize,
}

/// Stream metadata about current and deleted entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Marks {
    /// Number of entries.
    pub len: usize,
    /// The ID of the first entry, or the minimum ID if the stream is empty.
    pub first: StreamId,
    /// The highest ID ever added.
    pub last: StreamId,
    /// The highest ID deleted explicitly, for example by `XDEL`. Trimming does not count.
    pub deleted: StreamId,
    /// How many entries were ever added.
    pub added: u64,
}

/// The entries that a reader has already received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Past {
    /// All entries up to and including this ID.
    Entry(StreamId),
    /// The entries that were delivered to the group with this name.
    Delivered(Arc<[u8]>),
}

/// How a stream is to be trimmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trim {
    /// Keep this many of the newest entries.
    Len(usize),
    /// Keep the entries with this ID or higher.
    From(StreamId),
}

impl Stream {
    /// Validates a block from a snapshot and appends it. Returns false if the block is malformed or out of
    /// order.
    pub fn load_node(&mut self, id: StreamId, bytes: Vec<u8>) -> bool {
        let behind = self.0.nodes.last_key_value().map(|(id, _)| *id).max(Some(self.0.marks.last));
        let Some((node, last)) = Node::load(id, bytes).filter(|_| Some(id) > behind) else { return false };
        let Body { nodes, marks, bytes, .. } = &mut *self.0;
        marks.last = last.unwrap_or(marks.last);
        let first = node.entries(id).next().map(|entry| entry.id);
        if let Some(first) = first {
            if marks.len == 0 {
                marks.first = first;
            }
            marks.len += node.live();
            *bytes += NODE_BYTES + node.bytes().len();
            nodes.insert(id, Arc::new(node));
            self.0.retire_nodes();
        }
        true
    }

    /// The stream's metadata.
    #[must_use]
    pub fn marks(&self) -> Marks {
        self.0.marks
    }

    /// Updates the metadata. The entry count and the first ID cannot be changed this way.
    pub fn set_marks(&mut self, change: impl FnOnce(&mut Marks)) {
        let Marks { len, first, .. } = self.0.marks;
        change(&mut self.0.marks);
        (self.0.marks.len, self.0.marks.first) = (len, first);
        self.0.marks.added = self.0.marks.added.min(COUNT_MAX);
    }

    /// Number of entries.
    #[must_use]
    #[expect(clippy::len_without_is_empty, reason = "a stream without entries still holds data")]
    pub fn len(&self) -> usize {
        self.0.marks.len
    }

    /// Iterates over the blocks in order.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = (StreamId, &Node)> {
        Counted(self.nodes_after(None), self.0.nodes.len() + self.chunked().map_or(0, Chunked::len))
    }

    /// Iterates in order over the blocks after block `id`.
    pub fn nodes_after(&self, id: Option<StreamId>) -> impl Iterator<Item = (StreamId, &Node)> {
        let from = id.map_or(Some(StreamId::MIN), StreamId::next);
        let nodes = from.into_iter().flat_map(|from| self.0.nodes.range(from..));
        self.0.older_after(id).chain(nodes.map(|(id, node)| (*id, &**node)))
    }

    /// The blocks that may have entries from `from` to `to`.
    fn nodes_with(
        &self,
        from: StreamId,
        to: StreamId,
    ) -> impl DoubleEndedIterator<Item = (StreamId, &Node)> + Clone {
        self.0.older_nodes(from, to).chain(self.newest_nodes(from, to).map(|(id, node)| (*id, &**node)))
    }

    /// Like [`Stream::nodes_with`], without the chunked blocks.
    fn newest_nodes(
        &self,
        from: StreamId,
        to: StreamId,
    ) -> impl DoubleEndedIterator<Item = (&StreamId, &Arc<Node>)> + Clone {
        let start = self.0.nodes.range(..=from).next_back().map_or(from, |(node, _)| *node);
        (from <= to).then(|| self.0.nodes.range(start..=to)).into_iter().flatten()
    }

    /// Iterates over the entries from `from` to `to`, inclusive.
    pub fn entries(&self, from: StreamId, to: StreamId) -> impl Iterator<Item = Entry<'_>> + Clone {
        let nodes = self.nodes_with(from, to);
        nodes.flat_map(move |(id, node)| node.entries_from(id, from)).take_while(move |entry| entry.id <= to)
    }

    /// Like [`Stream::entries`], in reverse order.
    pub fn entries_back(&self, from: StreamId, to: StreamId) -> impl Iterator<Item = Entry<'_>> + Clone {
        let entries = self.nodes_with(from, to).rev().flat_map(|(id, node)| node.entries_back(id));
        entries.skip_while(move |entry| entry.id > to).take_while(move |entry| entry.id >= from)
    }

    /// Whether an entry exists. Unlike [`Stream::get`], this pins no block in memory.
    #[doc(hidden)]
    pub fn contains(&self, id: StreamId) -> bool {
        let Some((own, node)) = self.0.node_with(id) else { return false };
        node.entries_from(own, id).next().is_some_and(|entry| entry.id == id)
    }

    /// The entry with this ID.
    #[must_use]
    pub fn get(&self, id: StreamId) -> Option<Entry<'_>> {
        self.entries(id, id).next()
    }

    /// Whether there are entries that the reader has not received. Also true if the reader's group does not
    /// exist, so that the reader can be notified.
    #[must_use]
    pub fn has_after(&self, past: &Past) -> bool {
        let past = match past {
            Past::Entry(id) => *id,
            Past::Delivered(group) => match self.group(group) {
                Some(group) => group.last,
                None => return true,
            },
        };
        self.top().is_some_and(|top| top > past)
    }

    /// The highest ID among the existing entries.
    #[must_use]
    pub fn top(&self) -> Option<StreamId> {
        // This is usually the last ID added, but that entry may have been deleted.
        self.entries_back(StreamId::MIN, StreamId::MAX).next().map(|entry| entry.id)
    }

    /// Appends an entry. `fields` holds alternating names and values. The ID must be greater than all
    /// previous IDs.
    pub fn push(&mut self, id: StreamId, fields: &[&[u8]]) {
        let limits = Limits::current();
        let bytes = fields.iter().map(|text| text.len()).sum();
        let Body { nodes, marks, bytes: all, .. } = &mut *self.0;
        let last = nodes.last_entry().map(|last| (*last.key(), last.into_mut()));
        match last.map(|(own, node)| (own, node.is_full_for(bytes, limits), node)) {
            Some((own, false, node)) => {
                *all -= node.bytes().len();
                Arc::make_mut(node).push(own, id, fields);
                *all += node.bytes().len();
            }
            full => {
                // A shared block is left as it is, because it may be too large to copy.
                full.and_then(|(_, _, node)| Arc::get_mut(node)).into_iter().for_each(Node::finish);
                let mut node = Node::new(fields);
                node.push(id, id, fields);
                *all += NODE_BYTES + node.bytes().len();
                nodes.insert(id, Arc::new(node));
            }
        }
        marks.len += 1;
        marks.added = (marks.added + 1).min(COUNT_MAX);
        marks.last = id;
        if marks.len == 1 {
            marks.first = id;
        }
        self.0.retire_nodes();
    }

    /// Deletes an entry. Returns whether it existed.
    pub fn delete(&mut self, id: StreamId) -> bool {
        let Some((own, node)) = self.0.node_with(id) else { return false };
        let found = node.entries_from(own, id).next().filter(|entry| entry.id == id).map(node::Gone::from);
        let Some(gone) = found else { return false };
        self.delete_in(own, node, &[gone]);
        self.0.marks.deleted = self.0.marks.deleted.max(id);
        if self.0.marks.first == id {
            self.find_first();
        }
        true
    }

    /// Deletes entries from one block, and removes the block if it becomes empty.
    fn delete_in(&mut self, own: StreamId, old: Arc<Node>, gone: &[node::Gone]) {
        if old.live() == gone.len() {
            return self.delete_node(own, &old);
        }
        let Body { nodes, older, marks, bytes, .. } = &mut *self.0;
        if let Some(node) = nodes.get_mut(&own) {
            drop(old); // avoids a copy-on-write of the block
            let node = Arc::make_mut(node);
            *bytes -= node.bytes().len();
            node.delete(gone);
            *bytes += node.bytes().len();
        } else if let Some(older) = older {
            let mut node = Node::clone(&old);
            node.delete(gone);
            older.put_node(own, Some(&old), Some(&node));
        }
        marks.len -= gone.len();
    }

    fn delete_node(&mut self, own: StreamId, node: &Node) {
        let Body { nodes, older, marks, bytes, .. } = &mut *self.0;
        marks.len -= node.live();
        if nodes.remove(&own).is_some() {
            *bytes -= NODE_BYTES + node.bytes().len();
        } else if let Some(older) = older {
            older.put_node(own, Some(node), None);
        }
    }

    fn find_first(&mut self) {
        let first = self.0.first_node().and_then(|(id, node)| node.entries(id).next().map(|entry| entry.id));
        self.0.marks.first = first.unwrap_or_default();
    }

    /// Deletes the oldest entries and returns the number deleted. If `whole` is set, only whole blocks are
    /// deleted. A non-zero `max` limits the number of entries deleted.
    pub fn trim(&mut self, trim: Trim, whole: bool, max: usize) -> usize {
        let before = self.len();
        while !matches!(trim, Trim::Len(wanted) if self.len() <= wanted)
            && let Some((own, node)) = self.0.first_node()
        {
            let (live, len) = (node.live(), self.len());
            if max > 0 && before - len + live > max {
                break;
            }
            let goes = match trim {
                Trim::Len(wanted) => len - live >= wanted,
                Trim::From(id) => node.last(own).is_none_or(|last| last < id),
            };
            if goes {
                self.delete_node(own, &node);
                continue;
            }
            if !whole {
                let surplus = match trim {
                    Trim::Len(wanted) => len - wanted,
                    Trim::From(id) => node.entries(own).take_while(|entry| entry.id < id).count(),
                };
                let gone: Vec<_> = node.entries(own).take(surplus).map(node::Gone::from).collect();
                self.delete_in(own, node, &gone);
            }
            break;
        }
        if self.len() < before {
            self.find_first();
        }
        before - self.len()
    }

    /// Returns the entries that an exact [`Stream::trim`] would delete, excluding those that satisfy `stays`.
    /// If the stream would remain too long, later entries are selected instead. Entries after `until` are
    /// never selected.
    #[must_use]
    pub fn surplus(
        &self,
        trim: Trim,
        max: usize,
        until: StreamId,
        stays: impl Fn(StreamId) -> bool,
    ) -> Vec<StreamId> {
        let mut ids = Vec::new();
        for (own, node) in self.nodes().take_while(|(own, _)| *own <= until) {
            let len = self.len() - ids.len();
            if max > 0 && ids.len() + node.live() > max {
                break;
            }
            let free = node.entries(own).map(|entry| entry.id).filter(|id| *id <= until && !stays(*id));
            let is_last = match trim {
                Trim::Len(wanted) => {
                    ids.extend(free.take(len.saturating_sub(wanted)));
                    len - node.live() < wanted || self.len() - ids.len() <= wanted
                }
                Trim::From(first) => {
                    ids.extend(free.take_while(|id| *id < first));
                    node.last(own).is_some_and(|last| last >= first)
                }
            };
            if is_last {
                break;
            }
        }
        ids
    }

    /// Whether any entry at or after `id` may have been deleted explicitly.
    fn has_gaps_from(&self, id: StreamId) -> bool {
        let Marks { len, deleted, .. } = self.0.marks;
        len > 0 && deleted != StreamId::MIN && id <= deleted
    }

    /// The number of entries added up to `id`, or `None` if unknown. The result matches Valkey 9; older
    /// versions compute it incorrectly.
    #[must_use]
    pub fn added_until(&self, id: StreamId) -> Option<u64> {
        let Marks { len, first, last, deleted, added } = self.0.marks;
        let before = || added.saturating_sub(len as u64);
        match id.cmp(&last) {
            _ if added == 0 => Some(0),
            std::cmp::Ordering::Less | std::cmp::Ordering::Equal if len == 0 => Some(added),
            _ if id != StreamId::MIN && id < deleted => None,
            std::cmp::Ordering::Equal => Some(added),
            std::cmp::Ordering::Greater => None,
            std::cmp::Ordering::Less if deleted != StreamId::MIN && deleted >= first => None,
            std::cmp::Ordering::Less if id < first => Some(before()),
            std::cmp::Ordering::Less if id == first => Some(before() + 1),
            std::cmp::Ordering::Less => None,
        }
    }

    /// How many entries the group has yet to receive, or `None` if that is not known.
    #[must_use]
    pub fn lag(&self, group: &Group) -> Option<i64> {
        let added = self.0.marks.added;
        let read = group.read.filter(|_| !self.has_gaps_from(group.last));
        let read = if added == 0 { Some(0) } else { read.or_else(|| self.added_until(group.last)) };
        read.map(|read| (added as i64).wrapping_sub(read as i64))
    }

    /// The new `read` counter of a group after it receives entry `id`. `last` is the entry that it received before.
    #[must_use]
    pub fn read_after(&self, read: Option<u64>, last: StreamId, id: StreamId) -> Option<u64> {
        match read {
            Some(read) if last >= self.0.marks.first && !self.has_gaps_from(last) => {
                Some(read.saturating_add(1))
            }
            _ if self.0.marks.added > 0 => self.added_until(id),
            read => read,
        }
    }

    /// Iterates over the groups in name order.
    pub fn groups(&self) -> impl ExactSizeIterator<Item = (&[u8], &Group)> {
        self.0.groups.iter().map(|(name, group)| (&**name, group))
    }

    /// The group with this name.
    #[must_use]
    pub fn group(&self, name: &[u8]) -> Option<&Group> {
        self.0.groups.get(name)
    }

    /// Adds a group. Returns false if the name is already taken.
    pub fn add_group(&mut self, name: &[u8], group: Group) -> bool {
        let is_new = !self.0.groups.contains_key(name);
        if is_new {
            self.0.bytes += name.len() + group.memory();
            self.0.groups.insert(name.into(), group);
        }
        is_new
    }

    /// Removes a group and its pending entries. Returns whether it existed.
    pub fn remove_group(&mut self, name: &[u8]) -> bool {
        let removed = self.0.groups.remove(name);
        self.0.bytes -= removed.as_ref().map_or(0, |group| name.len() + group.memory());
        removed.is_some()
    }

    /// Changes a group, if it exists.
    pub fn change_group<R>(&mut self, name: &[u8], change: impl FnOnce(&mut Group) -> R) -> Option<R> {
        let group = self.0.groups.get_mut(name)?;
        ReadLimit::commit();
        self.0.bytes -= group.memory();
        let result = change(group);
        self.0.bytes += group.memory();
        Some(result)
    }

    /// Indexes a group's pending entries by their delivery time. The group then keeps the index up to date.
    #[doc(hidden)]
    pub fn index_deliveries(&mut self, name: &[u8]) {
        if let Some(group) = self.0.groups.get_mut(name) {
            self.0.bytes -= group.memory();
            group.index_deliveries();
            self.0.bytes += group.memory();
        }
    }

    /// The deduplication state, if the stream has used or configured idempotent writes.
    #[must_use]
    #[doc(hidden)]
    pub fn idempotence(&self) -> Option<&Idempotence> {
        self.0.idempotence.as_deref()
    }

    #[doc(hidden)]
    pub fn change_idempotence(&mut self, change: impl FnOnce(&mut Idempotence)) {
        change(self.0.idempotence.get_or_insert_default());
        self.0.idempotence.take_if(|state| **state == Idempotence::default());
    }

    pub(super) fn encoding(&self) -> &'static str {
        "stream"
    }

    /// Approximate number of allocations that the stream owns.
    pub(super) fn blocks(&self) -> usize {
        self.nodes().len()
            + self.0.groups.values().map(|group| group.pending().len()).sum::<usize>()
            + self.idempotence().map_or(0, Idempotence::len)
    }

    pub(crate) fn memory(&self) -> usize {
        let nodes = tree_bytes(self.0.nodes.len(), size_of::<(StreamId, Arc<Node>)>());
        let groups = tree_bytes(self.0.groups.len(), size_of::<(Box<[u8]>, Group)>());
        size_of::<Self>()
            + size_of::<Body>()
            + nodes
            + groups
            + self.0.bytes
            + self.idempotence().map_or(0, Idempotence::memory)
            + self.chunked().map_or(0, size_of_val)
    }

    /// Resumes defragmenting the groups (`at.stage` is 0), the newest blocks (1) and the chunks (2).
    pub(super) fn compact(&mut self, at: &mut Within, mover: &mut Mover<'_>) -> Progress {
        if *at == Within::default() {
            mover.boxed(&mut self.0);
            if mover.takes_tree(self.0.nodes.len(), self.0.nodes.keys().map(address)) {
                self.0.nodes = self.0.nodes.clone();
            }
            if mover.takes_tree(self.0.groups.len(), self.0.groups.keys().map(address)) {
                self.0.groups = std::mem::take(&mut self.0.groups).into_iter().collect();
            }
        }
        if at.stage == 0 {
            mover.each(&mut at.index, self.0.groups.values_mut(), |mover, group| group.compact(mover))?;
            at.stage = 1;
        }
        for (index, (id, node)) in self.0.nodes.range_mut(at.id..).enumerate() {
            at.id = *id;
            if index > 0 {
                mover.go_on()?;
            }
            if let Some(node) = mover.shared(node, Node::unused) {
                node.compact(mover);
            }
        }
        self.0.older.iter_mut().for_each(|older| older.forget_readers());
        Progress::Continue(())
    }
}
