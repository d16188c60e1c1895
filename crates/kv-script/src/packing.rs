//! The Lua `struct` library: packs and unpacks binary data according to a format string such as `>I4s`.
//! Compatible with Roberto Ierusalimschy's library.

use std::rc::Rc;

use mlua::{Lua, Table};

use super::arguments::{number, text};
use super::limits::{Limits, MAX_RESULTS};
use super::raw::{Fault, Frame, Outcome, add};

/// The size of the widest integer in bytes.
const WIDEST: usize = 8;

/// One item of a format.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Item {
    /// An integer of `size` bytes.
    Integer {
        size: usize,
        signed: bool,
    },
    Float,
    Double,
    /// A fixed-length string. A length of 0 means that the preceding value gives the length.
    Fixed(usize),
    /// A NUL-terminated string.
    Terminated,
    /// A padding byte.
    Padding,
}

impl Item {
    fn size(self) -> usize {
        match self {
            Self::Integer { size, .. } => size,
            Self::Float => 4,
            Self::Double => 8,
            Self::Fixed(size) => size,
            Self::Terminated => 0,
            Self::Padding => 1,
        }
    }

    fn is_aligned(self) -> bool {
        matches!(self, Self::Integer { .. } | Self::Float | Self::Double)
    }
}

/// An item with its endianness and alignment.
#[derive(Clone, Copy, Debug)]
struct FormatItem {
    item: Item,
    little: bool,
    /// Maximum alignment. Numbers are aligned to their size, up to this value.
    align: usize,
}

impl FormatItem {
    /// How many bytes to skip before the item.
    fn gap(self, position: usize) -> usize {
        let align = self.item.size().min(self.align);
        let next = position.checked_next_multiple_of(align).filter(|_| self.item.is_aligned());
        next.map_or(0, |next| next - position)
    }
}

/// Parses a format string lazily, because it may be very long.
struct Format<'a> {
    rest: &'a [u8],
    little: bool,
    align: usize,
}

impl<'a> Format<'a> {
    fn new(text: &'a [u8]) -> Self {
        Self { rest: text, little: cfg!(target_endian = "little"), align: 1 }
    }

    /// The item for a letter and the number after it. `None` if the letter only changes how later items are written.
    fn item(&mut self, letter: u8, count: Option<usize>) -> Result<Option<Item>, Fault> {
        let integer = |size: usize, signed| Item::Integer { size, signed };
        let sized = |signed| match count.unwrap_or(4) {
            size @ 1..=WIDEST => Ok::<_, Fault>(integer(size, signed)),
            size => Err(format!("integral size {size} is larger than limit of {WIDEST}").into()),
        };
        Ok(Some(match letter {
            b'>' | b'<' => {
                self.little = letter == b'<';
                return Ok(None);
            }
            b'!' => {
                self.align = count.unwrap_or(WIDEST);
                if !self.align.is_power_of_two() {
                    return Err("alignment is not a power of 2".into());
                }
                return Ok(None);
            }
            b' ' => return Ok(None),
            b'b' | b'B' => integer(1, letter == b'b'),
            b'h' | b'H' => integer(2, letter == b'h'),
            b'l' | b'L' | b'T' => integer(8, letter == b'l'),
            b'i' | b'I' => sized(letter == b'i')?,
            b'f' => Item::Float,
            b'd' | b'n' => Item::Double,
            b'x' => Item::Padding,
            b's' => Item::Terminated,
            b'c' => Item::Fixed(count.unwrap_or(1)),
            other => {
                return Err(Fault::Argument(1, format!("invalid format option '{}'", char::from(other))));
            }
        }))
    }
}

impl Iterator for Format<'_> {
    type Item = Result<FormatItem, Fault>;

    fn next(&mut self) -> Option<Self::Item> {
        while let Some((&letter, after)) = self.rest.split_first() {
            let takes_count = matches!(letter, b'i' | b'I' | b'c' | b'!');
            let digits = after.iter().take_while(|byte| takes_count && byte.is_ascii_digit()).count();
            let (digits, behind) = after.split_at_checked(digits).unwrap_or_default();
            self.rest = behind;
            let count = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok());
            match self.item(letter, count) {
                Ok(Some(item)) => {
                    return Some(Ok(FormatItem { item, little: self.little, align: self.align }));
                }
                Ok(None) => {}
                Err(problem) => return Some(Err(problem)),
            }
        }
        None
    }
}

pub(super) fn library(lua: &Lua, library: &Table, limits: &Rc<Limits>) -> mlua::Result<()> {
    let watch = Rc::clone(limits);
    add(lua, library, "size", move |frame| {
        let mut size = 0_usize;
        for part in Format::new(&text(frame, 0)?) {
            watch.spend(0)?;
            let part = part?;
            if matches!(part.item, Item::Terminated | Item::Fixed(0)) {
                return Err(Fault::Argument(1, "variable-size format in 'size'".to_owned()));
            }
            size = size.saturating_add(part.gap(size)).saturating_add(part.item.size());
        }
        frame.push_number(size as f64)
    })?;
    let watch = Rc::clone(limits);
    add(lua, library, "pack", move |frame| pack(frame, &watch))?;
    let watch = Rc::clone(limits);
    add(lua, library, "unpack", move |frame| unpack(frame, &watch))
}

fn pack(frame: &mut Frame<'_>, limits: &Limits) -> Outcome {
    let (mut out, mut index) = (Vec::with_capacity(128), 1);
    for part in Format::new(&text(frame, 0)?) {
        limits.spend(out.len())?;
        let part = part?;
        out.resize(out.len() + part.gap(out.len()), 0);
        match part.item {
            Item::Padding => {
                out.push(0);
                continue;
            }
            Item::Fixed(_) | Item::Terminated => {
                let bytes = text(frame, index)?;
                let size = if let Item::Fixed(size @ 1..) = part.item { size } else { bytes.len() };
                let Some(bytes) = bytes.get(..size) else {
                    return Err(Fault::Argument(index + 1, "string too short".to_owned()));
                };
                out.extend_from_slice(bytes);
                out.extend((part.item == Item::Terminated).then_some(0));
            }
            item => put(&mut out, item, number(frame, index)?, part.little),
        }
        index += 1;
    }
    frame.push_text(&out)
}

fn put(out: &mut Vec<u8>, item: Item, number: f64, little: bool) {
    let start = out.len();
    match item {
        Item::Float => out.extend_from_slice(&(number as f32).to_le_bytes()),
        Item::Double => out.extend_from_slice(&number.to_le_bytes()),
        _ => {
            let bits = if number < 0.0 { number as i64 as u64 } else { number as u64 };
            out.extend(bits.to_le_bytes().into_iter().take(item.size()));
        }
    }
    if !little {
        out.get_mut(start..).unwrap_or_default().reverse();
    }
}

/// Pushes the unpacked values, followed by the 1-based position of the first unread byte.
fn unpack(frame: &mut Frame<'_>, limits: &Limits) -> Outcome {
    let (format, bytes) = (text(frame, 0)?, text(frame, 1)?);
    let mut at = frame.number(2).map_or(0, |from| from as usize).saturating_sub(1);
    // The last value, if it is a number.
    let mut last = None;
    for part in Format::new(&format) {
        limits.spend(0)?;
        let part = part?;
        if frame.pushed() >= MAX_RESULTS {
            return Err("too many results to unpack".into());
        }
        at = at.saturating_add(part.gap(at));
        let rest = bytes.get(at..).unwrap_or_default();
        let size = match part.item {
            Item::Fixed(0) => {
                frame.pop();
                last.filter(|size| *size >= 0.0).ok_or("format 'c0' needs a previous size")? as usize
            }
            Item::Terminated => memchr::memchr(0, rest).ok_or("unfinished string in data")?,
            item => item.size(),
        };
        let Some(found) = rest.get(..size) else {
            return Err(Fault::Argument(2, "data string too short".to_owned()));
        };
        at = at.saturating_add(size + usize::from(part.item == Item::Terminated));
        match part.item {
            Item::Padding => {}
            Item::Fixed(_) | Item::Terminated => {
                last = None;
                frame.push_text(found)?;
            }
            item => frame.push_number(*last.insert(get(item, found, part.little)))?,
        }
    }
    frame.push_number(at as f64 + 1.0)
}

fn get(item: Item, bytes: &[u8], little: bool) -> f64 {
    let mut wide = [0; WIDEST];
    let places = wide.iter_mut();
    if little {
        places.zip(bytes).for_each(|(place, byte)| *place = *byte);
    } else {
        places.zip(bytes.iter().rev()).for_each(|(place, byte)| *place = *byte);
    }
    let bits = u64::from_le_bytes(wide);
    match item {
        Item::Float => f64::from(f32::from_bits(bits as u32)),
        Item::Double => f64::from_bits(bits),
        Item::Integer { size, signed: true } => {
            let unused = 64 - 8 * size as u32;
            ((bits << unused) as i64 >> unused) as f64
        }
        _ => bits as f64,
    }
}
