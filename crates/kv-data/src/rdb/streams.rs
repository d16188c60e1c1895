//! The snapshot format of streams: blocks, metadata and consumer groups.
//!
//! Streams are written in the Redis 7.0 format. Older versions cannot read it, because they lack the count of
//! entries ever added. Payloads in the Valkey dialect also include the time at which each consumer last
//! received an entry. Only streams with deduplication state or released entries use the Redis 8.8 format.

use std::collections::BTreeMap;
use std::io::BufRead;

use super::collection::{Growth, report_growth};
use super::source::Source;
use super::writer::Piece;
use super::{FIRST_OF_VALKEY, RdbError, RdbErrorKind, kind};
use crate::value::stream::{Group, Idempotence, Marks, Message, Node, Retention, StreamId, Totals};
use crate::value::{LONG, Stream};

/// The RDB type for a stream: `usual`, unless that type cannot represent the stream's state.
pub(super) fn kind_for(stream: &Stream, usual: u8) -> u8 {
    let has_released = stream.groups().any(|(_, group)| group.released_count() > 0);
    if has_released || stream.idempotence().is_some() { kind::STREAM_5 } else { usual }
}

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
        if kind >= kind::STREAM_4 {
            self.idempotence(stream.idempotence().unwrap_or(&Idempotence::default()));
        }
    }

    fn idempotence(&mut self, state: &Idempotence) {
        self.number(state.retention().seconds);
        self.number(state.retention().per_producer);
        self.length(state.producers().len());
        for (name, producer) in state.producers() {
            self.string(name);
            self.length(producer.ids().len());
            for (id, entry) in producer.ids() {
                self.string(id);
                self.id(entry);
            }
        }
        self.number(state.totals.added);
        self.number(state.totals.duplicates);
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
        if kind >= kind::STREAM_5 {
            self.length(group.released_count());
            group.released_from(0).for_each(|id| self.bytes.extend_from_slice(&id.to_bytes()));
        }
    }
}

/// Sentinel value for an unknown number.
const UNKNOWN: u64 = u64::MAX;

/// Whether `kind` denotes a stream in this RDB version.
pub(crate) fn is_stream(kind: u8, version: u16) -> bool {
    match kind {
        kind::STREAM | kind::STREAM_2 | kind::STREAM_3 => true,
        // Valkey's first version leaves these numbers unused, so our files of that version can contain them.
        kind::STREAM_4 | kind::STREAM_5 => version <= FIRST_OF_VALKEY,
        _ => false,
    }
}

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
        let mut block = if text.len() >= LONG { std::mem::take(text) } else { text.clone() };
        block.shrink_to_fit();
        if !stream.load_node(id, block) {
            return Ok(None);
        }
        report_growth(growth, &mut stream);
    }
    let marks = marks(source, kind)?;
    if stream.len() != marks.len || stream.marks().last > marks.last {
        return Ok(None);
    }
    stream.set_marks(|own| *own = marks);
    let (mut pending, mut is_valid) = (BTreeMap::new(), true);
    // Names can be long, so the current group and consumer are not looked up again for each pending entry.
    let (mut loaded, mut owner) = (None::<(Box<[u8]>, Group)>, None);
    groups(source, kind, |name, item| {
        match (item, &mut loaded) {
            (GroupItem::Begin { last, read }, _) => {
                let read = if kind == kind::STREAM { stream.added_until(last) } else { read };
                let previous = loaded.replace((name.into(), Group::new(last, read)));
                is_valid &=
                    pending.is_empty() && previous.is_none_or(|(name, group)| stream.add_group(&name, group));
            }
            (GroupItem::Pending(id, delivery), _) => _ = pending.insert(id, delivery),
            (GroupItem::Consumer { consumer, seen_at, active_at }, Some((_, group))) => {
                group.see(consumer, active_at, active_at != UNKNOWN);
                group.see(consumer, seen_at, false);
                owner = group.shared_name(consumer);
            }
            (GroupItem::Owner(id, consumer), Some((_, group))) => {
                match (pending.remove(&id), consumer.and(owner.as_ref())) {
                    (Some((delivered_at, deliveries)), Some(owner)) => {
                        _ = group.give_to(id, owner, delivered_at, deliveries)
                    }
                    (Some((_, deliveries)), None) => group.release(id, deliveries),
                    (None, _) => is_valid = false,
                }
            }
            (_, None) => is_valid = false,
        }
        Ok(())
    })?;
    is_valid &= loaded.is_none_or(|(name, group)| stream.add_group(&name, group));
    idempotence(source, kind, |item| {
        stream.change_idempotence(|state| match item {
            IdempotenceItem::Retention(retention) => state.reset(retention),
            IdempotenceItem::Message(message, entry) => state.record(message, entry),
            IdempotenceItem::Totals(totals) => state.totals = totals,
        });
        Ok(())
    })?;
    // Every pending entry must belong to a consumer or be released.
    Ok((is_valid && pending.is_empty()).then_some(stream))
}

/// Reads the metadata that follows a stream's blocks. The first ID is left at its default.
pub(crate) fn marks<R: BufRead>(source: &mut Source<R>, kind: u8) -> Result<Marks, RdbError> {
    let (len, last) = (source.length()?, id(source)?);
    let mut marks = Marks { len: len as usize, last, added: len, ..Marks::default() };
    if kind != kind::STREAM {
        id(source)?;
        marks.deleted = id(source)?;
        marks.added = source.length()?;
    }
    Ok(marks)
}

/// An item of a consumer group. The variants are in file order.
pub(crate) enum GroupItem<'a> {
    Begin {
        last: StreamId,
        read: Option<u64>,
    },
    /// A pending entry, with its delivery time and delivery count.
    Pending(StreamId, (u64, u64)),
    Consumer {
        consumer: &'a [u8],
        seen_at: u64,
        active_at: u64,
    },
    /// The consumer of a pending entry. Entries released with `XNACK` have none, and are in the order of their release.
    Owner(StreamId, Option<&'a [u8]>),
}

/// Reads the groups, which follow the [`marks`]. `visit` receives each item with the name of its group.
pub(crate) fn groups<R: BufRead>(
    source: &mut Source<R>,
    kind: u8,
    mut visit: impl FnMut(&[u8], GroupItem<'_>) -> Result<(), RdbErrorKind>,
) -> Result<(), RdbError> {
    for _ in 0..source.length()? {
        let (name, last) = (source.short_string()?, id(source)?);
        let mut visit =
            |item: GroupItem<'_>, source: &Source<R>| visit(&name, item).map_err(|kind| source.error(kind));
        let read = if kind == kind::STREAM { UNKNOWN } else { source.length()? };
        visit(GroupItem::Begin { last, read: (read != UNKNOWN).then_some(read) }, source)?;
        for _ in 0..source.length()? {
            let id = StreamId::from_bytes(source.array()?);
            visit(GroupItem::Pending(id, (u64::from_le_bytes(source.array()?), source.length()?)), source)?;
        }
        for _ in 0..source.length()? {
            let consumer = &source.short_string()?;
            let seen_at = u64::from_le_bytes(source.array()?);
            // Older formats lack the active time, so fall back to the last-seen time.
            let active_at =
                if kind >= kind::STREAM_3 { u64::from_le_bytes(source.array()?) } else { seen_at };
            visit(GroupItem::Consumer { consumer, seen_at, active_at }, source)?;
            for _ in 0..source.length()? {
                visit(GroupItem::Owner(StreamId::from_bytes(source.array()?), Some(consumer)), source)?;
            }
        }
        for _ in 0..if kind >= kind::STREAM_5 { source.length()? } else { 0 } {
            visit(GroupItem::Owner(StreamId::from_bytes(source.array()?), None), source)?;
        }
    }
    Ok(())
}

/// An item of the deduplication state. The variants are in file order.
#[derive(Clone, Copy)]
pub(crate) enum IdempotenceItem<'a> {
    Retention(Retention),
    Message(Message<'a>, StreamId),
    Totals(Totals),
}

/// Reads the rest of a stream after its [`groups`].
pub(crate) fn idempotence<R: BufRead>(
    source: &mut Source<R>,
    kind: u8,
    mut visit: impl FnMut(IdempotenceItem<'_>) -> Result<(), RdbErrorKind>,
) -> Result<(), RdbError> {
    if kind < kind::STREAM_4 {
        return Ok(());
    }
    let mut visit =
        |item: IdempotenceItem<'_>, source: &Source<R>| visit(item).map_err(|kind| source.error(kind));
    let (seconds, per_producer) = (source.length()?, source.length()?);
    if !Retention::SECONDS.contains(&seconds) || !Retention::PER_PRODUCER.contains(&per_producer) {
        return Err(source.corrupt("a stream's IDMP-DURATION or IDMP-MAXSIZE is out of range"));
    }
    visit(IdempotenceItem::Retention(Retention { seconds, per_producer }), source)?;
    for _ in 0..source.length()? {
        let producer = &source.short_string()?;
        for _ in 0..source.length()? {
            let message = Message { producer, id: &source.short_string()? };
            if producer.is_empty() || message.id.is_empty() {
                return Err(source.corrupt("a stream has an empty producer ID or idempotent ID"));
            }
            visit(IdempotenceItem::Message(message, id(source)?), source)?;
        }
    }
    visit(IdempotenceItem::Totals(Totals { added: source.length()?, duplicates: source.length()? }), source)
}

/// Skips the deduplication state. Returns an estimate of its memory, which can far exceed its size in the file.
pub(super) fn skip_idempotence<R: BufRead>(source: &mut Source<R>, kind: u8) -> Result<u64, RdbError> {
    const PER_PRODUCER: usize = 1024;
    const PER_ID: usize = 144;
    let (mut bytes, mut previous) = (0_u64, Vec::new());
    idempotence(source, kind, |item| {
        if let IdempotenceItem::Message(Message { producer, id }, _) = item {
            if previous != producer {
                producer.clone_into(&mut previous);
                bytes += (PER_PRODUCER + producer.len()) as u64;
            }
            bytes += (PER_ID + id.len()) as u64;
        }
        Ok(())
    })?;
    Ok(bytes)
}

fn id<R: BufRead>(source: &mut Source<R>) -> Result<StreamId, RdbError> {
    Ok(StreamId { ms: source.length()?, seq: source.length()? })
}
