//! Converts replies to Lua values and back, by the rules of `EVAL` in Redis.

use super::raw::{Fault, Frame, Item, Name, Outcome, Table};
use crate::resp::{Protocol, Reply, parse_f64, parse_i64};

/// The deepest nesting of tables in a reply.
const DEPTH: usize = 100;

/// Pushes a list of strings.
#[inline]
pub(super) fn push_strings(frame: &mut Frame<'_>, strings: &[&[u8]]) -> Outcome {
    frame.push_table(strings.len())?;
    strings.iter().zip(1..).try_for_each(|(text, index)| {
        frame.push_text(text)?;
        frame.set_item(index)
    })
}

/// Pushes the reply of a command.
pub(super) fn push_reply(frame: &mut Frame<'_>, bytes: &[u8]) -> Outcome {
    Reader { rest: bytes }.value(frame)
}

#[cold]
fn cut_off() -> Fault {
    Fault::Reply("ERR the reply is larger than scripts, or client-output-buffer-limit, allow".to_owned())
}

struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    /// Takes `len` bytes, and the line break behind them.
    #[inline]
    fn take(&mut self, len: usize) -> Result<&'a [u8], Fault> {
        let Some((taken, [_, _, rest @ ..])) = self.rest.split_at_checked(len) else { return Err(cut_off()) };
        self.rest = rest;
        Ok(taken)
    }

    /// The first byte of a line, and its other bytes.
    #[inline]
    fn line(&mut self) -> Result<(u8, &'a [u8]), Fault> {
        let end = self.rest.iter().position(|byte| *byte == b'\r').unwrap_or(self.rest.len());
        self.take(end)?.split_first().map(|(kind, line)| (*kind, line)).ok_or_else(cut_off)
    }

    fn value(&mut self, frame: &mut Frame<'_>) -> Outcome {
        let (kind, line) = self.line()?;
        let len = || usize::try_from(parse_i64(line)?).ok();
        let mut marked = |name| frame.push_text(line).and_then(|()| frame.wrap(name));
        match kind {
            b'+' => marked(Name::Ok),
            b'-' => marked(Name::Err),
            b'(' => marked(Name::BigNumber),
            // Lua's numbers are floats, as in Redis.
            b':' => frame.push_number(parse_i64(line).unwrap_or(0) as f64),
            b',' => frame.push_number(parse_f64(line).unwrap_or(0.0)).and_then(|()| frame.wrap(Name::Double)),
            b'#' => frame.push_boolean(line == b"t"),
            b'_' => frame.push_nil(),
            b'$' => match len() {
                None => frame.push_boolean(false),
                Some(len) => frame.push_text(self.take(len)?),
            },
            b'=' => {
                let (format, string) = self.take(len().unwrap_or(0))?.split_at_checked(4).unwrap_or_default();
                frame.push_text(string)?;
                frame.wrap(Name::String)?;
                frame.push_text(b"format")?;
                frame.push_text(format.get(..3).unwrap_or_default())?;
                frame.set_pair()?;
                frame.wrap(Name::Verbatim)
            }
            b'*' | b'>' => {
                let Some(len) = len() else { return frame.push_boolean(false) };
                frame.push_table(len.min(self.rest.len()))?;
                (1..=len).try_for_each(|index| self.value(frame).and_then(|()| frame.set_item(index)))
            }
            b'%' | b'~' | b'|' => {
                frame.push_table(0)?;
                for _ in 0..len().unwrap_or(0) {
                    self.value(frame)?;
                    if kind == b'~' { frame.push_boolean(true) } else { self.value(frame) }?;
                    frame.set_pair()?;
                }
                match kind {
                    b'%' => frame.wrap(Name::Map),
                    b'~' => frame.wrap(Name::Set),
                    // Scripts do not see attributes, only the reply behind them.
                    _ => {
                        frame.pop();
                        self.value(frame)
                    }
                }
            }
            _ => Err(Fault::Reply("ERR a reply of an unknown type".to_owned())),
        }
    }
}

/// Writes the result of a script.
pub(super) struct Writer<'a> {
    pub reply: Reply<'a>,
    /// The script has called `redis.setresp(3)`.
    pub chose_resp3: bool,
    /// How many more tables may be written. The limit is the number that fits into memory. Without it, a table that
    /// contains itself several times would never end.
    pub tables: usize,
}

/// Text for a reply that ends with the line. Line breaks become spaces.
fn one_line(text: &[u8]) -> smallvec::SmallVec<[u8; 64]> {
    text.iter().map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte }).collect()
}

impl Writer<'_> {
    /// Writes a value that lies within `depth` tables.
    #[inline]
    pub(super) fn value(&mut self, value: Item<'_>, depth: usize) {
        match value {
            Item::Text(text) => self.reply.bulk(text),
            Item::Number(number) => self.reply.integer(number as i64),
            Item::Boolean(truth) if self.chose_resp3 && self.reply.protocol() == Protocol::Resp3 => {
                self.reply.raw(if truth { b"#t\r\n" } else { b"#f\r\n" });
            }
            Item::Boolean(truth) if truth || self.chose_resp3 => self.reply.one_or_zero(truth),
            Item::Table(table) => self.table(table, depth + 1),
            _ => self.reply.nil(),
        }
    }

    fn table(&mut self, table: Table<'_>, depth: usize) {
        if depth > DEPTH || self.tables == 0 {
            return self.reply.error("ERR reached lua stack limit");
        }
        self.tables -= 1;
        if table.room().1 == 0 || !self.marked(table, depth) {
            // A list ends at the first nil.
            let len = table.len();
            self.reply.array(len);
            (1..=len).for_each(|index| self.value(table.get(index), depth));
        }
    }

    /// Writes a table whose field names the type of the reply. Returns false if it has no such field.
    fn marked(&mut self, table: Table<'_>, depth: usize) -> bool {
        if let Item::Text(text) = table.field(Name::Err) {
            self.reply.error(text);
        } else if let Item::Text(text) = table.field(Name::Ok) {
            self.reply.simple(one_line(text));
        } else if let Item::Number(number) = table.field(Name::Double) {
            self.reply.double(number);
        } else if let Item::Text(text) = table.field(Name::BigNumber) {
            match self.reply.protocol() {
                Protocol::Resp2 => self.reply.bulk(&one_line(text)),
                Protocol::Resp3 => self.reply.raw(&[b"(", one_line(text).as_slice(), b"\r\n"].concat()),
            }
        } else if let Item::Table(verbatim) = table.field(Name::Verbatim)
            && let Item::Text(text) = verbatim.field(Name::String)
        {
            match verbatim.field(Name::Format) {
                Item::Text(format @ [_, _, _]) if self.reply.protocol() == Protocol::Resp3 => {
                    let head = format!("={}\r\n", text.len() + 4);
                    self.reply.raw(&[head.as_bytes(), format, b":", text, b"\r\n"].concat());
                }
                _ => self.reply.verbatim(text),
            }
        } else if let Item::Table(map) = table.field(Name::Map) {
            self.reply.map(map.pairs().count());
            for (key, value) in map.pairs() {
                self.value(key, depth);
                self.value(value, depth);
            }
        } else if let Item::Table(set) = table.field(Name::Set) {
            self.reply.set(set.pairs().count());
            set.pairs().for_each(|(item, _)| self.value(item, depth));
        } else {
            return false;
        }
        true
    }
}
