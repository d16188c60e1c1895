//! Argument and result helpers for Lua library functions.

use std::borrow::Cow;

use super::raw::{Fault, Frame, Item, Outcome, digits};

impl From<String> for Fault {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<&str> for Fault {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

/// The string argument at `index`. Numbers are coerced to strings.
pub(super) fn text<'a>(frame: &Frame<'a>, index: usize) -> Result<Cow<'a, [u8]>, Fault> {
    match frame.argument(index) {
        Some(Item::Text(text)) => Ok(text.into()),
        Some(Item::Number(number)) => Ok(digits(number, &mut [0; 32]).to_vec().into()),
        _ => Err(expected("string", frame, index)),
    }
}

/// The numeric argument at `index`. Numeric strings are coerced to numbers.
pub(super) fn number(frame: &Frame<'_>, index: usize) -> Result<f64, Fault> {
    frame.number(index).ok_or_else(|| expected("number", frame, index))
}

/// The error for an argument with the wrong type.
#[cold]
fn expected(what: &str, frame: &Frame<'_>, index: usize) -> Fault {
    let got = match frame.argument(index) {
        None => "no value",
        Some(Item::Nil) => "nil",
        Some(Item::Boolean(_)) => "boolean",
        Some(Item::Number(_)) => "number",
        Some(Item::Text(_)) => "string",
        Some(Item::Table(_)) => "table",
        Some(Item::Null) => "userdata",
        Some(Item::Other(name)) => name,
    };
    Fault::Argument(index + 1, format!("{what} expected, got {got}"))
}

/// Interprets a table key as a 1-based array index.
pub(super) fn position(key: Item<'_>) -> Option<usize> {
    match key {
        Item::Number(number) if number >= 1.0 && number == f64::from(number as u32) => Some(number as usize),
        _ => None,
    }
}

/// Builds a Lua array of unknown length. Short arrays are allocated once, at their final size.
#[derive(Default)]
pub(super) struct List(usize);

impl List {
    /// Number of items buffered on the stack before the table is created.
    const WAITING: u16 = 32;

    /// Appends the value on top of the stack.
    pub(super) fn add(&mut self, frame: &mut Frame<'_>) -> Outcome {
        self.0 += 1;
        match self.0.cmp(&Self::WAITING.into()) {
            std::cmp::Ordering::Less => Ok(()),
            std::cmp::Ordering::Equal => frame.gather(Self::WAITING),
            std::cmp::Ordering::Greater => frame.set_item(self.0),
        }
    }

    /// Leaves the finished array on top of the stack.
    pub(super) fn end(self, frame: &mut Frame<'_>) -> Outcome {
        u16::try_from(self.0).ok().filter(|len| *len < Self::WAITING).map_or(Ok(()), |len| frame.gather(len))
    }
}
