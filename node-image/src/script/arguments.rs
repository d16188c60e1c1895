//! The arguments and results of functions in Lua libraries.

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

/// The text at `index`. A number is converted to its digits.
pub(super) fn text<'a>(frame: &Frame<'a>, index: usize) -> Result<Cow<'a, [u8]>, Fault> {
    match frame.argument(index) {
        Some(Item::Text(text)) => Ok(text.into()),
        Some(Item::Number(number)) => Ok(digits(number, &mut [0; 32]).to_vec().into()),
        _ => Err(expected("string", frame, index)),
    }
}

/// The number at `index`. A text with digits is converted.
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

/// The position in a list that a key stands for, from 1.
pub(super) fn position(key: Item<'_>) -> Option<usize> {
    match key {
        Item::Number(number) if number >= 1.0 && number == f64::from(number as u32) => Some(number as usize),
        _ => None,
    }
}

/// Makes a list whose length is not known. A short one gets its memory at once.
#[derive(Default)]
pub(super) struct List(usize);

impl List {
    /// How many items wait on the stack before there is a table.
    const WAITING: u16 = 32;

    /// Adds the value that was pushed last.
    pub(super) fn add(&mut self, frame: &mut Frame<'_>) -> Outcome {
        self.0 += 1;
        match self.0.cmp(&Self::WAITING.into()) {
            std::cmp::Ordering::Less => Ok(()),
            std::cmp::Ordering::Equal => frame.gather(Self::WAITING),
            std::cmp::Ordering::Greater => frame.set_item(self.0),
        }
    }

    /// Leaves the list as the last value.
    pub(super) fn end(self, frame: &mut Frame<'_>) -> Outcome {
        u16::try_from(self.0).ok().filter(|len| *len < Self::WAITING).map_or(Ok(()), |len| frame.gather(len))
    }
}
