//! Reads one string, JSON document or collection, a page at a time.

use std::sync::{Mutex, MutexGuard};

use kv_data::transfer::{CHUNK, string_part};
use kv_source::{Connection, Kind, MAX_ELEMENT};

use super::{Features, Visit};
use crate::error::{Error, Result};
use crate::feed::LARGE;
use crate::lock;

/// Held by the one worker that has a large element in memory.
static LARGE_ELEMENT: Mutex<()> = Mutex::new(());

/// The size that pages grow to.
const PAGE: usize = 1 << 20;

/// The number of elements in the first page, whose sizes are unknown, and in the largest page.
pub(crate) const FIRST_COUNT: usize = 16;
const MAX_COUNT: usize = 4096;

/// The number of elements to request after a page of `count` elements had `bytes` bytes.
pub(crate) fn next_count(count: usize, bytes: u64) -> usize {
    (count * PAGE / (bytes as usize).max(1)).clamp(1, MAX_COUNT.min(8 * count))
}

/// The next request.
enum Step {
    /// A whole string, if it is short.
    Head,
    Length,
    Bytes {
        offset: usize,
        length: usize,
    },
    /// A value that cannot be read in parts.
    Whole,
    Range {
        start: usize,
    },
    Scan {
        cursor: Vec<u8>,
    },
    /// The TTLs of the fields in the last page of a hash.
    FieldTtls {
        fields: Vec<Vec<u8>>,
        cursor: Vec<u8>,
    },
    Done,
}

pub(super) struct Cursor<'a> {
    pub key: &'a [u8],
    kind: Kind,
    has_field_ttls: bool,
    step: Step,
    count: usize,
    large_element: Option<MutexGuard<'static, ()>>,
    /// The likely size of the next reply. `None` before the first one.
    pub expected_bytes: Option<u64>,
}

/// A page of a long string consists of whole parts, so that the commands do not depend on how it was read.
fn string_page(length: usize) -> usize {
    PAGE / CHUNK * string_part(length)
}

impl<'a> Cursor<'a> {
    /// Returns `None` for types that are not read in pages.
    pub fn new(key: &'a [u8], kind: Kind, features: Features) -> Option<Self> {
        let step = match kind {
            Kind::String => Step::Head,
            Kind::Bitmap | Kind::Json => Step::Whole,
            Kind::List => Step::Range { start: 0 },
            Kind::Set | Kind::SortedSet | Kind::Hash => Step::Scan { cursor: b"0".to_vec() },
            Kind::Stream | Kind::Bloom => return None,
        };
        let has_field_ttls = kind == Kind::Hash && features.has_field_ttls;
        Some(Self {
            key,
            kind,
            has_field_ttls,
            step,
            count: FIRST_COUNT,
            large_element: None,
            expected_bytes: None,
        })
    }

    pub fn is_done(&self) -> bool {
        matches!(self.step, Step::Done)
    }

    /// The commands that read and write a collection, and the number of strings per element.
    fn commands(&self) -> (&'static [u8], &'static [u8], usize) {
        match self.kind {
            Kind::Set => (b"SSCAN", b"SADD", 1),
            Kind::SortedSet => (b"ZSCAN", b"ZADD", 2),
            Kind::Hash => (b"HSCAN", b"HSET", 2),
            _ => (b"LRANGE", b"RPUSH", 1),
        }
    }

    pub fn request(&self, connection: &mut Connection) {
        let (key, (read, ..)) = (self.key, self.commands());
        let mut range = |name: &[u8], start: usize, count: usize| {
            connection.push(&[
                name,
                key,
                start.to_string().as_bytes(),
                (start + count - 1).to_string().as_bytes(),
            ]);
        };
        match &self.step {
            Step::Head => range(b"GETRANGE", 0, CHUNK + 1),
            Step::Bytes { offset, length } => range(b"GETRANGE", *offset, string_page(*length)),
            Step::Range { start } => range(read, *start, self.count),
            Step::Length => connection.push(&[b"STRLEN", key]),
            Step::Whole => {
                connection.push(&[if self.kind == Kind::Json { b"JSON.GET" } else { b"GET" }, key])
            }
            Step::Scan { cursor } => {
                connection.push(&[read, key, cursor, b"COUNT", self.count.to_string().as_bytes()])
            }
            Step::FieldTtls { fields, .. } => {
                let count = fields.len().to_string();
                let head = [&b"HPEXPIRETIME"[..], key, b"FIELDS", count.as_bytes()];
                connection
                    .push(&head.into_iter().chain(fields.iter().map(Vec::as_slice)).collect::<Vec<_>>());
            }
            Step::Done => {}
        }
    }

    /// Reads the reply to [`Self::request`]. `buffer` is scratch space.
    pub fn receive(
        &mut self,
        connection: &mut Connection,
        buffer: &mut Vec<u8>,
        visit: Visit<'_>,
    ) -> Result<()> {
        let key = self.key;
        if self.expected_bytes.is_none() && self.kind != Kind::String {
            visit(&[b"UNLINK", key])?;
        }
        self.expected_bytes.get_or_insert(PAGE as u64);
        buffer.clear();
        let scan_from = |cursor: Vec<u8>| if cursor == b"0" { Step::Done } else { Step::Scan { cursor } };
        self.step = match std::mem::replace(&mut self.step, Step::Done) {
            Step::Head if self.string(connection, buffer)? > CHUNK => Step::Length,
            Step::Head => visit(&[b"SET", key, buffer]).map(|()| Step::Done)?,
            Step::Length => {
                let length = usize::try_from(connection.integer()?).unwrap_or(0).max(1);
                visit(&[b"UNLINK", key]).map(|()| Step::Bytes { offset: 0, length })?
            }
            Step::Bytes { offset, length } => {
                let offset = offset + self.string(connection, buffer)?;
                buffer.chunks(string_part(length)).try_for_each(|part| visit(&[b"APPEND", key, part]))?;
                if buffer.is_empty() || offset >= length {
                    Step::Done
                } else {
                    Step::Bytes { offset, length }
                }
            }
            Step::Whole => match self.string(connection, buffer)? {
                0 => Ok(()),
                _ if self.kind == Kind::Json => visit(&[b"JSON.SET", key, b"$", buffer]),
                length => {
                    buffer.chunks(string_part(length)).try_for_each(|part| visit(&[b"APPEND", key, part]))
                }
            }
            .map(|()| Step::Done)?,
            Step::Range { start } => match (self.count, self.elements(connection, buffer, visit)?.0) {
                (requested, count) if count < requested => Step::Done,
                (_, count) => Step::Range { start: start + count },
            },
            Step::Scan { .. } => {
                let mut cursor = Vec::new();
                if connection.array()? != 2 || self.string(connection, &mut cursor)? == 0 {
                    return Err(connection.unexpected().into());
                }
                let (_, fields) = self.elements(connection, buffer, visit)?;
                if fields.is_empty() { scan_from(cursor) } else { Step::FieldTtls { fields, cursor } }
            }
            Step::FieldTtls { fields, cursor } => {
                self.field_ttls(connection, &fields, visit).map(|()| scan_from(cursor))?
            }
            Step::Done => Step::Done,
        };
        if let Some(_guard) = self.large_element.take() {
            *buffer = Vec::new();
        }
        Ok(())
    }

    /// Appends a string reply to `buffer`, and returns its length. Nil counts as empty.
    fn string(&mut self, connection: &mut Connection, buffer: &mut Vec<u8>) -> Result<usize> {
        let Some(length) = connection.bulk()? else { return Ok(0) };
        if length > MAX_ELEMENT {
            return Err(Error::TooLarge(self.key.to_vec()));
        }
        if length > LARGE {
            self.large_element.get_or_insert_with(|| lock(&LARGE_ELEMENT));
        }
        buffer.reserve(length);
        connection.contents(length, |part| buffer.extend_from_slice(part))?;
        Ok(length)
    }

    /// Reads an array of elements. Returns their number, and the fields whose TTLs must be read next.
    fn elements(
        &mut self,
        connection: &mut Connection,
        buffer: &mut Vec<u8>,
        visit: Visit<'_>,
    ) -> Result<(usize, Vec<Vec<u8>>)> {
        let ((_, write, width), before) = (self.commands(), connection.received());
        let (strings, mut ranges, mut fields) = (connection.array()?, Vec::new(), Vec::new());
        if !strings.is_multiple_of(width) {
            return Err(connection.unexpected().into());
        }
        for left in (0..strings).rev() {
            let start = buffer.len();
            ranges.push(start..start + self.string(connection, buffer)?);
            if left == 0 || (left.is_multiple_of(width) && buffer.len() >= CHUNK) {
                if self.kind == Kind::SortedSet {
                    ranges.chunks_mut(2).for_each(<[_]>::reverse);
                }
                let elements = ranges.drain(..).filter_map(|range| buffer.get(range));
                let words: Vec<_> = [write, self.key].into_iter().chain(elements).collect();
                fields.extend(
                    words
                        .iter()
                        .skip(2)
                        .step_by(2)
                        .filter(|_| self.has_field_ttls)
                        .map(|field| field.to_vec()),
                );
                visit(&words)?;
                buffer.clear();
            }
        }
        let bytes = connection.received() - before;
        (self.count, self.expected_bytes) =
            (next_count(self.count, bytes), Some((8 * bytes).min(bytes.max(PAGE as u64))));
        Ok((strings / width, fields))
    }

    fn field_ttls(&self, connection: &mut Connection, fields: &[Vec<u8>], visit: Visit<'_>) -> Result<()> {
        let count = connection.array()?;
        for field in fields.get(..count).ok_or_else(|| connection.unexpected())? {
            match connection.integer()? {
                -1 => {}
                ..0 => visit(&[b"HDEL", self.key, field])?,
                time => {
                    visit(&[b"HPEXPIREAT", self.key, time.to_string().as_bytes(), b"FIELDS", b"1", field])?
                }
            }
        }
        Ok(())
    }
}
