//! Writes parts of a document to a reply.

use std::ops::Range;

use super::document::Document;
use super::error::Result;
use super::limits::{Budget, VISIT_WORK};
use super::number::Number;
use super::path::Path;
use super::reader::{Node, Reader};
use super::text::{quote, tokens, unquote};
use crate::resp::Reply;

/// The whitespace options of `JSON.GET`.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) struct Format<'a> {
    pub indent: &'a [u8],
    pub newline: &'a [u8],
    pub space: &'a [u8],
}

/// The values that one path matches.
struct Matches {
    /// The quoted path, if the result is an object with one member per path.
    name: Option<Vec<u8>>,
    ranges: Vec<Range<usize>>,
}

/// The JSON text that results from some paths. It is copied directly from the document to the reply.
pub(super) struct Selection<'a> {
    document: &'a Document,
    paths: Vec<Matches>,
    is_legacy: bool,
    format: Format<'a>,
    len: usize,
}

type Sink<'a> = &'a mut dyn FnMut(&[u8]) -> Result<()>;

impl<'a> Selection<'a> {
    pub(super) fn new(
        document: &'a Document,
        paths: &[Path<'_>],
        format: Format<'a>,
        budget: &Budget,
    ) -> Result<Self> {
        let (reader, is_legacy) = (Reader::new(document, budget), paths.iter().all(|path| path.is_legacy));
        let mut selection = Self { document, paths: Vec::new(), is_legacy, format, len: 0 };
        let mut seen = foldhash::HashSet::default();
        for path in paths.iter().filter(|path| paths.len() == 1 || seen.insert(path.text)) {
            let mut ranges = Vec::new();
            for node in path.select(reader)?.into_iter().take(if is_legacy { 1 } else { usize::MAX }) {
                budget.push(&mut ranges, reader.range(node))?;
            }
            if is_legacy && ranges.is_empty() {
                return Err(path.missing());
            }
            budget.allocate(size_of_val(ranges.as_slice()))?;
            selection.paths.push(Matches { name: (paths.len() > 1).then(|| quote(path.text)), ranges });
        }
        let mut len = 0;
        selection.formatted(&mut |text| {
            len += text.len();
            budget.spend(1 + text.len())
        })?;
        Ok(Self { len, ..selection })
    }

    /// Writes the text as a bulk string.
    pub(super) fn write(&self, reply: &mut Reply<'_>) -> Result<()> {
        for part in ["$", itoa::Buffer::new().format(self.len), "\r\n"] {
            reply.raw(part.as_bytes());
        }
        self.formatted(&mut |text| {
            reply.raw(text);
            Ok(())
        })?;
        reply.raw(b"\r\n");
        Ok(())
    }

    fn compact(&self, out: Sink<'_>) -> Result<()> {
        let [open, close]: [&[u8]; 2] = if self.is_legacy { [b"", b""] } else { [b"[", b"]"] };
        for (index, Matches { name, ranges }) in self.paths.iter().enumerate() {
            if let Some(name) = name {
                out(if index == 0 { b"{" } else { b"," })?;
                out(name)?;
                out(b":")?;
            }
            out(open)?;
            for (index, range) in ranges.iter().enumerate() {
                if index > 0 {
                    out(b",")?;
                }
                self.document.slices(range.clone()).try_for_each(&mut *out)?;
            }
            out(close)?;
            if name.is_some() && index + 1 == self.paths.len() {
                out(b"}")?;
            }
        }
        Ok(())
    }

    fn formatted(&self, out: Sink<'_>) -> Result<()> {
        if self.format == Format::default() {
            return self.compact(out);
        }
        let (mut depth, mut follows_opening, mut follows_comma) = (0, false, false);
        self.compact(&mut |text| {
            tokens(text).try_for_each(|token| {
                let is_closing = matches!(token, b"]" | b"}");
                depth -= usize::from(is_closing);
                // An empty container stays on one line.
                if follows_comma || follows_opening != is_closing {
                    out(self.format.newline)?;
                    (0..depth).try_for_each(|_| out(self.format.indent))?;
                }
                (follows_opening, follows_comma) = (matches!(token, b"[" | b"{"), token == b",");
                depth += usize::from(follows_opening);
                out(token)?;
                if token == b":" { out(self.format.space) } else { Ok(()) }
            })
        })
    }
}

pub(super) fn write_number(reply: &mut Reply<'_>, number: Number) {
    match number {
        Number::Integer(value) if let Ok(value) = i64::try_from(value) => reply.integer(value),
        _ => reply.double(number.to_f64()),
    }
}

/// Checks the time and the temporary memory for decoding a value, which [`write_resp`] cannot do once it has started.
pub(super) fn check_decoding(reader: Reader<'_>, node: Node) -> Result<()> {
    let len = reader.range(node).len();
    reader.budget.spend(len * VISIT_WORK)?;
    reader.budget.ensure(2 * len)
}

/// Writes a value in the form of `JSON.RESP`.
pub(super) fn write_resp(reply: &mut Reply<'_>, reader: Reader<'_>, node: Node) {
    let range = reader.range(node);
    let items = || reader.document.tokens(range.clone()).filter(|token| !matches!(token, [b',' | b':']));
    let mut lengths = reply_lengths(items()).into_iter();
    for token in items() {
        match token {
            [b']' | b'}'] => {}
            [b'[' | b'{'] => {
                reply.array(lengths.next().unwrap_or(0) as usize);
                reply.simple(token);
            }
            [b'"', ..] => reply.bulk(&unquote(token)),
            [b't' | b'f', ..] => reply.simple(token),
            [b'n', ..] => reply.nil(),
            _ => reply.or_nil(Number::parse(token), write_number),
        }
    }
}

/// The length of the reply for each container, in document order. It counts the opening bracket, the member names and
/// the values. Counting each container separately would scan a nested value once per level.
fn reply_lengths<'a>(items: impl Iterator<Item = &'a [u8]>) -> Vec<u32> {
    let (mut lengths, mut open) = (Vec::new(), Vec::<usize>::new());
    for token in items {
        if matches!(token, [b']' | b'}']) {
            open.pop();
            continue;
        }
        if let Some(len) = open.last().and_then(|index| lengths.get_mut(*index)) {
            *len += 1;
        }
        if matches!(token, [b'[' | b'{']) {
            open.push(lengths.len());
            lengths.push(1);
        }
    }
    lengths
}
