//! Collections in parts in a snapshot. The base of an append-only file names their records; every other snapshot has their elements.
//!
//! | in the base | |
//! |---|---|
//! | head | the operation, the key, the type, the time of the first field to expire |
//! | each part | 1, or 2 in the second tree; its fence, count, bytes and filter; its record, with the id of a new segment; its changes |
//! | end | 0; for a stream also its length, its first ID, and a stream with its newest block and its groups |

use std::collections::HashSet;
use std::io::BufRead;
use std::sync::Arc;

use kv_disk::Locator;

use super::reader::Found;
use super::source::Source;
use super::{Layout, Piece, RdbError, RdbErrorKind, RdbWriter, kind, opcode, streams};
use crate::keyspace::tier::{Parts, Unreadable};
use crate::keyspace::value::Value;
use crate::keyspace::value::parted::{Assembly, Excerpt, Filter, StoredPart};
use crate::keyspace::value::stream::{Marks, StreamId};
use crate::keyspace::{EntryRef, ValueRef};

/// How many bytes of a stream are written in a step.
const BLOCKS: usize = 8 * 1024;

/// A collection in parts as it was at one moment, which is written bit by bit. Nothing else may be written in between.
#[derive(Debug)]
pub struct PartedValue {
    key: Box<[u8]>,
    copy: Value,
    /// `None` once it is written.
    head: Option<RdbWriter>,
    rest: Rest,
}

#[derive(Debug)]
enum Rest {
    /// The position of the next part, and the segments whose ids were written.
    Names(usize, HashSet<u32>),
    Elements(Excerpt, Layout),
    /// The last block that was written.
    Blocks(Option<StreamId>),
}

impl PartedValue {
    /// `None` if the entry is not in parts.
    pub(super) fn of(
        writer: &RdbWriter,
        db: usize,
        entry: &EntryRef<'_>,
        names_records: bool,
    ) -> Option<Self> {
        let parted = entry.value.parted()?;
        let (head, rest) = match entry.value {
            _ if names_records => {
                let (mut head, (number, first_expiry)) = (writer.aside(), parted.head());
                head.before_key(db, entry);
                head.out.bytes.push(opcode::PARTED_KEY);
                head.out.string(entry.key);
                head.out.bytes.push(number);
                head.out.number(first_expiry);
                (head, Rest::Names(0, HashSet::new()))
            }
            ValueRef::Stream(_) => (writer.head_of(db, entry), Rest::Blocks(None)),
            value => (writer.head_of(db, entry), Rest::Elements(parted.all(), writer.layout(value))),
        };
        Some(Self { key: entry.key.into(), copy: entry.value.to_value(), head: Some(head), rest })
    }

    /// Writes the next part. Returns whether the value is complete.
    ///
    /// # Errors
    /// If a part cannot be read.
    pub fn step(&mut self, writer: &mut RdbWriter) -> Result<bool, Unreadable> {
        self.head.take().into_iter().for_each(|head| writer.append(&head));
        match (&mut self.rest, &mut self.copy) {
            (Rest::Elements(excerpt, layout), _) => {
                let more = excerpt.step(|element| layout.write(&mut writer.out, element));
                more.map(|more| !more).map_err(|cause| Unreadable::new(&self.key, cause))
            }
            (Rest::Blocks(done), Value::Stream(stream)) => {
                *done = stream.read_checked(&self.key, |stream| writer.stream_part(stream, *done, BLOCKS))?;
                Ok(done.is_none())
            }
            (Rest::Names(position, segments), copy) => {
                let next = copy.parted().and_then(|parted| {
                    parted.stored_part(*position, |part| writer.out.part(parted.parts(), part, segments))
                });
                match next {
                    Some(next) => *position = next,
                    None => writer.out.end_of_parts(copy),
                }
                Ok(next.is_none())
            }
            (Rest::Blocks(_), _) => Ok(true),
        }
    }

    /// The copy of the collection. It may be the last one, and take long to free.
    #[must_use]
    pub fn into_value(self) -> Value {
        self.copy
    }
}

impl Piece {
    fn part(&mut self, parts: &Parts, part: StoredPart<'_>, segments: &mut HashSet<u32>) {
        self.bytes.push(1 + u8::from(part.is_marked));
        self.bytes.extend_from_slice(&part.fence.0.to_le_bytes());
        self.plain_string(part.fence.1);
        self.number(part.count.into());
        self.length(part.bytes);
        self.bytes.extend_from_slice(&part.filter.0);
        self.bytes.push(part.record.is_some().into());
        if let Some(record) = part.record {
            self.bytes.extend_from_slice(&record.to_bytes());
            if segments.insert(record.segment()) {
                self.bytes.extend(parts.store().id_of(record.segment()).unwrap_or_default().to_le_bytes());
            }
        }
        self.plain_string(part.changes);
    }

    fn end_of_parts(&mut self, value: &Value) {
        self.bytes.push(0);
        if let Value::Stream(stream) = value {
            self.length(stream.len());
            self.bytes.extend_from_slice(&stream.marks().first.to_bytes());
            self.stream(&stream.without_parts(), kind::STREAM_3);
        }
    }
}

/// Reads what follows the key of a collection whose records are named. `show` hears of segments, and of growth.
pub(super) fn read<R: BufRead>(
    source: &mut Source<R>,
    parts: &Arc<Parts>,
    mut show: impl FnMut(Found<'_>) -> Result<(), RdbErrorKind>,
) -> Result<Value, RdbError> {
    let assembly = Assembly::new(parts, (source.byte()?, source.length()?));
    let mut assembly = assembly.ok_or_else(|| source.corrupt("the type of a collection in parts"))?;
    let (mut name, mut changes, mut segments) = (Vec::new(), Vec::new(), HashSet::new());
    while let tree @ 1.. = source.byte()? {
        let order = u64::from_le_bytes(source.array()?);
        source.string(&mut name)?;
        let (count, bytes, filter) =
            (source.length()? as u32, source.length()? as usize, Filter(source.array()?));
        let record = if source.byte()? == 0 { None } else { Some(Locator::from_bytes(source.array()?)) };
        if let Some(number) = record.map(Locator::segment).filter(|number| segments.insert(*number)) {
            let id = u64::from_le_bytes(source.array()?);
            show(Found::Segment { number: number.into(), id }).map_err(|kind| source.error(kind))?;
        }
        source.string(&mut changes)?;
        let part = StoredPart {
            is_marked: tree == 2,
            fence: (order, &name),
            count,
            bytes,
            filter,
            record,
            changes: &changes,
        };
        if !assembly.add(part) {
            return Err(source.corrupt("a segment in the folder \"values\" is too short"));
        }
        show(Found::Growing(None)).map_err(|kind| source.error(kind))?;
    }
    if !assembly.is_stream() {
        return Ok(assembly.finish(None));
    }
    let marks = Marks {
        len: source.length()? as usize,
        first: StreamId::from_bytes(source.array()?),
        ..Marks::default()
    };
    let stream = streams::stream(source, kind::STREAM_3, &mut name, &mut None)?;
    let stream = stream.ok_or_else(|| source.corrupt("the end of a stream in parts"))?;
    Ok(assembly.finish(Some((stream, marks))))
}
