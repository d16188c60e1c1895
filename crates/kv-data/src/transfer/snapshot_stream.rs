//! Converts a large stream from a snapshot into the same commands as `streams.rs`.
//!
//! A first pass collects the pending entries. Those that were deleted from the stream need a placeholder entry,
//! which the second pass adds in ID order.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io::BufRead;
use std::path::Path;

use tempfile::SpooledTempFile;

use super::CHUNK;
use super::pending::PendingList;
use super::snapshot::{Output, Spool};
use super::streams::{
    push_claim, push_empty, push_group, push_idempotence, push_marks, push_placeholder, push_release,
    push_stream_entry,
};
use crate::rdb::raw::skip_to_groups;
use crate::rdb::source::Source;
use crate::rdb::streams::{self, GroupItem};
use crate::rdb::{RdbError, RdbErrorKind};
use crate::resp::encode;
use crate::value::Stream;
use crate::value::stream::{Group, StreamId};

const INCONSISTENT: &str = "the stream is inconsistent";

struct Converter<'a, 'b> {
    out: &'a mut Output<'b>,
    file: SpooledTempFile,
    /// The pending entries of each group.
    groups: Vec<PendingList>,
    /// The lowest pending ID of each group that the conversion has not reached, and the group's index.
    upcoming: BinaryHeap<Reverse<(StreamId, usize)>>,
    /// The placeholders after the first real entry.
    placeholders: PendingList,
    /// The ID of the first real entry, and the last ID that was added.
    first: Option<StreamId>,
    last: Option<StreamId>,
    len: usize,
}

pub(super) fn convert(spool: &mut Spool, scratch: &Path, out: &mut Output<'_>) -> Result<(), RdbError> {
    let mut converter = Converter {
        out,
        file: SpooledTempFile::new_in(CHUNK, scratch),
        groups: Vec::new(),
        upcoming: BinaryHeap::new(),
        placeholders: PendingList::default(),
        first: None,
        last: None,
        len: 0,
    };
    converter.collect_pending(&mut spool.open()?)?;
    converter.send(&mut spool.open()?)
}

impl Converter<'_, '_> {
    fn collect_pending(&mut self, source: &mut Source<impl BufRead>) -> Result<(), RdbError> {
        skip_to_groups(source, self.out.header.kind)?;
        streams::groups(source, self.out.header.kind, |_, item| {
            match (item, self.groups.last_mut()) {
                (GroupItem::Begin { .. }, _) => self.groups.push(PendingList::default()),
                (GroupItem::Pending(id, delivery), Some(list)) => {
                    list.push(&mut self.file, (id, delivery))?
                }
                _ => {}
            }
            Ok(())
        })?;
        (0..self.groups.len())
            .try_for_each(|group| self.advance(group, Some(StreamId::MIN)))
            .map_err(|kind| source.error(kind))
    }

    fn advance(&mut self, group: usize, from: Option<StreamId>) -> Result<(), RdbErrorKind> {
        if let Some(list) = self.groups.get_mut(group) {
            self.upcoming.extend(list.first_from(&mut self.file, from)?.map(|(id, _)| Reverse((id, group))));
        }
        Ok(())
    }

    fn send(&mut self, source: &mut Source<impl BufRead>) -> Result<(), RdbError> {
        let header = self.out.header;
        for _ in 0..source.length()? {
            self.send_block(source.short_string()?, source.short_string()?)
                .map_err(|kind| source.error(kind))?;
        }
        let marks = streams::marks(source, header.kind)?;
        if marks.len != self.len || self.last > Some(marks.last) {
            return Err(source.error(header.corrupt(INCONSISTENT)));
        }
        self.add_placeholders(None).map_err(|kind| source.error(kind))?;
        if self.last.is_none() {
            push_empty(self.out.commands, header.key);
        }
        self.send_groups(source)?;
        streams::idempotence(source, header.kind, |item| {
            push_idempotence(self.out.commands, header.key, item);
            self.out.send_if_full()
        })?;
        self.remove_placeholders().map_err(|kind| source.error(kind))?;
        push_marks(self.out.commands, header.key, marks);
        Ok(())
    }

    fn send_block(&mut self, id: Vec<u8>, bytes: Vec<u8>) -> Result<(), RdbErrorKind> {
        let mut block = Stream::default();
        block.set_marks(|marks| marks.last = self.last.unwrap_or_default());
        if !id.try_into().is_ok_and(|id| block.load_node(StreamId::from_bytes(id), bytes)) {
            return Err(self.out.header.corrupt(INCONSISTENT));
        }
        for entry in block.entries(StreamId::MIN, StreamId::MAX) {
            self.add_placeholders(Some(entry.id))?;
            push_stream_entry(self.out.commands, self.out.header.key, &entry);
            (self.first, self.last, self.len) = (self.first.or(Some(entry.id)), Some(entry.id), self.len + 1);
            self.out.send_if_full()?;
        }
        Ok(())
    }

    /// Adds the placeholders that precede the entry `next`, or all remaining ones.
    fn add_placeholders(&mut self, next: Option<StreamId>) -> Result<(), RdbErrorKind> {
        while let Some(&Reverse((id, group))) = self.upcoming.peek()
            && next.is_none_or(|next| id < next)
        {
            self.upcoming.pop();
            self.advance(group, id.next())?;
            if Some(id) > self.last {
                self.last = Some(id);
                if self.first.is_some() {
                    self.placeholders.push(&mut self.file, (id, (0, 0)))?;
                }
                push_placeholder(self.out.commands, self.out.header.key, id);
                self.out.send_if_full()?;
            }
        }
        Ok(())
    }

    fn send_groups(&mut self, source: &mut Source<impl BufRead>) -> Result<(), RdbError> {
        let (header, mut lists, mut list) = (self.out.header, self.groups.drain(..), PendingList::default());
        streams::groups(source, header.kind, |name, item| {
            let (commands, key) = (&mut *self.out.commands, header.key);
            match item {
                GroupItem::Begin { last, read } => {
                    list = lists.next().unwrap_or_default();
                    push_group(commands, key, name, &Group::new(last, read));
                }
                GroupItem::Pending(..) => {}
                GroupItem::Consumer { consumer, .. } => {
                    encode(commands, &[b"XGROUP", b"CREATECONSUMER", key, name, consumer]);
                }
                GroupItem::Owner(id, consumer) => {
                    let entry = list.first_from(&mut self.file, Some(id))?.filter(|(found, _)| *found == id);
                    let (_, delivery) = entry.ok_or_else(|| header.corrupt(INCONSISTENT))?;
                    match consumer {
                        Some(consumer) => {
                            push_claim(commands, [key, name, consumer], [&*id.text()], delivery)
                        }
                        None => push_release(commands, [key, name], id, delivery.1),
                    }
                }
            }
            self.out.send_if_full()
        })
    }

    /// Placeholders before the first real entry are trimmed, which does not affect the maximum deleted ID.
    fn remove_placeholders(&mut self) -> Result<(), RdbErrorKind> {
        let (key, mut from) = (self.out.header.key, Some(StreamId::MIN));
        while let Some((id, _)) = self.placeholders.first_from(&mut self.file, from)? {
            encode(self.out.commands, &[b"XDEL", key, &id.text()]);
            self.out.send_if_full()?;
            from = id.next();
        }
        encode(self.out.commands, &[b"XTRIM", key, b"MAXLEN", b"=", self.len.to_string().as_bytes()]);
        Ok(())
    }
}
