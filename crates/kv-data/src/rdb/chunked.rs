//! Chunked collections in snapshots. An AOF base file refers to their disk records; all other snapshots
//! contain their elements.
//!
//! | section in an AOF base file | contents |
//! |---|---|
//! | header | opcode, key, type, earliest field expiry time |
//! | each chunk | tree (1: main, 2: secondary); fence, count, size and filter; record, plus the segment ID on first use; changes |
//! | trailer | 0; for a stream, also its length, its first ID, and a stream that holds its newest block and its groups |

use std::collections::HashSet;
use std::io::BufRead;
use std::sync::Arc;

use kv_disk::Locator;

use super::reader::Found;
use super::source::Source;
use super::{Layout, Piece, RdbError, RdbErrorKind, RdbWriter, kind, opcode, streams};
use crate::keyspace::ResidentEntry;
use crate::value::chunked::{Assembly, ChunkTable, Excerpt, Filter, StoredChunk};
use crate::value::stream::{Marks, StreamId};
use crate::value::{Unreadable, Value, ValueRef};

/// Bytes of a stream to write per step.
const BLOCKS: usize = 8 * 1024;

/// A point-in-time copy of a chunked collection that is written incrementally. Nothing else may be written to
/// the snapshot between its steps.
#[derive(Debug)]
pub struct ChunkedValue {
    key: Box<[u8]>,
    copy: Value,
    /// The header, or `None` once it has been written.
    head: Option<RdbWriter>,
    rest: Rest,
}

/// Set in the type number of a stream whose trailer has the type [`kind::STREAM_5`].
const EXTENDED_TRAILER: u8 = 0x80;

#[derive(Debug)]
enum Rest {
    /// The position of the next chunk, and the segments whose IDs have been written.
    Names(usize, HashSet<u32>),
    Elements(Excerpt, Layout),
    /// The last block that was written.
    Blocks(Option<StreamId>),
}

impl ChunkedValue {
    /// Returns `None` if the entry is not chunked.
    #[must_use]
    #[doc(hidden)]
    pub fn of(writer: &RdbWriter, db: usize, entry: &ResidentEntry<'_>, names_records: bool) -> Option<Self> {
        let chunked = entry.value.chunked()?;
        let (head, rest) = match entry.value {
            _ if names_records => {
                let (mut head, (number, first_expiry)) = (writer.aside(), chunked.head());
                head.before_key(db, entry);
                head.out.bytes.push(opcode::CHUNKED_KEY);
                head.out.string(entry.key);
                let is_extended = super::writer::kind_of(entry.value, Layout::PLAIN) == kind::STREAM_5;
                head.out.bytes.push(if is_extended { number | EXTENDED_TRAILER } else { number });
                head.out.number(first_expiry);
                (head, Rest::Names(0, HashSet::new()))
            }
            ValueRef::Stream(_) => (writer.header_for(db, entry), Rest::Blocks(None)),
            value => (writer.header_for(db, entry), Rest::Elements(chunked.all(), writer.layout_for(value))),
        };
        Some(Self { key: entry.key.into(), copy: entry.value.to_value(), head: Some(head), rest })
    }

    /// Writes the next chunk. Returns whether the value is complete.
    ///
    /// # Errors
    /// If a chunk cannot be read.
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
                let next = copy.chunked().and_then(|chunked| {
                    chunked
                        .stored_chunk(*position, |chunk| writer.out.chunk(chunked.chunks(), chunk, segments))
                });
                match next {
                    Some(next) => *position = next,
                    None => writer.out.end_of_chunks(copy),
                }
                Ok(next.is_none())
            }
            (Rest::Blocks(_), _) => Ok(true),
        }
    }

    /// Returns the copy of the collection. It may be the last reference, and therefore slow to free.
    #[must_use]
    #[doc(hidden)]
    pub fn into_copy(self) -> Value {
        self.copy
    }
}

impl Piece {
    fn chunk(&mut self, chunks: &ChunkTable, chunk: StoredChunk<'_>, segments: &mut HashSet<u32>) {
        self.bytes.push(1 + u8::from(chunk.is_marked));
        self.bytes.extend_from_slice(&chunk.fence.0.to_le_bytes());
        self.plain_string(chunk.fence.1);
        self.number(chunk.count.into());
        self.length(chunk.bytes);
        self.bytes.extend_from_slice(&chunk.filter.0);
        self.bytes.push(chunk.record.is_some().into());
        if let Some(record) = chunk.record {
            self.bytes.extend_from_slice(&record.to_bytes());
            if segments.insert(record.segment()) {
                self.bytes.extend(chunks.store().id_of(record.segment()).unwrap_or_default().to_le_bytes());
            }
        }
        self.plain_string(chunk.changes);
    }

    fn end_of_chunks(&mut self, value: &Value) {
        self.bytes.push(0);
        if let Value::Stream(stream) = value {
            self.length(stream.len());
            self.bytes.extend_from_slice(&stream.marks().first.to_bytes());
            self.stream(&stream.without_chunks(), streams::kind_for(stream, kind::STREAM_3));
        }
    }
}

/// Reads a collection whose records are stored by reference, starting after its key. Reports segments and
/// growth to `visit`.
pub(super) fn read<R: BufRead>(
    source: &mut Source<R>,
    chunks: &Arc<ChunkTable>,
    mut visit: impl FnMut(Found<'_>) -> Result<(), RdbErrorKind>,
) -> Result<Value, RdbError> {
    let number = source.byte()?;
    let assembly = Assembly::new(chunks, (number & !EXTENDED_TRAILER, source.length()?));
    let mut assembly = assembly.ok_or_else(|| source.corrupt("a chunked collection has an unknown type"))?;
    let (mut name, mut changes, mut segments) = (Vec::new(), Vec::new(), HashSet::new());
    while let tree @ 1.. = source.byte()? {
        let order = u64::from_le_bytes(source.array()?);
        source.string(&mut name)?;
        let (count, bytes, filter) =
            (source.length()? as u32, source.length()? as usize, Filter(source.array()?));
        let record = if source.byte()? == 0 { None } else { Some(Locator::from_bytes(source.array()?)) };
        if let Some(number) = record.map(Locator::segment).filter(|number| segments.insert(*number)) {
            let id = u64::from_le_bytes(source.array()?);
            visit(Found::Segment { number: number.into(), id }).map_err(|kind| source.error(kind))?;
        }
        source.string(&mut changes)?;
        let chunk = StoredChunk {
            is_marked: tree == 2,
            fence: (order, &name),
            count,
            bytes,
            filter,
            record,
            changes: &changes,
        };
        if !assembly.add(chunk) {
            return Err(source.corrupt("a segment in the \"values\" directory is too short"));
        }
        visit(Found::Growing(None)).map_err(|kind| source.error(kind))?;
    }
    if !assembly.is_stream() {
        return Ok(assembly.finish(None));
    }
    let marks = Marks {
        len: source.length()? as usize,
        first: StreamId::from_bytes(source.array()?),
        ..Marks::default()
    };
    let kind = if number & EXTENDED_TRAILER == 0 { kind::STREAM_3 } else { kind::STREAM_5 };
    let stream = streams::stream(source, kind, &mut name, &mut None)?;
    let stream = stream.ok_or_else(|| source.corrupt("a chunked stream has an invalid trailer"))?;
    Ok(assembly.finish(Some((stream, marks))))
}
