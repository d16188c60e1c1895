//! The snapshot format of streams: blocks, metadata and consumer groups.
//!
//! Streams are written in the Redis 7.0 format. Older versions cannot read it, because they lack the count of
//! entries ever added. Payloads in the Valkey dialect also include the time at which each consumer last
//! received an entry.

use std::collections::BTreeMap;
use std::io::BufRead;

use super::reader::{Growth, tell_growth};
use super::source::Source;
use super::writer::Piece;
use super::{RdbError, kind};
use crate::value::Stream;
use crate::value::stream::{Group, Marks, Node, StreamId};

impl Piece {
    pub(super) fn number(&mut self, number: u64) {
        self.length(usize::try_from(number).unwrap_or(usize::MAX));
    }

    fn id(&mut self, id: StreamId) {
        self.number(id.ms);
        self.number(id.seq);
    }

    /// Writes a whole stream as RDB type `kind`.
    pub(super) fn stream(&mut self, stream: &Stream, kind: u8) {
        self.length(stream.nodes().len());
        stream.nodes().for_each(|(id, node)| self.stream_node(id, node));
        self.stream_end(stream, kind);
    }

    /// Writes a block.
    pub(super) fn stream_node(&mut self, id: StreamId, node: &Node) {
        self.string(&id.to_bytes());
        self.string(node.bytes());
    }

    /// Writes the part of a stream that follows the last block.
    pub(super) fn stream_end(&mut self, stream: &Stream, kind: u8) {
        let Marks { len, first, last, deleted, added } = stream.marks();
        self.length(len);
        [last, first, deleted].into_iter().for_each(|id| self.id(id));
        self.number(added);
        self.length(stream.groups().len());
        for (name, group) in stream.groups() {
            self.string(name);
            self.group(group, kind);
        }
    }

    fn group(&mut self, group: &Group, kind: u8) {
        self.id(group.last);
        self.number(group.read.unwrap_or(UNKNOWN));
        self.length(group.pending().len());
        for (id, pending) in group.pending() {
            self.bytes.extend_from_slice(&id.to_bytes());
            self.bytes.extend_from_slice(&pending.delivered_at.to_le_bytes());
            self.number(pending.deliveries);
        }
        self.length(group.consumers().len());
        for (name, consumer) in group.consumers() {
            self.string(name);
            self.bytes.extend_from_slice(&consumer.seen_at.to_le_bytes());
            if kind >= kind::STREAM_3 {
                self.bytes.extend_from_slice(&consumer.active_at.unwrap_or(UNKNOWN).to_le_bytes());
            }
            self.length(consumer.pending().len());
            consumer.pending().iter().for_each(|id| self.bytes.extend_from_slice(&id.to_bytes()));
        }
    }
}

/// Sentinel value for an unknown number.
const UNKNOWN: u64 = u64::MAX;

/// Reads a stream. Returns `None` if it is not valid.
pub(super) fn stream<R: BufRead>(
    source: &mut Source<R>,
    kind: u8,
    text: &mut Vec<u8>,
    growth: &mut Growth<'_>,
) -> Result<Option<Stream>, RdbError> {
    let mut stream = Stream::default();
    for _ in 0..source.length()? {
        source.string(text)?;
        let Ok(id) = text.as_slice().try_into().map(StreamId::from_bytes) else { return Ok(None) };
        source.string(text)?;
        // Copy the bytes, so that the block has no spare capacity.
        if !stream.load_node(id, text.as_slice().into()) {
            return Ok(None);
        }
        tell_growth(growth, &mut stream);
    }
    let (len, last) = (source.length()?, id(source)?);
    let mut marks = Marks { last, added: len, ..Marks::default() };
    if kind != kind::STREAM {
        id(source)?;
        marks.deleted = id(source)?;
        marks.added = source.length()?;
    }
    if stream.len() as u64 != len || stream.marks().last > last {
        return Ok(None);
    }
    stream.set_marks(|own| *own = marks);
    for _ in 0..source.length()? {
        let name = source.short_string()?;
        let Some(group) = group(source, kind, &stream)? else { return Ok(None) };
        if !stream.add_group(&name, group) {
            return Ok(None);
        }
    }
    if kind >= kind::STREAM_4 {
        skip_producers(source, text)?;
    }
    Ok(Some(stream))
}

/// Skips the state that Redis keeps for `XADD ... IDMP`: two limits, each producer's recent entries, and two
/// counters.
fn skip_producers<R: BufRead>(source: &mut Source<R>, text: &mut Vec<u8>) -> Result<(), RdbError> {
    (0..2).try_for_each(|_| source.length().map(drop))?;
    for _ in 0..source.length()? {
        source.string(text)?;
        for _ in 0..source.length()? {
            source.string(text)?;
            id(source)?;
        }
    }
    (0..2).try_for_each(|_| source.length().map(drop))
}

fn id<R: BufRead>(source: &mut Source<R>) -> Result<StreamId, RdbError> {
    Ok(StreamId { ms: source.length()?, seq: source.length()? })
}

fn group<R: BufRead>(source: &mut Source<R>, kind: u8, stream: &Stream) -> Result<Option<Group>, RdbError> {
    let last = id(source)?;
    let read = match kind {
        kind::STREAM => stream.added_until(last),
        _ => Some(source.length()?).filter(|read| *read != UNKNOWN),
    };
    let mut group = Group::new(last, read);
    let mut pending = BTreeMap::new();
    for _ in 0..source.length()? {
        let id = StreamId::from_bytes(source.array()?);
        pending.insert(id, (u64::from_le_bytes(source.array()?), source.length()?));
    }
    for _ in 0..source.length()? {
        let name = source.short_string()?;
        let seen_at = u64::from_le_bytes(source.array()?);
        // Older formats lack the active time, so fall back to the last-seen time.
        let active_at = if kind >= kind::STREAM_3 { u64::from_le_bytes(source.array()?) } else { seen_at };
        group.see(&name, active_at, active_at != UNKNOWN);
        group.see(&name, seen_at, false);
        for _ in 0..source.length()? {
            let id = StreamId::from_bytes(source.array()?);
            let Some((delivered_at, deliveries)) = pending.remove(&id) else { return Ok(None) };
            group.give(id, &name, delivered_at, deliveries);
        }
    }
    // In Redis, entries released with `XNACK` have no consumer. Assign them to a consumer with an empty name,
    // so that they can still be claimed immediately.
    for _ in 0..if kind >= kind::STREAM_5 { source.length()? } else { 0 } {
        let id = StreamId::from_bytes(source.array()?);
        let Some((delivered_at, deliveries)) = pending.remove(&id) else { return Ok(None) };
        group.see(b"", delivered_at, false);
        group.give(id, b"", delivered_at, deliveries);
    }
    // Every pending entry must belong to a consumer.
    Ok(pending.is_empty().then_some(group))
}
