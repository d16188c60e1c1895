//! The Lua `cjson` library: converts between JSON and Lua values, like lua-cjson.

mod read;

use std::cell::Cell;
use std::rc::Rc;

use mlua::Lua;

use super::arguments::{position, text};
use super::limits::Limits;
use super::raw::{Fault, Frame, Item, Outcome, Table, add, digits};

/// The settings of the running script.
pub(super) type Chosen = Rc<Cell<Settings>>;

/// Settings that a script can change. They are reset before each script.
#[derive(Clone, Copy, Debug)]
pub(super) struct Settings {
    encode_depth: usize,
    decode_depth: usize,
    /// Whether to encode NaN and infinity, which JSON cannot represent.
    odd_numbers: bool,
    /// Whether an excessively sparse array is encoded as an object instead of raising an error.
    sparse_as_objects: bool,
    /// An array is excessively sparse if its length exceeds its item count times this ratio. 0 disables the
    /// check.
    sparse_ratio: usize,
    /// Arrays up to this length are never considered excessively sparse.
    sparse_from: usize,
}

/// Maximum table nesting depth. Each level consumes stack space.
const MAX_DEPTH: usize = 1000;

impl Default for Settings {
    fn default() -> Self {
        Self {
            encode_depth: MAX_DEPTH,
            decode_depth: MAX_DEPTH,
            odd_numbers: false,
            sparse_as_objects: false,
            sparse_ratio: 2,
            sparse_from: 10,
        }
    }
}

pub(super) fn library(
    lua: &Lua,
    library: &mlua::Table,
    limits: &Rc<Limits>,
    settings: &Chosen,
) -> mlua::Result<()> {
    let (used, watch) = (Rc::clone(settings), Rc::clone(limits));
    add(lua, library, "encode", move |frame| {
        let Some(value) = frame.argument(0).filter(|_| frame.count() == 1) else {
            return Err(Fault::Argument(1, "expected 1 argument".to_owned()));
        };
        let mut writer = Writer { out: Vec::with_capacity(512), settings: used.get(), limits: &watch };
        writer.value(value, 1)?;
        frame.push_text(&writer.out)
    })?;
    let (used, watch) = (Rc::clone(settings), Rc::clone(limits));
    add(lua, library, "decode", move |frame| {
        read::decode(frame, &text(frame, 0)?, used.get().decode_depth, &watch)
    })?;
    set(lua, library, "encode_max_depth", settings, |frame, settings| {
        count(frame, 0, &mut settings.encode_depth, MAX_DEPTH)
    })?;
    set(lua, library, "decode_max_depth", settings, |frame, settings| {
        count(frame, 0, &mut settings.decode_depth, MAX_DEPTH)
    })?;
    set(lua, library, "encode_invalid_numbers", settings, |frame, settings| {
        truth(frame, &mut settings.odd_numbers)
    })?;
    set(lua, library, "encode_sparse_array", settings, |frame, settings| {
        truth(frame, &mut settings.sparse_as_objects)?;
        count(frame, 1, &mut settings.sparse_ratio, u32::MAX as usize)?;
        count(frame, 2, &mut settings.sparse_from, u32::MAX as usize)
    })?;
    // These settings are accepted but have no effect.
    set(lua, library, "encode_number_precision", settings, |frame, _| count(frame, 0, &mut 14, 14))?;
    for name in ["encode_keep_buffer", "decode_invalid_numbers"] {
        set(lua, library, name, settings, |frame, _| truth(frame, &mut true))?;
    }
    Ok(())
}

/// Adds a function that changes a setting.
fn set(
    lua: &Lua,
    library: &mlua::Table,
    name: &'static str,
    settings: &Chosen,
    change: fn(&mut Frame<'_>, &mut Settings) -> Outcome,
) -> mlua::Result<()> {
    let settings = Rc::clone(settings);
    add(lua, library, name, move |frame| {
        let mut changed = settings.get();
        change(frame, &mut changed).map(|()| settings.set(changed))
    })
}

/// Updates a numeric setting from the optional argument at `index`, and pushes its value.
fn count(frame: &mut Frame<'_>, index: usize, setting: &mut usize, max: usize) -> Outcome {
    let given = frame.number(index).filter(|number| *number >= 0.0);
    *setting = given.map_or(*setting, |number| max.min(number as usize));
    frame.push_number(*setting as f64)
}

/// Updates a boolean setting from the optional first argument, and pushes its value.
fn truth(frame: &mut Frame<'_>, setting: &mut bool) -> Outcome {
    match frame.argument(0) {
        None | Some(Item::Nil) => {}
        Some(given) => *setting = !matches!(given, Item::Boolean(false) | Item::Text(b"off")),
    }
    frame.push_boolean(*setting)
}

/// Number of string bytes to encode between limit checks.
const PIECE: usize = 1 << 16;

/// Writes Lua values as JSON.
struct Writer<'a> {
    out: Vec<u8>,
    settings: Settings,
    limits: &'a Limits,
}

#[cold]
fn cannot(what: &str, why: &str) -> Outcome {
    Err(format!("Cannot serialise {what}: {why}").into())
}

impl Writer<'_> {
    fn value(&mut self, value: Item<'_>, depth: usize) -> Outcome {
        self.limits.spend(self.out.len())?;
        match value {
            Item::Nil | Item::Null => self.out.extend_from_slice(b"null"),
            Item::Boolean(truth) => self.out.extend_from_slice(if truth { b"true" } else { b"false" }),
            Item::Number(number) if !number.is_finite() && !self.settings.odd_numbers => {
                return cannot("number", "must not be NaN or Inf");
            }
            // Lua writes 14 digits, like lua-cjson.
            Item::Number(number) => self.out.extend_from_slice(digits(number, &mut [0; 32])),
            Item::Text(text) => return self.string(text),
            Item::Table(_) if depth > self.settings.encode_depth => {
                return Err(format!("Cannot serialise, excessive nesting ({depth})").into());
            }
            Item::Table(table) => {
                return match self.places(table)? {
                    Some(places) => self.list(table, places, depth + 1),
                    None => self.object(table, depth + 1),
                };
            }
            Item::Other(name) => return cannot(name, "type not supported"),
        }
        Ok(())
    }

    fn list(&mut self, table: Table<'_>, places: usize, depth: usize) -> Outcome {
        for index in 1..=places {
            self.out.push(if index == 1 { b'[' } else { b',' });
            self.value(table.get(index), depth)?;
        }
        self.out.push(b']');
        Ok(())
    }

    fn object(&mut self, table: Table<'_>, depth: usize) -> Outcome {
        self.out.push(b'{');
        let mut is_first = true;
        for (key, value) in table.pairs() {
            if !std::mem::take(&mut is_first) {
                self.out.push(b',');
            }
            match key {
                Item::Text(name) => self.string(name),
                Item::Number(number) => self.string(digits(number, &mut [0; 32])),
                _ => cannot("table", "table key must be a number or string"),
            }?;
            self.out.push(b':');
            self.value(value, depth)?;
        }
        self.out.push(b'}');
        Ok(())
    }

    /// Writes a string in pieces, because escaping can make it several times longer.
    fn string(&mut self, text: &[u8]) -> Outcome {
        self.out.push(b'"');
        for piece in text.chunks(PIECE) {
            self.limits.spend(self.out.len())?;
            escape(piece, &mut self.out);
        }
        self.out.push(b'"');
        Ok(())
    }

    /// The length of an array, including holes. Returns `None` if the table is not an array.
    fn places(&self, table: Table<'_>) -> Result<Option<usize>, Fault> {
        self.limits.walk(table)?;
        let (mut items, mut last) = (0_usize, 0);
        for (key, _) in table.pairs() {
            let Some(index) = position(key) else { return Ok(None) };
            (items, last) = (items + 1, index.max(last));
        }
        let Settings { sparse_as_objects, sparse_ratio, sparse_from, .. } = self.settings;
        match sparse_ratio > 0 && last > sparse_from && last > items.saturating_mul(sparse_ratio) {
            true if sparse_as_objects => Ok(None),
            true => cannot("table", "excessively sparse array").map(|()| None),
            false => Ok(Some(last).filter(|last| *last > 0)),
        }
    }
}

fn escape(mut text: &[u8], out: &mut Vec<u8>) {
    let is_special = |byte: &u8| matches!(byte, 0..=31 | b'"' | b'\\' | b'/' | 127);
    while let Some((plain, [byte, rest @ ..])) =
        text.iter().position(is_special).and_then(|at| text.split_at_checked(at))
    {
        out.extend_from_slice(plain);
        match byte {
            b'"' | b'\\' | b'/' => out.extend_from_slice(&[b'\\', *byte]),
            8 => out.extend_from_slice(b"\\b"),
            9 => out.extend_from_slice(b"\\t"),
            10 => out.extend_from_slice(b"\\n"),
            12 => out.extend_from_slice(b"\\f"),
            13 => out.extend_from_slice(b"\\r"),
            _ => out.extend_from_slice(format!("\\u{byte:04x}").as_bytes()),
        }
        text = rest;
    }
    out.extend_from_slice(text);
}
