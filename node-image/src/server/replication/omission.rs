//! Keeps the writes that another site already has from crossing the network again.
//!
//! The site addresses the stream by offset, so the length of a piece must not change. The omitted keys and updates are
//! therefore overwritten with a constant, which compression removes.

use std::ops::Range;

use kv_crdt::protocol::{COMMAND, OMITTED};
use kv_crdt::{Origin, Update};

use crate::replication::Backlog;

/// The longest line that announces an array or a bulk string.
const LINE: usize = 24;

/// Enough of an update to find its origin, unless it depends on the writes of hundreds of masters.
const ROUTE: usize = 4096;

/// Returns the bytes in `range`, or fewer at the end of the backlog. They are copied to `buffer` if they span blocks.
fn read<'a>(backlog: &'a Backlog, range: Range<u64>, buffer: &'a mut Vec<u8>) -> Option<&'a [u8]> {
    let length = usize::try_from(range.end - range.start).ok()?;
    if let Some(bytes) = backlog.read(range.start)?.get(..length) {
        return Some(bytes);
    }
    buffer.clear();
    while let Some(more) = backlog.read(range.start + buffer.len() as u64) {
        let more = more.get(..length - buffer.len()).unwrap_or(more);
        if more.is_empty() {
            break;
        }
        buffer.extend_from_slice(more);
    }
    Some(buffer)
}

/// Reads the commands in a backlog without visiting the contents of their arguments.
struct Parser<'a> {
    backlog: &'a Backlog,
    offset: u64,
    buffer: Vec<u8>,
}

impl Parser<'_> {
    fn length(&mut self, tag: u8) -> Option<u64> {
        let bytes = read(self.backlog, self.offset..self.offset + LINE as u64, &mut self.buffer)?;
        let digits = bytes.strip_prefix(&[tag])?.split(|byte| *byte == b'\r').next()?;
        self.offset += digits.len() as u64 + 3;
        str::from_utf8(digits).ok()?.parse().ok()
    }

    /// Skips an argument, and returns its offsets.
    fn argument(&mut self) -> Option<Range<u64>> {
        let length = self.length(b'$')?;
        let range = self.offset..self.offset.checked_add(length)?;
        self.offset = range.end.checked_add(2)?;
        Some(range)
    }

    /// Skips a command. Returns the offsets of its key and its update if it is a write by one of `origins`.
    fn command(&mut self, origins: &[Origin]) -> Option<Option<[Range<u64>; 2]>> {
        let count = self.length(b'*')?;
        if count != 3 {
            return (0..count).try_for_each(|_| self.argument().map(drop)).map(|()| None);
        }
        let (name, key, update) = (self.argument()?, self.argument()?, self.argument()?);
        if name.end - name.start != COMMAND.len() as u64
            || read(self.backlog, name, &mut self.buffer)? != COMMAND.as_bytes()
        {
            return Some(None);
        }
        let start =
            read(self.backlog, update.start..update.end.min(update.start + ROUTE as u64), &mut self.buffer)?;
        let origin = Update::route(start).and_then(|route| route.origin);
        Some(origin.filter(|origin| origins.contains(origin)).map(|_| [key, update]))
    }
}

/// Omits the writes of `origins` from a piece of the stream that starts at `offset`. `boundary` is the offset of a
/// command at or before `offset`.
///
/// Returns such a boundary for the next piece, or `None` if the backlog has no command at `boundary`.
pub(super) fn omit(
    backlog: &Backlog,
    boundary: u64,
    (offset, piece): (u64, &mut [u8]),
    origins: &[Origin],
) -> Option<u64> {
    let (mut parser, end) =
        (Parser { backlog, offset: boundary, buffer: Vec::new() }, offset + piece.len() as u64);
    let index = |at: u64| (at.clamp(offset, end) - offset) as usize;
    let mut start = boundary;
    while parser.offset < end {
        start = parser.offset;
        for range in parser.command(origins)?.into_iter().flatten() {
            piece.get_mut(index(range.start)..index(range.end))?.fill(OMITTED);
        }
    }
    Some(start)
}

#[cfg(test)]
mod tests {
    use kv_crdt::{Context, Delta, Dot};

    use super::*;
    use crate::resp::encode;

    #[test]
    fn only_the_writes_of_the_given_origins_are_omitted_wherever_the_pieces_end() {
        let (mut stream, mut expected) = (Vec::new(), Vec::new());
        for (origin, key_bytes) in [(1, 5), (2, 0), (1, 200_000), (2, 200_000), (1, 1)] {
            let (span, key) = (Context::default().span(Dot { time: 1, origin }), vec![b'*'; key_bytes]);
            let update = Delta { span: Some(span), ..Delta::local(7, 0) }.to_update();
            let omitted = [vec![OMITTED; key.len()], vec![OMITTED; update.len()]];
            let sent = if origin == 1 { [&omitted[0], &omitted[1]] } else { [&key, &update] };
            for (out, [key, update]) in [(&mut stream, [&key, &update]), (&mut expected, sent)] {
                encode(out, &[COMMAND.as_bytes(), key, update]);
                encode(out, &[b"PING"]);
                encode(out, &[b"REPLCONF", b"GETACK", b"*"]);
            }
        }
        let mut backlog = Backlog::new(0, stream.len());
        backlog.append(&stream);
        for size in [1, 7, 1000, stream.len()] {
            let (mut sent, mut boundary) = (stream.clone(), 0);
            for (offset, piece) in (0..).step_by(size).zip(sent.chunks_mut(size)) {
                boundary = omit(&backlog, boundary, (offset, piece), &[1]).unwrap();
            }
            assert!(sent == expected, "with pieces of {size} bytes");
        }
        assert_eq!(omit(&backlog, 1, (1, &mut stream[1..9]), &[1]), None);
    }
}
