//! Converts between replies and Lua values, following Redis's `EVAL` conversion rules.

use kv_data::resp::{Protocol, Reply, parse_f64, parse_i64};
use kv_wire::Token;

use crate::raw::{Fault, Frame, Item, Name, Outcome, Table};

/// Maximum table nesting depth in a reply.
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
pub(super) fn push_reply(frame: &mut Frame<'_>, mut bytes: &[u8]) -> Outcome {
    push_value(frame, &mut bytes)
}

#[cold]
fn cut_off() -> Fault {
    Fault::Reply(
        "ERR the reply is larger than the limit for scripts or client-output-buffer-limit".to_owned(),
    )
}

/// Parses the first value in `rest`, advances past it, and pushes it onto the Lua stack.
fn push_value(frame: &mut Frame<'_>, rest: &mut &[u8]) -> Outcome {
    let mut marked = |text, name| frame.push_text(text).and_then(|()| frame.wrap(name));
    match Token::take(rest).map_err(|_| cut_off())? {
        Token::Simple(text) => marked(text, Name::Ok),
        Token::Error(text) => marked(text, Name::Err),
        Token::BigNumber(digits) => marked(digits, Name::BigNumber),
        // Lua's numbers are floats, as in Redis.
        Token::Integer(digits) => frame.push_number(parse_i64(digits).unwrap_or(0) as f64),
        Token::Double(text) => {
            frame.push_number(parse_f64(text).unwrap_or(0.0)).and_then(|()| frame.wrap(Name::Double))
        }
        Token::Boolean(truth) => frame.push_boolean(truth),
        Token::Nil => frame.push_boolean(false),
        Token::Null => frame.push_nil(),
        Token::Bulk(text) => frame.push_text(text),
        Token::Verbatim(text) => {
            let (format, string) = text.split_at_checked(4).unwrap_or_default();
            marked(string, Name::String)?;
            frame.push_text(b"format")?;
            frame.push_text(format.get(..3).unwrap_or_default())?;
            frame.set_pair()?;
            frame.wrap(Name::Verbatim)
        }
        Token::Array(len) | Token::Push(len) => {
            frame.push_table(len.min(rest.len()))?;
            (1..=len).try_for_each(|index| push_value(frame, rest).and_then(|()| frame.set_item(index)))
        }
        token @ (Token::Map(len) | Token::Set(len) | Token::Attribute(len)) => {
            frame.push_table(0)?;
            for _ in 0..len {
                push_value(frame, rest)?;
                if let Token::Set(_) = token { frame.push_boolean(true) } else { push_value(frame, rest) }?;
                frame.set_pair()?;
            }
            match token {
                Token::Map(_) => frame.wrap(Name::Map),
                Token::Set(_) => frame.wrap(Name::Set),
                // Scripts do not see attributes, only the reply that follows them.
                _ => {
                    frame.pop();
                    push_value(frame, rest)
                }
            }
        }
    }
}

/// Writes the result of a script.
pub(super) struct Writer<'a> {
    pub reply: Reply<'a>,
    /// The script has called `redis.setresp(3)`.
    pub chose_resp3: bool,
    /// How many more tables may be written, initially the number that could fit in the VM's memory. This
    /// bounds the output for a table that references itself several times.
    pub tables: usize,
}

/// Replaces line breaks with spaces, for single-line replies.
fn one_line(text: &[u8]) -> smallvec::SmallVec<[u8; 64]> {
    text.iter().map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte }).collect()
}

impl Writer<'_> {
    /// Writes a value at nesting level `depth`.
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

    /// Writes a table with a field such as `err` or `map` that specifies the reply type. Returns false if it
    /// has no such field.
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
